//! Compiles the one C file, and gives the shared library the name under which it is installed.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=src/thread_exit.c");
    // With `-fexceptions` in CFLAGS, its handler would run for exceptions too.
    cc::Build::new().file("src/thread_exit.c").std("c23").flag("-fno-exceptions").compile("thread_exit");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        // Some threads live as long as the process, so `dlclose` must not unmap their code.
        println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libsynod.so.0,-z,nodelete");
    }
}
