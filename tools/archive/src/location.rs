//! Opens the store that a URL and the `AWS_*` variables name.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{BackoffConfig, ClientConfigKey, ObjectStore, RetryConfig};

use crate::error::{Error, Result};

/// The store's own retries end after this time, so that a failure is reported soon.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

pub(crate) fn open(url: &str) -> Result<Arc<dyn ObjectStore>> {
    let store = match (directory(url), url.split_once("://")) {
        (Some(directory), _) => in_directory(directory),
        (None, Some(("s3", location))) if !location.contains(['@', '?']) => in_s3(location),
        // The URL may hold a secret, so it is not repeated.
        _ => {
            return Err(Error::refused(
                "an archive is s3://BUCKET/PREFIX or a directory, with ./ before an unusual name; credentials belong \
                 into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }
    };
    store.map_err(|error| Error::refused(format_args!("{url} cannot be opened: {error}")))
}

/// The directory that a URL names, if it names one.
pub(crate) fn directory(url: &str) -> Option<&str> {
    match url.split_once("://") {
        None if !is_mistyped(url) => Some(url),
        Some(("file", directory)) => Some(directory),
        _ => None,
    }
}

/// Whether a new relative path was probably meant as a URL, a remote path, or a path that a shell expands.
fn is_mistyped(path: &str) -> bool {
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    let is_scheme = |name: &str| name.chars().all(|letter| letter.is_ascii_alphanumeric() || ".@".contains(letter));
    let is_odd = first.split_once(':').is_some_and(|(name, _)| is_scheme(name))
        || first.starts_with(['~', '$', ' ', '"', '\''])
        || first.to_ascii_lowercase().starts_with("s3") && rest.starts_with('/');
    is_odd && !std::path::Path::new(path).is_dir()
}

/// The store's client would panic on a value that does not fit into a header or a URL.
fn check_variables() -> std::result::Result<(), String> {
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let is_allowed: fn(char) -> bool = match name.to_ascii_lowercase().parse() {
            _ if !name.starts_with("AWS_") => continue,
            Ok(AmazonS3ConfigKey::Region | AmazonS3ConfigKey::DefaultRegion) => {
                |letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter)
            }
            Ok(AmazonS3ConfigKey::AccessKeyId | AmazonS3ConfigKey::Token) => |letter| letter.is_ascii_graphic(),
            Ok(_) => |letter| !letter.is_control(),
            Err(_) => continue,
        };
        if !value.to_str().is_some_and(|value| value.chars().all(is_allowed)) {
            return Err(format!("{name} has a character that does not belong there, such as a space or a line ending"));
        }
    }
    if std::env::var_os("AWS_PROFILE").is_some() {
        tracing::warn!("AWS_PROFILE is ignored: `aws configure export-credentials --format env` prints its variables");
    }
    Ok(())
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
    #[cfg(feature = "ring")]
    #[allow(deprecated, reason = "for lack of post-quantum key exchange; AWS-LC has it, but is a far larger build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    rustls::crypto::CryptoProvider::get_default().ok_or(
        "S3 needs a provider of rustls: call `install_default` on yours, or enable the feature `ring` of synod-archive",
    )?;
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    check_variables()?;
    let backoff = BackoffConfig { max_backoff: RETRY_PAUSE_MAX, ..BackoffConfig::default() };
    // Only the timeout ends the retries.
    let retry = RetryConfig { backoff, max_retries: 1000, retry_timeout: RETRY_TIMEOUT };
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry);
    let keys = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = keys.iter().find_map(|key| builder.get_config_value(key));
    if let Some(endpoint) = endpoint {
        let is_plain = |url: &reqwest::Url| {
            let rest = ["http://", "https://"].into_iter().find_map(|scheme| endpoint.strip_prefix(scheme));
            url.has_host()
                && rest.is_some_and(|rest| {
                    !rest.starts_with('/')
                        && rest.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._~:/[]".contains(letter))
                })
        };
        let url = reqwest::Url::parse(&endpoint).ok().filter(is_plain);
        let url = url.ok_or("AWS_ENDPOINT_URL must look like https://HOST:PORT, without credentials")?;
        builder = builder.with_allow_http(url.scheme() == "http");
    }
    if bucket.is_empty() || !bucket.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter)) {
        return Err("the bucket's name is invalid".into());
    }
    // A bucket with Object Lock refuses an upload without a checksum.
    if builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    // An object can have 72 MiB, for which the default of 30 s is too short on a slow link.
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "120s");
    }
    Ok(Arc::new(PrefixStore::new(builder.build()?, Path::parse(prefix)?)))
}
