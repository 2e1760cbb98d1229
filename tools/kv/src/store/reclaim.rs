//! Frees large values on a background thread, so that they do not stall other clients.

use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};

/// Smaller values take under a millisecond to free.
const BYTES_MIN: usize = 4 << 20;

static GARBAGE: LazyLock<Sender<Box<dyn Send>>> = LazyLock::new(|| {
    let (sender, garbage) = channel();
    // If the thread cannot start, `send` fails and the caller frees the value.
    let _ = std::thread::Builder::new().name("synod-kv-free".into()).spawn(|| {
        for value in garbage {
            drop(value);
        }
    });
    sender
});

/// Drops `garbage`, in the background if its approximate size `bytes` is large.
pub(crate) fn discard(bytes: usize, garbage: impl Send + 'static) {
    if bytes >= BYTES_MIN {
        let _ = GARBAGE.send(Box::new(garbage));
    }
}
