//! Delivers outcomes to async tasks on other threads.
//!
//! A completion writes two cache lines that the caller's core owns: the outcome and the task's state. Both are
//! prefetched a few callers ahead, so that the transfers between cores overlap.

use std::collections::VecDeque;
use std::task::Waker;

use crate::api::oneshot::Completer;
use crate::api::outcome::Outcome;
use crate::shard::group::{ProposalReply, ProposalRun};
use crate::state::group_idx::GroupIdx;

/// The prefetch distance, in callers.
const DISTANCE: usize = 8;

/// Wakers of tasks whose outcome is written. Dropping this wakes the remaining tasks.
#[derive(Default)]
pub(crate) struct PendingWakers(VecDeque<Waker>);

impl PendingWakers {
    /// Prefetches the memory of the callers in `upcoming`, the completions after the current one.
    pub(crate) fn prefetch(upcoming: &[(ProposalRun, GroupIdx, Outcome)]) {
        if let Some((ProposalRun { reply: ProposalReply::Awaited(caller), .. }, ..)) = upcoming.get(DISTANCE)
            && let Some(memory) = caller.memory()
        {
            // The reference count lies just before the value.
            let start = std::ptr::from_ref(memory).cast::<u8>();
            prefetch_for_write(start.wrapping_sub(2 * size_of::<usize>()));
            prefetch_for_write(start.wrapping_add(size_of_val(memory) - 1));
        }
    }

    pub(crate) fn complete(&mut self, caller: Completer<Outcome>, outcome: Outcome) {
        let Some(waker) = caller.complete_unwoken(outcome) else { return };
        prefetch_for_write(waker.data().cast());
        if self.0.len() == DISTANCE {
            self.0.pop_front().into_iter().for_each(Waker::wake);
        }
        self.0.push_back(waker);
    }
}

impl Drop for PendingWakers {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Waker::wake);
    }
}

/// Prefetches a cache line for writing. The intrinsic would fetch it shared unless the whole build targets `prfchw`.
#[inline(always)]
#[allow(unsafe_code)]
fn prefetch_for_write(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch is a hint: it has no visible effect and ignores invalid addresses. Every CPU that runs a
    // kernel with io_uring executes the instruction, older CPUs as a no-op.
    unsafe {
        std::arch::asm!("prefetchw [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
