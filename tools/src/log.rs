//! `synod log`: a log's bounds, and the commands that fence, seal and truncate it on all replicas.

use synod::client::AsyncClient;
use synod::log::{Bounds, Log, LogError};

use crate::error::ToolError;
use crate::target::Target;
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod log show     --cluster demo/cluster.toml --group 1
  synod log truncate --cluster demo/cluster.toml --group 1 --before 1001
  synod log fence    --cluster demo/cluster.toml --group 1
  synod log seal     --cluster demo/cluster.toml --group 1

`truncate` removes exactly the entries before an index, on all replicas. Their space is reused once the WAL exceeds \
`retain_mib`. It fails if a named reader has not read them. (`synod trim` frees whole segments on one node instead.)

`fence` deposes the log's exclusive writer, such as a database's primary. From then on only a new exclusive writer can \
append: `synod append` and the key-value store cannot.

`seal` ends the log. It can still be read, truncated and moved, and `synod tail` exits at its end.

None of the three can be undone.";

/// Show a log's bounds, or truncate, fence or seal it
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Show the first and the next index, and who may append
    Show(Target),
    /// Remove the entries before an index, on all replicas
    Truncate {
        #[command(flatten)]
        target: Target,
        /// The index of the first entry to keep
        #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
        before: u64,
    },
    /// Shut out all current writers; only new exclusive writers can append, for good
    Fence(Target),
    /// End the log for good
    Seal(Target),
}

pub(crate) fn run(Args { action }: &Args) -> Result<(), ToolError> {
    let (Action::Show(target) | Action::Truncate { target, .. } | Action::Fence(target) | Action::Seal(target)) =
        action;
    let (cluster, group) = (target.client()?.connector().clone(), target.group);
    let _waiting = Waiting::new(&cluster, WaitFor::Leader(group), "to answer");
    let log = AsyncClient::new(cluster).map_err(ToolError::no_client)?.open_log(group).with_timeout(target.timeout());
    let bounds = tokio::runtime::Builder::new_current_thread()
        .build()
        .map_err(ToolError::no_client)?
        .block_on(execute(action, &log));
    let Bounds { first_index, next_index, writer_epoch, is_sealed, .. } =
        bounds.map_err(|error| ToolError::Failed(format!("group {group}: {error}")))?;
    let writers = match writer_epoch {
        _ if is_sealed => "sealed".into(),
        0 => "open to all writers".into(),
        epoch => format!("exclusive writer of epoch {epoch}"),
    };
    say(format_args!("group {group}: first index {first_index}, next index {next_index}, {writers}\n"));
    Ok(())
}

async fn execute(action: &Action, log: &Log) -> Result<Bounds, LogError> {
    match action {
        Action::Show(_) => {}
        Action::Truncate { before, .. } => log.truncate(*before).await?,
        Action::Fence(_) => return Ok(log.exclusive_writer().await?.opened_at()),
        Action::Seal(_) => _ = log.seal().await?,
    }
    log.bounds().await
}
