//! Code shared by `synod export` and `synod import`.

pub(crate) mod file_lock;
pub(crate) mod format;
pub(crate) mod log;
pub(crate) mod pin;
pub(crate) mod progress_file;
pub(crate) mod retention;

/// Takes the next bytes of a record whose length was checked.
fn take<const BYTES: usize>(rest: &mut &[u8]) -> [u8; BYTES] {
    let (taken, left) = rest.split_first_chunk().expect("the record's length was checked");
    *rest = left;
    *taken
}
