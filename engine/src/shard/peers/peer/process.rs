//! The process and the WAL behind a peer, as its last handshake named them.

/// Outlasts a connection, so that the next handshake reveals a restart or a replaced WAL.
#[derive(Debug, Default)]
pub(crate) struct PeerProcess {
    /// Changes when the peer restarts; 0 before the first connection.
    boot: u64,
    /// The id of the peer's WAL; 0 before the first connection.
    log: u128,
    /// The last frame of that WAL that the peer's votes depend on.
    log_end: u64,
}

impl PeerProcess {
    pub(crate) fn boot(&self) -> u64 {
        self.boot
    }

    #[inline(always)]
    pub(crate) fn log(&self) -> u128 {
        self.log
    }

    /// Whether a handshake with these ids comes from another process than the last handshake did.
    pub(crate) fn has_restarted(&self, boot: u64, log: u128) -> bool {
        let is_known = self.boot != 0;
        // Compare the WAL id too: a replacement data directory restarts the boot count, which may then coincide.
        is_known && (self.boot != boot || self.log != log)
    }

    pub(crate) fn on_handshake(&mut self, boot: u64, log: u128) {
        self.boot = boot;
        if self.log != log {
            // A different WAL has its own sequence numbers.
            self.log = log;
            self.log_end = 0;
        }
    }

    /// Records that the peer's votes depend on its WAL up to frame `log_end`. Returns whether that frame is later than
    /// all that were recorded before.
    #[inline(always)]
    pub(crate) fn advance_log_end(&mut self, log_end: u64) -> bool {
        if log_end <= self.log_end {
            return false;
        }
        self.log_end = log_end;
        true
    }
}
