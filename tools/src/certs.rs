//! `synod certs`: certificates from a CA in a directory.

mod deploy;

use std::path::{Path, PathBuf};

use synod::config::{Cluster, ClusterConfig};
use synod::tls::{Access, DevAuthority, Principal, TlsError};

use crate::error::ToolError;
use crate::target::has_variables;
use crate::terminal::say;

const EXAMPLES: &str = "\
Examples:
  synod certs dev --cluster cluster.toml --dir certs          # only if missing
  synod certs dev --cluster cluster.toml --dir certs --renew  # reissue all
  synod certs deploy --dir secrets         # for nodes that `synod start` runs

`dev` creates a CA, and a certificate and key for each node and each client role (read, write, admin). The certificates are \
valid for a year. Anyone with ca.key can issue more, so keep that file off the nodes.

Add to the end of node-1.toml:
  [tls]
  certificate = \"certs/node-1.pem\"
  key = \"certs/node-1.key\"
  ca = \"certs/ca.pem\"

Add the same table to cluster.toml, with client-admin.pem and client-admin.key. Running nodes reload changed files \
within a second. docs/security.md explains how to use your own CA, and how to switch a running cluster to TLS.";

/// Create TLS certificates
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a development CA and certificates
    #[command(after_help = EXAMPLES)]
    Dev {
        /// The cluster file, which lists the nodes [default: the SYNOD_* variables of `synod start`]
        #[arg(long, value_name = "FILE", required = !has_variables())]
        cluster: Option<PathBuf>,
        /// The output directory; an existing CA in it is reused
        #[arg(long)]
        dir: PathBuf,
        /// Replace existing certificates and keys, but not the CA
        #[arg(long)]
        renew: bool,
    },
    Deploy(deploy::Args),
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    match &args.action {
        Action::Dev { cluster, dir, renew } => dev(cluster.as_deref(), dir, *renew),
        Action::Deploy(args) => deploy::run(args),
    }
}

fn dev(file: Option<&Path>, dir: &Path, renew: bool) -> Result<(), ToolError> {
    let cluster = match file {
        Some(file) => Cluster::read(file).map_err(|error| ToolError::in_file(file, error))?,
        None => ClusterConfig::from_env().map_err(ToolError::Config)?.cluster,
    };
    let issued = issue(dir, &cluster, renew)?;
    issued
        .iter()
        .for_each(|issued| say(format_args!("{} is for {issued}\n", DevAuthority::file(dir, *issued).display())));
    if issued.is_empty() {
        say(format_args!("{} has all certificates; --renew replaces them\n", dir.display()));
    }
    Ok(())
}

/// Issues the missing certificates, or all of them with `renew`, and returns their principals.
pub(crate) fn issue(dir: &Path, cluster: &Cluster, renew: bool) -> Result<Vec<Principal>, ToolError> {
    let (ca, id) = (DevAuthority::open(dir).map_err(tls_error)?, cluster.id().expect("it was checked"));
    let nodes = cluster.members.iter().map(|member| Principal::Node(member.node));
    let all = nodes.chain(Access::ALL.iter().copied().map(Principal::Client));
    let is_there = |who| ["pem", "key"].iter().all(|end| DevAuthority::file(dir, who).with_extension(end).exists());
    all.filter(|who| renew || !is_there(*who)).map(|who| ca.issue(id, who).map(|()| who).map_err(tls_error)).collect()
}

fn tls_error(error: TlsError) -> ToolError {
    ToolError::Failed(error.to_string())
}
