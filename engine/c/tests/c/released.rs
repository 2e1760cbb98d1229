//! Programs written against the last release work with this library, as source and as binaries.
//!
//! [`RELEASE`] has that release's headers, its library's symbols, and programs in each language.

use std::fs;

use crate::package::Package;

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/b6ea905");
const HEADER: &str = include_str!("../../include/synod.h");
/// Callers allocate these structs or arrays of them, and pass no `struct_size`.
const FIXED_SIZE: [&str; 3] = ["synod_bytes", "synod_completion", "synod_request_id"];

/// The declarations of a header, which cbindgen separates by empty lines, without comments and white space.
fn declarations(header: &str) -> Vec<String> {
    let is_code = |line: &&str| !line.trim_start().starts_with("//");
    let code = |block: &str| String::from_iter(block.lines().filter(is_code).flat_map(str::split_whitespace));
    header.split("\n\n").map(code).filter(|code| code.ends_with(';')).collect()
}

/// The declarations that have changed, other than by members at their end.
fn changed(old: &str, new: &str) -> Vec<String> {
    let new = declarations(new);
    let is_kept = |old: &String| match old.rsplit_once('}') {
        Some((members, name)) if !FIXED_SIZE.contains(&name.trim_end_matches(';')) => {
            new.iter().any(|new| new.starts_with(members))
        }
        _ => new.contains(old),
    };
    declarations(old).into_iter().filter(|old| !is_kept(old)).collect()
}

#[test]
fn released_declarations_and_symbols_are_all_there() {
    let exported = Package::install().run("nm --dynamic --defined-only prefix/lib/libsynod.so.0");
    let read = |name| fs::read_to_string(format!("{RELEASE}/{name}")).unwrap();
    assert_eq!(changed(&read("synod.h"), HEADER), [""; 0]);
    for symbol in read("symbols.txt").lines() {
        assert!(exported.contains(&format!(" T {symbol}\n")), "{symbol} is gone");
    }
}

#[test]
fn only_additions_at_the_end_are_compatible() {
    for (old, new, breaks) in [
        ("SYNOD_STALE = 2", "SYNOD_STALE = 3", 1),
        ("bool is_sealed;", "bool more; bool is_sealed;", 1),
        ("} synod_bytes;", "bool more; } synod_bytes;", 1),
        ("synod_version(void)", "synod_version(int more)", 1),
        ("} synod_options;", "bool more; } synod_options;", 0),
    ] {
        assert!(HEADER.contains(old), "{old}");
        assert_eq!(changed(HEADER, &HEADER.replace(old, new)).len(), breaks, "{new}");
    }
}

#[test]
#[ignore = "needs pkg-config, a C++ compiler and the sanitizers"]
fn released_programs_run_with_their_own_headers_and_with_ours() {
    let package = Package::install();
    for headers in [RELEASE, "../prefix/include"] {
        for (language, compiler) in [("c", "cc -std=c11"), ("cpp", "c++ -std=c++17")] {
            for program in ["calls", "snapshots"] {
                package.run(&format!(
                    "cd \"$(mktemp -d -p .)\" && {compiler} $CFLAGS -I '{headers}' '{RELEASE}/{program}.{language}' \
                     $(pkg-config --libs synod) && ./a.out $HOST:7001"
                ));
            }
        }
    }
}
