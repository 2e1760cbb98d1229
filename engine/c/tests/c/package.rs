//! A temporary directory with an installed libsynod, and a shell in it.

use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

/// AddressSanitizer includes LeakSanitizer, which also sees the library's allocations.
const FLAGS: &str = "-Wall -Wextra -Wpedantic -Werror -pthread -fsanitize=address,undefined -fno-sanitize-recover=all";

/// The directory of the static library that cargo built for this test.
///
/// Each unit of the package has a directory `HASH/out`, and cargo does not tell a test which one is its library's. It
/// has just brought that one up to date, so the newest library is from the same sources.
fn library_dir() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let units = std::fs::read_dir(test.ancestors().nth(3).unwrap()).unwrap();
    let dirs = units.map(|unit| unit.unwrap().path().join("out"));
    let built = dirs.filter_map(|dir| Some((dir.join("libsynod_c.a").metadata().ok()?.modified().unwrap(), dir)));
    built.max().expect("cargo has built libsynod_c.a").1
}

pub(crate) struct Package {
    dir: tempfile::TempDir,
    /// A loopback address of this test's own.
    host: Ipv4Addr,
}

impl Package {
    pub(crate) fn install() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(200);
        let [.., high, low] = std::process::id().to_be_bytes();
        let host = Ipv4Addr::new(127, NEXT.fetch_add(1, Ordering::Relaxed), high, low);
        let package = Self { dir: tempfile::tempdir().unwrap(), host };
        package.run("\"$SOURCE/install\" --from \"$BUILT\" prefix");
        package
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        (self.host, port).into()
    }

    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(&self.dir)
            .envs([("SOURCE", crate::ROOT), ("CFLAGS", FLAGS), ("CXXFLAGS", FLAGS), ("HOST", &self.host.to_string())])
            .env("BUILT", library_dir())
            .env("CMAKE_PREFIX_PATH", self.path("prefix"))
            .env("PKG_CONFIG_PATH", self.path("prefix/lib/pkgconfig"))
            .env_remove("LD_LIBRARY_PATH")
            .env_remove("LDFLAGS");
        command
    }

    /// Runs a shell command, which must succeed, and returns its output.
    pub(crate) fn run(&self, script: &str) -> String {
        let output = self.command("timeout").args(["600", "sh", "-c", script]).output().unwrap();
        let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(output.status.success() && !errors.contains("panicked"), "{script}: {}\n{out}{errors}", output.status);
        out
    }
}
