//! Requests that an archive cannot meet as they stand, and stores that misbehave.

use super::failing::Failing;
use super::*;

#[test]
fn a_time_in_an_outage_is_refused_but_an_idle_time_is_not() {
    let (old, archive) = (Cluster::start(1, |_| ()), TestArchive::default());
    let after_outage = || {
        std::thread::sleep(Duration::from_millis(3100));
        let time = SystemTime::now();
        archive.start(&old.configs[0], |_| ()).catch_up();
        archive.restore(&Cluster::start(1, |_| ()).configs[0], |options| options.time = Some(time))
    };
    let point = archive.start(&old.configs[0], |_| ()).catch_up();
    submit(&old, 1, b"in the outage");
    assert_eq!(after_outage().unwrap_err().earlier_point(), Some(point));
    after_outage().unwrap();
}

#[test]
fn a_point_from_the_future_hides_no_later_one() {
    let (old, new, archive) = (Cluster::start(1, |_| ()), Cluster::start(1, |_| ()), TestArchive::default());
    let ahead = || SystemTime::now() + Duration::from_secs(86_400);
    archive.start(&old.configs[0], |options| options.clock = ahead).catch_up();
    let archiver = archive.start(&old.configs[0], |_| ());
    submit(&old, 1, b"wanted");
    let point = archiver.catch_up();
    wait_until("the point's time", || point < SystemTime::now());
    submit(&old, 1, b"a mistake");
    archiver.catch_up();
    archive.restore(&new.configs[0], |options| options.time = Some(point)).unwrap();
    assert_eq!(submit(&new, 1, b"next"), 2);
}

#[test]
fn a_damaged_checkpoint_gives_way_to_earlier_ones_which_no_pruning_takes() {
    let (old, archive) = (start(1, |_| ()), TestArchive::default());
    let data = || Vec::from_iter(fs::read_dir(archive.path().join("data")).unwrap().map(|file| file.unwrap().path()));
    let checkpoints = [b"a", b"b"].map(|entry| {
        submit(&old, 1, entry);
        archive.start(&old.configs[0], |_| ()).catch_up();
        let before = data();
        archive.start(&old.configs[0], |options| options.checkpoint_interval = Duration::ZERO).catch_up();
        data().into_iter().find(|path| !before.contains(path)).unwrap()
    });
    for (damaged, used) in checkpoints.iter().rev().zip([Some(1), None]) {
        fs::write(damaged, "cut").unwrap();
        check_error(
            archive.runtime.block_on(archive.archive.prune(SystemTime::now() + PATIENCE)),
            ErrorKind::Damaged,
            "nothing was deleted",
        );
        let (plan, new) =
            (archive.runtime.block_on(archive.archive.plan_restore(&Default::default())).unwrap(), start(1, |_| ()));
        assert!(plan.groups[0].checkpoint_index == used && plan.warnings[0].contains("damaged"), "{plan:?}");
        archive.restore(&new.configs[0], |_| ()).unwrap();
        assert_eq!(state(&new, 1, 1), [b"a!", b"b!"]);
    }
}

#[test]
fn a_restore_beside_an_archiver_may_be_longer_than_the_wal_and_leaves_no_gap() {
    let (old, first) = (Cluster::start(1, |config| config.keep = Retention::Window), TestArchive::default());
    (0..70).for_each(|_| _ = submit(&old, 1, &vec![7; 800_000]));
    first.start(&old.configs[0], |_| ()).catch_up();
    let (new, second) = (Cluster::start(1, small_wal), TestArchive::default());
    let archiver = second.start(&new.configs[0], |_| ());
    archiver.catch_up();
    first.restore(&new.configs[0], |options| options.window = true).unwrap();
    archiver.catch_up();
    let contents = second.runtime.block_on(second.archive.list()).unwrap();
    assert!(contents.gaps.is_empty() && contents.groups[0].indexes.end == 71, "{contents:?}");
}

#[test]
fn a_refused_archive_changes_nothing() {
    let (old, archive, mistyped) = (Cluster::start(1, |_| ()), TestArchive::default(), TestArchive::default());
    archive.start(&old.configs[0], |_| ()).catch_up();
    admin(&old).create_group(5, 0).unwrap();
    check_error(mistyped.start(&old.configs[0], |_| ()).wait(|_| false), ErrorKind::Refused, "check the URL");
    assert_eq!(fs::read_dir(mistyped.path()).unwrap().count(), 0);
    archive.start(&old.configs[0], |_| ()).catch_up();
}

#[test]
fn an_archiver_waits_for_its_store_and_outlasts_a_hung_request() {
    let (cluster, store, mut archive) = (Cluster::start(1, small_wal), Failing::new(0), TestArchive::default());
    archive.archive = Archive::in_store(store.clone());
    archive.start(&cluster.configs[0], |_| ()).catch_up();
    store.fail(100);
    let archiver = archive.start(&cluster.configs[0], |options| options.allows_gaps = true);
    (0..70).for_each(|_| _ = submit(&cluster, 1, &vec![7; 800_000]));
    store.hang_next_write();
    store.fail(0);
    archiver.catch_up();
    assert_eq!(archived(&archive, 1, 70).unwrap().len(), 1);
}

#[test]
fn a_restored_group_is_archived_from_its_beginning() {
    let (old, archive) = (Cluster::start(1, |_| ()), TestArchive::default());
    assert_eq!([b"a", b"b"].map(|entry| submit(&old, 1, entry)), [1, 2]);
    archive.runtime.block_on(log(&old, 1).truncate(2)).unwrap();
    archive.start(&old.configs[0], |_| ()).catch_up();
    archive.restore(&old.configs[0], |options| options.into = Some(9)).unwrap();
    archive.runtime.block_on(log(&old, 9).truncate(submit(&old, 9, b"c") + 1)).unwrap();
    archive.start(&old.configs[0], |_| ()).catch_up();
    assert_eq!(archived(&archive, 9, 2).unwrap(), [b"b", b"c"]);
    assert!(archive.runtime.block_on(archive.archive.list()).unwrap().gaps.is_empty());
}

#[test]
fn a_running_archiver_does_not_write_past_a_lost_manifest() {
    let (old, archive) = (Cluster::start(1, |_| ()), TestArchive::default());
    let archiver = archive.start(&old.configs[0], |_| ());
    archiver.catch_up();
    submit(&old, 1, b"a");
    archiver.catch_up();
    let manifests = fs::read_dir(archive.path().join("manifests")).unwrap();
    fs::remove_file(manifests.map(|file| file.unwrap().path()).max().unwrap()).unwrap();
    submit(&old, 1, b"b");
    archiver.catch_up();
    assert_eq!(archived(&archive, 1, 1).unwrap(), [b"a", b"b"]);
}

/// Copies the objects that `to` lacks.
fn copy(from: &TestArchive, to: &TestArchive) {
    for folder in fs::read_dir(from.path()).unwrap().map(|folder| folder.unwrap()) {
        let target = to.path().join(folder.file_name());
        fs::create_dir_all(&target).unwrap();
        for file in fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap()) {
            if !target.join(file.file_name()).exists() {
                fs::copy(file.path(), target.join(file.file_name())).unwrap();
            }
        }
    }
}

#[test]
fn a_mixture_of_two_grown_copies_is_damaged() {
    let (old, [first, second]) = (Cluster::start(1, |_| ()), <[TestArchive; 2]>::default());
    let grow = |archive: &TestArchive| {
        submit(&old, 1, b"a");
        archive.start(&old.configs[0], |_| ()).catch_up();
    };
    grow(&first);
    copy(&first, &second);
    grow(&first);
    let manifests = |archive: &TestArchive| fs::read_dir(archive.path().join("manifests")).unwrap().count();
    while manifests(&second) <= manifests(&first) {
        grow(&second);
    }
    copy(&second, &first);
    check_error(first.runtime.block_on(first.archive.verify(|_| ())), ErrorKind::Damaged, "were mixed");
    check_error(first.restore(&Cluster::start(1, |_| ()).configs[0], |_| ()), ErrorKind::Damaged, "were mixed");
}

#[test]
fn a_copy_that_lacks_the_start_of_a_new_group_is_refused() {
    for is_restored in [false, true] {
        let (old, [archive, outdated]) = (Cluster::start(1, |_| ()), <[TestArchive; 2]>::default());
        submit(&old, 1, b"a");
        archive.start(&old.configs[0], |_| ()).catch_up();
        copy(&archive, &outdated);
        if is_restored {
            archive.restore(&old.configs[0], |options| options.into = Some(9)).unwrap();
        } else {
            admin(&old).create_group(9, 0).unwrap();
        }
        let index = submit(&old, 9, b"b");
        archive.start(&old.configs[0], |_| ()).catch_up();
        archive.runtime.block_on(log(&old, 9).truncate(index + 1)).unwrap();
        check_error(outdated.start(&old.configs[0], |_| ()).wait(|_| false), ErrorKind::Refused, "outdated copy");
    }
}

#[test]
fn a_half_restored_group_is_not_restored_as_empty() {
    let (old, archive) = (Cluster::start(1, |config| config.keep = Retention::Window), TestArchive::default());
    let (archiver, runtime) = (archive.start(&old.configs[0], |_| ()), &archive.runtime);
    let plan = || {
        archiver.catch_up();
        runtime.block_on(archive.archive.plan_restore(&Default::default()))
    };
    plan().unwrap();
    let beginning = Beginning { token: 1, first_index: 1, has_checkpoint: false };
    let restore = runtime.block_on(log(&old, 1).begin(beginning)).unwrap();
    check_error(plan(), ErrorKind::Refused, "half-restored");
    admin(&old).create_group(9, 0).unwrap();
    submit(&old, 9, b"a");
    check_error(plan(), ErrorKind::Refused, "--allow-incomplete");
    let mut request = synod_archive::RestoreOptions::default();
    request.allows_incomplete = true;
    let rest = runtime.block_on(archive.archive.plan_restore(&request)).unwrap();
    assert!(rest.groups.iter().all(|group| group.group != 1), "{rest:?}");
    assert!(
        ["half-restored", "until they are trimmed"].iter().all(|text| rest.warnings.concat().contains(text)),
        "{rest:?}"
    );
    runtime.block_on(restore.open(Opening { next_index: 1, writer_epoch: 0, is_sealed: false }, &[])).unwrap();
    assert_eq!(plan().unwrap().groups[0].group, 1);
}
