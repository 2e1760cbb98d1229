//! `synod kv user`: edits the users file.

use std::fs;
use std::io::{self, BufRead, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use synod::tls::Access;
use synod_kv::NewUser;
use synod_wal::disk::private;

use crate::error::{ToolError, at};
use crate::terminal::{complain, say};

const EXAMPLES: &str = "\
Examples:
  synod kv user add app --role write --users users   # prints a new password
  synod kv user add root --role admin --users users --password-stdin < secret
  synod kv user remove app --users users
  synod kv serve --users users ...

The file stores only password hashes. Give each node a copy. A running node reloads the file within a second of a \
change, and disconnects clients whose password was removed.

A client that sends a password without a user name logs in as `default`.

To rotate a password without downtime, add the new one with --another, update the clients, then run `remove --older`.";

/// Add, remove or list the users of a store
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    action: Action,
    /// The users file
    #[arg(long, value_name = "FILE", global = true, default_value = "users")]
    users: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Role {
    /// Read keys, and subscribe
    Read,
    /// Also write, publish, run scripts, and take locks
    Write,
    /// Also flush, kill scripts, back up, and restore
    Admin,
}

#[derive(Subcommand)]
enum Action {
    /// Add a user, and print its random password
    Add {
        /// The user's name
        name: String,
        /// The user's permissions
        #[arg(long)]
        role: Role,
        /// Read the password from the first line of stdin instead
        #[arg(long)]
        password_stdin: bool,
        /// Add another password to an existing user
        #[arg(long)]
        another: bool,
    },
    /// Remove a user
    Remove {
        /// The user's name
        name: String,
        /// Keep the user, and remove all its passwords except the newest
        #[arg(long)]
        older: bool,
    },
    /// Print the user and role of each password
    List,
}

fn fields(line: &str) -> Vec<&str> {
    line.trim_start_matches('\u{feff}').split_whitespace().collect()
}

fn is_of(line: &str, name: &str) -> bool {
    fields(line).first() == Some(&name)
}

/// Replaces the file atomically, so that no node reads a partial file. Preserves its owner and permissions.
fn replace(file: &Path, lines: &[String]) -> io::Result<()> {
    let file = file.canonicalize().unwrap_or_else(|_| file.to_owned());
    let mut new = file.clone();
    new.as_mut_os_string().push(".new");
    let mut out = private::create(&new)?;
    if let Ok(old) = file.metadata() {
        fchown(&out, Some(old.uid()), Some(old.gid()))?;
        out.set_permissions(old.permissions())?;
    }
    lines.iter().try_for_each(|line| writeln!(out, "{line}"))?;
    out.sync_all().and_then(|()| fs::rename(new, file))
}

pub(super) fn run(Args { action, users }: Args) -> Result<(), ToolError> {
    let mut lines: Vec<String> = match fs::read_to_string(&users) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && matches!(action, Action::Add { .. }) => Vec::new(),
        text => text.map_err(at(&users))?.lines().map(String::from).collect(),
    };
    let failed = |why: String| ToolError::Failed(format!("{}: {why}", users.display()));
    match action {
        Action::Add { name, role, password_stdin, another } => {
            if !another && lines.iter().any(|line| is_of(line, &name)) {
                return Err(failed(format!(
                    "{name} already exists: remove the user first, or add a password with --another"
                )));
            }
            let chosen = password_stdin.then(|| io::stdin().lock().lines().next().unwrap_or(Ok(String::new())));
            let chosen = chosen.transpose().map_err(|error| ToolError::Io { what: "standard input".into(), error })?;
            let role = [Access::Read, Access::Write, Access::Admin][role as usize];
            // An editor's byte order mark is not part of what the file shows.
            let typed = chosen.as_deref().map(|line| line.trim_start_matches('\u{feff}'));
            let user = NewUser::new(&name, role, typed).map_err(|error| ToolError::Usage(error.to_string()))?;
            lines.push(user.line);
            replace(&users, &lines).map_err(at(&users))?;
            if chosen.is_none() {
                complain(format_args!("this is the password of {name}; it is shown only now"));
                say(format_args!("{}\n", user.password));
            }
        }
        Action::Remove { name, older } => {
            let newest = lines.iter().rfind(|line| is_of(line, &name)).cloned();
            let newest = newest.ok_or_else(|| failed(format!("there is no user {name}")))?;
            lines.retain(|line| !is_of(line, &name) || older && *line == newest);
            if lines.iter().all(|line| fields(line).first().is_none_or(|first| first.starts_with('#'))) {
                return Err(failed(format!(
                    "{name} is the last user, and nodes reject an empty file: add another user first"
                )));
            }
            replace(&users, &lines).map_err(at(&users))?;
        }
        Action::List => {
            let user = |line: &String| match fields(line)[..] {
                [name, role, _] if !name.starts_with('#') => Some(format!("{name} {role}\n")),
                _ => None,
            };
            let list: String = lines.iter().filter_map(user).collect();
            if list.is_empty() {
                complain(format!("{}: no line has a user, a role and a hash", users.display()));
            }
            say(format_args!("{list}"));
        }
    }
    Ok(())
}
