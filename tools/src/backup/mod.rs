//! Code shared by `synod export` and `synod import`.

pub(crate) mod file_lock;
pub(crate) mod format;
pub(crate) mod log;
pub(crate) mod pin;
pub(crate) mod progress_file;
pub(crate) mod retention;

/// Splits `BYTES` bytes off the front of `rest`. The caller has checked the length.
fn take<const BYTES: usize>(rest: &mut &[u8]) -> [u8; BYTES] {
    let (taken, left) = rest.split_first_chunk().expect("the record's length was checked");
    *rest = left;
    *taken
}
