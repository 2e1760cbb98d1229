//! Flags that select a cluster, node and group, and their validation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use synod::admin::catalog_group;
use synod::client::protocol::MadeGroupV1;
use synod::client::{Client, ClientError, Connector};
use synod::config::{ClusterConfig, TlsConfig};
use synod::{Config, GroupId, NodeId};

use crate::error::ToolError;
use crate::terminal::complain;
use crate::waiting::{WaitFor, Waiting};

/// Whether the environment describes a cluster, as for `synod start`.
pub(crate) fn has_variables() -> bool {
    std::env::var_os("SYNOD_MEMBERS").is_some()
}

/// A node's config, from a complete file, or as `synod start` reads it.
pub(crate) fn node_config(file: Option<&Path>) -> Result<Config, ToolError> {
    let from_variables = || Config::from_env(file).map_err(ToolError::Config);
    let Some(file) = file else { return from_variables() };
    match Config::read(file) {
        // The file of `synod start --config` has only some of the keys.
        Err(_) if has_variables() => from_variables(),
        config => config.map_err(|error| ToolError::in_file(file, error)),
    }
}

/// The flags shared by all client commands.
#[derive(clap::Args)]
pub(crate) struct ClusterFile {
    /// The cluster file, such as `synod local` writes [default: the SYNOD_* variables of `synod start`]
    #[arg(long, value_name = "FILE", required = !has_variables())]
    cluster: Option<PathBuf>,
    /// The client certificate, overriding the cluster file
    #[arg(long, value_name = "FILE", requires = "tls_key", help_heading = "TLS")]
    tls_certificate: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_certificate", help_heading = "TLS")]
    tls_key: Option<PathBuf>,
    /// The CAs to trust
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    tls_ca: Option<PathBuf>,
}

impl ClusterFile {
    /// For a command that also works without a cluster: the cluster that `--cluster` names.
    pub(crate) fn read_if_named(&self) -> Result<Option<Connector>, ToolError> {
        if self.cluster.is_some() {
            return self.read().map(Some);
        }
        if self.tls_certificate.is_some() || self.tls_ca.is_some() {
            return Err(ToolError::Usage("the --tls flags are for a cluster: add --cluster, or leave them out".into()));
        }
        Ok(None)
    }

    pub(crate) fn read(&self) -> Result<Connector, ToolError> {
        let in_file = |error| match &self.cluster {
            Some(file) => ToolError::in_file(file, error),
            None => ToolError::Config(error),
        };
        let mut config =
            self.cluster.as_deref().map_or_else(ClusterConfig::from_env, ClusterConfig::read).map_err(in_file)?;
        match (&mut config.tls, [&self.tls_certificate, &self.tls_key, &self.tls_ca]) {
            (Some(tls), flags) => {
                for (path, flag) in [&mut tls.certificate, &mut tls.key, &mut tls.ca].into_iter().zip(flags) {
                    flag.iter().for_each(|flag| path.clone_from(flag));
                }
            }
            (None, [Some(certificate), Some(key), Some(ca)]) => config.tls = Some(TlsConfig::new(certificate, key, ca)),
            (None, [None, None, None]) => {}
            (None, _) => {
                let text = "the cluster file has no [tls]: give all of --tls-certificate, --tls-key and --tls-ca";
                return Err(ToolError::Usage(text.into()));
            }
        }
        Connector::new(config).map_err(in_file)
    }
}

/// A group, and a request timeout.
#[derive(clap::Args)]
pub(crate) struct Target {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The group
    #[arg(long)]
    pub(crate) group: GroupId,
    /// Timeout in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u32,
}

impl Target {
    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    /// Creates a client. Does not check that the group exists.
    pub(crate) fn client(&self) -> Result<Client, ToolError> {
        Ok(client(self.cluster.read()?, self.timeout))
    }
}

fn client(cluster: Connector, timeout_seconds: u32) -> Client {
    let mut client = cluster.client();
    client.set_timeout(Duration::from_secs(u64::from(timeout_seconds)));
    client
}

/// A group or a catalog, and a request timeout.
#[derive(clap::Args)]
pub(crate) struct VotersOf {
    #[command(flatten)]
    cluster: ClusterFile,
    #[command(flatten)]
    subject: GroupOrCatalog,
    /// Timeout in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u32,
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct GroupOrCatalog {
    /// The group
    #[arg(long)]
    group: Option<GroupId>,
    /// A catalog (a replicated list of dynamic groups) instead of a group, numbered from 0
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(..1024))]
    directory: Option<u64>,
}

impl VotersOf {
    pub(crate) fn cluster(&self) -> Result<Connector, ToolError> {
        self.cluster.read()
    }

    /// The id of the group or catalog.
    pub(crate) fn group(&self) -> GroupId {
        let directory = self.subject.directory.map(catalog_group);
        self.subject.group.or(directory).expect("one of them must be given")
    }

    /// Creates a client. Fails if the group does not exist.
    pub(crate) fn client(&self) -> Result<Client, ToolError> {
        let cluster = self.cluster()?;
        if let Some(group) = self.subject.group {
            check_group(&cluster, group)?;
        }
        Ok(client(cluster, self.timeout))
    }
}

/// One node's replica of a group.
#[derive(clap::Args)]
pub(crate) struct Replica {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The node
    #[arg(long)]
    pub(crate) node: NodeId,
    /// The group
    #[arg(long)]
    pub(crate) group: GroupId,
}

impl Replica {
    /// Creates a client. Fails if the node or the group does not exist.
    pub(crate) fn client(&self) -> Result<Client, ToolError> {
        let cluster = self.cluster.read()?;
        check_group(&cluster, self.group)?;
        check_node(&cluster, self.node)?;
        Ok(cluster.client())
    }
}

/// A group, and the node to read it from.
#[derive(clap::Args)]
pub(crate) struct Source {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The node to read from [default: the group's leader]
    #[arg(long)]
    pub(crate) node: Option<NodeId>,
    /// Read from a replica in this zone, if one is up
    #[arg(long, conflicts_with = "node")]
    zone: Option<String>,
    /// The group
    #[arg(long)]
    pub(crate) group: GroupId,
}

impl Source {
    /// The cluster, if a file or the environment names one.
    pub(crate) fn optional_cluster(&self) -> Result<Option<Connector>, ToolError> {
        if has_variables() { self.cluster.read().map(Some) } else { self.cluster.read_if_named() }
    }

    /// Creates a client, and chooses the node to read from. Waits up to `timeout` for a leader.
    pub(crate) fn open(&self, timeout: Duration) -> Result<(Client, NodeId), ToolError> {
        let cluster = self.cluster.read()?;
        check_group(&cluster, self.group)?;
        let mut client = cluster.client();
        client.set_timeout(timeout);
        if let Some(node) = self.node {
            return check_node(&cluster, node).map(|()| (client, node));
        }
        let _waiting = Waiting::new(&cluster, WaitFor::Leader(self.group), "to answer");
        let (leader, _) = client.leader(self.group)?;
        let Some(zone) = &self.zone else { return Ok((client, leader)) };
        let nodes = client.layout(leader, LIST_TIMEOUT)?.nodes;
        let mut near = nodes.iter().filter(|node| node.zone == self.zone && !node.witness).map(|node| node.node);
        let near = near.find(
            |node| matches!(client.group_info(*node, self.group, LIST_TIMEOUT), Ok(Some(info)) if info.leader > 0),
        );
        if near.is_none() {
            complain(format_args!(
                "zone {zone:?} has no running replica of group {}: reading from node {leader}",
                self.group
            ));
        }
        Ok((client, near.unwrap_or(leader)))
    }
}

const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if most nodes say that the cluster has no such group. If they are down, the command waits or fails as it would
/// for any group.
pub(crate) fn check_group(cluster: &Connector, group: GroupId) -> Result<(), ToolError> {
    let is_denied = || {
        let lists = Vec::from_iter(query_all(cluster).into_iter().flatten());
        2 * lists.len() > cluster.members.len() && lists.iter().flatten().all(|made| made.group != group)
    };
    if group == 0 || group > cluster.groups && is_denied() {
        return Err(ToolError::Failed(format!(
            "there is no group {group}: the cluster's groups are 1 to {} and those that `synod group list` shows",
            cluster.groups
        )));
    }
    Ok(())
}

/// Each node's list of dynamic groups.
fn query_all(cluster: &Connector) -> Vec<Result<Vec<MadeGroupV1>, ClientError>> {
    let mut client = cluster.client();
    let _waiting = Waiting::new(cluster, WaitFor::All, "to list the dynamic groups");
    cluster.members.iter().map(|member| client.dynamic_groups(member.node, LIST_TIMEOUT)).collect()
}

/// Fails unless the cluster has the node.
pub(crate) fn check_node(cluster: &Connector, node: NodeId) -> Result<(), ToolError> {
    if cluster.clone().find(node).is_ok() {
        return Ok(());
    }
    let nodes: Vec<String> = cluster.members.iter().map(|member| member.node.to_string()).collect();
    Err(ToolError::Failed(format!("there is no node {node}: the cluster's nodes are {}", nodes.join(", "))))
}
