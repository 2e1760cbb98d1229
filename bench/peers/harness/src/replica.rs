//! A replica process: its connections, and its events for the parent process.

use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};

use crate::load::Measurement;
use crate::machine::Applied;
use crate::{Flags, LEADER, Machine, NODES};

/// A line on a replica's standard output.
#[derive(Serialize, Deserialize)]
pub(crate) enum Event {
    /// The storage is ready. The parent responds with the ports of all replicas.
    Listening { port: u16 },
    /// The leader's warm-up is over.
    Measuring,
    /// The measured time is over.
    Ended,
    /// The leader has applied all entries of the measured time.
    Measured(Measurement),
    /// The last entry of every group is applied.
    Finished(Applied),
}

impl Event {
    pub(crate) fn emit(&self) {
        println!("{}", serde_json::to_string(self).expect("an event has only plain fields"));
    }
}

/// One of the three processes.
pub struct Replica {
    /// One of [`NODES`].
    pub id: u64,
    flags: Flags,
}

impl Replica {
    pub(crate) fn new(id: u64, flags: Flags) -> Result<Self> {
        // By default the kernel may wake a sleeper 50 us late, which an open loop would count as latency.
        rustix::thread::set_current_timer_slack(NonZeroU64::new(1))?;
        let replica = Self { id, flags };
        std::fs::create_dir(replica.dir())?;
        Ok(replica)
    }

    /// Whether this replica must become the leader of all groups.
    pub fn leads(&self) -> bool {
        self.id == LEADER
    }

    /// The number of groups, which are numbered from 0.
    pub fn groups(&self) -> usize {
        self.flags.groups as usize
    }

    /// An empty directory for this replica's files, relative to the temporary directory of the run.
    pub fn dir(&self) -> PathBuf {
        Path::new(".").join(self.id.to_string())
    }

    /// The state machine of all groups.
    pub fn machine(&self) -> Machine {
        Machine::new(self.flags.clone())
    }

    /// Replaces this process with a replica in another language, which has its own load and state machine, and prints
    /// the same events. Its last arguments are the id, groups, payload, window, and milliseconds of warm-up and measurement.
    pub fn become_program(self, program: &mut Command) -> Result<Infallible> {
        let Flags { groups, payload, window, warmup, seconds, rate: None, rtt: None, tasks: false, .. } = self.flags
        else {
            bail!("this harness has no --rate, --rtt or --tasks");
        };
        let numbers =
            [self.id.into(), groups.into(), payload.into(), window.into(), warmup.as_millis(), seconds.as_millis()];
        let error = program.args(numbers.map(|number| number.to_string())).current_dir(self.dir()).exec();
        bail!("cannot start {}: {error}", program.get_program().display())
    }

    /// Waits for the other replicas, and returns their ids with a non-blocking connection to each. Call this once the
    /// storage is ready, so that no replica still prepares files during the load.
    ///
    /// From then on, the process exits when its parent does, even if that is killed.
    pub fn connect(&self) -> Result<Vec<(u64, TcpStream)>> {
        // Otherwise the allocator releases the buffers of the preparation during the load.
        mimalloc::collect(true);
        // Two seconds after memory is freed, a virtual machine may return it to its host, which stalls the disk.
        std::thread::sleep(Duration::from_millis(2500));
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        Event::Listening { port: listener.local_addr()?.port() }.emit();
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        let ports: [u16; NODES.len()] = serde_json::from_str(&line).context("the parent process sent no ports")?;
        std::thread::spawn(|| {
            let _ = io::stdin().read(&mut [0]);
            std::process::exit(1);
        });

        let mut streams = Vec::new();
        for (peer, port) in NODES.into_iter().zip(ports) {
            if peer < self.id {
                let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
                stream.write_all(&self.id.to_le_bytes())?;
                streams.push((peer, stream));
            } else if self.id < peer {
                let (mut stream, mut id) = (listener.accept()?.0, [0; 8]);
                stream.read_exact(&mut id)?;
                streams.push((u64::from_le_bytes(id), stream));
            }
        }
        for (_, stream) in &streams {
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
        }
        Ok(streams)
    }
}
