//! Resharding on simulated disks, by the production code for surveying and copying. The switch is atomic here; the tests
//! of `start/reshard.rs` interrupt each step on real files.

use std::cell::RefCell;
use std::os::fd::BorrowedFd;
use std::rc::Rc;

use synod_transport::hello::ReplicaRule;
use synod_wal::disk::Disk;
use synod_wal::recover::{Expect, recover};
use synod_wal::{DiskDone, DiskOp};

use super::disk::SimDisk;
use super::{Files, SimFiles, SimMoves};
use crate::config::Config;
use crate::start::new_log::NewLog;
use crate::start::reshard::checkpoints::{Link, Linker};
use crate::start::reshard::copy::Copier;
use crate::start::reshard::survey::{NewLayout, OldLayout, Survey};

/// The files of a stopped shard.
#[derive(Clone)]
pub struct SimVolume {
    /// The WAL's id.
    pub log: u128,
    /// The WAL.
    pub disk: SimDisk,
    /// The checkpoints.
    pub files: SimFiles,
}

impl SimMoves {
    /// Copies a stopped node's `volumes` into new WALs with the ids `logs`. `config` has the new shard count.
    ///
    /// # Errors
    /// If the node would refuse. Nothing has changed then.
    pub fn reshard(
        &self,
        config: &Config,
        volumes: &mut [SimVolume],
        logs: &[u128],
        segment_bytes: u64,
    ) -> Result<Vec<SimVolume>, String> {
        let old = OldLayout::new(config, volumes.len(), &self.moved());
        let mut survey = Survey::new(&old);
        for (shard, SimVolume { log, disk, files }) in volumes.iter_mut().enumerate() {
            let expect = Expect::new(shard as u32, *log, segment_bytes).with(disk.extent());
            recover(disk, expect, &mut |place, _, header, body| survey.add_record(shard, place, header, body))
                .map_err(|error| error.to_string())?;
            survey.add_checkpoints(files).map_err(|error| error.to_string())?;
        }
        let new = survey.finish(self.roster.lock().expect("no holder panics").clone(), segment_bytes)?;
        let disks = copy_logs(&old, &new, volumes, logs, segment_bytes)?;
        let files = copy_checkpoints(&old, &new, volumes, logs.len()).map_err(|error| error.to_string())?;

        *self.durable.lock().expect("no holder panics") = new.moved;
        *self.roster.lock().expect("no holder panics") = new.roster;
        let mut rules = self.rules.lock().expect("no holder panics");
        if rules.is_empty() {
            let shards = volumes.len() as u32;
            rules.extend((0..).zip(&*volumes).map(|(shard, old)| ReplicaRule { shards, shard, replica: old.log }));
        }
        let stores = disks.into_iter().zip(files);
        Ok(logs.iter().zip(stores).map(|(log, (disk, files))| SimVolume { log: *log, disk, files }).collect())
    }
}

fn copy_logs(
    old: &OldLayout,
    new: &NewLayout,
    volumes: &mut [SimVolume],
    logs: &[u128],
    segment_bytes: u64,
) -> Result<Vec<SimDisk>, String> {
    let mut disks = Vec::new();
    let mut new_logs = Vec::new();
    for (shard, log) in logs.iter().enumerate() {
        let mut disk = SimDisk::new(segment_bytes);
        disk.open();
        let disk = Rc::new(RefCell::new(disk));
        new_logs.push(NewLog::create(Box::new(InstantDisk(Rc::clone(&disk))), shard, *log, segment_bytes)?);
        disks.push(disk);
    }
    let mut copier = Copier::new(&new.shards, new_logs);
    for (shard, SimVolume { log, disk, .. }) in volumes.iter_mut().enumerate() {
        recover(disk, Expect::new(shard as u32, *log, segment_bytes), &mut |place, _, header, body| {
            if !old.is_elsewhere(header.uid, shard) {
                copier.take(place, header, body).expect("the new disks do not fail");
            }
        })
        .map_err(|error| error.to_string())?;
    }
    copier.finish()?;
    let after_power_cut = |disk: Rc<RefCell<SimDisk>>| {
        let mut disk = Rc::unwrap_or_clone(disk).into_inner();
        disk.crash(&mut false);
        disk
    };
    Ok(disks.into_iter().map(after_power_cut).collect())
}

fn copy_checkpoints(
    old: &OldLayout,
    new: &NewLayout,
    volumes: &mut [SimVolume],
    shards: usize,
) -> std::io::Result<Vec<SimFiles>> {
    let mut targets = Vec::from_iter((0..shards).map(|_| SimFiles::default()));
    let mut linker = Linker::new(old, new, shards);
    for (old_shard, SimVolume { files, .. }) in volumes.iter_mut().enumerate() {
        for Link { from, shard, to } in linker.links(old_shard, files)? {
            let length = files.len(&from)?;
            let target = &mut targets[shard];
            target.create(&to)?;
            target.append(&to, &files.read(&from, 0, length as usize)?)?;
            target.sync(&to)?;
            target.sync_names()?;
        }
    }
    Ok(targets)
}

/// A simulated disk whose operations complete whenever the caller waits for them.
struct InstantDisk(Rc<RefCell<SimDisk>>);

impl Disk for InstantDisk {
    fn submit(&mut self, op: DiskOp) {
        self.0.borrow_mut().start(op);
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        done.extend(self.0.borrow_mut().finish_all());
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        unreachable!("no reactor watches a new WAL")
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        self.poll(done);
    }

    fn in_flight(&self) -> usize {
        self.0.borrow().pending().len()
    }
}
