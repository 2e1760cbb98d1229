//! Checkpoints that are a set of files.

use std::os::unix::fs::{FileExt, MetadataExt};

use super::*;
use crate::api::checkpoint_files::{CheckpointFiles, ReceivedFiles};
use crate::checkpoint::format::{Encoder, Head};
use crate::checkpoint::manifest::{Entry, Manifest};

const FILES: [(&str, usize); 4] =
    [("a", 3 * CHUNK_BYTES + 5), ("deep/empty", 0), ("deep/er/b", 70), ("z", CHUNK_BYTES)];

/// A state machine that installs the files in this directory.
struct Installs(PathBuf);

impl StateMachine for Installs {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    fn restore_files(&mut self, _: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        Ok(files.install(&self.0)?)
    }
}

fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251 + bytes) as u8).collect()
}

fn try_write(store: &mut Store, view: PathBuf) -> Result<CheckpointInfo, String> {
    let view = Box::new(CheckpointFiles::new(view));
    match answer(
        store,
        StoreOp::Write(WriteRequest { group: GroupIdx::new(0), uid: UID, state: state(4), ahead: 2, view }),
    ) {
        StoreDone::Written { result, .. } => result,
        _ => panic!("a write is answered"),
    }
}

/// A store in `root/from` with a checkpoint of links to the files in `root/live`.
fn sender(root: &Path) -> (Store, CheckpointInfo) {
    for directory in ["live/deep/er", "view/deep/er", "view/hollow"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    for (path, bytes) in FILES {
        fs::write(root.join("live").join(path), content(bytes)).unwrap();
        fs::hard_link(root.join("live").join(path), root.join("view").join(path)).unwrap();
    }
    let mut from = store(&root.join("from"));
    let info = try_write(&mut from, root.join("view")).unwrap();
    assert!(!root.join("view").exists());
    (from, info)
}

fn part_of(info: &CheckpointInfo) -> FetchId {
    FetchId { uid: UID, slot: 4, id: info.id }
}

/// Continues a transfer up to the offset `end`, in pieces of `piece` bytes.
fn send(from: &mut Store, to: &mut Store, part: &FetchId, end: u64, piece: u64) {
    let mut offset = to.begin(part).unwrap();
    while offset < end {
        let bytes = from.read(UID, 4, offset, piece.min(end - offset) as usize).unwrap();
        offset = to.append(part, offset, &bytes).unwrap();
    }
}

fn check_installed(store: &mut Store, directory: PathBuf) {
    assert_eq!(store.restore(UID, 4, &mut Installs(directory.clone())), Ok(6));
    for (path, bytes) in FILES {
        assert!(fs::read(directory.join(path)).unwrap() == content(bytes), "{path}");
    }
    assert!(directory.join("hollow").is_dir());
}

fn names(directory: &Path) -> Vec<String> {
    SystemFiles::read_only(directory.to_owned()).list().unwrap()
}

#[test]
fn files_are_sent_and_installed_without_a_second_copy() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let (mut from, info) = sender(root);
    let mut to = store(&root.join("to"));
    send(&mut from, &mut to, &part_of(&info), info.bytes, 50_000);
    assert_eq!(to.finish(&part_of(&info)), Ok(info.clone()));
    let mut to = store(&root.join("to"));
    assert_eq!(to.newest(UID).unwrap(), Some(info));
    check_installed(&mut to, root.join("installed"));
    let links = |path: &str| fs::metadata(root.join(path)).unwrap().nlink();
    assert_eq!((links("live/a"), links("installed/a")), (2, 2));
    for (store, directory) in [(&mut from, "from"), (&mut to, "to")] {
        assert!(fs::metadata(root.join(directory).join(own_file_name(UID, 4))).unwrap().len() < 500);
        store.remove(UID, 4);
        assert_eq!(names(&root.join(directory)), [""; 0]);
    }
    assert!(fs::read(root.join("live/a")).unwrap() == content(FILES[0].1));
}

#[test]
fn a_transfer_goes_on_after_a_restart_whatever_the_crash_has_taken() {
    let dir = tempfile::tempdir().unwrap();
    let (mut from, info) = sender(dir.path());
    let (part, chunk) = (part_of(&info), CHUNK_BYTES as u64);
    let cuts = [0, 7, 120, 400, 2 * chunk, 3 * chunk + 400, info.bytes - 1];
    for (number, (cut, lost)) in cuts.into_iter().flat_map(|cut| (0..4).map(move |lost| (cut, lost))).enumerate() {
        let path = dir.path().join(format!("to-{number}"));
        send(&mut from, &mut store(&path), &part, cut, if cut < 500 { 13 } else { 30_000 });
        let member = path.join(format!("{}.0.file", part_name(&part)));
        match lost {
            1 => drop(fs::remove_file(member)),
            2 => drop(fs::File::options().write(true).open(member).and_then(|file| file.set_len(cut / 2))),
            3 => fs::remove_file(path.join(part_name(&part))).unwrap(),
            _ => {}
        }
        let mut to = store(&path);
        let resumed = to.begin(&part).unwrap();
        assert!(lost > 0 || resumed + chunk + 400 > cut, "it begins again at {resumed} of {cut}");
        send(&mut from, &mut to, &part, info.bytes, 100_000);
        assert_eq!(to.finish(&part).as_ref(), Ok(&info), "{cut} {lost}");
        check_installed(&mut to, dir.path().join(format!("installed-{number}")));
    }
}

#[test]
fn a_file_that_changes_or_goes_while_it_is_sent_is_noticed_at_both_ends() {
    let changes: [fn(&Path); 3] = [
        |root| fs::File::options().write(true).open(root.join("live/z")).unwrap().write_all_at(b"!", 9).unwrap(),
        |root| fs::write(root.join("live/z"), b"short").unwrap(),
        |root| fs::remove_file(root.join("from").join(own_file_name(UID, 4) + ".3.file")).unwrap(),
    ];
    for change in changes {
        let dir = tempfile::tempdir().unwrap();
        let (mut from, info) = sender(dir.path());
        let (mut to, part) = (store(&dir.path().join("to")), part_of(&info));
        send(&mut from, &mut to, &part, 100_000, 50_000);
        change(dir.path());
        let offset = to.begin(&part).unwrap();
        match from.read(UID, 4, offset, 1 << 20) {
            Ok(rest) => {
                to.append(&part, offset, &rest).unwrap();
                assert!(to.finish(&part).is_err());
                assert!(from.read(UID, 4, 0, 1).unwrap_err().is_damage());
            }
            Err(error) => assert!(error.is_damage()),
        }
    }
}

#[test]
fn a_directory_that_cannot_be_a_checkpoint_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let (mut from, view) = (store(&dir.path().join("from")), dir.path().join("view"));
    assert!(try_write(&mut from, view.clone()).unwrap_err().contains("view"));
    fs::create_dir(&view).unwrap();
    std::os::unix::fs::symlink("..", view.join("up")).unwrap();
    assert!(try_write(&mut from, view.clone()).unwrap_err().ends_with("view/up: it is neither a file nor a directory"));
    assert_eq!(names(&dir.path().join("from")), [""; 0]);
    fs::create_dir(&view).unwrap();
    try_write(&mut from, view.clone()).unwrap();
    assert_eq!(from.restore(UID, 4, &mut Installs(view.clone())), Ok(6));
    assert!(from.restore(UID, 4, &mut Holds::default()).unwrap_err().contains("`restore_files`"));
}

#[test]
fn a_peers_name_that_leads_elsewhere_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut head = Head::new(CLUSTER, UID, state(4));
    head.extension.files = Some(Manifest { entries: vec![Entry { path: "../escaped".into(), bytes: Some(0) }] });
    let mut bytes = Vec::new();
    let mut out = |piece: &[u8]| io::Write::write_all(&mut bytes, piece);
    let id = Encoder::new(&head, &mut out).unwrap().finish().unwrap().id;
    let (mut to, part) = (store(&dir.path().join("to")), FetchId { uid: UID, slot: 4, id });
    to.begin(&part).unwrap();
    to.append(&part, 0, &bytes).unwrap();
    assert_eq!(to.finish(&part), Err("its header is damaged".into()));
    assert_eq!(names(dir.path()), ["to"]);
}

#[test]
fn a_set_passes_to_another_shard_and_restores_when_it_is_stored_whole() {
    let dir = tempfile::tempdir().unwrap();
    let (mut from, info) = sender(dir.path());
    let mut to = store(&dir.path().join("to"));
    assert_eq!(to.import(UID, from.export(UID, 4).unwrap()), Ok(info));
    check_installed(&mut to, dir.path().join("moved"));

    let whole = from.read(UID, 4, 0, 1 << 20).unwrap();
    assert_eq!(whole[8..12], [6, 0, 0, 0]);
    let extension = b"\x02\x01\x07\x01a\x01\x85\x80\x0c\x04deep\x00";
    assert_eq!(&whole[96 + 112..][..extension.len()], extension);
    fs::create_dir(dir.path().join("repaired")).unwrap();
    fs::write(dir.path().join("repaired").join(own_file_name(UID, 4)), whole).unwrap();
    check_installed(&mut store(&dir.path().join("repaired")), dir.path().join("copied"));
}

#[test]
fn a_damaged_file_is_found_by_the_scrub_and_never_installed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = sender(dir.path());
    assert_eq!(damage::scrub(&mut store), []);
    damage::flip(&dir.path().join("live/z"), 9);
    assert_eq!(damage::scrub(&mut store), [(UID, 4)]);
    let result = damage::try_restore(&mut store, 4, Installs(dir.path().join("installed")));
    assert!(matches!(result, Err(RestoreError::Checkpoint { has_begun: false, .. })), "{result:?}");
}
