//! `synod start`: one node, configured by its environment, on a volume that may be empty.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use signal_hook::iterator::Signals;
use synod::Config;
use synod::config::{Bootstrap, Origin};

use crate::error::ToolError;
use crate::serve::{run_bare_node, set_up_process, stop_signals, with_default_metrics};
use crate::terminal::say;

/// How often an unchanged reason for waiting is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Copy the directory `nodes` of `synod certs deploy` to the hosts db-0, db-1 and db-2. Run this on each, at every start:
  export SYNOD_CLUSTER=8f14e45fceea167a5a36dedd4bea2543  # openssl rand -hex 16
  export SYNOD_MEMBERS=1=db-0:7000,2=db-1:7000,3=db-2:7000
  export SYNOD_DIR=/var/lib/synod SYNOD_LISTEN=0.0.0.0:7000
  export SYNOD_TLS_DIR=/etc/synod/nodes SYNOD_KEEP=until_trimmed
  synod start

To create the cluster, run this once, on any one host, with the same variables:
  synod init

Each config key has a variable: `retain_mib` is SYNOD_RETAIN_MIB, and `ca` in [tls] is SYNOD_TLS_CA. Without \
SYNOD_NODE, the node id is that of the member with this host's name, or else the name's trailing number plus one.

With an initialized data directory, this is the same as `synod serve`. With an empty one, the node first queries the \
other members:
  one is new, and waits for this node        bootstrap the cluster with it
  one knows this node, and a majority is up  replace the lost data directory
  the cluster was bootstrapped without it    join as a non-voter
  one is connected to a node with this id    wait until that node is gone
  otherwise, also if all are empty           wait, and log the reason

A sole member has nobody to ask, so it exits: run `synod init` first.

tools/deploy/README.md has files for Docker Compose and Kubernetes.";

/// Run one node from SYNOD_* variables, and initialize its data directory if empty
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A config file with some or all of the keys; variables must not contradict it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Never bootstrap a new cluster, even after `synod init` on another member
    #[arg(long)]
    existing_cluster: bool,
    /// Accept an empty data directory on the root file system; by default it is taken for a missing volume mount
    #[arg(long)]
    allow_root_disk: bool,
}

impl Args {
    /// Sets up the process, and reads the config.
    pub(crate) fn config(&self) -> Result<Config, ToolError> {
        set_up_process()?;
        Config::from_env(self.config.as_deref()).map(with_default_metrics).map_err(ToolError::Config)
    }

    /// Blocks until the node has a data directory. Handles signals meanwhile, because PID 1 in a container ignores them
    /// by default.
    pub(crate) fn bootstrap(&self, config: &Config) -> Result<Signals, ToolError> {
        let (mut signals, mut logged) = (stop_signals()?, (String::new(), Instant::now()));
        let bootstrap =
            Bootstrap::default().existing_cluster(self.existing_cluster).allow_root_disk(self.allow_root_disk);
        let origin = bootstrap.run(config, |why| {
            if signals.pending().next().is_some() {
                crate::output::flush();
                std::process::exit(0);
            }
            if logged.0 != why || logged.1.elapsed() > REMINDER_INTERVAL {
                tracing::warn!("{why}");
                logged = (why.to_owned(), Instant::now());
            }
        })?;
        let action = match origin {
            None => return Ok(signals),
            Some(Origin::Founder) => "bootstraps the cluster",
            Some(Origin::Replacement) => "replaces its lost data directory, and votes again when it has caught up",
            Some(_) => "joins the cluster, without a vote: see `synod help member`",
        };
        say(format_args!("node {} {action}\n", config.node));
        Ok(signals)
    }
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let config = args.config()?;
    run_bare_node(&config, args.bootstrap(&config)?)
}
