//! Imports the keys of a running Redis or Redis Cluster.

use std::collections::BTreeMap;

use super::loader::Loader;
use super::source::{Source, Unsupported};
use super::{Endpoint, Error, Progress};

/// Options for [`copy`]. May gain fields: construct it with `..CopyOptions::default()`.
#[derive(Clone, Debug, Default)]
pub struct CopyOptions {
    /// Skips keys of an unsupported type or size, and hashes with expiring fields, instead of failing the copy.
    pub skip_unsupported: bool,
}

fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(256)].escape_ascii())
}

/// Copies all keys of a running Redis, with their types and deadlines, into an empty store. The source is only read.
/// Keys that change during the copy may be missed or inconsistent, so stop the writers first.
///
/// After an interruption, the same call copies everything again.
///
/// # Errors
/// If the store has other keys, the source has unsupported keys, or either server fails.
pub fn copy(
    source: &Endpoint,
    store: &Endpoint,
    options: &CopyOptions,
    on_progress: &mut dyn FnMut(Progress),
) -> Result<Progress, Error> {
    let database = source.info().redis_settings().db();
    let mut loader = Loader::connect(store, format!("{source}/{database}"))?;
    let mut servers = Source::primaries(source)?;
    let mut progress = Progress { is_checking: true, ..Progress::default() };
    // By type: the number of keys, and an example.
    let mut unsupported = BTreeMap::<String, (u64, String)>::new();
    for server in &mut servers {
        server.scan(|server, names| {
            let read = server.read(names, None)?;
            progress.keys += read.complete + read.unsupported.len() as u64;
            for Unsupported { name, kind } in read.unsupported {
                unsupported.entry(kind).or_insert_with(|| (0, quoted(&name))).0 += 1;
            }
            on_progress(progress);
            Ok(())
        })?;
    }
    if !unsupported.is_empty() && !options.skip_unsupported {
        let one = |(kind, (count, key))| format!("{count} of type {kind}, such as {key}");
        let keys = unsupported.into_iter().map(one).collect::<Vec<_>>().join("; ");
        return Err(Error::Unsupported { server: source.to_string(), keys });
    }
    loader.begin()?;
    progress = Progress { keys_total: progress.keys, ..Progress::default() };
    for server in &mut servers {
        progress.in_other_databases += server.keys_outside(database)?;
        server.scan(|server, names| {
            let read = server.read(names, Some(&mut loader))?;
            loader.discard(read.unsupported.iter().map(|key| &key.name[..]))?;
            progress.keys += read.complete;
            progress.skipped += read.unsupported.len() as u64;
            on_progress(progress);
            Ok(())
        })?;
    }
    loader.finish().map(|()| progress)
}
