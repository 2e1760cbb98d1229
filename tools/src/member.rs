//! `synod member`: membership and quorum changes, and nodes that join or leave the cluster.

mod forget;

use synod::NodeId;
use synod::admin::{Membership, MembershipChange};

use crate::error::ToolError;
use crate::introduce;
use crate::placement::{list, placed};
use crate::target::VotersOf;
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod member show    --cluster demo/cluster.toml --group 1
  synod member remove  --cluster demo/cluster.toml --group 1 --node 3
  synod member add     --cluster demo/cluster.toml --group 1 --node 3
  synod member add     --cluster demo/cluster.toml --group 1 --node 4 --witness
  synod member replace --cluster demo/cluster.toml --group 1 --node 3 --with 4
  synod member quorum  --cluster demo/cluster.toml --group 1 --phase-2 2
  synod member remove  --cluster demo/cluster.toml --directory 0 --node 3

To add, replace or remove a node in all groups at once, see `synod help node`.

In a group with an explicit placement (`synod help group`), `add` creates a replica on the node, and `remove \
--fewer-copies` deletes one. `synod balance` then skips that group.

Other groups have a replica on every node: either a voter, or a learner, which only receives entries. `add` waits \
until the node has caught up. Do not shut a node down before its `remove` has completed. A version mismatch means that \
the membership was changed concurrently: check it with `show`.

`replace` moves a vote from one node to another in a single step, once the new node has caught up. It works even if \
the old node is permanently lost. Both nodes must be witnesses, or neither. To give a node a new data directory \
instead, see `synod help init`.

A catalog is a replicated list of the groups that were created or moved at run time. Flags and some messages call it a \
`directory`. A cluster has one catalog per initial shard, numbered from 0, each with its own voters. While a catalog has no quorum, its \
groups cannot be created, dropped or moved.

`introduce` registers a new node with the nodes in the cluster file. Reaching one node is enough: the others, even \
those that are down, get the registration from it. Clients discover the new node automatically, but `synod status` \
lists it only if it is in the cluster file or holds placed groups. A node that moves tells the others its new address \
itself. At most 1024 nodes can be \
registered or forgotten; `show` lists them.

By default, both electing a leader (phase 1) and committing an entry (phase 2) require a majority of the voters. With \
`quorum --phase-2 N`, a commit requires N voters, and an election all voters but N - 1. For example, with five voters \
and N = 2, commits do not wait for the three slowest voters, but an election requires four, and a committed entry may \
be on only two nodes. With N = 1, the newest entries are only on the leader's disk, and no other node can lead while \
the leader is down. N = 0 restores majorities. N stays the same when voters are added or removed.

A witness votes, but stores no entries. Two full nodes and a witness tolerate the loss of any one of the three, with \
only two copies of the data. Every node's config must list the same witnesses (`witnesses = [4]`), and `add` needs \
--witness for them. A group must have fewer witnesses than its phase-2 quorum.";

/// Show or change one group's voters; register or forget a node
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Show the voters, learners and quorum sizes
    Show(VotersOf),
    /// Register a joining node, or a node's new address, with the running nodes
    Introduce(introduce::Args),
    /// Permanently remove a node that has no votes and no replicas
    Forget(forget::Args),
    /// Make a node a voter
    Add(Add),
    /// Remove a node from the voters
    Remove(Remove),
    /// Replace one voter with another node
    Replace(Replace),
    /// Change the commit (phase 2) quorum size
    Quorum(Quorum),
}

#[derive(clap::Args)]
struct Change {
    #[command(flatten)]
    at: Versioned,
    /// The node
    #[arg(long)]
    node: NodeId,
}

#[derive(clap::Args)]
struct Add {
    #[command(flatten)]
    change: Change,
    /// The node is a witness; required if it is one
    #[arg(long)]
    witness: bool,
}

#[derive(clap::Args)]
struct Remove {
    #[command(flatten)]
    change: Change,
    /// Accept that a placed group is left with fewer copies
    #[arg(long)]
    fewer_copies: bool,
}

#[derive(clap::Args)]
struct Replace {
    #[command(flatten)]
    change: Change,
    /// The node that replaces it
    #[arg(long, value_name = "NODE")]
    with: NodeId,
}

#[derive(clap::Args)]
struct Quorum {
    #[command(flatten)]
    at: Versioned,
    /// The commit quorum size; 0 means a majority
    #[arg(long, value_name = "VOTERS")]
    phase_2: u16,
}

#[derive(clap::Args)]
struct Versioned {
    #[command(flatten)]
    target: VotersOf,
    /// Fail unless the membership still has this version [default: the current version]
    #[arg(long)]
    version: Option<u64>,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    match &args.action {
        Action::Show(target) => {
            let mut client = target.client()?;
            let waiting = Waiting::new(client.connector(), WaitFor::Leader(target.group()), "to report the voters");
            let membership = client.membership(target.group())?;
            drop(waiting);
            show(&membership);
            introduce::show(client.connector());
        }
        Action::Introduce(args) => introduce::run(args)?,
        Action::Forget(args) => forget::run(args)?,
        Action::Add(Add { change, witness: false }) => change.execute(MembershipChange::Add(change.node))?,
        Action::Add(Add { change, witness: true }) => change.execute(MembershipChange::AddWitness(change.node))?,
        Action::Remove(Remove { change, fewer_copies }) => {
            if !fewer_copies {
                change.check_copies()?;
            }
            change.execute(MembershipChange::Remove(change.node))?;
        }
        Action::Replace(Replace { change, with }) => {
            introduce::check_member(&change.at.target.cluster()?, *with)?;
            change.execute(MembershipChange::Replace(change.node, *with))?;
        }
        Action::Quorum(Quorum { at, phase_2 }) => at.execute(MembershipChange::Quorum(*phase_2))?,
    }
    Ok(())
}

impl Change {
    fn execute(&self, change: MembershipChange) -> Result<(), ToolError> {
        let target = &self.at.target;
        if let Err(unknown) = introduce::check_member(&target.cluster()?, self.node) {
            // A voter that no config lists any more must still be removable.
            let membership = target.client()?.membership(target.group());
            if !membership.is_ok_and(|membership| membership.voters.contains(&self.node)) {
                return Err(unknown);
            }
        }
        self.at.execute(change)
    }

    /// A placed group's replica goes with its vote, and no other node gets one instead.
    fn check_copies(&self) -> Result<(), ToolError> {
        let (node, group) = (self.node, self.at.target.group());
        let Some(layout) = placed(&mut self.at.target.client()?, group) else { return Ok(()) };
        if !layout.nodes.contains(&node) {
            return Ok(());
        }
        let copies = layout.nodes.len();
        Err(ToolError::Failed(format!(
            "group {group} is placed on {copies} nodes, and would be left with {}: move its replica to another node \
             with `synod balance --drain {node}` or `synod member replace`, or add --fewer-copies",
            copies - 1
        )))
    }
}

impl Versioned {
    fn execute(&self, change: MembershipChange) -> Result<(), ToolError> {
        let (mut client, group) = (self.target.client()?, self.target.group());
        let _waiting = Waiting::new(client.connector(), WaitFor::Leader(group), "to change the voters");
        let version = match self.version {
            Some(version) => version,
            None => client.membership(group)?.version,
        };
        show(&client.change_membership(group, version, change)?);
        Ok(())
    }
}

fn show(membership: &Membership) {
    let Membership { version, phase_1, phase_2, majority, voters, witnesses, learners } = membership;
    let quorums = match (majority, voters.len()) {
        (true, voters) => format!("{phase_2} of {voters}, a majority"),
        (false, voters) => format!("{phase_1} of {voters} elect, {phase_2} choose"),
    };
    let witnesses = if witnesses.is_empty() { String::new() } else { format!(" (witnesses {})", list(witnesses)) };
    let (voters, learners) = (list(voters), list(learners));
    say(format_args!("version {version}, voters {voters}{witnesses}, learners {learners}, quorum {quorums}\n"));
}
