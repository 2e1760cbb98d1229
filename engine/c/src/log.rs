//! A group as a write-ahead log: writers, bounds, truncation and seals.

use std::ffi::{c_char, c_void};
use std::mem::MaybeUninit;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use synod::log::{Commit, Log, LogError, Writer};
use tokio::sync::{Notify, mpsc};

use crate::boundary::{bytes, counted, create, enter, lock, may_block, release, required, retain, text, timeout};
use crate::completion::{Callback, synod_completion};
use crate::error::synod_code::SYNOD_ERROR_OVERLOADED;
use crate::error::{Fallible, invalid, synod_error};
use crate::executor::Executor;
use crate::handle::{Target, synod_handle};
use crate::nodes::{Reporter, synod_on_progress};
use crate::result::{Value, synod_result};

/// Appends entries exactly once, in call order and without gaps, through leader changes. After its first failed commit
/// all later appends fail, so the log holds a prefix of them.
pub struct synod_writer {
    /// Never locked while a thread waits, so that callbacks can append.
    writer: Mutex<Writer>,
    progress: Arc<Progress>,
    /// To the task that runs the callbacks in order.
    commits: mpsc::UnboundedSender<(Commit, Callback)>,
    executor: Arc<Executor>,
    timeout: Duration,
}

/// Wakes all threads that wait for a writer, which itself remembers only one waker.
#[derive(Default)]
struct Progress(Notify);

impl Wake for Progress {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}

impl synod_writer {
    fn poll<T>(&self, future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&self.progress))))
    }

    fn append(&self, expected_index: u64, entry: &[u8], completion: synod_completion) -> Fallible<Option<Value>> {
        loop {
            let progress = self.progress.0.notified();
            let permit = self.executor.permit()?;
            let mut writer = lock(&self.writer);
            let queued = match expected_index {
                0 => self.poll(writer.append(entry)),
                index => self.poll(writer.append_at(index, entry)),
            };
            match queued? {
                Poll::Ready(commit) if completion.blocks() => {
                    drop(writer);
                    return permit.block_on(async { Ok(Some(Value::Index(commit.await?))) });
                }
                Poll::Ready(commit) => {
                    // The permit keeps the receiver alive.
                    let _ = self.commits.send((commit, Callback::new(completion)));
                    return Ok(None);
                }
                Poll::Pending => {
                    drop(writer);
                    may_block().map_err(|_| synod_error::new(SYNOD_ERROR_OVERLOADED, "the writer's queue is full"))?;
                    permit.block_on(progress.map(Ok)).map_err(|error| error.with_effect(false))?;
                }
            }
        }
    }

    async fn settle(&self) -> Result<u64, LogError> {
        let settle = async {
            loop {
                let progress = self.progress.0.notified();
                if let Poll::Ready(count) = self.poll(lock(&self.writer).settle()) {
                    return count;
                }
                progress.await;
            }
        };
        let settled = tokio::time::timeout(self.timeout, settle).await;
        settled.unwrap_or_else(|_| Err(LogError::OutcomeUnknown("appends are still outstanding".into())))
    }
}

fn log_of(handle: &synod_handle, group: u64, timeout_ms: u32) -> Log {
    let log = match &handle.target {
        Target::Node(node) => node.open_log(group),
        Target::Client(client, _) => client.open_log(group),
    };
    log.with_timeout(timeout(timeout_ms))
}

/// Opens a writer. An exclusive one fences the log for good: only the newest exclusive writer can append, and
/// synod_submit cannot. `timeout_ms` also limits the wait for each commit. Blocks.
#[unsafe(no_mangle)]
pub extern "C" fn synod_writer_open(
    handle: Option<&synod_handle>,
    group: u64,
    is_exclusive: bool,
    timeout_ms: u32,
    out: Option<&mut MaybeUninit<*mut synod_writer>>,
) -> *mut synod_error {
    create(out, || {
        let handle = may_block().and(required(handle, "handle"))?;
        let log = log_of(handle, group, timeout_ms);
        let executor = Arc::clone(&handle.executor);
        let open = async { Ok(if is_exclusive { log.exclusive_writer().await? } else { log.writer().await? }) };
        let writer = executor.permit()?.block_on(open)?.into();
        let (commits, mut queue) = mpsc::unbounded_channel::<(Commit, Callback)>();
        executor.permit().map_err(|error| error.with_effect(true))?.spawn(async move {
            while let Some((commit, mut callback)) = queue.recv().await {
                callback.run(commit.await.map(Value::Index).map_err(Into::into));
            }
        });
        Ok(counted(synod_writer { writer, progress: Arc::default(), commits, executor, timeout: timeout(timeout_ms) }))
    })
}

/// The log's bounds when the writer opened. An exclusive writer's entries begin at `next_index`, in `writer_epoch`.
#[unsafe(no_mangle)]
pub extern "C" fn synod_writer_opened_at(
    writer: Option<&synod_writer>,
    out: Option<&mut MaybeUninit<*mut synod_result>>,
) -> *mut synod_error {
    create(out, || {
        let writer = required(writer, "writer")?;
        writer.executor.check_process()?;
        Ok(Value::Bounds(lock(&writer.writer).opened_at().into()).into_raw())
    })
}

/// Appends an entry; sets `index` once this and all earlier appends are committed. A writer's callbacks run in order.
/// Unless `expected_index` is 0, the entry takes effect only at that index.
///
/// While the writer's share of its handle's 64 MiB is uncommitted, the call blocks even with synod_then; in a callback it
/// fails with SYNOD_ERROR_OVERLOADED instead, and the writer continues without the entry.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_writer_append(
    writer: *const synod_writer,
    expected_index: u64,
    data: *const c_void,
    size: usize,
    completion: synod_completion,
) -> *mut synod_error {
    // SAFETY: the caller lends its writer and the bytes.
    completion.enter(|| unsafe { retain(writer, "writer")?.append(expected_index, bytes(data, size)?, completion) })
}

/// Blocks until the outcomes of all appends are known, even after a failure. The first `*count` are in the log, and the
/// others never will be.
#[unsafe(no_mangle)]
pub extern "C" fn synod_writer_settle(
    writer: Option<&synod_writer>,
    count: Option<&mut MaybeUninit<u64>>,
) -> *mut synod_error {
    enter(|| {
        let writer = may_block().and(required(writer, "writer"))?;
        let count = required(count, "count")?;
        count.write(writer.executor.permit()?.block_on(async { Ok(writer.settle().await?) })?);
        Ok(())
    })
}

/// Like synod_log_truncate, but fails once this writer is fenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_writer_truncate(
    writer: *const synod_writer,
    before: u64,
    completion: synod_completion,
) -> *mut synod_error {
    completion.enter(|| {
        // SAFETY: the caller lends its writer.
        let writer = unsafe { retain(writer, "writer") }?;
        let permit = writer.executor.permit()?;
        let truncated = lock(&writer.writer).truncate(before);
        permit.run(completion, async { Ok(truncated.await.map(|()| Value::Index(0))?) })
    })
}

/// Frees a writer, or ignores NULL. Its appends continue, and their callbacks still run.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_writer_free(writer: *mut synod_writer) {
    // SAFETY: the caller gives up its writer.
    unsafe { release(writer, |writer| writer.executor.is_inherited()) }
}

fn call_log<F: Future<Output = Result<Value, LogError>> + Send + 'static>(
    handle: Option<&synod_handle>,
    group: u64,
    timeout_ms: u32,
    completion: synod_completion,
    call: impl FnOnce(Log) -> F,
) -> *mut synod_error {
    completion.enter(|| {
        let handle = required(handle, "handle")?;
        let outcome = call(log_of(handle, group, timeout_ms));
        handle.executor.permit()?.run(completion, async { Ok(outcome.await?) })
    })
}

/// Sets `first_index`, `next_index`, `writer_epoch` and `is_sealed`, by a linearizable read.
#[unsafe(no_mangle)]
pub extern "C" fn synod_log_bounds(
    handle: Option<&synod_handle>,
    group: u64,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    call_log(handle, group, timeout_ms, completion, |log| async move { Ok(Value::Bounds(log.bounds().await?.into())) })
}

/// Removes exactly the entries before an index, on all replicas. Idempotent.
#[unsafe(no_mangle)]
pub extern "C" fn synod_log_truncate(
    handle: Option<&synod_handle>,
    group: u64,
    before: u64,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    call_log(handle, group, timeout_ms, completion, |log| async move {
        log.truncate(before).await.map(|()| Value::Index(0))
    })
}

/// Ends a log for good; sets `is_sealed`, and `index` to the index after the last entry. Idempotent.
#[unsafe(no_mangle)]
pub extern "C" fn synod_log_seal(
    handle: Option<&synod_handle>,
    group: u64,
    timeout_ms: u32,
    completion: synod_completion,
) -> *mut synod_error {
    call_log(handle, group, timeout_ms, completion, |log| async move { log.seal().await.map(Value::End) })
}

/// Gives an empty group the state of an existing database: `directory` has the files that `restore` takes, as the
/// checkpoint of `index`, which is at least 1. They are only read. Every replica restores them before it serves a read.
/// After any failure, repeat the call with the same files. The timeout is for each step, and `on_progress`, which may be
/// NULL, counts bytes. Blocks until a majority has the state.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_import_state(
    handle: Option<&synod_handle>,
    group: u64,
    directory: *const c_char,
    index: u64,
    timeout_ms: u32,
    on_progress: synod_on_progress,
    context: *mut c_void,
) -> *mut synod_error {
    enter(|| {
        let handle = may_block().and(required(handle, "handle"))?;
        // SAFETY: the caller lends a string, and the callback with its context.
        let (directory, reporter) = unsafe { (text(directory, "directory")?, Reporter::new(on_progress, context)) };
        if Path::new(directory).is_file() {
            return Err(invalid(format_args!("{directory} is a file, and `restore` takes a directory")));
        }
        drop(handle.executor.permit()?);
        let report = |sent, all| reporter.report(sent, all, &format!("{sent} of {all} bytes are sent"));
        Ok(log_of(handle, group, timeout_ms).import_state(Path::new(directory), index, report)?)
    })
}
