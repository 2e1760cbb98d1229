//! Collects a node's [`Metrics`] from its shards, with a timeout in case one is stuck.

use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use super::{Node, Shared, certificates, descriptors};
use crate::api::outcome::Overload;
use crate::api::shard_map::Target;
use crate::data_dir::meta::aside_advice;
use crate::monitoring::reports::Reports;
use crate::monitoring::server::Server;
use crate::monitoring::{Metrics, PeerMetrics, Report, ShardMetrics, Stage};
use crate::node::mailbox::{Mail, MailSender};
use crate::protocol::log_requests::{LinkHealth, NodeHealth, PeerInfo};
use crate::shard::request::ShardRequest;

/// Below the one-second default timeout of a Kubernetes probe.
const TIMEOUT: Duration = Duration::from_millis(500);

/// The shards with an outstanding metrics request. They get no new request until they respond, or their mailboxes would
/// fill.
pub(super) type Overdue = Vec<(usize, Receiver<ShardMetrics>)>;

/// Whether the shards report each group's metrics too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    Totals,
    EachGroup,
}

impl Node {
    /// The node's current metrics. Blocks for up to half a second on the shards: never call it on a shard's thread.
    pub fn metrics(&self) -> Metrics {
        self.shared.metrics(&self.senders, Detail::Totals).with(&self.handle.reports)
    }

    /// Like [`Node::metrics`], with per-group metrics.
    pub fn group_metrics(&self) -> Metrics {
        self.shared.metrics(&self.senders, Detail::EachGroup).with(&self.handle.reports)
    }

    /// Starts the metrics server. If that fails, the node runs without it.
    pub(super) fn serve_metrics(&mut self) {
        let Some(config) = self.shared.config.metrics.as_ref().filter(|config| config.enabled) else { return };
        let shared = Arc::clone(&self.shared);
        let senders = self.senders.clone();
        let bound = Arc::clone(&self.shared.metrics_address);
        let reports = Arc::clone(&self.handle.reports);
        let server = Server::start(config.listen, descriptors::metrics_connections_max(), bound, move |each_group| {
            let detail = if each_group { Detail::EachGroup } else { Detail::Totals };
            shared.metrics(&senders, detail).with(&reports)
        });
        self.server = match server {
            Ok(server) => Some(server),
            Err(error) => {
                tracing::warn!(%error, "the metrics server cannot start");
                None
            }
        };
    }
}

impl Shared {
    fn stage(&self) -> Stage {
        let is_leaving = self.leaving.load(Ordering::Relaxed);
        let is_stopping = self.stopping.load(Ordering::Relaxed);
        let has_started = self.started.load(Ordering::Relaxed);
        if is_leaving || is_stopping {
            Stage::Stopping
        } else if has_started {
            Stage::Running
        } else {
            Stage::Starting
        }
    }

    fn metrics(&self, senders: &[MailSender], detail: Detail) -> Metrics {
        let queried = if self.stage() == Stage::Running { senders } else { &[] };
        let (mut shards, mut stuck_shards) = self.query_shards(queried, detail);
        if let Some(full) = shards.iter_mut().find(|shard| shard.lacks_room == Some(Overload::Disk)) {
            // A WAL that was set aside goes before any entry.
            let aside = Vec::from_iter((0..senders.len()).flat_map(|shard| aside_advice(&self.config.dir, shard)));
            if !aside.is_empty() {
                full.space_advice = Some(format!("the disk is full. {}", aside.join(". ")));
            }
        }
        let stage = self.stage();
        if stage == Stage::Stopping {
            // The shards have stopped in the meantime.
            stuck_shards.clear();
        }
        let send_buffer = if self.transport.is_none() { send_buffer_bytes_max() } else { None };
        let peer = |PeerInfo { node, address, away, .. }| {
            let times: Option<Vec<Duration>> =
                shards.iter().map(|shard| shard.round_trips.get(&node).copied()).collect();
            let why = away.map_or("no response to heartbeats".into(), |(_, why)| why);
            // The kernel counts its own overhead against the buffer, and reports room only once a third is free.
            let mut links = shards.iter().flat_map(|shard| &shard.saturated_links).filter(|(peer, _)| *peer == node);
            let is_socket_limited = send_buffer.is_some_and(|limit| links.any(|(_, bytes)| *bytes >= limit / 2));
            PeerMetrics {
                node,
                address,
                is_socket_limited,
                round_trip: times.and_then(|times| times.into_iter().max()).ok_or(why),
            }
        };
        let dirs = [&self.config.dir].into_iter().chain(&self.config.wal_dirs).chain(&self.config.checkpoint_dir);
        let disks = dirs.filter_map(|dir| rustix::fs::statvfs(dir).ok());
        let disk = disks.min_by_key(|disk| disk.f_bavail.saturating_mul(1000) / disk.f_blocks.max(1));
        Metrics {
            cluster: self.config.cluster.clone(),
            node: self.config.node,
            dir: self.config.dir.clone(),
            witness: self.config.is_witness(self.config.node),
            io: self.config.io,
            stage: if queried.is_empty() && stage == Stage::Running { Stage::Starting } else { stage },
            peers: self.peer_states().into_iter().map(peer).collect(),
            shards,
            stuck_shards,
            disk: disk
                .map(|disk| [disk.f_bavail, disk.f_blocks].map(|blocks| blocks.saturating_mul(disk.f_frsize)).into()),
            certificate: self.tls.as_deref().map(certificates::metrics),
            refused_connections: self.refused.load(Ordering::Relaxed),
            report: self.own_report(),
        }
    }

    fn own_report(&self) -> Report {
        if self.shard_table.is_forgotten() {
            return Report::default().unready("the cluster has forgotten this node: stop it, and delete its directory");
        }
        Report::default()
    }

    /// Returns the shards' metrics, and the shards that did not respond.
    fn query_shards(&self, senders: &[MailSender], detail: Detail) -> (Vec<ShardMetrics>, Vec<usize>) {
        let each_group = detail == Detail::EachGroup;
        let deadline = Instant::now() + TIMEOUT;
        let overdue = || self.overdue.lock().unwrap_or_else(PoisonError::into_inner);
        overdue().retain(|(_, rx)| matches!(rx.try_recv(), Err(TryRecvError::Empty)));
        let mut queried = Overdue::new();
        let mut unsent = Vec::new();
        for (shard, sender) in senders.iter().enumerate() {
            let (tx, rx) = mpsc::channel();
            queried.push((shard, rx));
            if overdue().iter().all(|(of, _)| *of != shard) {
                let reply = Box::new(move |metrics| drop(tx.send(metrics)));
                unsent.push((sender, Mail::Request(Target::Shard(shard), ShardRequest::Metrics { each_group, reply })));
            }
        }
        // A shard with a full mailbox may just be busy.
        loop {
            unsent =
                unsent.into_iter().filter_map(|(sender, mail)| Some((sender, *sender.send(mail).err()?))).collect();
            if unsent.iter().all(|(sender, _)| sender.is_closed()) || deadline <= Instant::now() {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(unsent);
        let mut answers = Vec::new();
        let mut stuck = Vec::new();
        for (shard, rx) in queried {
            if let Ok(answer) = rx.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                answers.push(answer);
            } else {
                stuck.push(shard);
                overdue().push((shard, rx));
            }
        }
        (answers, stuck)
    }

    pub(super) fn health(&self, senders: &[MailSender], reports: &Reports, lone_write: &str) -> NodeHealth {
        let metrics = self.metrics(senders, Detail::Totals).with(reports);
        NodeHealth {
            version: env!("CARGO_PKG_VERSION").into(),
            lone_write: lone_write.into(),
            clock_ms: std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64),
            io: self.config.io,
            certificate_not_after: self.tls.as_ref().map(|tls| tls.expiry().not_after()),
            metrics: self.metrics_address.get().map(ToString::to_string),
            ready: metrics.unready().is_empty(),
            ready_for_reads: metrics.unready_for_reads().is_empty(),
            links: metrics
                .peers
                .iter()
                .filter_map(|peer| {
                    Some(LinkHealth {
                        node: peer.node,
                        round_trip: *peer.round_trip.as_ref().ok()?,
                        is_socket_limited: peer.is_socket_limited,
                    })
                })
                .collect(),
            disk_free_bytes: metrics.disk.map(|(free, _)| free),
            problems: metrics
                .stuck()
                .into_iter()
                .chain(metrics.space_advice())
                .chain(metrics.slow_disks())
                .chain(metrics.missing_states())
                .chain(metrics.unrepaired_damage())
                .chain(metrics.blocked_migrations())
                .chain(metrics.certificate.into_iter().flat_map(|certificate| certificate.problems))
                .chain(metrics.report.obstacles)
                .chain(metrics.report.problems)
                .collect(),
        }
    }
}

/// The size up to which Linux grows a socket's send buffer.
fn send_buffer_bytes_max() -> Option<usize> {
    std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").ok()?.split_whitespace().nth(2)?.parse().ok()
}
