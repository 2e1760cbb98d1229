//! Per-connection state and access control.

use std::sync::Arc;

use synod::GroupId;
use synod::tls::Access;

use super::service::{GaugeGuard, Service};
use super::users::Login;
use super::view::View;
use crate::cluster::Cluster;
use crate::cluster::backup::Backup;
use crate::cluster::channels::Subscriber;
use crate::resp::Error;
use crate::resp::reply::Protocol;
use crate::resp::strings::Strings;
use crate::store::slots::slot_of;

/// The user for `AUTH` without a user name.
pub(super) const DEFAULT_USER: &[u8] = b"default";

/// Commands between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Transaction {
    pub(super) commands: Vec<Strings>,
    pub(super) bytes: usize,
    /// A command was rejected while being queued, so `EXEC` fails.
    pub(super) is_broken: bool,
}

pub(super) struct Session {
    pub(super) service: Arc<Service>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) id: u64,
    pub(super) protocol: Protocol,
    pub(super) name: Vec<u8>,
    /// The client has sent `READONLY`, and accepts stale reads.
    pub(super) allows_stale: bool,
    /// Commands are forwarded; the client is never redirected.
    pub(super) forwards: bool,
    pub(super) ends: bool,
    pub(super) transaction: Option<Transaction>,
    /// The watched keys, with their versions at the time of `WATCH`.
    pub(super) watched: Vec<(Vec<u8>, u64)>,
    /// Set only while the client has subscriptions.
    pub(super) subscriber: Option<(Subscriber, GaugeGuard)>,
    pub(super) backup: Option<Backup>,
    /// The login, and the version of the users file that it came from.
    login: Option<(Arc<Login>, u64)>,
}

impl Session {
    pub(super) fn new(service: Arc<Service>, id: u64) -> Self {
        Self {
            cluster: Arc::clone(&service.cluster),
            id,
            protocol: Protocol::Two,
            name: Vec::new(),
            allows_stale: false,
            forwards: service.settings.forwards,
            ends: false,
            transaction: None,
            watched: Vec::new(),
            subscriber: None,
            backup: None,
            login: None,
            service,
        }
    }

    /// Applies a change of the users file. A client whose password was removed is disconnected, as in Redis.
    pub(super) fn renew_login(&mut self) {
        let version = self.service.users_version();
        if let Some((login, _)) = self.login.take_if(|(_, known)| *known != version) {
            self.login = self.service.renew(&login).map(|login| (login, version));
            self.ends |= self.login.is_none();
        }
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.login.is_some() || !self.service.has_users()
    }

    pub(super) fn user(&self) -> &[u8] {
        self.login.as_ref().map_or(DEFAULT_USER, |(login, _)| login.name.as_bytes())
    }

    /// Without a users file, the user `default` accepts any password, as in Redis.
    pub(super) async fn log_in(&mut self, name: &[u8], password: &[u8]) -> Result<(), Error> {
        if self.service.has_users() || name != DEFAULT_USER {
            let version = self.service.users_version();
            let login = self.service.log_in(name, password).await;
            let login = login.ok_or(Error::new("WRONGPASS invalid username-password pair or user is disabled."))?;
            self.login = Some((login, version));
        }
        Ok(())
    }

    pub(super) fn authorize(&self, command: &str, needed: Access) -> Result<(), Error> {
        match &self.login {
            Some((login, _)) if login.role < needed => Err(Error::coded(
                "NOPERM",
                format_args!("User {} has no permissions to run the '{command}' command", login.name),
            )),
            None if self.service.has_users() => Err(Error::new("NOAUTH Authentication required.")),
            _ => Ok(()),
        }
    }

    pub(super) fn view(&self) -> View {
        View::new(self.cluster.topology.nodes(), self.cluster.handle.node(), self.cluster.groups(), self.forwards)
    }

    /// The group that owns `slot`. Fails with `CROSSSLOT` unless it also owns all `keys`.
    pub(super) fn common_group<'k>(
        &self,
        slot: u16,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> Result<GroupId, Error> {
        let group = self.cluster.group_of(slot);
        if keys.all(|key| self.cluster.group_of_key(key) == group) { Ok(group) } else { Err(Error::CROSS_SLOT) }
    }

    /// Without forwarding: fails with `CROSSSLOT` if the keys span groups, or with `MOVED` if another node leads.
    pub(super) async fn check_leader(&self, keys: &[&[u8]]) -> Result<(), Error> {
        if self.forwards {
            return Ok(());
        }
        let Some(first) = keys.first() else { return Ok(()) };
        self.common_group(slot_of(first), keys.iter().copied())?;
        self.cluster.redirect(slot_of(first)).await
    }
}
