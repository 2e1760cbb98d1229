//! Frees large values on a thread of its own, so that no other client waits for that.

use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};

/// Less takes under a millisecond to free.
const BYTES_MIN: usize = 4 << 20;

static GARBAGE: LazyLock<Sender<Box<dyn Send>>> = LazyLock::new(|| {
    let (sender, garbage) = channel();
    // Without the thread, sending fails and the sender frees the value.
    let _ = std::thread::Builder::new().name("synod-kv-free".into()).spawn(|| garbage.into_iter().for_each(drop));
    sender
});

/// Drops something of about this size.
pub(crate) fn discard(bytes: usize, garbage: impl Send + 'static) {
    if bytes >= BYTES_MIN {
        let _ = GARBAGE.send(Box::new(garbage));
    }
}
