//! `--disk-model`: makes the WALs as slow as a given volume, through the public [`LogStore`] interface.
//!
//! Each operation still runs on the real disk, and completes when both that disk and the model have finished it. The
//! model covers the WAL's writes and reads, but not the creation of segments, which a run does before its load.

use std::collections::VecDeque;
use std::fmt;
use std::os::fd::{AsFd, BorrowedFd};
use std::str::FromStr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use synod::clock::now_ns;
use synod::config::DiskBackend;
use synod::log_store::{Disk, DiskDone, DiskError, DiskOp, LogPlace, LogStore, SegmentSource, Signal};

use crate::workload::Milliseconds;

/// A larger request counts as several operations, as on common cloud volumes.
const OPERATION_BYTES: usize = 256 << 10;
/// A volume saves up its unused operations for this long.
const BURST_NS: u64 = 10_000_000;
/// How often the real disk is polled while it is slower than the model.
const POLL_NS: u64 = 200_000;

/// The speed of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct DiskModel {
    /// The latency of a small synced write, in milliseconds.
    pub latency_ms: f64,
    /// Operations per second.
    pub iops: f64,
    /// Megabytes (10^6 bytes) per second.
    pub megabytes_per_second: f64,
}

impl FromStr for DiskModel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = if text.eq_ignore_ascii_case("cloud") { "2,3000,125" } else { text };
        let number = |text: &str| text.trim().parse().ok().filter(|number| (1.0..=1e9).contains(number));
        let parse = || {
            let [latency, iops, rate] = Vec::from_iter(text.split(',')).try_into().ok()?;
            let latency_ms = Some(latency.parse::<Milliseconds>().ok()?.0).filter(|ms| (0.0..=200.0).contains(ms))?;
            Some(Self { latency_ms, iops: number(iops)?, megabytes_per_second: number(rate)? })
        };
        parse().ok_or("expected `cloud`, or latency (0 to 200ms), IOPS and MB/s (at least 1), such as 2ms,3000,125")
    }
}

impl fmt::Display for DiskModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms,{},{}", self.latency_ms, self.iops, self.megabytes_per_second)
    }
}

/// Serves requests in parallel, within its limits on operations and bytes.
struct Volume {
    model: DiskModel,
    /// When the requests so far have used up their operations, and their bytes.
    operations_ns: u64,
    bytes_ns: u64,
}

impl Volume {
    fn new(model: DiskModel) -> Self {
        Self { model, operations_ns: 0, bytes_ns: 0 }
    }

    /// When a request that is submitted now completes.
    fn submit(&mut self, bytes: usize, now_ns: u64) -> u64 {
        let DiskModel { latency_ms, iops, megabytes_per_second } = self.model;
        let start_ns = now_ns.max(self.operations_ns).max(self.bytes_ns);
        self.operations_ns = self.operations_ns.max(now_ns.saturating_sub(BURST_NS))
            + (bytes.div_ceil(OPERATION_BYTES) as f64 * 1e9 / iops) as u64;
        self.bytes_ns = start_ns + (bytes as f64 * 1e3 / megabytes_per_second) as u64;
        self.bytes_ns + (latency_ms * 1e6) as u64
    }
}

/// The modelled volumes of one node. Shards are assigned to them as to `wal_dirs`.
pub(crate) struct ModelledStore {
    files: DiskBackend,
    volumes: Vec<Arc<Mutex<Volume>>>,
}

impl ModelledStore {
    pub(crate) fn new(model: DiskModel, config: &synod::Config) -> Self {
        let volumes = (0..config.wal_dirs.len().max(1)).map(|_| Arc::new(Mutex::new(Volume::new(model))));
        Self { files: config.disk, volumes: volumes.collect() }
    }
}

impl LogStore for ModelledStore {
    fn segments(&self, place: &LogPlace) -> std::io::Result<Box<dyn SegmentSource>> {
        self.files.segments(place)
    }

    fn open(&self, place: &LogPlace, tail: Option<u64>) -> Result<Box<dyn Disk>, DiskError> {
        let failed = |error| DiskError::from_io("model", place.directory.display().to_string(), &error);
        Ok(Box::new(ModelledDisk {
            real: self.files.open(place, tail)?,
            volume: Arc::clone(&self.volumes[place.shard % self.volumes.len()]),
            unfinished: VecDeque::new(),
            held: Vec::new(),
            alarm: Alarm::start().map_err(failed)?,
        }))
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Write(u64),
    Read(u64),
}

struct ModelledDisk {
    real: Box<dyn Disk>,
    volume: Arc<Mutex<Volume>>,
    /// The operations that the model has not finished, by their completion times.
    unfinished: VecDeque<(u64, Operation)>,
    /// The real disk's completions of those operations.
    held: Vec<DiskDone>,
    alarm: Alarm,
}

impl Disk for ModelledDisk {
    fn submit(&mut self, mut op: DiskOp) {
        let request = match &mut op {
            DiskOp::Write { ticket, data, alone, .. } => {
                *alone = false;
                Some((Operation::Write(*ticket), data.bytes().len()))
            }
            DiskOp::Read { request, places } => {
                Some((Operation::Read(*request), places.iter().map(|place| place.bytes as usize).sum()))
            }
            DiskOp::Prepare { .. } | DiskOp::Discard { .. } => None,
        };
        let due_ns = |bytes| self.volume.lock().expect("no holder panics").submit(bytes, now_ns());
        self.unfinished.extend(request.map(|(operation, bytes)| (due_ns(bytes), operation)));
        self.real.submit(op);
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        let now_ns = now_ns();
        self.real.poll(&mut self.held);
        self.unfinished.retain(|(due_ns, _)| now_ns < *due_ns);
        let is_finished = |operation| self.unfinished.iter().all(|(_, other)| *other != operation);
        done.extend(self.held.extract_if(.., |done| match done {
            DiskDone::Written { ticket, .. } => is_finished(Operation::Write(*ticket)),
            DiskDone::Read { request, .. } => is_finished(Operation::Read(*request)),
            DiskDone::Prepared { .. } => true,
        }));
        let poll_ns = (self.in_flight() > self.unfinished.len()).then(|| (now_ns + 1).next_multiple_of(POLL_NS));
        if let Some(due_ns) = self.unfinished.front().map(|(due_ns, _)| *due_ns).into_iter().chain(poll_ns).min() {
            self.alarm.set(due_ns);
        }
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        self.alarm.signal.as_fd()
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        let before = done.len();
        while self.in_flight() > 0 && done.len() == before {
            std::thread::sleep(Duration::from_nanos(POLL_NS));
            self.poll(done);
        }
    }

    fn in_flight(&self) -> usize {
        self.real.in_flight() + self.held.len()
    }
}

/// Raises a signal at the time that was set last. Its thread ends when this is dropped.
struct Alarm {
    signal: Signal,
    due_ns: u64,
    times: mpsc::Sender<u64>,
}

impl Alarm {
    fn start() -> std::io::Result<Self> {
        let (signal, (times, received)) = (Signal::new()?, mpsc::channel());
        let alarm = Self { signal: signal.clone(), due_ns: 0, times };
        std::thread::Builder::new().name("disk-model".into()).spawn(move || {
            crate::pace::sleep_precisely();
            let mut due_ns = u64::MAX;
            loop {
                match received.recv_timeout(Duration::from_nanos(due_ns.saturating_sub(now_ns()))) {
                    Ok(next_ns) => due_ns = next_ns,
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => {
                        due_ns = u64::MAX;
                        signal.raise();
                    }
                }
            }
        })?;
        Ok(alarm)
    }

    fn set(&mut self, due_ns: u64) {
        if std::mem::replace(&mut self.due_ns, due_ns) != due_ns {
            self.times.send(due_ns).expect("the thread runs until the alarm is dropped");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_limited_by_its_latency_its_operations_or_its_bytes() {
        let ms_for = |requests: usize, bytes| {
            let mut volume = Volume::new("cloud".parse().unwrap());
            ((0..requests).map(|_| volume.submit(bytes, BURST_NS)).max().unwrap() - BURST_NS) / 1_000_000
        };
        assert_eq!([ms_for(1, 4096), ms_for(8, 4096), ms_for(3030, 4096), ms_for(125, 1_000_000)], [2, 2, 1001, 1002]);
    }

    #[test]
    fn a_model_has_three_numbers_within_their_ranges() {
        let model: DiskModel = "500us, 16000, 1000".parse().unwrap();
        assert_eq!((model.latency_ms, model.to_string().parse()), (0.5, Ok(model)));
        for text in ["", "2ms", "2,0,125", "2,3000,nan", "-1,3000,125", "2s,3000,125", "2,3,000,125"] {
            assert!(text.parse::<DiskModel>().is_err(), "{text}");
        }
    }
}
