//! Checks that the primary acknowledges a commit only after the receiver has confirmed it.

use std::time::Duration;

use crate::replication::{Connection, Server};
use crate::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Fails if the server's settings let commits return without Synod.
pub(crate) async fn check(connection: &mut Connection) -> Result<()> {
    let value = connection.show("synchronous_standby_names").await?;
    if !requires_synod(&value) {
        return Err(Error::Asynchronous { setting: "synchronous_standby_names", value, safe: "synod" });
    }
    let value = connection.show("synchronous_commit").await?;
    if !["on", "remote_write", "remote_apply"].contains(&&*value) {
        return Err(Error::Asynchronous { setting: "synchronous_commit", value, safe: "on" });
    }
    Ok(())
}

/// Returns once a reload has changed the settings for the worse. A streaming connection takes no queries.
pub(crate) async fn watch(server: &Server) -> Error {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // A connection that stayed open would look like a stuck standby. The stream reports all other errors.
        let checked = async { check(&mut Connection::open(server, "synod-check").await?).await }.await;
        if let Err(error @ Error::Asynchronous { .. }) = checked {
            return error;
        }
    }
}

/// Whether no other standbys can confirm a commit in the place of `synod`. The forms are `a, b`, which means one of them,
/// and `[FIRST | ANY] 2 (a, b)`.
fn requires_synod(setting: &str) -> bool {
    let setting = setting.to_ascii_lowercase();
    let (method, list) = setting.split_once('(').unwrap_or(("1", &setting));
    let needed = method.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap_or(0);
    let names = Vec::from_iter(list.split(',').map(|name| name.trim_matches([' ', '\t', ')']).trim_matches('"')));
    names.contains(&"synod") && !names.contains(&"*") && names.len() <= needed
}
