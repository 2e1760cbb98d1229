//! Initializes a data directory on an empty volume, based on what the peers know. The rules are in
//! `data_dir::bootstrap`.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use synod_transport::hello::{Extension, HelloReply, HelloStatus};
use synod_transport::net::listen::{DialError, ServingListener, dial_from, dial_tls, reply};
use synod_transport::tls::Tls;

use super::listening::listen;
use super::{DNS_TIMEOUT, Node, StartError, descriptors};
use crate::api::error::{Error, ErrorKind};
use crate::config::{Config, ConfigError, Member, hosts};
use crate::data_dir::bootstrap::{Answer, Inquirer, Origin, Undecided, decide, registrations_in};
use crate::data_dir::disks;
use crate::data_dir::error::DataDirError;
use crate::data_dir::volume::{self, EmptyVolume};
use crate::monitoring::server::Server;
use crate::monitoring::{Metrics, Report};
use crate::platform::threads::with_signals_blocked;

const INQUIRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a node waits for the return of a process that has had its id.
const TWIN_WAIT_MAX: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Prepares a node's data directory without an operator: call [`run`](Self::run) before each [`Node::start`].
///
/// It never creates a cluster. That takes one call of [`Node::init`], for any one of the initial members.
///
/// On an empty volume it queries the other nodes over TCP. It then acts like [`Node::init`] if that member is waiting
/// for this one, like [`Node::init_replacement`] if a node knows this one and a majority is running, or like
/// [`Node::init_joining`] if the cluster was created without this node. A replacement counts as a lost voter until
/// [`Handle::info`](crate::Handle::info) says that it `votes`.
///
/// ```no_run
/// # fn main() -> Result<(), synod::StartError> {
/// let config = synod::Config::from_env(None)?;
/// synod::config::Bootstrap::default().run(&config, |why| eprintln!("{why}"))?;
/// let node = synod::Node::start(config, synod::Options::default())?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct Bootstrap {
    allow_root_disk: bool,
    existing_cluster: bool,
}

impl Bootstrap {
    /// Accepts an empty `dir` on the root file system. By default that is treated as an unmounted volume.
    pub fn allow_root_disk(self, allow_root_disk: bool) -> Self {
        Self { allow_root_disk, ..self }
    }

    /// Never becomes an initial member, even if an operator initializes another one.
    pub fn existing_cluster(self, existing_cluster: bool) -> Self {
        Self { existing_cluster, ..self }
    }

    /// Returns `None` at once if `dir` is already initialized. Otherwise blocks until the peers' responses are
    /// conclusive, and calls `on_wait` with the reason after each inconclusive round. It is safe to kill the process at
    /// any point.
    ///
    /// # Errors
    /// When the config is invalid, lists no other member or disagrees with the running cluster; the port is in use; or
    /// `dir` is missing, read-only, in memory, or holds other files.
    pub fn run(self, config: &Config, on_wait: impl FnMut(&str)) -> Result<Option<Origin>, StartError> {
        self.run_until(config, Deadline(None), on_wait).map(|outcome| outcome.expect("there is no deadline"))
    }

    /// Like [`run`](Self::run), with a timeout for the peers' responses.
    ///
    /// # Errors
    /// Also [`ErrorKind::Unavailable`] after the timeout, with the last reason to wait. `dir` is then still empty.
    pub fn run_timeout(
        self,
        config: &Config,
        timeout: Duration,
        on_wait: impl FnMut(&str),
    ) -> Result<Option<Origin>, Error> {
        let outcome = self.run_until(config, Deadline(Instant::now().checked_add(timeout)), on_wait)?;
        outcome.map_err(|why| Error::new(ErrorKind::Unavailable, format!("not initialized after {timeout:?}: {why}")))
    }

    /// The inner error is the last reason to wait before the deadline.
    fn run_until(
        self,
        config: &Config,
        deadline: Deadline,
        mut on_wait: impl FnMut(&str),
    ) -> Result<Result<Option<Origin>, String>, StartError> {
        config.validate()?;
        // The volume is not locked during the wait, so that an operator can initialize it.
        let claim = || EmptyVolume::claim(&config.dir, self.allow_root_disk);
        if claim()?.is_none() {
            return Ok(Ok(None));
        }
        disks::check_durable(config)?;
        let survey = Survey::start(config, deadline)?;
        let reason = Arc::new(Mutex::new("asking the peers".to_owned()));
        let _health = serve_health(config, Arc::clone(&reason));
        let mut twin = Twin::default();
        let (origin, first_shards) = loop {
            let round = survey.round();
            if volume::is_new(&config.dir)? {
                return Ok(Ok(None));
            }
            let why = match round {
                Err(Obstacle::Conflict(why)) => return Err(ConfigError::Invalid(why).into()),
                Err(Obstacle::Twin(why)) => {
                    twin.seen();
                    why
                }
                Err(Obstacle::Undecided(why)) => why,
                Ok(_) if twin.may_return() => format!(
                    "another process has just run as node {}, and may be restarting: if it is gone for good, restart \
                     this one to replace it at once",
                    config.node
                ),
                Ok((Origin::Founder, _)) if self.existing_cluster => {
                    "the cluster is declared to exist, but a member is creating a new one: check the volumes".into()
                }
                // An inquiry that was cut short may have missed a process that still runs as this node.
                Ok(_) if deadline.has_passed() => "not all members have responded".into(),
                Ok(decision) => break decision,
            };
            on_wait(&why);
            *reason.lock().expect("no holder panics") = why.clone();
            std::thread::sleep(deadline.limit(RETRY_INTERVAL));
            if deadline.has_passed() {
                return Ok(Err(why));
            }
        };
        if let Some(theirs) = first_shards.filter(|theirs| config.first_shards.is_some_and(|own| own != *theirs)) {
            let text = format!("the cluster began with {theirs} shards: leave `first_shards` out");
            return Err(ConfigError::Invalid(text).into());
        }
        let config = Config { first_shards: first_shards.or(config.first_shards), ..config.clone() };
        let (meta, founding) = Node::new_identity(&config, origin)?;
        claim()?.ok_or_else(|| DataDirError::NotEmpty(config.dir.clone()))?.init(&meta, founding)?;
        Ok(Ok(Some(origin)))
    }
}

/// Why a round of inquiries initializes no data directory.
enum Obstacle {
    /// This node's config disagrees with the running cluster, or lists no peer.
    Conflict(String),
    /// Another process runs as this node.
    Twin(String),
    Undecided(String),
}

/// Explains an undecided round. `silent` names the members that did not respond, and `outside` those that are part of
/// no cluster.
fn obstacle(undecided: Undecided, silent: &[String], outside: &[String]) -> Obstacle {
    match undecided {
        Undecided::Alone => Obstacle::Conflict(
            "the volume is empty, and `members` has no other node to ask whether this one is new. To create a cluster, \
             run `synod init` (`Node::init`) once. If the node has lost its volume, list the cluster's other nodes in \
             `members`"
                .into(),
        ),
        Undecided::AllEmpty => Obstacle::Undecided(
            "the volumes of all `members` are empty. If the cluster exists, mount the volumes, or list one of its running \
             nodes in `members`. Only to create a new cluster, run `synod init` (`Node::init`) once, for any one member"
                .into(),
        ),
        Undecided::Stray => Obstacle::Undecided(format!(
            "no member is part of a running cluster: {}. For a new cluster, list the same `members` everywhere, empty each \
             data directory that was made with others, `--join` or `--replace`, and run `synod init` once. If the cluster \
             exists, list one of its running nodes in `members`, or run `synod init --join`",
            outside.join(", ")
        )),
        Undecided::Unanswered => Obstacle::Undecided(format!(
            "the volume is empty, and the other nodes must tell whether this node is new: waiting for {}. If \
             they are gone, list running nodes in `members` instead",
            silent.join(", ")
        )),
        Undecided::NoMajority => {
            let missing: String = silent.iter().chain(outside).map(|member| format!("; waiting for {member}")).collect();
            Obstacle::Undecided(format!(
                "this node's volume is lost, and replacing it takes a majority of running members{missing}. If one of \
                 them has never started, delete it from `members`; if one is gone for good, run `synod member forget`. If \
                 this node had no vote yet, run `synod init --replace` (`Node::init_replacement`). If no majority is left, \
                 restore a lost volume, or see `synod help repair`. If the cluster has never had a leader, stop all \
                 nodes, empty their volumes, and run `synod init` again"
            ))
        }
    }
}

/// When another process was first and last seen to run as this node.
#[derive(Default)]
struct Twin(Option<RangeInclusive<Instant>>);

impl Twin {
    fn seen(&mut self) {
        let now = Instant::now();
        let first = match &self.0 {
            Some(seen) => *seen.start(),
            None => now,
        };
        self.0 = Some(first..=now);
    }

    /// A process counts as restarting for as long as it was seen to run. A dead one is seen only until its peers
    /// notice.
    fn may_return(&self) -> bool {
        self.0.as_ref().is_some_and(|seen| seen.end().elapsed() < (*seen.end() - *seen.start()).min(TWIN_WAIT_MAX))
    }
}

#[derive(Clone, Copy)]
struct Deadline(Option<Instant>);

impl Deadline {
    fn limit(self, wait: Duration) -> Duration {
        self.0.map_or(wait, |end| wait.min(end.saturating_duration_since(Instant::now())))
    }

    fn has_passed(self) -> bool {
        self.0.is_some_and(|end| end <= Instant::now())
    }
}

/// Reports a waiting node as live but not ready, so that a liveness probe does not restart it.
fn serve_health(config: &Config, reason: Arc<Mutex<String>>) -> Option<Server> {
    let listen = config.metrics.as_ref().filter(|metrics| metrics.enabled)?.listen;
    let starting =
        Metrics { cluster: config.cluster.clone(), node: config.node, dir: config.dir.clone(), ..Metrics::default() };
    let measure = move |_| Metrics {
        report: Report::default().problem(&*reason.lock().expect("no holder panics")),
        ..starting.clone()
    };
    Server::start(listen, descriptors::metrics_connections_max(), Arc::default(), measure).ok()
}

/// Queries the other members, and responds to their queries meanwhile.
struct Survey<'a> {
    config: &'a Config,
    deadline: Deadline,
    inquirer: Inquirer,
    tls: Option<Arc<Tls>>,
    _listener: ServingListener,
}

impl<'a> Survey<'a> {
    fn start(config: &'a Config, deadline: Deadline) -> Result<Self, StartError> {
        let cluster = config.cluster_id().expect("validated");
        let tls = config.tls.as_ref().map(|tls| tls.load(cluster, Some(config.node)).map(Arc::new)).transpose()?;
        let failed = |error| StartError::Listen { address: config.listen_address(), error };
        let inquirer = Inquirer::new(config);
        let responder = inquirer.clone();
        let listener = listen(config, None, deadline.limit(DNS_TIMEOUT))
            .map_err(failed)?
            .guarded(tls.clone(), |from, reason| tracing::debug!(from, reason, "a connection is refused"));
        let serve = || {
            listener.serve_with(descriptors::handshake_limits(), move |hello, _, socket| {
                drop(reply(&socket, &responder.reply_to(&hello)))
            })
        };
        let listener = with_signals_blocked(serve).map_err(failed)?;
        Ok(Self { config, deadline, inquirer, tls, _listener: listener })
    }

    fn inquire(&self, member: &Member) -> Result<HelloReply, String> {
        let hello = self.inquirer.inquiry(member.node);
        let dial = |at, timeout| match &self.tls {
            Some(tls) => dial_tls(tls, at, &hello, Extension::default(), self.deadline.limit(timeout)),
            None => dial_from(None, at, &hello, Extension::default(), self.deadline.limit(timeout)),
        };
        // The lookup is cached, so each address then gets its usual share of the timeout.
        hosts::resolve(member.address, self.deadline.limit(INQUIRY_TIMEOUT)).map_err(|error| error.to_string())?;
        match hosts::dial_each(member.address, INQUIRY_TIMEOUT, |at| self.config.allows(at), dial) {
            Ok(Ok((reply, _))) => Ok(reply),
            Ok(Err(DialError::Refused { reply, .. })) => Ok(*reply),
            Ok(Err(error)) => Err(error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn inquire_all(&self, members: impl Iterator<Item = Member>) -> Vec<(Member, Result<HelloReply, String>)> {
        std::thread::scope(|scope| {
            let inquiries: Vec<_> = with_signals_blocked(|| {
                members.map(|member| scope.spawn(move || (member, self.inquire(&member)))).collect()
            });
            inquiries.into_iter().map(|inquiry| inquiry.join().expect("an inquiry does not panic")).collect()
        })
    }

    /// Queries all members once, and the nodes that they name. Returns the decision and a running cluster's original
    /// shard count, or the reason to wait.
    fn round(&self) -> Result<(Origin, Option<usize>), Obstacle> {
        // The certificate may be renewed during a long wait.
        if let Some(tls) = &self.tls {
            tls.reload();
        }
        let Config { node, members, .. } = self.config;
        let mut replies = self.inquire_all(members.iter().copied());
        let known = registrations_in(replies.iter().flat_map(|(_, reply)| reply));
        if known.is_forgotten(*node) {
            return Err(Obstacle::Undecided(format!("the cluster has forgotten node {node}: give this node a new id")));
        }
        replies.retain(|(member, _)| !known.is_forgotten(member.node));
        let mut unlisted = known.members(self.config);
        unlisted.retain(|other| members.iter().all(|member| member.node != other.node));
        replies.extend(self.inquire_all(unlisted.into_iter()));
        if members.len() > 1 && replies.len() == 1 {
            return Err(Obstacle::Undecided(
                "the cluster has forgotten all other `members`: list its current nodes".into(),
            ));
        }
        let mut answers = Vec::new();
        let mut silent = Vec::new();
        let mut outside = Vec::new();
        let mut first_shards = None;
        for (member, reply) in replies {
            let name = format!("node {} at {}", member.node, hosts::show(member.address));
            if let Ok(reply) = &reply {
                self.check_reply(member, reply)?;
            }
            if member.node == *node {
                continue;
            }
            let answer =
                reply.and_then(|reply| Ok((self.inquirer.interpret(&reply).ok_or(reply.text)?, reply.first_shards)));
            match &answer {
                Ok((Answer::Empty, _)) => outside.push(format!("{name} (its volume is empty too)")),
                Ok((Answer::Founding, shards)) => {
                    outside.push(format!("{name} (its data directory is of a new cluster, and waits for this node)"));
                    first_shards = first_shards.or(Some(*shards as usize));
                }
                Ok((Answer::Stray, _)) => {
                    outside
                        .push(format!("{name} (its data directory has met no cluster, and does not expect this node)"));
                }
                Ok((_, shards)) => first_shards = Some(*shards as usize),
                Err(why) => silent.push(format!("{name} ({why})")),
            }
            answers.push(answer.ok().map(|(answer, _)| answer));
        }
        let origin = decide(&answers).map_err(|undecided| obstacle(undecided, &silent, &outside))?;
        Ok((origin, first_shards))
    }

    /// Fails if one member's reply forbids a new data directory, whatever the others reply.
    fn check_reply(&self, member: Member, reply: &HelloReply) -> Result<(), Obstacle> {
        let has_data = reply.incarnation != 0;
        // A replacement would evict that process. In a container a node's own name leads to itself, so only its peers
        // can tell.
        if has_data && reply.status == HelloStatus::Duplicate {
            let name = format!("node {} at {}", member.node, hosts::show(member.address));
            return Err(Obstacle::Twin(if member.node == self.config.node {
                format!("{name} is running already: stop it, or give this node another id")
            } else {
                format!("{name} reports that {}", reply.text)
            }));
        }
        match self.inquirer.conflict_with(reply) {
            Some(conflict) if has_data => Err(Obstacle::Conflict(conflict)),
            // Either node may be the wrong one.
            Some(conflict) => Err(Obstacle::Undecided(conflict)),
            None => Ok(()),
        }
    }
}
