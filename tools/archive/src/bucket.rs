//! The object store, with errors that name the object and hide credentials.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{OBJECT_STORE_COALESCE_DEFAULT, ObjectStore, ObjectStoreExt, PutMode, PutPayload, coalesce_ranges};
use serde::de::DeserializeOwned;
use synod_wal::disk::private;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Detail, Error, ErrorKind, Result};
use crate::format::{self, DataId, Name, Piece};
use crate::leftovers;

/// A request without a response is sent again after this time, and after twice as long. Each MiB adds two seconds.
const RESEND_AFTER: Duration = Duration::from_secs(5);
const RESENDS_MAX: u32 = 2;

/// Of all packers together, which bounds their memory when the store is slow.
const UPLOADS_MAX: usize = 5;

#[derive(Clone)]
pub(crate) struct Bucket {
    url: Arc<str>,
    store: Arc<dyn ObjectStore>,
    uploads: Arc<Semaphore>,
    /// Set if the store is a directory.
    directory: Option<PathBuf>,
}

impl Bucket {
    pub(crate) fn new(url: String, store: Arc<dyn ObjectStore>) -> Self {
        Self { url: url.into(), store, uploads: Semaphore::new(UPLOADS_MAX).into(), directory: None }
    }

    pub(crate) fn in_directory(self, directory: Option<&str>) -> Self {
        Self { directory: directory.and_then(|directory| std::path::absolute(directory).ok()), ..self }
    }

    /// Whether the store is a directory on tmpfs or ramfs, or would be created there.
    pub(crate) fn is_on_tmpfs(&self) -> bool {
        let mut paths = self.directory.iter().flat_map(|directory| directory.ancestors());
        paths.find_map(|existing| synod_wal::disk::is_in_memory(existing).ok()).unwrap_or(false)
    }

    /// Returns the sizes of a folder's [abandoned uploads](leftovers), after deleting them if it `deletes`.
    pub(crate) async fn leftovers(&self, folder: &'static str, deletes: bool) -> Result<Vec<u64>> {
        let Some(directory) = self.directory.clone() else { return Ok(Vec::new()) };
        let sweep = move || -> io::Result<Vec<u64>> {
            let mut sizes = Vec::new();
            for (path, bytes) in leftovers::find(&directory, folder)? {
                match if deletes { std::fs::remove_file(path) } else { Ok(()) } {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => sizes.push(bytes),
                }
            }
            Ok(sizes)
        };
        tokio::task::spawn_blocking(sweep).await?.map_err(|error| {
            Error::new(
                ErrorKind::Store,
                format_args!("cannot clear the unfinished uploads in {self}/{folder}: {error}"),
            )
        })
    }

    pub(crate) async fn upload_permit(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.uploads).acquire_owned().await.expect("it is never closed")
    }

    pub(crate) fn damaged(&self, name: Name, how: impl Display) -> Error {
        let remedy = "put a copy of the object back, or restore a point that does not need it";
        Error::new(ErrorKind::Damaged, format_args!("{self}/{name} {how}: {remedy}"))
    }

    fn failed(&self, action: &str, name: impl Display, error: &object_store::Error) -> Error {
        let causes = || std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source());
        let mut text = String::new();
        for cause in causes().map(ToString::to_string) {
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        // The body of S3's error can repeat the request's headers, including a session token.
        let (cause, body) = text.split_once('<').unwrap_or((&text, ""));
        let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next()).unwrap_or_default();
        let (detail, remedy) = match (error, causes().find_map(|cause| cause.downcast_ref().map(io::Error::kind))) {
            (object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. }, _) => {
                (Detail::Denied, "check that the credentials are valid and allow this")
            }
            (
                _,
                Some(
                    io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory | io::ErrorKind::ReadOnlyFilesystem,
                ),
            ) => (Detail::Denied, "check the path and its permissions"),
            (_, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)) => {
                (Detail::Full, "free some space, as `synod archive prune` does")
            }
            _ => (
                Detail::None,
                "check that the store is reachable and has space, and that the credentials are valid and allow this",
            ),
        };
        let text = format!("cannot {action} {self}/{name}{}{code}; {remedy}", cause.replace('\n', " "));
        Error::new(ErrorKind::Store, text).with(detail)
    }

    /// Returns the first response to a request that may be repeated. A slow attempt is not abandoned.
    async fn send<F: Future>(&self, name: impl Display, bytes: u64, request: impl Fn() -> F) -> F::Output {
        let mut attempts = FuturesUnordered::new();
        let patience = RESEND_AFTER + Duration::from_secs(bytes >> 19);
        for resend in 1..=RESENDS_MAX {
            attempts.push(request());
            if let Ok(Some(response)) = tokio::time::timeout(resend * patience, attempts.next()).await {
                return response;
            }
            tracing::warn!("the store is slow or failing: asking again for {self}/{name}");
        }
        attempts.push(request());
        attempts.next().await.expect("there are attempts")
    }

    async fn write(&self, name: Name, payload: PutPayload, mode: PutMode) -> object_store::Result<()> {
        let path = path(name);
        // The store would create folders and files as the umask allows.
        self.with_file(name, create_private_folder).await?;
        let request = || self.store.put_opts(&path, payload.clone(), mode.clone().into());
        self.send(name, payload.content_length() as u64, request).await?;
        // Some file systems have no permissions.
        let _ = self.with_file(name, private::restrict).await;
        Ok(())
    }

    /// Calls `action` with an object's path, if the store is a directory.
    async fn with_file(&self, name: Name, action: fn(&std::path::Path) -> io::Result<()>) -> object_store::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let file = directory.join(name.to_string());
        let done = tokio::task::spawn_blocking(move || action(&file)).await?;
        done.map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() })
    }

    async fn size(&self, name: Name) -> object_store::Result<u64> {
        self.send(name, 0, || async { Ok(self.store.head(&path(name)).await?.size) }).await
    }

    async fn range(&self, name: Name, range: Range<u64>) -> Result<Bytes> {
        let path = path(name);
        let bytes = range.end - range.start;
        match self.send(name, bytes, || self.store.get_range(&path, range.clone())).await {
            Ok(stored) if stored.len() as u64 == bytes => Ok(stored),
            Err(error) if !self.size(name).await.is_ok_and(|size| size < range.end) => {
                Err(self.unreadable(name, &error))
            }
            _ => Err(self.damaged(name, "is cut")),
        }
    }

    fn unreadable(&self, name: Name, error: &object_store::Error) -> Error {
        match error {
            object_store::Error::NotFound { .. } => self.damaged(name, "is missing"),
            _ => self.failed("read", name, error),
        }
    }

    /// Returns false if the object exists, or another writer is creating it.
    pub(crate) async fn create(&self, name: Name, bytes: Vec<u8>) -> Result<bool> {
        match self.write(name, bytes.into(), PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("write", name, &error)),
        }
    }

    /// Writes an object that has the same contents whoever writes it.
    pub(crate) async fn put(&self, name: Name, payload: PutPayload) -> Result<()> {
        self.write(name, payload, PutMode::Overwrite).await.map_err(|error| self.failed("write", name, &error))
    }

    pub(crate) async fn has(&self, name: Name) -> Result<bool> {
        match self.size(name).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed("read", name, &error)),
        }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, name: Name) -> Result<T> {
        let bytes = self.send(name, 0, || async { self.store.get(&path(name)).await?.bytes().await }).await;
        format::decode(&bytes.map_err(|error| self.unreadable(name, &error))?).map_err(|how| self.damaged(name, how))
    }

    /// The verified, plain bytes of each piece. Neighbours in an object share a request.
    pub(crate) async fn pieces(&self, pieces: &[Piece]) -> Result<Vec<Bytes>> {
        let mut by_object = BTreeMap::<DataId, Vec<usize>>::new();
        for (number, piece) in pieces.iter().enumerate() {
            by_object.entry(piece.object).or_default().push(number);
        }
        let fetch = |(object, numbers): (DataId, Vec<usize>)| async move {
            let name = Name::Data(object);
            let ranges = Vec::from_iter(numbers.iter().map(|number| pieces[*number].range()));
            let stored =
                coalesce_ranges(&ranges, |range| self.range(name, range), OBJECT_STORE_COALESCE_DEFAULT).await?;
            let plain =
                numbers.into_iter().zip(stored).map(|(number, stored)| Some((number, pieces[number].unpack(stored)?)));
            plain.collect::<Option<Vec<_>>>().ok_or_else(|| self.damaged(name, "is cut or altered"))
        };
        Ok(BTreeMap::from_iter(try_join_all(by_object.into_iter().map(fetch)).await?.into_iter().flatten())
            .into_values()
            .collect())
    }

    /// The sizes of a folder's objects, optionally only of those after a name. Foreign objects are ignored.
    pub(crate) async fn list(&self, folder: &str, after: Option<Name>) -> Result<BTreeMap<Name, u64>> {
        let list_after = |after: Option<&Path>| match after {
            Some(after) => self.store.list_with_offset(Some(&folder.into()), after),
            None => self.store.list(Some(&folder.into())),
        };
        let failed = |error| self.failed("list", folder, &error);
        let after = after.map(path);
        let mut objects = list_after(after.as_ref());
        let mut known = BTreeMap::new();
        let mut resends = 0;
        loop {
            // A listing has many pages. Only the wait for one of them counts.
            let patience = if resends < RESENDS_MAX { (resends + 1) * RESEND_AFTER } else { Duration::MAX };
            match tokio::time::timeout(patience, objects.try_next()).await {
                Ok(Ok(Some(object))) => known.extend(Name::parse(object.location.as_ref()).zip(Some(object.size))),
                Ok(Ok(None)) => return Ok(known),
                Ok(Err(error)) => return Err(failed(error)),
                Err(_) => {
                    tracing::warn!("the store is slow or failing: asking again for {self}/{folder}");
                    resends += 1;
                    // A store need not list in order, so the objects so far give no place to resume from.
                    objects = list_after(after.as_ref());
                    known.clear();
                }
            }
        }
    }

    pub(crate) async fn delete(&self, folder: &str, names: Vec<Name>) -> Result<()> {
        // As many as one request to S3 takes.
        for some in names.chunks(1000) {
            let paths = || stream::iter(some.to_vec()).map(|name| Ok(path(name))).boxed();
            for result in self.send(folder, 0, || self.store.delete_stream(paths()).collect::<Vec<_>>()).await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(self.failed("delete from", folder, &error)),
                }
            }
        }
        Ok(())
    }
}

impl Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

/// Also restricts an existing folder, which hides the objects of earlier releases.
fn create_private_folder(file: &std::path::Path) -> io::Result<()> {
    let folder = file.parent().expect("each object is in a folder");
    private::create_dir_durably(folder)?;
    // It may belong to another user, or be on a file system without permissions.
    let _ = private::restrict(folder);
    Ok(())
}

fn path(name: Name) -> Path {
    name.to_string().into()
}
