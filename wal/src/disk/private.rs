//! Creates files and directories that only their owner can use, whatever the umask.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use super::files::sync_directory;

const OF_OTHERS: u32 = 0o077;

/// Like [`File::options`].
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.mode(0o600);
    options
}

/// Like [`File::create`].
///
/// # Errors
/// If the file cannot be created.
pub fn create(path: impl AsRef<Path>) -> io::Result<File> {
    options().write(true).create(true).truncate(true).open(path)
}

/// Like [`File::create_new`].
///
/// # Errors
/// If the file exists, or cannot be created.
pub fn create_new(path: &Path) -> io::Result<File> {
    options().read(true).write(true).create_new(true).open(path)
}

/// Like [`DirBuilder::new`].
pub fn directory() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Creates a directory and its missing ancestors, and makes their names durable.
///
/// # Errors
/// If a directory cannot be created or synced.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    directory().recursive(true).create(&dir)?;
    for parent in dir.ancestors().skip(1).take(missing) {
        sync_directory(parent)?;
    }
    Ok(())
}

/// Takes all access to an existing file or directory from other users.
///
/// # Errors
/// If it is missing or belongs to another user, or its file system has no permissions.
pub fn restrict(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & OF_OTHERS == 0 { Ok(()) } else { fs::set_permissions(path, Permissions::from_mode(mode & !OF_OTHERS)) }
}
