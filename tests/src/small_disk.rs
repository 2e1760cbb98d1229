//! A small file system, for full-disk tests.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The mount source is this prefix plus the id of the mounting process.
const PREFIX: &str = "synod-disk-";

/// A mounted file system. Unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs, and unmounts any that killed processes have left behind.
    ///
    /// # Errors
    /// If this process cannot mount.
    pub fn mount(at: PathBuf, mib: u64) -> Result<Self, String> {
        fs::create_dir_all(&at).and_then(|()| unmount_stale()).map_err(|error| error.to_string())?;
        let (size, name) = (format!("size={mib}m"), format!("{PREFIX}{}", std::process::id()));
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, &name]).arg(&at))?;
        Ok(Self(at))
    }

    /// Like [`mount`](Self::mount), but panics if mounting is impossible.
    pub fn tmpfs(at: PathBuf, mib: u64) -> Self {
        or_panic(Self::mount(at, mib))
    }

    /// Like [`tmpfs`](Self::tmpfs), for a copy-on-write file system (btrfs) in an image beside the
    /// mount point.
    pub fn btrfs(at: PathBuf, mib: u64) -> Self {
        // With the default nodes of 16 KiB, a few operations reserve all 8 MiB of a small disk's metadata, and any
        // write may fail while the disk is nearly empty.
        let options = ["-q", "--metadata", "single", "--nodesize", "4096"];
        or_panic(Self::mount_image(at, mib, Command::new("mkfs.btrfs").args(options)))
    }

    /// Like [`btrfs`](Self::btrfs), for ext4.
    pub fn ext4(at: PathBuf, mib: u64) -> Self {
        or_panic(Self::mount_image(at, mib, Command::new("mkfs.ext4").args(["-q", "-b", "4096", "-m", "0"])))
    }

    /// Like [`tmpfs`](Self::tmpfs), for an overlayfs backed by the parent directory's file system.
    pub fn overlay(at: PathBuf) -> Self {
        or_panic(Self::mount_overlay(at))
    }

    fn mount_image(at: PathBuf, mib: u64, mkfs: &mut Command) -> Result<Self, String> {
        let image = at.with_extension("image");
        let made = fs::create_dir_all(&at).and_then(|()| File::create(&image)?.set_len(mib << 20));
        made.map_err(|error| error.to_string())?;
        run(mkfs.arg(&image))?;
        // Deleted files free their space only with the next commit.
        run(Command::new("mount").args(["-o", "loop,commit=1"]).arg(&image).arg(&at))?;
        Ok(Self(at))
    }

    fn mount_overlay(at: PathBuf) -> Result<Self, String> {
        let [lower, upper, work] = ["lower", "upper", "work"].map(|name| at.with_extension(name));
        for dir in [&at, &lower, &upper, &work] {
            fs::create_dir_all(dir).map_err(|error| error.to_string())?;
        }
        let [lower, upper, work] = [lower, upper, work].map(|dir| dir.display().to_string());
        let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
        run(Command::new("mount").args(["-t", "overlay", "-o", &options, "overlay"]).arg(&at))?;
        Ok(Self(at))
    }

    /// Its mount point.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Fills the disk until only `left` bytes are free, even with concurrent writers.
    ///
    /// # Errors
    /// If the ballast file cannot be written.
    pub fn fill(&self, left: u64) -> io::Result<()> {
        let file = File::options().create(true).append(true).open(self.ballast())?;
        let mut most = u64::MAX;
        loop {
            let (length, disk) = (file.metadata()?.len(), statvfs(&self.0)?);
            let bytes = (disk.f_bavail * disk.f_frsize).saturating_sub(left).min(most);
            if bytes == 0 {
                return Ok(());
            }
            match fallocate(&file, FallocateFlags::empty(), length, bytes).map_err(io::Error::from) {
                // Another writer was faster, or the file system overstates its free space.
                Err(error) if error.kind() == ErrorKind::StorageFull => most = bytes / 2,
                result => result?,
            }
        }
    }

    /// Frees the space that [`fill`](Self::fill) took.
    ///
    /// # Errors
    /// If the disk was not filled.
    pub fn free(&self) -> io::Result<()> {
        fs::remove_file(self.ballast())
    }

    fn ballast(&self) -> PathBuf {
        self.0.join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        unmount(&self.0);
    }
}

fn or_panic(mounted: Result<SmallDisk, String>) -> SmallDisk {
    mounted.unwrap_or_else(|why| panic!("cannot mount the file system: {why}"))
}

fn run(command: &mut Command) -> Result<(), String> {
    match command.output() {
        Ok(done) if done.status.success() => Ok(()),
        Ok(done) => Err(String::from_utf8_lossy(&done.stderr).trim().to_owned()),
        Err(error) => Err(format!("{}: {error}", command.get_program().to_string_lossy())),
    }
}

/// Unmounts lazily: a killed node may not have exited yet.
fn unmount(at: &Path) {
    let _ = Command::new("umount").arg("-l").arg(at).status();
}

fn unmount_stale() -> io::Result<()> {
    for line in fs::read_to_string("/proc/mounts")?.lines() {
        let mut words = line.split_whitespace();
        let (Some(name), Some(at)) = (words.next(), words.next()) else { continue };
        if name.strip_prefix(PREFIX).is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            unmount(Path::new(at));
        }
    }
    Ok(())
}
