//! Synod as the synchronous standby of an unmodified PostgreSQL: see the README.

#![forbid(unsafe_code)]

mod backup;
mod data_dir;
mod demo;
mod node;
mod receive;
mod records;
mod recover;
mod replication;
mod rule;
mod segments;
mod synchronous;
mod truncate;
mod wal;

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

use wal::{Store, Target, lsn_text};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// PostgreSQL takes a status below 126 from its `restore_command` for the end of the WAL, and would lose commits.
const FAILED: u8 = 255;
const RETRY: Duration = Duration::from_millis(200);
const MAKE_ROOM: &str =
    "run `synod-postgres truncate` with a new base backup, or raise wal_mib_max and restart the nodes";
const RUN_ARCHIVER: &str = "start its archiver, or give the archive up with `synod archive release`";

type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "this server is not the log's primary: it has generation {server}, and the last recovery began generation {log}"
    )]
    Deposed { server: u64, log: u64 },
    #[error("the log holds the WAL of another PostgreSQL system: {log}, not {server}")]
    OtherSystem { server: u64, log: u64 },
    #[error(
        "this server may not continue the log: {0}. If it was the last primary, and the log was restored from an \
         archive, only this server has the newest commits. To keep its data, drop its slot `synod` if it has one, and \
         run `receive` with an empty group. Otherwise the log has all acknowledged commits: run `recover` on a fresh \
         copy of a base backup"
    )]
    Refused(String),
    #[error(
        "this server's slot `synod` {0}, so another log may have its commits: check --cluster and --group. To use \
         this log instead, run `SELECT pg_drop_replication_slot('synod')`, run `receive` again, and take a new backup"
    )]
    OtherLog(&'static str),
    #[error("the log lacks the WAL at {}, because it begins later: use a newer backup", lsn_text(*.0))]
    Truncated(u64),
    #[error(
        "the log lacks the WAL of this backup, whose server was not the primary until the backup's end: use another"
    )]
    OtherHistory,
    #[error("the WAL has no valid record at {}: use a backup that begins later", lsn_text(*.0))]
    NoRecord(u64),
    #[error(
        "the server ran with wal_level = minimal from {} on, so no earlier backup can recover: take a new one",
        lsn_text(*.0)
    )]
    MinimalWal(u64),
    #[error(
        "this server acknowledges commits that Synod may lack, because {setting} is '{value}': run `ALTER SYSTEM SET \
         {setting} = '{safe}'` and `SELECT pg_reload_conf()`, and start the receiver again. To accept the loss of such \
         commits, add --allow-async"
    )]
    Asynchronous { setting: &'static str, value: String, safe: &'static str },
    #[error("the server is still recovering, or is a standby")]
    Recovering,
    #[error("the log has grown since the server was checked")]
    Outdated,
    #[error("PostgreSQL: {message} ({code})")]
    Postgres { code: String, message: String },
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Log(#[from] synod::log::LogError),
    #[error(transparent)]
    Read(#[from] synod::client::CallError),
    #[error(transparent)]
    Client(#[from] synod::client::ClientError),
    #[error(transparent)]
    Config(#[from] synod::error::ConfigError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

fn invalid(text: impl ToString) -> Error {
    Error::Invalid(text.to_string())
}

fn in_file(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |error| invalid(format_args!("{}: {error}", path.display()))
}

/// Keep PostgreSQL's WAL in a Synod log, so that no acknowledged commit is lost with the server
#[derive(Parser)]
#[command(version, after_help = "Begin with `synod-postgres demo`.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Stream a primary's WAL into the log, as its synchronous standby `synod`
    Receive {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        primary: receive::Primary,
        /// Also run the node with this config, instead of `synod serve`; while it leads, each commit saves a hop
        #[arg(long, value_name = "FILE")]
        node: Option<PathBuf>,
    },
    /// Fence the old primary, and set a copy of a base backup up to recover from the log
    Recover {
        #[command(flatten)]
        target: Target,
        /// The copy, which becomes the new primary's data directory
        data: PathBuf,
        /// Confirm that the copy's links to tablespaces and WAL lead to directories that no backup or other server uses
        #[arg(long)]
        own_links: bool,
    },
    /// Write a WAL segment or a timeline's history: the `restore_command`
    Restore {
        #[command(flatten)]
        target: Target,
        /// The file's name (%f)
        name: String,
        /// Where to write it (%p)
        path: PathBuf,
    },
    /// Remove the WAL that a base backup does not need, if that backup can recover
    ///
    /// Connects to the primary only if the log is full.
    Truncate {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        server: replication::Server,
        /// The oldest base backup that you keep
        backup: PathBuf,
    },
    /// Run three nodes and PostgreSQL in a temporary directory, destroy the primary under load, and recover it
    Demo,
    /// Like `demo`, but destroy all nodes too, and recover from an archive: to the newest point, and to before a mistake
    Disaster,
    /// Measure pgbench with Synod, and with three `pg_receivewal --synchronous` of which any two confirm
    Compare,
    /// Run a node for the demo
    #[command(hide = true)]
    Node { config: PathBuf },
}

async fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Receive { target, primary, node: None } => {
            receive::run(&Store::open(&target)?, &primary, None).await?
        }
        Command::Receive { target, primary, node: Some(node) } => {
            node::run(Store::open(&target)?, &primary, &node).await?
        }
        Command::Recover { target, data, own_links } => recover::run(&target, &data, own_links).await?,
        Command::Restore { target, name, path } => {
            match async { segments::file(&Store::open(&target)?, &name).await }.await {
                Ok(Some(bytes)) => {
                    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(&bytes)?
                }
                // A replica inherits this command from its primary, and streams the WAL that the log cannot supply.
                Err(error) if !PathBuf::from("standby.signal").exists() => return Err(error),
                Ok(None) | Err(_) => return Ok(ExitCode::FAILURE),
            }
        }
        Command::Truncate { target, server, backup } => truncate::run(&Store::open(&target)?, &server, &backup).await?,
        Command::Demo => demo::run()?,
        Command::Disaster => demo::disaster::run().await?,
        Command::Compare => demo::compare()?,
        Command::Node { config } => demo::node(&config)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn main() -> ExitCode {
    let cli = Cli::try_parse().unwrap_or_else(|error| {
        let _ = error.print();
        std::process::exit(if error.use_stderr() { FAILED.into() } else { 0 })
    });
    let outcome = std::panic::catch_unwind(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run(cli.command))
    });
    outcome.unwrap_or(Ok(FAILED.into())).unwrap_or_else(|error| {
        eprintln!("synod-postgres: {error}");
        FAILED.into()
    })
}
