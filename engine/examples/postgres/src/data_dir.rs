//! The files that turn a copy of a base backup into the next primary.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf, absolute};
use std::process::Command;

use bytes::BufMut;
use rustix::fs::{Access, access};
use rustix::process::geteuid;

use crate::backup::Replay;
use crate::records::LIMITS;
use crate::wal::{Position, Target};
use crate::{Result, in_file, invalid};

const SETTINGS: &str = "postgresql.auto.conf";
/// Ends each line of [`SETTINGS`] that the end of the recovery removes.
const FOR_RECOVERY: &str = "# until the recovery ends";
/// Debian keeps these files in /etc, so its backups lack them: the name, the setting that moves it, and a default.
const CONFIG_FILES: [(&str, &str, &str); 3] = [
    ("postgresql.conf", "config_file", ""),
    ("pg_hba.conf", "hba_file", "local all all peer\nlocal replication all peer\n"),
    ("pg_ident.conf", "ident_file", ""),
];

pub(crate) struct DataDir {
    path: PathBuf,
    metadata: Metadata,
    version: String,
    restore_command: String,
    is_link: bool,
}

impl DataDir {
    /// Fails if the directory could not be prepared, or PostgreSQL would not recover in it. Changes nothing.
    pub(crate) fn check(path: &Path, target: &Target) -> Result<Self> {
        let (program, cluster) = (quoted(&std::env::current_exe()?)?, quoted(&absolute(&target.cluster)?)?);
        let restore_command = format!("{program} restore --cluster {cluster} --group {}", target.group);
        let version = path.join("PG_VERSION");
        let version = fs::read_to_string(&version).map_err(in_file(&version))?.trim().to_owned();
        let is_link = path.components().as_path().ancestors().any(Path::is_symlink);
        let this =
            Self { path: path.canonicalize()?, metadata: fs::metadata(path)?, version, restore_command, is_link };
        let refuse = |why: &str| Err(invalid(format_args!("{}: {why}", path.display())));

        for file in ["", SETTINGS, "pg_replslot", "pg_wal"].map(|name| path.join(name)) {
            access(&file, Access::WRITE_OK).map_err(io::Error::from).map_err(in_file(&file))?;
        }
        if path.join("global/pg_control").metadata().is_ok_and(|file| file.nlink() > 1) {
            return refuse("the new primary would overwrite the backup through hard links: copy it with `cp -a`");
        }
        if this.metadata.mode() & 0o027 != 0 {
            return refuse("PostgreSQL rejects the directory's permissions: run `chmod 700` on it");
        }
        if this.setting("data_directory").is_some_and(|dir| !fs::canonicalize(dir).is_ok_and(|dir| dir == this.path)) {
            return refuse("postgresql.conf names another data_directory: remove that line");
        }
        for name in ["max_wal_senders", "max_replication_slots"] {
            if this.setting(name).as_deref() == Some("0") {
                return refuse(&format!("{name} is 0, which shuts the receiver out: raise it"));
            }
        }
        if geteuid().is_root() {
            let mut probe = Command::new("/bin/sh");
            // Another user could read the probe's environment.
            probe.env_remove("PGPASSWORD");
            probe.arg("-c").arg(format!("{} 00000000.history /dev/null", this.restore_command));
            let output = probe.uid(this.metadata.uid()).gid(this.metadata.gid()).output()?;
            // There is no timeline 0.
            if output.status.code() != Some(1) {
                let cause = String::from_utf8_lossy(&output.stderr);
                let remedy = "Give the owner access, and run `recover` as that user";
                return refuse(&format!("its owner cannot run the restore_command: {}. {remedy}", cause.trim()));
            }
        }
        Ok(this)
    }

    /// `cp -a` copies a link and not its target, so the new primary would write into the backup or the old primary.
    pub(crate) fn check_no_links(&self) -> Result<()> {
        if self.is_link {
            let target = self.path.display();
            return Err(invalid(format_args!(
                "the path has a link, to {target}: unless that is the backup itself, name it, or add --own-links"
            )));
        }
        let mut paths = vec![self.path.join("pg_wal")];
        for entry in fs::read_dir(self.path.join("pg_tblspc"))? {
            paths.push(entry?.path());
        }
        paths.retain(|path| !path.canonicalize().is_ok_and(|target| target.starts_with(&self.path)));
        // PostgreSQL makes the links of a tar backup from this file.
        paths
            .extend(Some(self.path.join("tablespace_map")).filter(|map| map.metadata().is_ok_and(|map| map.len() > 0)));
        if paths.is_empty() {
            return Ok(());
        }
        Err(invalid(format_args!(
            "the new primary could overwrite the backup through the links {paths:?}: copy their targets too, point \
             the links at those copies, and add --own-links"
        )))
    }

    pub(crate) fn prepare(&self, generation: u64, replay: &Replay) -> Result<()> {
        for (name, setting, contents) in CONFIG_FILES {
            if !self.path.join(name).exists() && self.setting(setting).is_none() {
                self.append(name, contents.as_bytes())?;
                eprintln!("warning: the backup has no {name}: wrote a default for local users. Add your own settings");
            }
        }
        self.create_slot(replay.end.lsn)?;
        self.remove_segments_after(replay.end)?;
        for name in ["postgresql.conf", SETTINGS] {
            self.disable_recovery_targets(name)?;
        }

        let command = self.restore_command.replace('%', "%%").replace('\\', r"\\").replace('\'', "''");
        let mut settings = format!("\nrestore_command = '{} %f %p' {FOR_RECOVERY}\n", command.replace('\n', r"\n"));
        // Later backups must not inherit the command: a standby on a host without this program would not start.
        let remove = format!("sed -i \"/{FOR_RECOVERY}$/d\" {SETTINGS} && sync {SETTINGS} .");
        settings += &format!("recovery_end_command = '{remove}' {FOR_RECOVERY}\n");
        settings += &format!("synod.generation = {generation}\n");
        let mut set = |name: &str, value: &str, default: &str| {
            settings += &format!("{name} = '{value}'\n");
            if self.setting(name).as_deref().unwrap_or(default) != value {
                println!("set {name} = '{value}' in {SETTINGS}");
            }
        };
        set("synchronous_standby_names", "synod", "");
        for ((name, default), needed) in LIMITS.into_iter().zip(replay.limits) {
            if self.setting(name).and_then(|value| value.parse().ok()).unwrap_or(default) < needed {
                set(name, &needed.to_string(), "");
            }
        }
        self.append(SETTINGS, settings.as_bytes())?;
        // With this file, which `pg_basebackup -R` writes, the recovery would never end.
        self.remove("standby.signal")?;
        self.append("recovery.signal", &[])
    }

    /// Settings that the backup has inherited must not stop the recovery before the log's end. They are commented out:
    /// an override in [`SETTINGS`] would reach all later backups, and hide their targets in `postgresql.conf`.
    fn disable_recovery_targets(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        let old = match fs::read(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            read => read.map_err(in_file(&path))?,
        };
        let mut new = Vec::new();
        for line in old.split_inclusive(|byte| *byte == b'\n') {
            let text = String::from_utf8_lossy(line).trim().to_ascii_lowercase();
            if text.starts_with("recovery_target") || text.starts_with("recovery_min_apply_delay") {
                println!("disabled in {name}: {text}");
                new.push(b'#');
            }
            new.extend(line);
        }
        if new == old {
            return Ok(());
        }
        // The file may be a link to one that other servers use.
        let temporary = format!("{name}.synod");
        self.remove(&temporary)?;
        self.append(&temporary, &new)?;
        let temporary = self.path.join(temporary);
        fs::metadata(&path)
            .and_then(|old| fs::set_permissions(&temporary, old.permissions()))
            .and_then(|()| fs::rename(&temporary, &path))
            .and_then(|()| self.persist(&path))
            .map_err(in_file(&path))
    }

    /// PostgreSQL would replay such unacknowledged WAL too, and so leave a gap in the log.
    fn remove_segments_after(&self, end: Position) -> Result<()> {
        let last = Position { lsn: end.lsn - 1, ..end }.segment_name();
        for file in fs::read_dir(self.path.join("pg_wal"))? {
            let name = file?.file_name().to_string_lossy().into_owned();
            // A name begins with eight digits of its timeline.
            if name.len() == last.len() && name.get(8..) > last.get(8..) {
                self.remove(&format!("pg_wal/{name}"))?;
            }
        }
        Ok(())
    }

    /// The slot must exist before the server's first checkpoint, which would remove WAL that a late receiver needs.
    /// No command creates a slot in a stopped server, so this writes `ReplicationSlotOnDisk` of PostgreSQL's `slot.c`.
    fn create_slot(&self, restart_lsn: u64) -> Result<()> {
        const MAGIC: u32 = 0x0105_1CA1;
        let format: u32 = match &*self.version {
            "15" => 2,
            "16" => 3,
            "17" | "18" => 5,
            version => {
                eprintln!(
                    "warning: cannot create a slot for PostgreSQL {version}: start the receiver before the server"
                );
                return Ok(());
            }
        };
        let mut slot = [0; 184];
        (&mut slot[..]).put_slice(b"synod");
        (&mut slot[80..]).put_u64_ne(restart_lsn);
        let body = [&format.to_ne_bytes()[..], &(slot.len() as u32).to_ne_bytes(), &slot].concat();
        let state = [&MAGIC.to_ne_bytes()[..], &crc32c::crc32c(&body).to_ne_bytes(), &body].concat();
        let dir = self.path.join("pg_replslot/synod");
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.and_then(|()| self.persist(&dir)).map_err(in_file(&dir))?;
        self.remove("pg_replslot/synod/state")?;
        self.append("pg_replslot/synod/state", &state)
    }

    /// A setting's last value in the directory's two config files. Included files are not read.
    fn setting(&self, name: &str) -> Option<String> {
        let files = ["postgresql.conf", SETTINGS].map(|file| fs::read(self.path.join(file)).unwrap_or_default());
        String::from_utf8_lossy(&files.join(&b'\n')).lines().rev().find_map(|line| {
            let (key, value) = line.split('#').next()?.trim().split_once([' ', '\t', '='])?;
            key.eq_ignore_ascii_case(name).then(|| value.trim_matches([' ', '\t', '=', '\'']).to_owned())
        })
    }

    fn append(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let path = self.path.join(name);
        let written = File::options()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path)
            .and_then(|mut file| file.write_all(bytes));
        written.and_then(|()| self.persist(&path)).map_err(in_file(&path))
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        if path.exists() { fs::remove_file(&path).map_err(in_file(&path)) } else { Ok(()) }
    }

    /// Gives a file to PostgreSQL's user, and syncs the file and its directory.
    fn persist(&self, path: &Path) -> io::Result<()> {
        if geteuid().is_root() {
            chown(path, Some(self.metadata.uid()), Some(self.metadata.gid()))?;
        }
        path.ancestors().take(2).try_for_each(|path| File::open(path)?.sync_all())
    }
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> Result<String> {
    let text = path.to_str().ok_or_else(|| invalid(format_args!("{} is not UTF-8", path.display())))?;
    Ok(format!("'{}'", text.replace('\'', r"'\''")))
}
