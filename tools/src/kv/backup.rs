//! `synod kv backup`, `restore` and `copy`.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use synod::clock::time_text;
use synod_kv::client::{self, CopyOptions, Endpoint};
use tempfile::NamedTempFile;

use super::access::{self, Access};
use crate::child::SOURCE_PASSWORD;
use crate::error::ToolError;
use crate::terminal::{Progress, complain, say};

const BACKUP_HELP: &str = "\
Examples:
  synod kv backup store.backup
  synod kv backup - | gzip > store.backup.gz
  synod kv backup store.backup --store rediss://root@db-1.example:6379

The backup is a point-in-time snapshot of all keys and their expiry times, with no partial transactions and no locks. \
The store stays available. An existing file is replaced only once the new one is complete.";

const RESTORE_HELP: &str = "\
Examples:
  synod kv restore store.backup --store 10.0.0.1:6379
  synod kv restore store.backup --check    # only reads the file

The store must be running and empty. Its group count may differ from that of the original store. The whole file is \
verified before anything is written. To resume an interrupted restore, run the same command again.";

const COPY_HELP: &str = "\
Examples:
  synod kv copy --from 10.0.0.9:6379 --store 10.0.0.1:6379
  synod kv copy --from rediss://reader@old.example:6380/2

Copies one Redis database, or a whole Redis Cluster, with types and expiry times. The store must be running and empty. \
The source is not modified; its password is read from SYNOD_KV_FROM_PASSWORD. Stop the source's writers first, or \
their changes may be missed. To resume an interrupted copy, run the same command again.";

/// How often progress is logged when stderr is not a terminal.
const LOG_PERIOD: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
struct Store {
    /// Any node of the store; the user needs the admin role
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:6379")]
    store: String,
    #[command(flatten)]
    access: Access,
}

impl Store {
    fn endpoint(&self) -> Result<Endpoint, ToolError> {
        self.access.to(&self.store)
    }
}

/// Back up all keys of a running store to one file
#[derive(clap::Args)]
#[command(after_help = format!("{BACKUP_HELP}\n\n{}", access::HELP))]
pub(super) struct BackupArgs {
    /// The file to write, or - for stdout
    file: PathBuf,
    #[command(flatten)]
    store: Store,
}

/// Restore a backup into an empty store
#[derive(clap::Args)]
#[command(after_help = format!("{RESTORE_HELP}\n\n{}", access::HELP))]
pub(super) struct RestoreArgs {
    /// A file written by `synod kv backup`, or - for stdin, which is first copied to TMPDIR
    file: PathBuf,
    /// Only verify the file
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    store: Store,
}

/// Copy a running Redis into an empty store
#[derive(clap::Args)]
#[command(after_help = format!("{COPY_HELP}\n\n{}", access::HELP))]
pub(super) struct CopyArgs {
    /// The source Redis; /N after a redis:// address selects the database
    #[arg(long, value_name = "ADDRESS")]
    from: String,
    /// With rediss://, trust these CAs for the source instead of the system's
    #[arg(long, value_name = "FILE")]
    from_ca: Option<PathBuf>,
    /// Skip unsupported keys, such as streams and hashes with expiring fields, instead of failing
    #[arg(long)]
    skip_unsupported: bool,
    #[command(flatten)]
    store: Store,
}

fn keys(count: u64) -> String {
    format!("{count} key{}", if count == 1 { "" } else { "s" })
}

type OnProgress<'a> = &'a mut dyn FnMut(client::Progress);

fn with_progress(
    done: &str,
    job: impl FnOnce(OnProgress<'_>) -> Result<client::Progress, client::Error>,
) -> Result<client::Progress, ToolError> {
    let (mut line, mut logged, is_logged) = (Progress::new(), Instant::now(), !std::io::stderr().is_terminal());
    let result = job(&mut |progress| {
        let text = || match progress.is_checking {
            true => format!("checked {} keys", progress.keys),
            false => format!("{done} {} of {} keys", progress.keys, progress.keys_total.max(progress.keys)),
        };
        line.update(text);
        if is_logged && logged.elapsed() > LOG_PERIOD {
            logged = Instant::now();
            complain(text());
        }
    });
    result.map_err(|error| ToolError::Failed(error.to_string()))
}

pub(super) fn backup(args: &BackupArgs) -> Result<(), ToolError> {
    let store = args.store.endpoint()?;
    if is_stream(&args.file, "/dev/stdout") {
        let mut stdout = std::io::stdout().lock();
        if stdout.is_terminal() {
            return Err(ToolError::Usage("a backup is not text: redirect stdout, or name a file".into()));
        }
        let done = with_progress("saved", |on_progress| client::backup_to(&store, &mut stdout, on_progress))?;
        complain(format_args!("saved {}", keys(done.keys)));
        return Ok(());
    }
    let done = with_progress("saved", |on_progress| client::backup(&store, &args.file, on_progress))?;
    say(format_args!("saved {} in {}\n", keys(done.keys), args.file.display()));
    Ok(())
}

fn is_stream(file: &Path, device: &str) -> bool {
    file == Path::new("-") || file == Path::new(device)
}

/// Copies stdin to a temporary file, because a restore verifies all its input before it writes.
fn spool_stdin() -> Result<NamedTempFile, ToolError> {
    let failed = |error| ToolError::Io {
        what: format!("cannot copy stdin to {} (set TMPDIR to a directory with room)", std::env::temp_dir().display()),
        error,
    };
    let mut spooled = NamedTempFile::new().map_err(failed)?;
    std::io::copy(&mut std::io::stdin().lock(), &mut spooled).map_err(failed)?;
    Ok(spooled)
}

pub(super) fn restore(args: &RestoreArgs) -> Result<(), ToolError> {
    let store = args.store.endpoint()?;
    let is_stdin = is_stream(&args.file, "/dev/stdin");
    let spooled = if is_stdin && !args.check { Some(spool_stdin()?) } else { None };
    let file = match &spooled {
        Some(spooled) => spooled.path(),
        None if is_stdin => Path::new("/dev/stdin"),
        None => &args.file,
    };
    let done = with_progress("restored", |on_progress| match args.check {
        true => client::verify(file, on_progress),
        false => client::restore(&store, file, on_progress),
    })?;
    let age = (UNIX_EPOCH + Duration::from_millis(done.time_ms)).elapsed().unwrap_or_default();
    let (verb, age) =
        (if args.check { "the backup is intact:" } else { "restored" }, time_text(Duration::from_secs(age.as_secs())));
    say(format_args!("{verb} {}, as of {age} ago\n", keys(done.keys)));
    Ok(())
}

pub(super) fn copy(args: &CopyArgs) -> Result<(), ToolError> {
    let source = args.from_ca.iter().fold(access::endpoint("--from", &args.from, SOURCE_PASSWORD)?, Endpoint::ca);
    let (store, options) = (args.store.endpoint()?, CopyOptions { skip_unsupported: args.skip_unsupported });
    let copy = |on_progress: OnProgress<'_>| match client::copy(&source, &store, &options, on_progress) {
        Err(error @ client::Error::Unsupported { .. }) => {
            Err(client::Error::Refused(format!("{error}. Nothing was copied; --skip-unsupported copies the rest")))
        }
        result => result,
    };
    let done = with_progress("copied", copy)?;
    let skipped = if done.skipped > 0 { format!(", and left out {}", done.skipped) } else { String::new() };
    say(format_args!("copied {}{skipped}\n", keys(done.keys)));
    if done.in_other_databases > 0 {
        let left = keys(done.in_other_databases);
        complain(format!(
            "not copied: {left} in other databases of the source. Each database needs a store of its own"
        ));
    }
    Ok(())
}
