//! Starts the shards' threads, each of which recovers its shard and then runs it.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::apply_threads::ApplyThreads;
use super::cpus::{self, Pinning};
use super::fatal::{self, Fatal};
use super::mailbox::{MailSender, Mailbox};
use super::runtime::{self, Built, Setup};
use super::{Node, OnFatal, Options, Shared, StartError, panic_text, thread_start};
use crate::api::machine::MachineFactory;
use crate::clock::now_ns;
use crate::config::Config;
use crate::data_dir::meta;
use crate::start::open_log::Opening;
use crate::state::large::LargeBudget;

impl Node {
    /// Starts all shards, so that they recover in parallel, and waits until each has opened its WAL.
    pub(super) fn start_shards(
        &mut self,
        mailboxes: Vec<Mailbox>,
        options: &Options,
        large: &LargeBudget,
        listening: SocketAddr,
        pinning: Option<Arc<Pinning>>,
    ) -> Result<(), StartError> {
        let io = self.shared.config.io;
        let with_glommio = !options.without_glommio;
        let mut ready = Vec::new();
        for (shard, mailbox) in mailboxes.into_iter().enumerate() {
            let (tx, rx) = mpsc::channel();
            let shared = Arc::clone(&self.shared);
            let options = options.clone();
            let dialers = Arc::clone(&self.dialers);
            let on_fatal = options.on_fatal.clone();
            let senders = self.senders.clone();
            let large = large.clone();
            let events = self.event_logger.listener(options.events.clone());
            let setup = Setup {
                build: Box::new(move || {
                    let mut built = build_shard(&shared, shard, options.machines.as_ref())?;
                    built.shard.join_node(
                        Some(events),
                        large,
                        Arc::new(move |update| {
                            shared.directory.persist_migration(update).map_err(|error| error.to_string())
                        }),
                    );
                    Ok(built)
                }),
                logs: self.shared.directory.logs(),
                mailbox,
                spin: Duration::from_micros(self.shared.config.spin_us),
                senders: self.senders.clone(),
                udp: if self.shared.config.udp_lane { Some(listening) } else { None },
                tls: self.shared.tls.clone(),
                peers: Box::new(move |node, news| dialers.notify(node, news)),
                registrar: self.registrar.clone(),
                pins: Arc::clone(&self.shared.pins),
                jobs: self.apply_threads.as_ref().map(ApplyThreads::sender),
                ready: tx,
            };
            let name = format!("synod-shard-{shard}");
            let pinning = pinning.clone();
            let run = move |setup| {
                if let Some(pinning) = &pinning {
                    Arc::clone(pinning).pin_shard(shard);
                }
                run_shard(shard, || runtime::run(io, with_glommio, setup), &senders, on_fatal.as_ref())
            };
            self.shards.push(thread_start::start(&name, setup, thread_start::STARTUP_TIMEOUT, run));
            ready.push(rx);
        }
        for (shard, rx) in ready.into_iter().enumerate() {
            let reason = match rx.recv() {
                Ok(Ok(())) => continue,
                Ok(Err(reason)) => reason,
                Err(_) => "its thread ended before it was ready".into(),
            };
            return Err(StartError::Shard { shard, reason: with_full_disk_advice(reason, &self.shared.config, shard) });
        }
        Ok(())
    }
}

/// If a shard's disk has no room for a segment, appends to `reason` which quarantined WALs take up space.
fn with_full_disk_advice(mut reason: String, config: &Config, shard: usize) -> String {
    let disk = rustix::fs::statvfs(config.wal_disk(shard));
    let is_full = disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >> 20 < config.segment_mib);
    let all_advice = meta::aside_advice(&config.dir, shard);
    if is_full {
        for advice in all_advice {
            reason = format!("{reason}. {advice}");
        }
    }
    reason
}

/// Runs a shard on this thread until it stops.
fn run_shard(
    shard: usize,
    run: impl FnOnce() -> Result<(), String>,
    senders: &[MailSender],
    on_fatal: Option<&OnFatal>,
) {
    let ended = |reason: String| format!("shard {shard} cannot go on: {reason}");
    let fatal = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => return,
        Ok(Err(reason)) => Fatal::Reason(ended(reason)),
        Err(panic) => Fatal::Bug(ended(format!("a bug: {}", panic_text(&*panic)))),
    };
    // Without a handler, the process ends at once. With one, the other shards would go on committing.
    if on_fatal.is_some() {
        fatal::stop_shards(senders);
    }
    fatal::end(fatal, on_fatal);
}

/// Recovers a shard's WAL and builds its groups.
fn build_shard(shared: &Shared, shard: usize, machines: Option<&MachineFactory>) -> Result<Built, String> {
    let Shared { config, directory, peers, introduced, seen, logs, shard_table, pins, .. } = shared;
    let nodes = shared.members().len();
    let machines = machines.cloned().map(|open| Arc::new(move |id| cpus::unpinned(|| open(id))) as _);
    let machines = machines.as_ref();
    let opening = Opening { config, nodes, directory, peers, seen: &seen[shard], logs: &**logs, machines, shard_table };
    // Recovery opens and restores state machines, which may start threads.
    let (mut assembled, recovery, store) = cpus::unpinned(|| opening.recover_or_renew(shard))?;
    assembled.set_registrations(introduced.now());
    assembled.set_now(now_ns());
    assembled.restore_pins(pins.all());
    assembled.restore_shared_cursors(pins.shared());
    tracing::info!(shard, verdict = ?recovery.verdict, segments = recovery.segments.len(), "the log is recovered");
    let missing = peers.missing(shard);
    if !missing.is_empty() && shared.me(shard).founder {
        tracing::info!(shard, nodes = ?missing, "the shard's groups start once these initial members have connected");
    }

    // Recovered data may be only in the page cache: opening the store syncs it before any vote depends on it.
    let disk = cpus::as_helper(|| logs.open(&opening.place(shard), recovery.tail_generation()));
    let disk = disk.map_err(|error| error.to_string())?;
    Ok(Built { shard: assembled, disk, spares: config.spare_segments, store })
}
