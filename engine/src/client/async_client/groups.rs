//! Creates, lists and drops groups. These calls are rare, so the blocking client makes them on other threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{AsyncClient, CallError};
use crate::api::error::{Error, ErrorKind};
use crate::api::outcome::GroupId;
use crate::api::placement::Replicas;
use crate::client::{Client, ClientError};

pub(super) const COMMANDS_MAX: usize = 16;

impl AsyncClient {
    /// Creates a group on these replicas, or else on every node. Of concurrent calls for one id, at most one succeeds.
    ///
    /// # Errors
    /// As for [`Client::create_group`].
    pub async fn create_group(&self, group: GroupId, replicas: Option<Replicas>) -> Result<(), Error> {
        self.command(move |client| client.create(group, 0, replicas.as_ref()).map(drop)).await
    }

    /// Drops a group with all its data.
    ///
    /// # Errors
    /// As for [`Client::drop_group`].
    pub async fn drop_group(&self, group: GroupId) -> Result<(), Error> {
        self.command(move |client| client.drop_group(group).map(drop)).await
    }

    /// The ids of all groups in ascending order, after every create and drop that has returned.
    ///
    /// # Errors
    /// If a catalog has no leader in time.
    pub async fn groups(&self) -> Result<Vec<GroupId>, Error> {
        let layout = self.command(Client::current_layout).await.map_err(|error| error.with_effect(false))?;
        Ok(layout.groups.iter().filter(|listed| !listed.is_dropped()).map(|listed| listed.group).collect())
    }

    async fn command<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Client) -> Result<T, ClientError> + Send + 'static,
    ) -> Result<T, Error> {
        let deadline = self.deadline();
        let commands = Arc::clone(&self.commands);
        let mut client = self.router.connector().client();
        let has_begun = Arc::new(AtomicBool::new(false));
        let begins = Arc::clone(&has_begun);
        let run = async move {
            let turn = tokio::time::timeout(deadline.left(), commands.acquire_owned()).await;
            let turn = turn.map_err(|_| CallError::overloaded())?;
            client.set_timeout(deadline.left());
            begins.store(true, Ordering::SeqCst);
            let ended = tokio::task::spawn_blocking(move || {
                let outcome = call(&mut client);
                // The thread holds the permit until the command ends, even if the caller has left.
                drop(turn);
                outcome
            })
            .await;
            Ok(ended.map_err(|error| CallError::new(ErrorKind::OutcomeUnknown, error))??)
        };
        self.background.run(run).await.unwrap_or_else(|ended| {
            let kind =
                if has_begun.load(Ordering::SeqCst) { ErrorKind::OutcomeUnknown } else { ErrorKind::Unavailable };
            Err(CallError::new(kind, ended).into())
        })
    }
}
