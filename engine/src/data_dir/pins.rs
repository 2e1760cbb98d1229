//! The `pins` file of a data directory: *pins* keep a group's log from being trimmed for a reader, across restarts.
//!
//! Renewing a pin does not rewrite the file: after a restart, the log is retained from the pin's first stored index
//! until the reader renews it. A *cursor* is a pin that never expires, and is persisted whenever it moves. One thread
//! writes all queued cursor updates together, at most twice a second, and the [shared cursors](cursors) too.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rkyv::rancor::Failure;

use crate::api::binding::Binding;
use crate::api::error::{Error, ErrorKind};
use crate::api::outcome::GroupId;
use crate::clock::now_ns;
use crate::data_dir::cursors::{self, CursorsByGroup};
use crate::data_dir::sealed::{self, Broken};
use crate::stable_layout::archived;
use crate::state::cursors::SharedCursors;

const MAGIC: [u8; 8] = *b"SYNODPIN";
const FORMAT: u32 = 1;
pub(super) const PINS: &str = "pins";
/// The size limit of the `pins` file; below the read limit of [`sealed::read`].
const FILE_BYTES_MAX: usize = 8 << 20;
/// An `age_ns` with these upper bits (584 years) marks a pin as a cursor, which never expires; the lower bits identify
/// its group. The format has no other field for this, and a release without cursors still retains the log for it.
const CURSOR_TAG: u64 = 0xfffe << 48;
const CURSOR_TAG_MASK: u64 = 0xffff << 48;
/// The minimum interval between two writes of readers' cursors (saved read positions).
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// The most updates of readers' cursors that may wait to be written.
const QUEUE_MAX: usize = 4096;

archived! {
    /// A reader's stored pin, or cursor (a pin that never expires): retains a group's log from `index` on.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct StoredPin {
        pub(crate) group: GroupId,
        pub(crate) name: String,
        pub(crate) index: u64,
        /// The pin's time to live, unless its reader renews it.
        pub(crate) age_ns: u64,
    }
}

impl StoredPin {
    /// A reader's cursor (a pin that never expires) in the group with this unique id.
    fn cursor(group: GroupId, uid: u128, name: &str, index: u64) -> Self {
        Self { group, name: name.to_owned(), index, age_ns: cursor_age(uid) }
    }

    pub(crate) fn is_cursor(&self) -> bool {
        self.age_ns & CURSOR_TAG_MASK == CURSOR_TAG
    }

    /// Whether this is a cursor in the group with this unique id, and not in a dropped group with the same number.
    pub(crate) fn is_of(&self, uid: u128) -> bool {
        self.age_ns == cursor_age(uid)
    }
}

/// The `age_ns` that marks a pin as a cursor of this group. Groups that reuse an id differ in their uid's upper half.
fn cursor_age(uid: u128) -> u64 {
    CURSOR_TAG | (uid >> 64) as u64 & !CURSOR_TAG_MASK
}

/// A request to set or delete a reader's cursor: its saved position in a group's log.
pub(crate) struct CursorUpdate {
    pub(crate) group: GroupId,
    /// Bound before the update is queued: in the next group with the id, the cursor would make its reader skip entries.
    pub(crate) binding: Binding,
    pub(crate) name: String,
    /// The first unread index; `None` deletes the cursor.
    pub(crate) index: Option<u64>,
    /// A client advances or deletes the reader on all replicas.
    pub(crate) is_from_client: bool,
    /// Called once the change is durable, or has failed.
    pub(crate) reply: Box<dyn FnOnce(Result<(), Error>) + Send>,
}

/// The queue of the thread that persists readers' cursors.
#[derive(Default)]
struct UpdateQueue {
    updates: Vec<CursorUpdate>,
    /// The ids and uids of dropped groups that had cursors.
    dropped: Vec<(GroupId, u128)>,
    /// The groups whose shared cursors have changed.
    shared: CursorsByGroup,
    /// When the writer thread last took a batch of updates.
    last_batch_at: Option<Instant>,
    stopping: bool,
}

impl UpdateQueue {
    fn is_empty(&self) -> bool {
        self.updates.is_empty() && self.shared.is_empty()
    }
}

archived! {
    struct PinsV1 {
        pins: Vec<StoredPin>,
    }
}

/// The pins with which a node's readers keep logs from being trimmed, and the file that stores them.
pub(crate) struct Pins {
    dir: PathBuf,
    /// Each pin with its expiry time.
    stored: Mutex<Vec<(StoredPin, u64)>>,
    shared: Mutex<CursorsByGroup>,
    waiting: Mutex<UpdateQueue>,
    /// Signaled when the queue changes.
    woken: Condvar,
}

impl Pins {
    /// Loads the `pins` file. If it is damaged, readers lose their pins, but the node still starts.
    pub(crate) fn open(dir: &Path) -> Self {
        let pins = read(dir).unwrap_or_else(|reason| {
            tracing::error!(reason, "this node's pins are lost: the log is retained only for readers' shared cursors");
            Vec::new()
        });
        let now_ns = now_ns();
        let stored = pins.into_iter().map(|pin| (now_ns.saturating_add(pin.age_ns), pin)).map(|(at, pin)| (pin, at));
        let stored = Mutex::new(stored.collect());
        let shared = Mutex::new(cursors::read(dir).unwrap_or_else(|reason| {
            tracing::warn!(reason, "the shared cursors are lost until other nodes send them");
            CursorsByGroup::new()
        }));
        Self { dir: dir.to_owned(), stored, shared, waiting: Mutex::default(), woken: Condvar::new() }
    }

    pub(crate) fn all(&self) -> Vec<StoredPin> {
        let stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        stored.iter().map(|(pin, _)| pin.clone()).collect()
    }

    /// Persists a pin, and removes expired ones.
    pub(crate) fn persist(&self, pin: StoredPin) -> io::Result<()> {
        let now_ns = now_ns();
        let until_ns = now_ns.saturating_add(pin.age_ns);
        self.change(|stored| {
            let same = stored.iter_mut().find(|(of, _)| (of.group, &of.name) == (pin.group, &pin.name));
            if let Some((of, until)) = same {
                *until = until_ns;
                if of.index <= pin.index && of.age_ns == pin.age_ns {
                    return false;
                }
                *of = pin;
            } else {
                stored.push((pin, until_ns));
            }
            stored.retain(|(_, until)| *until > now_ns);
            true
        })
    }

    /// Durably removes a reader's pin.
    pub(crate) fn forget(&self, group: GroupId, name: &str) -> io::Result<()> {
        self.change(|stored| {
            let before = stored.len();
            stored.retain(|(of, _)| (of.group, &*of.name) != (group, name));
            stored.len() < before
        })
    }

    /// Persists readers' cursors in one write, each as (group, its uid, reader, index). `None` deletes the cursor.
    pub(crate) fn persist_cursors<'a>(
        &self,
        cursors: impl IntoIterator<Item = (GroupId, u128, &'a str, Option<u64>)>,
    ) -> io::Result<()> {
        let dropped = std::mem::take(&mut self.waiting().dropped);
        self.change(|stored| {
            let before = stored.len();
            stored.retain(|(pin, _)| !dropped.iter().any(|(group, uid)| pin.group == *group && pin.is_of(*uid)));
            let mut changed = stored.len() < before;
            for (group, uid, name, index) in cursors {
                let at = stored.iter().position(|(of, _)| (of.group, &*of.name) == (group, name));
                let cursor = index.map(|index| StoredPin::cursor(group, uid, name, index));
                let old = at.map(|at| &stored[at].0);
                if old != cursor.as_ref() {
                    changed = true;
                }
                if let Some(at) = at {
                    stored.swap_remove(at);
                }
                if let Some(cursor) = cursor {
                    stored.push((cursor, u64::MAX));
                }
            }
            changed
        })
    }

    /// Has the cursors of a group that has left the node deleted. Does not block.
    pub(crate) fn forget_cursors(&self, group: GroupId, uid: u128) {
        self.waiting().dropped.push((group, uid));
        self.queue_shared(group, uid, SharedCursors::default());
    }

    pub(crate) fn shared(&self) -> CursorsByGroup {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Queues a group's shared cursors for the writer thread.
    pub(crate) fn queue_shared(&self, group: GroupId, uid: u128, cursors: SharedCursors) {
        self.waiting().shared.insert((group, uid), cursors);
        self.woken.notify_all();
    }

    /// Writes the queued shared cursors. After an error, they are part of the next write.
    pub(crate) fn persist_shared(&self) -> io::Result<()> {
        let changed = std::mem::take(&mut self.waiting().shared);
        if changed.is_empty() {
            return Ok(());
        }
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        shared.extend(changed);
        shared.retain(|_, cursors| !cursors.is_empty());
        cursors::write(&self.dir, &shared)
    }

    /// Queues a cursor update for the writer thread.
    pub(crate) fn queue_update(&self, mut update: CursorUpdate) {
        update.index = update.index.map(|index| index.max(1));
        let mut waiting = self.waiting();
        let refusal = if waiting.stopping {
            Error::new(ErrorKind::Stopping, "the node is stopping")
        } else if waiting.updates.len() == QUEUE_MAX {
            Error::new(ErrorKind::Overloaded, "too many cursor updates are queued")
        } else {
            waiting.updates.push(update);
            return self.woken.notify_all();
        };
        drop(waiting);
        (update.reply)(Err(refusal));
    }

    /// Blocks until the next batch of cursor updates is due; `None` when the thread should exit.
    pub(crate) fn next_updates(&self) -> Option<Vec<CursorUpdate>> {
        let idle = |waiting: &mut UpdateQueue| waiting.is_empty() && !waiting.stopping;
        let waiting = self.woken.wait_while(self.waiting(), idle).unwrap_or_else(PoisonError::into_inner);
        let rest = waiting.last_batch_at.map_or(Duration::ZERO, |at| WRITE_INTERVAL.saturating_sub(at.elapsed()));
        let rested = self.woken.wait_timeout_while(waiting, rest, |waiting| !waiting.stopping);
        let (mut waiting, _) = rested.unwrap_or_else(PoisonError::into_inner);
        waiting.last_batch_at = Some(Instant::now());
        if waiting.is_empty() { None } else { Some(std::mem::take(&mut waiting.updates)) }
    }

    /// Stops the writer thread once it has drained the queue.
    pub(crate) fn stop(&self) {
        self.waiting().stopping = true;
        self.woken.notify_all();
    }

    fn waiting(&self) -> MutexGuard<'_, UpdateQueue> {
        // Each change is a single step, so a thread that panics leaves the queue consistent.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` to the pins, and rewrites the file if it returns true.
    fn change(&self, change: impl FnOnce(&mut Vec<(StoredPin, u64)>) -> bool) -> io::Result<()> {
        let mut stored = self.stored.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = stored.clone();
        if change(&mut next) {
            let bytes = encode(next.iter().map(|(pin, _)| pin.clone()).collect());
            if bytes.len() > FILE_BYTES_MAX && next.len() > stored.len() {
                return Err(io::Error::other("this node has too many readers: drop the unused ones"));
            }
            sealed::replace(&self.dir, PINS, &bytes)?;
        }
        *stored = next;
        Ok(())
    }
}

pub(crate) fn encode(pins: Vec<StoredPin>) -> Vec<u8> {
    let archive = rkyv::to_bytes::<Failure>(&PinsV1 { pins }).expect("numbers and names always have an archive");
    sealed::seal(MAGIC, FORMAT, &archive)
}

/// Reads the `pins` file. A missing file means no pins.
pub(crate) fn read(dir: &Path) -> Result<Vec<StoredPin>, String> {
    let file = dir.join(PINS);
    let pins = match sealed::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.map_err(|error| error.to_string()).and_then(|bytes| decode(&bytes)),
    };
    pins.map_err(|reason| format!("{}: {reason}", file.display()))
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Vec<StoredPin>, String> {
    let archive = sealed::unseal(MAGIC, FORMAT, bytes).map_err(|broken| match broken {
        Broken::Damaged => "it is damaged",
        Broken::Format => "another release has written it",
    })?;
    let PinsV1 { pins } = rkyv::from_bytes::<PinsV1, Failure>(&archive).map_err(|_| "it is damaged")?;
    Ok(pins)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pin(name: &str, index: u64, age_ns: u64) -> StoredPin {
        StoredPin { group: 1, name: name.into(), index, age_ns }
    }

    #[test]
    fn pins_outlive_the_process_until_they_are_let_go() {
        let dir = tempfile::tempdir().unwrap();
        let pins = Pins::open(dir.path());
        pins.persist(pin("reader", 5, u64::MAX)).unwrap();
        pins.persist(pin("other", 7, u64::MAX)).unwrap();
        // A renewal is not written: the next start merely holds more of the log.
        pins.persist(pin("reader", 9, u64::MAX)).unwrap();
        assert_eq!(Pins::open(dir.path()).all(), [pin("reader", 5, u64::MAX), pin("other", 7, u64::MAX)]);
        pins.persist(pin("reader", 3, u64::MAX)).unwrap();
        pins.forget(1, "other").unwrap();
        assert_eq!(Pins::open(dir.path()).all(), [pin("reader", 3, u64::MAX)]);
    }

    #[test]
    fn a_pin_that_is_not_renewed_is_forgotten_with_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let pins = Pins::open(dir.path());
        pins.persist(pin("reader", 5, 0)).unwrap();
        pins.persist(pin("other", 7, u64::MAX)).unwrap();
        assert_eq!(Pins::open(dir.path()).all(), [pin("other", 7, u64::MAX)]);
    }

    #[test]
    fn a_damaged_file_has_no_pins() {
        let dir = tempfile::tempdir().unwrap();
        let pins = Pins::open(dir.path());
        pins.persist(pin("reader", 5, u64::MAX)).unwrap();
        let mut bytes = std::fs::read(dir.path().join(PINS)).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(dir.path().join(PINS), bytes).unwrap();
        assert_eq!(Pins::open(dir.path()).all(), []);
    }

    /// The uid of a group with id 1 that was created in this slot.
    fn uid(slot: u128) -> u128 {
        slot << 64 | 1
    }

    #[test]
    fn a_place_is_durable_whenever_it_changes_and_belongs_to_one_group() {
        let dir = tempfile::tempdir().unwrap();
        let pins = Pins::open(dir.path());
        pins.persist(pin("pinned", 5, u64::MAX)).unwrap();
        for index in [7, 9, 8] {
            pins.persist_cursors([(1, uid(3), "reader", Some(index))]).unwrap();
            let [pinned, cursor] = &Pins::open(dir.path()).all()[..] else { panic!("there are two") };
            assert!(!pinned.is_cursor() && cursor.is_cursor() && cursor.index == index);
            assert!(cursor.is_of(uid(3)) && !cursor.is_of(uid(4)), "another group of this number has another uid");
        }
        // A release that does not know places takes it for a pin of centuries.
        let centuries = Duration::from_secs(500 * 365 * 24 * 60 * 60).as_nanos();
        assert!(u128::from(Pins::open(dir.path()).all()[1].age_ns) > centuries);
        pins.persist_cursors([(1, uid(3), "reader", None), (1, uid(3), "nobody", None)]).unwrap();
        assert_eq!(Pins::open(dir.path()).all(), [pin("pinned", 5, u64::MAX)]);
    }

    #[test]
    fn places_that_wait_are_taken_together_and_not_without_a_rest() {
        let pins = Pins::open(Path::new(""));
        let (tell, told) = std::sync::mpsc::channel();
        let set = |index| {
            let tell = tell.clone();
            let reply = Box::new(move |done| tell.send(done).unwrap());
            pins.queue_update(CursorUpdate {
                is_from_client: false,
                group: 1,
                binding: Binding::default(),
                name: "reader".into(),
                index: Some(index),
                reply,
            });
        };
        set(0);
        let begin = Instant::now();
        assert_eq!(pins.next_updates().unwrap()[0].index, Some(1), "indexes count from 1");
        assert!(begin.elapsed() < WRITE_INTERVAL);
        (1..=3).for_each(set);
        assert_eq!(pins.next_updates().unwrap().len(), 3);
        assert!(begin.elapsed() >= WRITE_INTERVAL);
        // At the end, waiting work is still done, without a pause.
        set(4);
        pins.stop();
        assert_eq!(pins.next_updates().unwrap().len(), 1);
        assert!(pins.next_updates().is_none() && begin.elapsed() < 2 * WRITE_INTERVAL);
        set(5);
        assert_eq!(told.recv(), Ok(Err(Error::new(ErrorKind::Stopping, "the node is stopping"))));
    }
}
