//! A cluster of local processes: starts them, sends them requests and kills them.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use synod::config::{Member, new_cluster_id};
use synod::{Config, Node};

use crate::protocol::{Fresh, Reply, Request, Status};
use crate::{Content, Outcome, Rows, Statement, Transaction};

/// The timeout for every operation.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Why a cluster operation failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// An I/O error on the cluster's files or processes.
    #[error("{what}: {error}")]
    Io {
        /// The operation or path.
        what: String,
        /// The OS error.
        error: std::io::Error,
    },
    /// A node's data directory could not be initialized.
    #[error(transparent)]
    Start(#[from] synod::StartError),
    /// A node is not running, or has exited.
    #[error("node {node} does not respond: {reason}")]
    Gone {
        /// The node.
        node: u64,
        /// The cause.
        reason: String,
    },
    /// A node rejected the request.
    #[error("node {node}: {text}")]
    Refused {
        /// The node.
        node: u64,
        /// The node's error message.
        text: String,
    },
    /// The operation timed out.
    #[error("{what} after {TIMEOUT:?}: {last}")]
    TimedOut {
        /// The condition that timed out.
        what: String,
        /// The last state observed.
        last: String,
    },
}

fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> ClusterError {
    let what = what.into();
    move |error| ClusterError::Io { what, error }
}

/// A running node.
struct Process {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A cluster whose nodes are child processes. Dropping it kills them.
pub struct Cluster {
    program: PathBuf,
    dir: PathBuf,
    running: BTreeMap<u64, Process>,
    /// With `sequence`, the request id of the last transaction.
    client: u128,
    sequence: u32,
}

/// The path of a node's config file.
pub fn config_file(dir: &Path, node: u64) -> PathBuf {
    dir.join(format!("node-{node}.toml"))
}

/// Creates config files and data directories in `dir` for `nodes` nodes that listen on `host`.
///
/// # Errors
/// If the files cannot be created.
pub fn create(dir: &Path, nodes: u64, host: Ipv4Addr) -> Result<(), ClusterError> {
    std::fs::create_dir_all(dir).map_err(io(dir.display().to_string()))?;
    let cluster = new_cluster_id();
    let members: Vec<Member> =
        (1..).zip(free_addresses(host, nodes)?).map(|(node, address)| Member { node, address }).collect();
    for node in 1..=nodes {
        let mut config = Config::new(cluster, node, format!("node-{node}"), members.clone());
        // Small limits, so that the demo gets to trim the log. A real database should keep the defaults.
        (config.segment_mib, config.retain_mib, config.wal_mib_max) = (4, 4, 64);
        (config.spare_segments, config.cache_mib) = (1, 4);
        config.allow_tmpfs = true; // only because this example's data is thrown away
        let path = config_file(dir, node);
        let text = toml::to_string(&config).expect("a config always serializes");
        std::fs::write(&path, text).map_err(io(path.display().to_string()))?;
        // Read the config back as a node does, which resolves the data directory relative to the file.
        Node::init(&Config::read(&path).map_err(synod::StartError::from)?)?;
    }
    Ok(())
}

/// A loopback address derived from the process id, so that clusters of different processes do not collide.
pub fn unique_loopback() -> Ipv4Addr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high.wrapping_add(1) & 0x7f, middle, low)
}

/// Returns free addresses, each only once per process. The ports are below the ephemeral range, because an outgoing
/// connection could otherwise take a node's port while the node restarts.
fn free_addresses(host: Ipv4Addr, count: u64) -> Result<Vec<SocketAddr>, ClusterError> {
    const PORTS: Range<u64> = 10_000..32_000;
    static FIRST: OnceLock<u64> = OnceLock::new();
    static GIVEN: AtomicU64 = AtomicU64::new(0);
    let first = *FIRST.get_or_init(|| new_cluster_id() as u64 % (PORTS.end - PORTS.start));
    let address = || {
        let given = GIVEN.fetch_add(1, Ordering::Relaxed);
        SocketAddr::from((host, (PORTS.start + (first + given) % (PORTS.end - PORTS.start)) as u16))
    };
    let free = |address: &SocketAddr| TcpListener::bind(address).is_ok();
    let found: Vec<_> = std::iter::repeat_with(address).take(1000).filter(free).take(count as usize).collect();
    if (found.len() as u64) < count {
        return Err(io(format!("{host} has too few free ports"))(std::io::ErrorKind::AddrInUse.into()));
    }
    Ok(found)
}

impl Cluster {
    /// Opens the cluster that [`create`] made in `dir`, without starting any node. `program` is this package's binary.
    pub fn new(program: impl Into<PathBuf>, dir: impl Into<PathBuf>) -> Self {
        Self { program: program.into(), dir: dir.into(), running: BTreeMap::new(), client: 0, sequence: 0 }
    }

    /// The running nodes.
    pub fn running(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// Starts nodes, and waits until they are up.
    ///
    /// # Errors
    /// If a node fails to start.
    pub fn start(&mut self, nodes: &[u64]) -> Result<(), ClusterError> {
        for node in nodes {
            let log = self.dir.join(format!("node-{node}.log"));
            let log_file =
                std::fs::OpenOptions::new().create(true).append(true).open(&log).map_err(io(format!("{log:?}")))?;
            let mut child = Command::new(&self.program)
                .arg("serve")
                .arg("--config")
                .arg(config_file(&self.dir, *node))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(log_file)
                .spawn()
                .map_err(io(format!("{}", self.program.display())))?;
            let requests = child.stdin.take().expect("the stream is piped");
            let replies = BufReader::new(child.stdout.take().expect("the stream is piped"));
            self.running.insert(*node, Process { child, requests, replies });
        }
        for node in nodes {
            match self.receive(*node)? {
                Reply::Started(_) => {}
                reply => return Err(unexpected(*node, reply)),
            }
        }
        Ok(())
    }

    /// Kills a node with SIGKILL.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn kill(&mut self, node: u64) -> Result<(), ClusterError> {
        let process = self.running.remove(&node).ok_or_else(|| gone(node, "it is not running"))?;
        drop(process);
        Ok(())
    }

    /// Sends a request to a node, and returns the reply.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn request(&mut self, node: u64, request: &Request) -> Result<Reply, ClusterError> {
        let process = self.running.get_mut(&node).ok_or_else(|| gone(node, "it is not running"))?;
        let line = serde_json::to_string(request).expect("a request always serializes") + "\n";
        let sent = process.requests.write_all(line.as_bytes()).and_then(|()| process.requests.flush());
        sent.map_err(|error| gone(node, &error.to_string()))?;
        self.receive(node)
    }

    fn receive(&mut self, node: u64) -> Result<Reply, ClusterError> {
        let process = self.running.get_mut(&node).ok_or_else(|| gone(node, "it is not running"))?;
        let mut line = String::new();
        match process.replies.read_line(&mut line) {
            Ok(0) => {
                let log = self.dir.join(format!("node-{node}.log"));
                Err(gone(node, &format!("its process has exited; see {}", log.display())))
            }
            Ok(_) => {
                serde_json::from_str(&line).map_err(|error| gone(node, &format!("invalid reply {line:?}: {error}")))
            }
            Err(error) => Err(gone(node, &error.to_string())),
        }
    }

    /// Waits for a leader, and returns its id.
    ///
    /// # Errors
    /// On timeout.
    pub fn leader(&mut self) -> Result<u64, ClusterError> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            for node in self.running() {
                if self.status(node)?.leads {
                    return Ok(node);
                }
            }
            std::thread::sleep(RETRY_DELAY);
        }
        Err(ClusterError::TimedOut { what: "no leader".into(), last: format!("running nodes: {:?}", self.running()) })
    }

    /// Executes a transaction exactly once on all nodes, and returns its outcome. Successive calls rotate among the
    /// nodes.
    ///
    /// # Errors
    /// If the outcome is still unknown at the timeout.
    pub fn execute(&mut self, transaction: &Transaction) -> Result<Outcome, ClusterError> {
        // A client that is never idle for `request_id_seconds` could keep its id, and only increase `sequence`.
        self.sequence += 1;
        let node = self.node_in_turn();
        self.client = match self.request_with_retry(node, &Request::NewClient)? {
            Reply::Client(client) => client,
            reply => return Err(unexpected(node, reply)),
        };
        self.repeat(transaction)
    }

    /// Retries the last transaction with the same request id, as after a lost response. It does not take effect again.
    ///
    /// # Errors
    /// If the outcome is still unknown at the timeout.
    pub fn repeat(&mut self, transaction: &Transaction) -> Result<Outcome, ClusterError> {
        let node = self.node_in_turn();
        let request =
            Request::Submit { client: self.client, sequence: self.sequence, transaction: transaction.clone() };
        match self.request_with_retry(node, &request)? {
            Reply::Outcome(outcome) => Ok(outcome),
            reply => Err(unexpected(node, reply)),
        }
    }

    fn node_in_turn(&self) -> u64 {
        self.running().into_iter().cycle().nth(self.sequence as usize % 6).unwrap_or(0)
    }

    /// Retries a request while the node replies [`Reply::Again`].
    fn request_with_retry(&mut self, node: u64, request: &Request) -> Result<Reply, ClusterError> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.request(node, request)? {
                Reply::Again(last) if Instant::now() >= deadline => {
                    return Err(ClusterError::TimedOut {
                        what: format!("node {node} has not completed the request"),
                        last,
                    });
                }
                Reply::Again(_) => std::thread::sleep(RETRY_DELAY),
                reply => return Ok(reply),
            }
        }
    }

    /// Runs a query on a node's local database.
    ///
    /// # Errors
    /// If the query fails, or the node does not catch up in time.
    pub fn query(&mut self, node: u64, statement: &Statement, fresh: Fresh) -> Result<Rows, ClusterError> {
        match self.request_with_retry(node, &Request::Query { statement: statement.clone(), fresh })? {
            Reply::Rows(rows) => Ok(rows),
            reply => Err(unexpected(node, reply)),
        }
    }

    /// Returns a digest of a node's database.
    ///
    /// # Errors
    /// If the node does not catch up in time.
    pub fn content(&mut self, node: u64, fresh: Fresh) -> Result<Content, ClusterError> {
        match self.request_with_retry(node, &Request::Content { fresh })? {
            Reply::Content(content) => Ok(content),
            reply => Err(unexpected(node, reply)),
        }
    }

    /// The status of a node.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn status(&mut self, node: u64) -> Result<Status, ClusterError> {
        match self.request(node, &Request::Status)? {
            Reply::Status(status) => Ok(status),
            reply => Err(unexpected(node, reply)),
        }
    }

    /// Writes `filler` transactions until all running nodes have trimmed the entry after `index`, so that a node at
    /// `index` needs a checkpoint to catch up. Returns the lowest first index of their logs.
    ///
    /// # Errors
    /// On timeout.
    pub fn write_until_trimmed(
        &mut self,
        index: u64,
        mut filler: impl FnMut(u64) -> Transaction,
    ) -> Result<u64, ClusterError> {
        let deadline = Instant::now() + TIMEOUT;
        let mut written = 0;
        while Instant::now() < deadline {
            for _ in 0..16 {
                written += 1;
                self.execute(&filler(written))?;
            }
            let mut first = u64::MAX;
            for node in self.running() {
                first = first.min(self.status(node)?.first);
            }
            if first > index + 1 {
                return Ok(first);
            }
        }
        Err(ClusterError::TimedOut {
            what: format!("the logs are not trimmed past index {index}"),
            last: format!("{written} transactions written"),
        })
    }
}

fn gone(node: u64, reason: &str) -> ClusterError {
    ClusterError::Gone { node, reason: reason.to_owned() }
}

fn unexpected(node: u64, reply: Reply) -> ClusterError {
    match reply {
        Reply::Failed(text) => ClusterError::Refused { node, text },
        reply => ClusterError::Refused { node, text: format!("unexpected reply {reply:?}") },
    }
}
