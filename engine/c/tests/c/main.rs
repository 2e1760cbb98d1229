//! Uses libsynod as its users do: installed under a prefix, from programs outside the checkout.

mod guest;
mod package;
mod released;
mod service;
mod timeouts;

use std::path::Path;

use package::Package;
use synod::tls::{Access, DevAuthority, Principal};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn the_header_is_generated_from_the_code() {
    let (root, mut generated) = (Path::new(ROOT), Vec::new());
    let config = cbindgen::Config::from_file(root.join("cbindgen.toml")).unwrap();
    cbindgen::Builder::new()
        .with_config(config)
        .with_src(root.join("src/lib.rs"))
        .generate()
        .unwrap()
        .write(&mut generated);
    let header = root.join("include/synod.h");
    if std::env::var_os("WRITE_HEADER").is_some() {
        std::fs::write(&header, &generated).unwrap();
    }
    assert!(std::fs::read(header).unwrap() == generated, "synod.h is outdated: run this test with WRITE_HEADER=1");
}

#[test]
#[ignore = "needs pkg-config and the sanitizers"]
fn c_programs_get_errors_for_bad_input_and_each_callback_once() {
    let package = Package::install();
    let authority = DevAuthority::open(&package.path("certs")).unwrap();
    for holder in [Principal::Node(1), Principal::Client(Access::Write), Principal::Client(Access::Read)] {
        authority.issue(9, holder).unwrap();
    }
    package.run("cc -std=c23 $CFLAGS \"$SOURCE/tests/calls.c\" $(pkg-config --cflags --libs synod) && ./a.out $HOST");
    package.run("cc -std=c23 $CFLAGS -fsyntax-only \"$SOURCE/bench/load.c\" $(pkg-config --cflags synod)");
}

#[test]
#[ignore = "needs CMake and a C++ compiler"]
fn cpp_programs_get_errors_for_their_exceptions() {
    let package = Package::install();
    package.run("cmake -S \"$SOURCE/tests/cpp\" -B build && cmake --build build && build/wrapper $HOST");
}

#[test]
#[ignore = "needs pkg-config, a C++ compiler and the sanitizers"]
fn state_machines_open_once_unpinned_resume_and_checkpoint_in_the_background() {
    Package::install().run(
        "c++ -std=c++23 $CFLAGS \"$SOURCE/tests/cpp/machines.cpp\" $(pkg-config --cflags --libs synod) && ./a.out $HOST",
    );
}

#[test]
#[ignore = "needs a C++ compiler"]
fn the_headers_and_the_programs_of_the_manual_compile_as_c99_and_cpp17() {
    let package = Package::install();
    for (language, compiler) in [("c", "cc -std=c99"), ("cpp", "c++ -std=c++17")] {
        let mut blocks = include_str!("../../../../docs/c.md").split("```");
        let program = blocks.find_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).unwrap();
        std::fs::write(package.path(&format!("main.{language}")), program).unwrap();
        package.run(&format!("{compiler} $CFLAGS -fsyntax-only -I prefix/include main.{language}"));
    }
}

#[test]
#[ignore = "needs Go and pkg-config"]
fn a_go_program_takes_over_a_log() {
    let package = Package::install();
    let config = synod::Config::from_settings(
        None,
        &[
            ("cluster", &"a".repeat(32)),
            ("node", "1"),
            ("members", &format!("1={}", package.address(7001))),
            ("dir", package.path("node").to_str().unwrap()),
        ],
    )
    .unwrap();
    let cluster =
        format!("cluster = '{}'\n[[members]]\nnode = 1\naddress = '{}'", config.cluster, package.address(7001));
    std::fs::write(package.path("cluster.toml"), cluster).unwrap();
    synod::Node::init(&config).unwrap();
    let node = synod::Node::start(config, synod::Options::default()).unwrap();
    // Go's cache does not notice where pkg-config points, but it does notice a package's directory.
    package.run("cp -r \"$SOURCE/examples/go\" . && cd go && test -z \"$(gofmt -l .)\" && go build -o ../append");
    assert_eq!(package.run("seq 5000 | ./append cluster.toml"), "epoch 1 begins at index 1\ncommitted 5000 entries\n");
    assert_eq!(package.run("echo | ./append cluster.toml"), "epoch 2 begins at index 5001\ncommitted 1 entries\n");
    // One read may return only a prefix.
    let (mut tail, mut lines) = (node.handle().subscribe(1, 1), Vec::new());
    while tail.next_index() <= 5001 {
        let read = tail.next(std::time::Duration::from_secs(60)).unwrap();
        assert!(!read.entries.is_empty(), "the log ends before index {}", tail.next_index());
        lines.extend(read.entries.iter().map(|line| String::from_utf8_lossy(line).into_owned()));
    }
    assert_eq!(lines, Vec::from_iter((1..=5000).map(|line| line.to_string()).chain([String::new()])));
}
