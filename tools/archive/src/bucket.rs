//! The object store, with errors that name the object and hide credentials.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig};
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Error, ErrorKind, Result};
use crate::format::{self, DataId, Name, Piece};

/// The store's own retries end after this time, so that a failure is reported soon.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Of all packers together, which bounds their memory when the store is slow.
const UPLOADS_MAX: usize = 5;

#[derive(Clone)]
pub(crate) struct Bucket {
    url: Arc<str>,
    store: Arc<dyn ObjectStore>,
    uploads: Arc<Semaphore>,
}

impl Bucket {
    pub(crate) fn new(url: String, store: Arc<dyn ObjectStore>) -> Self {
        Self { url: url.into(), store, uploads: Semaphore::new(UPLOADS_MAX).into() }
    }

    pub(crate) async fn upload_permit(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.uploads).acquire_owned().await.expect("it is never closed")
    }

    pub(crate) fn open(url: &str) -> Result<Self> {
        let store = match url.split_once("://").unwrap_or(("file", url)) {
            ("file", directory) => in_directory(directory),
            ("s3", location) if !location.contains(['@', '?']) => in_s3(location),
            // The URL may hold a secret, so it is not repeated.
            _ => {
                return Err(Error::refused(
                    "an archive is a directory or s3://BUCKET/PREFIX; credentials belong into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
                ));
            }
        };
        let store = store.map_err(|error| Error::refused(format_args!("{url} cannot be opened: {error}")))?;
        Ok(Self::new(url.trim_end_matches('/').into(), store))
    }

    pub(crate) fn damaged(&self, name: Name, how: impl Display) -> Error {
        let remedy = "put a copy of the object back, or restore a point that does not need it";
        Error::new(ErrorKind::Damaged, format_args!("{self}/{name} {how}: {remedy}"))
    }

    fn failed(&self, action: &str, name: impl Display, error: &object_store::Error) -> Error {
        // The body of S3's error can repeat the request's headers, including a session token.
        let text = error.to_string();
        let (cause, body) = text.split_once('<').unwrap_or((&text, ""));
        let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split('<').next()).unwrap_or_default();
        let remedy =
            "check that the store is reachable and has space, and that the credentials are valid and allow this";
        Error::new(
            ErrorKind::Store,
            format_args!("cannot {action} {self}/{name}: {}{code}; {remedy}", cause.replace('\n', " ")),
        )
    }

    fn unreadable(&self, name: Name, error: &object_store::Error) -> Error {
        match error {
            object_store::Error::NotFound { .. } => self.damaged(name, "is missing"),
            _ => self.failed("read", name, error),
        }
    }

    /// Returns false if the object exists, or another writer is creating it.
    pub(crate) async fn create(&self, name: Name, bytes: Vec<u8>) -> Result<bool> {
        match self.store.put_opts(&path(name), bytes.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("write", name, &error)),
        }
    }

    /// Writes an object that has the same contents whoever writes it.
    pub(crate) async fn put(&self, name: Name, payload: PutPayload) -> Result<()> {
        self.store.put(&path(name), payload).await.map(drop).map_err(|error| self.failed("write", name, &error))
    }

    pub(crate) async fn has(&self, name: Name) -> Result<bool> {
        match self.store.head(&path(name)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed("read", name, &error)),
        }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, name: Name) -> Result<T> {
        let bytes = async { self.store.get(&path(name)).await?.bytes().await }.await;
        format::decode(&bytes.map_err(|error| self.unreadable(name, &error))?).map_err(|how| self.damaged(name, how))
    }

    /// The verified, plain bytes of each piece. Neighbours in an object share a request.
    pub(crate) async fn pieces(&self, pieces: &[Piece]) -> Result<Vec<Bytes>> {
        let mut by_object = BTreeMap::<DataId, Vec<usize>>::new();
        pieces.iter().enumerate().for_each(|(number, piece)| by_object.entry(piece.object).or_default().push(number));
        let fetch = |(object, numbers): (DataId, Vec<usize>)| async move {
            let (name, ranges) =
                (Name::Data(object), Vec::from_iter(numbers.iter().map(|number| pieces[*number].range())));
            let stored = match self.store.get_ranges(&path(name), &ranges).await {
                Ok(stored) => stored,
                Err(error) => {
                    let size = self.store.head(&path(name)).await.map_or(u64::MAX, |object| object.size);
                    let is_cut = ranges.iter().any(|range| range.end > size);
                    return Err(if is_cut { self.damaged(name, "is cut") } else { self.unreadable(name, &error) });
                }
            };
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
        let objects = match after {
            Some(after) => self.store.list_with_offset(Some(&folder.into()), &path(after)),
            None => self.store.list(Some(&folder.into())),
        };
        let known = objects
            .try_filter_map(|object| async move { Ok(Name::parse(object.location.as_ref()).zip(Some(object.size))) });
        known.try_collect().await.map_err(|error| self.failed("list", folder, &error))
    }

    pub(crate) async fn delete(&self, folder: &str, names: Vec<Name>) -> Result<()> {
        let mut deleted = self.store.delete_stream(stream::iter(names).map(|name| Ok(path(name))).boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete from", folder, &error)),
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

fn path(name: Name) -> Path {
    name.to_string().into()
}

type Opened = std::result::Result<Arc<dyn ObjectStore>, Box<dyn std::error::Error>>;

/// The directory is created only by the first write.
fn in_directory(directory: &str) -> Opened {
    let directory = std::path::absolute(directory)?;
    let existing = directory.ancestors().find(|path| path.exists()).ok_or("the path has no root")?;
    let rest = Path::parse(directory.strip_prefix(existing)?.to_string_lossy())?;
    Ok(Arc::new(PrefixStore::new(LocalFileSystem::new_with_prefix(existing)?.with_fsync(true), rest)))
}

fn in_s3(location: &str) -> Opened {
    #[allow(deprecated, reason = "for lack of post-quantum key exchange; AWS-LC has it, but is a far larger build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = keys.iter().find_map(|key| builder.get_config_value(key));
    if let Some(endpoint) = endpoint {
        let is_plain =
            |url: &reqwest::Url| matches!(url.scheme(), "http" | "https") && !endpoint.contains(['@', '?', ' ']);
        let url = reqwest::Url::parse(&endpoint).ok().filter(is_plain);
        let url = url.ok_or("AWS_ENDPOINT_URL must look like https://HOST:PORT, without credentials")?;
        builder = builder.with_allow_http(url.scheme() == "http");
    }
    if bucket.is_empty() || !bucket.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter)) {
        return Err("the bucket's name is invalid".into());
    }
    // An object can have 72 MiB, for which the default of 30 s is too short on a slow link.
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "120s");
    }
    Ok(Arc::new(PrefixStore::new(builder.build()?, Path::parse(prefix)?)))
}
