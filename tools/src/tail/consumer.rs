//! The consumers of `synod tail`. Each decides when an entry is safe, so that a reader's cursor may pass it.

use std::ffi::OsString;
use std::io::{self, Write};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use synod::CommittedEntries;

use super::file::{LockedFile, Position, SyncedFile};
use super::output::{Output, stdout, unusable};
use crate::error::ToolError;

/// Takes a log's entries, in order.
pub(crate) trait Consumer: Send + Sync {
    /// Takes the entries below index `end`, and returns the next index. May take fewer if the consumer has stopped.
    fn write(&self, read: &CommittedEntries, end: u64) -> Result<u64, ToolError>;

    /// Whether the consumer takes no more entries, for example after a signal.
    fn has_stopped(&self) -> bool;

    /// The first index that is not safe yet.
    fn cursor(&self) -> u64;

    /// Makes the entries so far safe, as far as that is possible.
    fn finish(&self) -> Result<(), ToolError> {
        Ok(())
    }
}

/// The choices for an output that cannot confirm entries.
#[derive(Clone, Copy, clap::ValueEnum)]
pub(super) enum Advance {
    /// Once an entry has left the pipe, or is written: a consumer that fails skips those that it has not handled
    Unconfirmed,
    /// Only show the unread entries: they all come again
    Never,
}

/// Where a reader's entries go.
pub(super) enum Destination<'a> {
    Command {
        program: &'a OsString,
        arguments: &'a [OsString],
    },
    /// A file, and the offset at which the reader's next entry begins in it.
    File {
        file: LockedFile,
        offset: u64,
    },
    Stream(Advance),
}

impl<'a> Destination<'a> {
    /// Fails if nothing can confirm the entries, unless the user has chosen what to do then.
    pub(super) fn choose(command: &'a [OsString], advance: Option<Advance>) -> Result<Self, ToolError> {
        let out = stdout()?;
        match (command, advance) {
            ([program, arguments @ ..], _) => Ok(Self::Command { program, arguments }),
            ([], Some(advance)) => Ok(Self::Stream(advance)),
            ([], None) if out.metadata().map_err(unusable)?.is_file() => {
                Ok(Self::File { file: LockedFile::lock(out)?, offset: 0 })
            }
            ([], None) => Err(ToolError::Usage(
                "stdout is not a regular file, so --reader cannot know when an entry is safe. Choose: `-- COMMAND` runs \
                 a command for each batch, which confirms it by exiting with 0; `>> FILE` syncs a file; `--advance \
                 never` only shows the unread entries; `--advance unconfirmed` moves the cursor anyway, so a consumer \
                 that fails skips entries"
                    .into(),
            )),
        }
    }

    /// The consumer begins at index `from` of the group with this uid, and stops once it is `interrupted`.
    pub(super) fn open(
        self,
        from: u64,
        uid: u128,
        interrupted: &Arc<AtomicBool>,
    ) -> Result<Arc<dyn Consumer>, ToolError> {
        let output = || Output::for_reader(from, interrupted);
        Ok(match self {
            Self::Command { program, arguments } => Arc::new(Program {
                program: program.clone(),
                arguments: arguments.to_vec(),
                confirmed: from.into(),
                interrupted: Arc::clone(interrupted),
            }),
            Self::File { file, offset } => {
                Arc::new(SyncedFile::new(file, Position { index: from, offset }, uid, interrupted)?)
            }
            Self::Stream(Advance::Unconfirmed) => Arc::new(output()?),
            Self::Stream(Advance::Never) => Arc::new(Preview { output: output()?, from }),
        })
    }
}

/// Stdout, for a reader whose cursor stays.
struct Preview {
    output: Output,
    from: u64,
}

impl Consumer for Preview {
    fn write(&self, read: &CommittedEntries, end: u64) -> Result<u64, ToolError> {
        self.output.write(read, end)
    }

    fn has_stopped(&self) -> bool {
        self.output.has_stopped()
    }

    fn cursor(&self) -> u64 {
        self.from
    }
}

/// A program that runs once for each batch. The batch is safe once the program has read it, and has exited with 0.
struct Program {
    program: OsString,
    arguments: Vec<OsString>,
    /// The first index that is not confirmed.
    confirmed: AtomicU64,
    interrupted: Arc<AtomicBool>,
}

impl Program {
    /// Returns the exit status, and how many bytes of the input were not read.
    fn run(&self, first_index: u64, input: &[u8]) -> io::Result<(ExitStatus, u64)> {
        let (mut unread, mut pipe) = io::pipe()?;
        let mut command = crate::child::command(&self.program);
        command.args(&self.arguments).env("FIRST_INDEX", first_index.to_string()).stdin(unread.try_clone()?);
        let mut child = command.spawn()?;
        std::thread::scope(|scope| {
            let writer = scope.spawn(move || pipe.write_all(input));
            let status = child.wait();
            let unread = io::copy(&mut unread, &mut io::sink());
            writer.join().expect("a write does not panic")?;
            Ok((status?, unread?))
        })
    }
}

impl Consumer for Program {
    fn write(&self, read: &CommittedEntries, end: u64) -> Result<u64, ToolError> {
        let first = read.first_index;
        let next = end.min(first + read.entries.len() as u64);
        let bytes = read.entries.iter().take((next - first) as usize).map(<[u8]>::len).sum();
        let program = self.program.display();
        let ran = self.run(first, &read.entries.concatenated()[..bytes]);
        let (status, unread) = ran.map_err(|error| ToolError::Io { what: format!("cannot run {program}"), error })?;
        if status.success() && unread == 0 {
            self.confirmed.store(next, Ordering::Relaxed);
            return Ok(next);
        }
        let how = if status.success() { "has not read all its input".into() } else { format!("has failed ({status})") };
        Err(ToolError::Failed(format!("{program} {how}: the next run delivers entries {first} to {} again", next - 1)))
    }

    fn has_stopped(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn cursor(&self) -> u64 {
        self.confirmed.load(Ordering::Relaxed)
    }
}
