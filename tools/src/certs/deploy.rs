//! `synod certs deploy`: the secrets of a deployment, in one directory for each kind of holder.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use synod::config::{ClusterConfig, hosts};
use synod::tls::{Access, DevAuthority, Principal};
use synod_kv::NewUser;
use synod_wal::disk::private;

use super::tls_error;
use crate::error::{ToolError, at};
use crate::terminal::say;

const EXAMPLES: &str = "\
Examples, with SYNOD_CLUSTER and SYNOD_MEMBERS as for `synod start`:
  synod certs deploy --dir secrets
  synod certs deploy --dir secrets --store --host kv.example

Creates the files that are missing, so run it again after you add a member. The certificates are valid for ten years.

Directories in DIR:
  ca      the CA's key, which can issue more: keep it off the nodes
  nodes   for the nodes: their certificates, an admin's for commands
          that run beside them, and the list of revoked certificates;
          with --store also store.pem, store.key and users
  client  for applications: the CA's certificate, and a certificate with
          the role `write`; with --store, the password instead

Give a node or a client its directory as SYNOD_TLS_DIR. The files for Docker Compose and Kubernetes do all this: see \
tools/deploy/README.md.";

/// Create the certificates and passwords of a deployment, for SYNOD_TLS_DIR
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The output directory
    #[arg(long)]
    dir: PathBuf,
    /// For the key-value store: also create a certificate for its port, and the admin `default` with a random password
    #[arg(long)]
    store: bool,
    /// A name or address under which clients reach the store, besides the members' hosts and loopback
    #[arg(long = "host", value_name = "HOST", requires = "store")]
    hosts: Vec<String>,
    /// Replace existing certificates and keys, but not the CA or the password
    #[arg(long)]
    renew: bool,
}

/// A certificate's holder.
enum Holder {
    Member(Principal),
    Store(Vec<String>),
}

pub(super) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = ClusterConfig::from_env().map_err(ToolError::Config)?.cluster;
    let id = cluster.id().expect("it was checked");
    let [ca, nodes, client] = ["ca", "nodes", "client"].map(|name| args.dir.join(name));
    for dir in [&ca, &nodes, &client] {
        private::directory().recursive(true).create(dir).map_err(at(dir))?;
    }

    // Certificates name their cluster, so a new id outdates all of them.
    let id_file = nodes.join("cluster");
    let renews = args.renew || fs::read_to_string(&id_file).is_ok_and(|old| old != format!("{id:032x}\n"));
    let is_due = |file: &Path| renews || !file.exists();
    let mut due = Vec::new();
    for member in &cluster.members {
        let node = Principal::Node(member.node);
        due.push((DevAuthority::file(&nodes, node), Holder::Member(node)));
    }
    due.push((nodes.join("client.pem"), Holder::Member(Principal::Client(Access::Admin))));
    // With a client's certificate, an application could change the store without a password.
    if !args.store {
        due.push((client.join("client.pem"), Holder::Member(Principal::Client(Access::Write))));
    }
    due.retain(|(file, _)| is_due(file));
    // A new member brings a new host name.
    if args.store && (is_due(&nodes.join("store.pem")) || !due.is_empty()) {
        let members = cluster.members.iter().map(|member| host_of(&hosts::show(member.address)));
        let others = ["localhost", "127.0.0.1", "::1"].map(String::from).into_iter().chain(args.hosts.clone());
        due.push((nodes.join("store.pem"), Holder::Store(members.chain(others).collect())));
    }

    if !due.is_empty() {
        let authority = open_authority(&ca, &nodes)?;
        for (file, holder) in due {
            match holder {
                Holder::Member(principal) => authority.issue_to(&file, id, principal),
                Holder::Store(hosts) => authority.issue_to_server(&file, hosts),
            }
            .map_err(tls_error)?;
            say(format_args!("issued {}\n", file.display()));
        }
        replace(&id_file, &format!("{id:032x}\n"))?;
    }
    let trusted = nodes.join("ca.pem");
    replace(&client.join("ca.pem"), &fs::read_to_string(&trusted).map_err(at(&trusted))?)?;
    if !nodes.join("revoked").exists() {
        replace(&nodes.join("revoked"), "# One line for each revoked certificate: serial=HEX, or node/4\n")?;
    }
    if args.store && !nodes.join("users").exists() {
        let user = NewUser::new("default", Access::Admin, None).expect("the name is valid");
        // The password comes first, so that an interruption leaves no user whose password is lost.
        replace(&client.join("password"), &user.password)?;
        replace(&nodes.join("users"), &format!("{}\n", user.line))?;
        say(format_args!("the store's password is in {}\n", client.join("password").display()));
    }
    Ok(())
}

/// Opens the CA that the nodes trust, or creates one if they trust none yet.
fn open_authority(ca: &Path, nodes: &Path) -> Result<DevAuthority, ToolError> {
    let (key, own, trusted) = (ca.join("ca.key"), ca.join("ca.pem"), nodes.join("ca.pem"));
    if trusted.exists() && !key.exists() {
        return Err(ToolError::Failed(format!(
            "{} is missing, and the nodes trust no other CA: put it back, or empty {} and give all nodes and clients \
             the new files",
            key.display(),
            nodes.display()
        )));
    }
    let authority = DevAuthority::open(ca).map_err(tls_error)?;
    if !trusted.exists() {
        replace(&trusted, &fs::read_to_string(&own).map_err(at(&own))?)?;
    }
    Ok(authority)
}

fn host_of(address: &str) -> String {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']).into()
}

/// Replaces a file atomically, with one that only its owner can read.
fn replace(file: &Path, text: &str) -> Result<(), ToolError> {
    let write = || {
        let mut new = tempfile::NamedTempFile::new_in(file.with_file_name(""))?;
        new.write_all(text.as_bytes())?;
        new.as_file().sync_all()?;
        Ok(new.persist(file).map(drop)?)
    };
    write().map_err(at(file))
}
