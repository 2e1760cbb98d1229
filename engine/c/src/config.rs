//! The settings of a node or a client.

use std::collections::BTreeMap;
use std::ffi::c_char;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};

use synod::error::ConfigError;

use crate::boundary::{boxed, create, enter, optional_text, required, text};
use crate::error::{Fallible, synod_error};

/// The settings of a node or a client. They are read and checked when they are used.
pub struct synod_config {
    file: Option<PathBuf>,
    settings: BTreeMap<String, String>,
}

impl synod_config {
    pub(crate) fn build<T>(
        &self,
        build: impl FnOnce(Option<&Path>, &[(&str, &str)]) -> Result<T, ConfigError>,
    ) -> Fallible<T> {
        Ok(build(self.file.as_deref(), &Vec::from_iter(self.settings.iter().map(|(key, value)| (&**key, &**value))))?)
    }
}

/// Creates a config from a node.toml or a cluster.toml, or an empty one if `file` is NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_config_new(
    file: *const c_char,
    out: Option<&mut MaybeUninit<*mut synod_config>>,
) -> *mut synod_error {
    create(out, || {
        // SAFETY: the caller lends a string.
        let file = unsafe { optional_text(file, "file") }?.map(PathBuf::from);
        Ok(boxed(synod_config { file, settings: BTreeMap::new() }))
    })
}

/// Sets or overrides a key of docs/configuration.md, such as "shards" or "tls.ca". A client needs "cluster" (32
/// hexadecimal digits) and "members" ("1=host:port,2=host:port"); a node also needs "node" and "dir".
/// No other thread may use the config meanwhile.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_config_set(
    config: Option<&mut synod_config>,
    key: *const c_char,
    value: *const c_char,
) -> *mut synod_error {
    enter(|| {
        // SAFETY: the caller lends two strings.
        let (key, value) = unsafe { (text(key, "key")?, text(value, "value")?) };
        required(config, "config")?.settings.insert(key.into(), value.into());
        Ok(())
    })
}

/// Frees a config, or ignores NULL. Handles do not need their configs.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn synod_config_free(config: Option<Box<synod_config>>) {
    drop(config);
}
