//! Races and long histories, which the tests with clusters cannot arrange.

use std::sync::Arc;

use object_store::memory::InMemory;
use synod::backup::{CheckpointFile, GroupState};

use crate::format::{self, Change, Checkpoint, Coverage, MANIFESTS, Name, Record, Time};
use crate::history::{Draft, History};
use crate::packer::Packer;
use crate::state::State;
use crate::{Archive, ErrorKind, RestoreOptions, chunks};

/// An archiver of one bare log, which keeps its last ten entries. Each entry is its index.
pub(crate) struct Writer(pub(crate) State, History);

fn record(change: Change) -> Record {
    Record { group: 1, uid: 7, change }
}

impl Writer {
    pub(crate) async fn new(archive: &Archive) -> Self {
        let found = History::find(&archive.bucket).await.unwrap();
        let history = match found {
            Some(history) => history,
            None => History::create(&archive.bucket, "a", Time(1)).await.unwrap(),
        };
        Self(history.continue_for("a").await.unwrap(), history)
    }

    async fn upload(&self, plain: Vec<u8>) -> format::Piece {
        let packer = Packer::new(&self.1.bucket, self.0.position.sequence);
        let piece = packer.add(plain).await.unwrap();
        packer.finish().await.map(|()| piece).unwrap()
    }

    pub(crate) async fn copy(&self, index: u64) -> [Record; 2] {
        let mut state: Box<GroupState> = postcard::from_bytes(&[0; 32]).unwrap();
        (state.bounds.first_index, state.bounds.next_index) = (index.max(10) - 9, index + 1);
        let piece = self.upload(chunks::encode(&synod::Entries::one(&index.to_le_bytes()).unwrap(), 1)).await;
        [Change::State { since: 0, state }, Change::Entries { indexes: index..index + 1, piece }].map(record)
    }

    async fn append(&mut self, records: &[Record]) -> Time {
        let coverage = Coverage { archived: None, surveyed: Some(self.0.position.time) };
        self.1.append(&mut self.0, Draft { records, coverage, ..Draft::default() }).await.unwrap();
        self.0.position.time
    }

    /// Returns the times of the points.
    pub(crate) async fn archive(&mut self, indexes: std::ops::RangeInclusive<u64>) -> Vec<Time> {
        let mut times = Vec::new();
        for index in indexes {
            let records = self.copy(index).await;
            times.push(self.append(&records).await);
        }
        times
    }
}

pub(crate) fn in_memory() -> Archive {
    Archive::in_store(Arc::new(InMemory::new()))
}

#[tokio::test]
async fn points_are_found_across_summaries_and_a_pruning() {
    let archive = in_memory();
    let times = Writer::new(&archive).await.archive(1..=800).await;
    archive.prune(times[99].into()).await.unwrap();
    // The newest manifest has announced the floor. The next writer repeats that.
    archive.bucket.delete(MANIFESTS, vec![Name::Manifest(801)]).await.unwrap();
    assert!(archive.verify(|_| ()).await.unwrap_err().to_string().contains("lost its newest manifests"));
    Writer::new(&archive).await.append(&[]).await;
    assert_eq!(archive.verify(|_| ()).await.unwrap().objects, 710);
    let history = History::open(&archive.bucket).await.unwrap();
    assert_eq!(history.summaries, [100, 256, 512, 768]);

    for index in [100, 101, 255, 256, 257, 600, 768, 800] {
        let by_time = RestoreOptions { time: Some(times[index as usize - 1].into()), ..Default::default() };
        let by_index = RestoreOptions { index: Some(index), ..Default::default() };
        // A truncation in the entry's own round may have come after the entry.
        for (request, first) in [(by_time, index - 9), (by_index, 91.max(index - 10))] {
            assert_eq!(archive.plan_restore(&request).await.unwrap().groups[0].indexes, first..index + 1);
        }
        let first = archive.read(1, index - 9, None).await.unwrap().next().await.unwrap().unwrap();
        assert_eq!(first.entries.concatenated(), (index - 9).to_le_bytes());
    }
    for (sequence, words) in
        [(95, "manifests/000000000000005f is missing"), (300, "manifests/000000000000012c is missing")]
    {
        archive.bucket.delete(MANIFESTS, vec![Name::Manifest(sequence)]).await.unwrap();
        let error = archive.verify(|_| ()).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Damaged && error.to_string().contains(words), "{error}");
    }
}

#[tokio::test]
async fn a_writer_that_sleeps_through_a_pruning_neither_forks_nor_names_deleted_data() {
    let archive = in_memory();
    let mut sleeper = Writer::new(&archive).await;
    sleeper.archive(1..=1).await;
    let mut records = Vec::new();
    for index in 2..=31 {
        records.extend(sleeper.copy(index).await);
    }
    let times = Writer::new(&archive).await.archive(2..=30).await;
    archive.prune(times[28].into()).await.unwrap();
    sleeper.append(&records).await;
    assert_eq!(sleeper.0.groups[&1].entries.end, 31, "index 31 must be copied again");
    sleeper.archive(31..=31).await;
    assert_eq!(archive.verify(|_| ()).await.unwrap().objects, 11);
    let mut reader = archive.read(1, 21, None).await.unwrap();
    while reader.next().await.unwrap().is_some() {}
}

#[tokio::test]
async fn only_entries_that_the_archive_has_are_reported_as_trimmed() {
    let archive = in_memory();
    let times = Writer::new(&archive).await.archive(1..=30).await;
    let warnings = async || archive.plan_restore(&Default::default()).await.unwrap().warnings.concat();
    assert!(warnings().await.contains("trimmed, and begins at index 21: `synod tail --archive URL --from 1`"));
    archive.prune(times[19].into()).await.unwrap();
    assert!(warnings().await.contains("--from 11`"));
    archive.prune(times[29].into()).await.unwrap();
    assert!(!warnings().await.contains("trimmed"));
}

#[tokio::test]
async fn a_point_with_a_known_loss_is_restored_only_on_request() {
    let archive = in_memory();
    let mut writer = Writer::new(&archive).await;
    let check = async |loss: &str| {
        let error = archive.plan_restore(&Default::default()).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Refused && error.to_string().contains(loss), "{error}");
        let request = RestoreOptions { allows_incomplete: true, ..Default::default() };
        let warnings = archive.plan_restore(&request).await.unwrap().warnings.concat();
        assert!(warnings.contains(loss) && !warnings.contains("trimmed"), "{warnings}");
    };
    let [_, first] = writer.copy(1).await;
    let [state, fifth] = writer.copy(5).await;
    writer.append(&[state, first]).await;
    check("lacks the entries 2 to 5").await;
    writer.append(&[record(Change::Gap(2..5)), fifth]).await;
    check("begins at index 5, after a gap").await;

    // The log itself has now moved past the gap.
    writer.archive(6..=20).await;
    let warnings = archive.plan_restore(&Default::default()).await.unwrap().warnings.concat();
    assert!(warnings.contains("begins at index 11: `synod tail --archive URL --from 5`"), "{warnings}");
}

#[tokio::test]
async fn a_checkpoint_cannot_name_a_file_outside() {
    for path in ["../outside", "/outside", "a/../../outside"] {
        let archive = in_memory();
        let mut writer = Writer::new(&archive).await;
        writer.archive(1..=1).await;
        let layout = writer
            .upload(format::encode(&(Some(vec![CheckpointFile { path: path.into(), bytes: Some(0) }]), 0_u8)))
            .await;
        writer
            .append(&[record(Change::Checkpoint {
                checkpoint: Checkpoint { index: 1, bytes: 0, layout },
                follows: None,
            })])
            .await;
        let error = archive.verify(|_| ()).await.unwrap_err().to_string();
        assert!(error.contains(&Name::Data(layout.object).to_string()) && error.contains(path), "{error}");
    }
}
