//! Fuzz targets for every decoder of disk and wire formats.
//!
//! A [`Target`] turns a fuzzer input into decoder input ([`shape`](Target::shape)) and decodes it
//! ([`run`](Target::run)). The decoder must not panic, decoded values must round-trip, and peak memory must stay within
//! the target's [`Memory`] bound. [`TARGETS`] lists all targets. [`hunt`] is a fuzzer for the stable toolchain;
//! `tests/fuzz` has the same targets for cargo-fuzz.
//!
//! Random bytes almost never pass a checksum, so an input's first byte selects how the rest is interpreted: see
//! [`shape`].

mod checkpoint;
mod engine;
mod hunt;
mod log;
mod mutate;
mod shape;
mod transport;
mod wal;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub use hunt::{Found, Progress, hunt, shorten};
pub use mutate::mutate;
pub use shape::{Mode, shape};

/// Runs a function and returns its peak heap usage in bytes.
pub type Measure = fn(&mut dyn FnMut()) -> u64;

/// The bound on a decoder's peak heap usage: a constant plus a factor of the input size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Memory {
    /// Bytes allowed for any input.
    pub bytes: u64,
    /// Additional bytes for each byte of input.
    pub per_byte: u64,
}

impl Memory {
    /// The bound for an input of `len` bytes.
    pub fn bytes_max(self, len: usize) -> u64 {
        self.bytes + self.per_byte * len as u64
    }
}

/// One decoder under test.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name on the command line, and of its corpus.
    pub name: &'static str,
    /// A description of the decoded format.
    pub about: &'static str,
    /// Turns a fuzzer's input into the decoder's.
    pub shape: fn(&[u8]) -> Vec<u8>,
    /// Decodes and checks. Returns false if the decoder rejected the bytes.
    ///
    /// # Panics
    /// If a check fails.
    pub run: fn(&[u8]) -> bool,
    /// The memory bound for `run`.
    pub memory: Memory,
}

/// Every decoder.
pub const TARGETS: [Target; 22] = [
    transport::WIRE_FRAMES,
    transport::HELLO,
    transport::HELLO_REPLY,
    transport::DATAGRAM,
    engine::MESSAGES,
    engine::ACKS,
    engine::INTRODUCTIONS,
    engine::FORWARDING,
    engine::REQUEST,
    engine::REPLY,
    engine::SUBMISSION,
    engine::BATCH,
    wal::RECORDS,
    wal::FRAME,
    wal::SEGMENT,
    log::LOG,
    engine::REPLAY,
    engine::META,
    engine::PINS,
    engine::CONFIG,
    checkpoint::CHECKPOINT,
    checkpoint::PACK,
];

/// The target of this name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

impl Target {
    /// Runs the decoder on one input. Returns whether the input was accepted.
    ///
    /// # Errors
    /// The decoder's panic message, or the exceeded memory bound.
    pub fn check(&self, input: &[u8], measure: Measure) -> Result<bool, String> {
        let bytes = (self.shape)(input);
        let mut result = Ok(false);
        // Catches the panic inside `measure`, so that the measurement always finishes.
        let held = measure(&mut || {
            result = catch_unwind(AssertUnwindSafe(|| (self.run)(&bytes))).map_err(|panic| {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a text").to_owned()
            });
        });
        let held_max = self.memory.bytes_max(bytes.len());
        if result.is_ok() && held > held_max {
            return Err(format!("{held} bytes were held for an input of {}, at most {held_max} may be", bytes.len()));
        }
        result
    }

    /// Like [`check`](Self::check), for fuzzers that detect failures by panics.
    ///
    /// # Panics
    /// If a check fails.
    pub fn check_or_panic(&self, input: &[u8], measure: Measure) {
        if let Err(failure) = self.check(input, measure) {
            panic!("{}: {failure}", self.name);
        }
    }
}
