//! The library as a guest in a program's process.

use std::fs;
use std::path::Path;

use crate::ROOT;
use crate::package::Package;

#[test]
fn both_libraries_export_only_the_interface() {
    let package = Package::install();
    let symbols = |of| package.run(&format!("cd prefix/lib && nm --defined-only {of} | awk 'NF == 3 {{ print $3 }}'"));
    let exported = symbols("--extern-only libsynod.a");
    assert!(!exported.is_empty() && exported.lines().all(|name| name.starts_with("synod_")), "{exported}");
    assert_eq!(symbols("--dynamic libsynod.so.0"), exported);
}

/// With the ABI `C`, a `pthread_exit` in the callback aborts in some builds.
#[test]
fn all_callbacks_may_unwind() {
    for file in fs::read_dir(Path::new(ROOT).join("src")).unwrap().map(|entry| entry.unwrap().path()) {
        let code = fs::read_to_string(&file).unwrap_or_default();
        assert!(!code.contains("unsafe extern \"C\" fn("), "{}: use \"C-unwind\"", file.display());
    }
}

/// Without the sanitizers, which have their own stacks, signal handlers and rules for `fork`.
#[test]
#[ignore = "needs pkg-config and a C++ compiler"]
fn the_process_belongs_to_the_program() {
    let package = Package::install();
    package.run(
        "c++ -std=c++23 $CFLAGS -fno-sanitize=all \"$SOURCE/tests/guest.cpp\" $(pkg-config --cflags --libs synod)",
    );
    for scenario in package.run("./a.out").lines() {
        package.run(&format!("mkdir {scenario} && cd {scenario} && ../a.out $HOST {scenario}"));
    }
}
