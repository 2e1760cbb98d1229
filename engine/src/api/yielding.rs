//! Cooperative yielding on any executor.

use std::future::poll_fn;
use std::task::Poll;

/// Lets all other ready tasks run first.
pub(crate) async fn yield_now() {
    let mut is_first = true;
    poll_fn(|context| {
        if std::mem::take(&mut is_first) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    })
    .await;
}
