//! Child processes, which get none of this command's passwords.

use std::ffi::OsStr;
use std::process::Command;

/// Variables instead of flags, so that other users of the host cannot see the passwords.
pub(crate) const STORE_PASSWORD: &str = "SYNOD_KV_PASSWORD";
pub(crate) const SOURCE_PASSWORD: &str = "SYNOD_KV_FROM_PASSWORD";

/// Use this instead of [`Command::new`].
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_remove(STORE_PASSWORD).env_remove(SOURCE_PASSWORD);
    command
}
