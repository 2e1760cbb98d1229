//! Damaged checkpoints are found, kept and replaced.

use super::*;

pub(super) fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

/// Runs the scrub to the end of its pass, and returns the uid and slot of each finding.
pub(super) fn scrub(store: &mut Store) -> Vec<(u128, u64)> {
    let mut findings = Vec::new();
    loop {
        match store.scrub() {
            ScrubStep::Verified { bytes } => assert!(bytes < STEP_BYTES + CHUNK_BYTES as u64),
            ScrubStep::Failed { uid, slot, .. } => findings.push((uid, slot)),
            ScrubStep::PassEnded => return findings,
        }
    }
}

pub(super) fn try_restore(store: &mut Store, slot: u64, machine: impl StateMachine) -> Result<u64, RestoreError> {
    match answer(store, StoreOp::Restore { group: GroupIdx::new(0), uid: UID, slot, machine: Box::new(machine) }) {
        StoreDone::Restored { result, .. } => result,
        _ => panic!("a restore is answered"),
    }
}

#[test]
fn the_only_checkpoint_outlives_its_damage_until_it_is_replaced() {
    // In a file of its own, in a member's header, and in a member's data.
    for (is_packed, at) in [(false, 300_000), (true, 20), (true, 500)] {
        for is_replacement_packed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let take = |store: &mut Store, is_packed| {
                if is_packed { write_small(store, [UID], 5) } else { drop(write(store, UID, 5)) }
            };
            let mut running = store(dir.path());
            take(&mut running, is_packed);
            assert_eq!(scrub(&mut running), []);
            let file = files(dir.path()).remove(0);
            flip(&file, at);
            let damaged = fs::read(&file).unwrap();
            assert_eq!(scrub(&mut running), [(UID, 5)]);
            for _ in 0..2 {
                running = store(dir.path());
                assert_eq!(running.newest(UID).unwrap(), None);
                running.remove_groups(|_| false).unwrap();
                assert_eq!(running.inspect([UID].into_iter()).1.len(), 1);
                assert!(fs::read(&file).unwrap() == damaged);
            }
            take(&mut running, is_replacement_packed);
            assert!(store(dir.path()).newest(UID).unwrap().is_some());
            running.rewrite_damaged_packs();
            assert_eq!((scrub(&mut running), files(dir.path()).len()), (vec![], 1));
        }
    }
}

#[test]
fn a_damaged_pack_is_rewritten_with_its_intact_members() {
    // Two of 20 members make the pack sparse, so that it is compacted together with the replacement.
    for members in [2, 20] {
        let dir = tempfile::tempdir().unwrap();
        let mut running = store(dir.path());
        write_small(&mut running, 1..=members, 5);
        (3..=members).for_each(|uid| remove(&mut running, uid, 5));
        let pack = files(dir.path()).remove(0);
        flip(&pack, 500);
        assert_eq!(scrub(&mut running), [(1, 5)]);
        write_small(&mut running, [1], 5);
        running.rewrite_damaged_packs();
        assert!(!pack.exists());
        (1..=2).for_each(|uid| check_small(&mut store(dir.path()), uid, 5));
    }
}

#[test]
fn a_checkpoint_that_is_deleted_during_its_scrub_is_no_finding() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = store(dir.path());
    let view = Box::new(vec![1; 1 << 20]);
    answer(
        &mut store,
        StoreOp::Write(WriteRequest { group: GroupIdx::new(0), uid: UID, state: state(5), ahead: 0, view }),
    );
    store.scrub();
    remove(&mut store, UID, 5);
    assert_eq!(scrub(&mut store), []);
}

#[test]
fn damage_during_a_restore_is_blamed_on_the_checkpoint() {
    /// Damages the file, and ignores the errors of its reads.
    struct Careless(PathBuf);
    impl StateMachine for Careless {
        fn durable_index(&self) -> u64 {
            0
        }

        fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
            Ok(())
        }

        fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
            flip(&self.0, 300_000);
            input.read_to_end(&mut Vec::new()).unwrap_err();
            input.read(&mut [0]).expect_err("the damaged chunk is withheld");
            Ok(())
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let mut store = store(dir.path());
    write(&mut store, UID, 5);
    for is_during in [true, false] {
        let result = try_restore(&mut store, 5, Careless(files(dir.path()).remove(0)));
        assert!(
            matches!(result, Err(RestoreError::Checkpoint { has_begun, .. }) if has_begun == is_during),
            "{result:?}"
        );
    }
}
