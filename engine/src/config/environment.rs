//! A config from `SYNOD_*` variables or other textual settings, alone or together with a file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor};
use toml::{Table, Value};

use super::typed_file;
use super::{ClusterConfig, Config, ConfigError, Member, MetricsConfig, TlsConfig, hosts};
use crate::api::outcome::NodeId;

const PREFIX: &str = "SYNOD_";
/// The only variable that is no key.
const TLS_DIR: &str = "SYNOD_TLS_DIR";
const PATH_KEYS: [&str; 7] = ["dir", "wal_dirs", "checkpoint_dir", "certificate", "key", "ca", "revoked"];

impl Config {
    /// Reads and validates a config from environment variables, merged with an optional file.
    ///
    /// `retain_mib` is `SYNOD_RETAIN_MIB`, and `listen` in `[metrics]` is `SYNOD_METRICS_LISTEN`. Lists are
    /// comma-separated: `SYNOD_MEMBERS=1=db-0:7000,2=db-1:7000`. `node` defaults to the member whose address has this
    /// host's name, or else to the host name's trailing ordinal plus one. `SYNOD_TLS_DIR` is a directory with the files
    /// of `[tls]` that no other setting names: `node-N.pem`, `node-N.key`, `ca.pem` and `revoked`.
    ///
    /// # Errors
    /// As for [`Config::read`], or if a variable is unknown or contradicts the file.
    pub fn from_env(file: Option<&Path>) -> Result<Self, ConfigError> {
        node_config(file, std::env::vars_os(), &rustix::system::uname().nodename().to_string_lossy())
    }

    /// Builds and validates a config from keys and values, which override an optional file. Use it to pass on settings
    /// of your own program. Keys are those of the file, such as `shards` and `tls.ca`; values are written as for
    /// [`Config::from_env`].
    ///
    /// # Errors
    /// As for [`Config::read`], or if a key is unknown.
    pub fn from_settings(file: Option<&Path>, settings: &[(&str, &str)]) -> Result<Self, ConfigError> {
        let config = Settings::of(file, settings)?.into_config(&["cluster", "node", "members", "dir"], quoted)?;
        config.validate().map(|()| config)
    }
}

impl ClusterConfig {
    /// A client's config from the variables of [`Config::from_env`]. It needs `SYNOD_CLUSTER` and `SYNOD_MEMBERS`. From
    /// `SYNOD_TLS_DIR`, it takes `client.pem`, `client.key` and `ca.pem`.
    ///
    /// # Errors
    /// If a variable is missing, unknown or invalid.
    pub fn from_env() -> Result<Self, ConfigError> {
        let mut settings = Settings::default();
        if let Some(dir) = settings.add_variables(std::env::vars_os())? {
            settings.add_tls_dir(&dir, "client");
        }
        let config = settings.into_config(&["cluster", "members"], variable)?;
        Self::new(config.cluster(), config.tls).validated()
    }

    /// Like [`Config::from_settings`], for a client. It needs `cluster` and `members`.
    ///
    /// # Errors
    /// If the file is unreadable, or a setting is missing, unknown or invalid.
    pub fn from_settings(file: Option<&Path>, settings: &[(&str, &str)]) -> Result<Self, ConfigError> {
        let config = Settings::of(file, settings)?.into_config(&["cluster", "members"], quoted)?;
        Self::new(config.cluster(), config.tls).validated()
    }
}

fn node_config(
    file: Option<&Path>,
    variables: impl Iterator<Item = (OsString, OsString)>,
    host: &str,
) -> Result<Config, ConfigError> {
    let mut settings = Settings::default();
    file.map_or(Ok(()), |file| settings.add_file(file))?;
    let tls_dir = settings.add_variables(variables)?;
    let required = ["cluster", "members", "dir"];
    settings.require(&required, variable)?;
    let given = assemble(settings.0.clone()).map_err(ConfigError::Invalid)?;
    let node = match settings.0.contains_key("node") {
        true => given.node,
        false => node_of(host, &given.members).map_err(ConfigError::Invalid)?,
    };
    if let Some(dir) = tls_dir {
        settings.add_tls_dir(&dir, &format!("node-{node}"));
        settings.add_path("tls.revoked", &dir.join("revoked"));
    }
    let config = Config { node, ..settings.into_config(&required, variable)? };
    config.validate()?;
    Ok(config)
}

fn node_of(host: &str, members: &[Member]) -> Result<NodeId, String> {
    let first_label = |name: &str| name.split(['.', ':']).next().unwrap_or_default().to_ascii_lowercase();
    let label = first_label(host);
    // Match by name before using the ordinal, since host names may count from 1.
    let namesakes: Vec<_> =
        members.iter().filter(|member| first_label(&hosts::show(member.address)) == label).collect();
    if let [member] = namesakes[..] {
        return Ok(member.node);
    }
    let ordinal = label.rsplit_once('-').and_then(|(_, digits)| digits.parse::<u32>().ok());
    match ordinal.map(|ordinal| NodeId::from(ordinal) + 1) {
        Some(node) if members.iter().any(|member| member.node == node) => Ok(node),
        Some(node) => {
            Err(format!("the host name {host:?} stands for node {node}: add that to SYNOD_MEMBERS, or set SYNOD_NODE"))
        }
        None => {
            Err(format!("the host name {host:?} matches no member, and has no ordinal as in `synod-0`: set SYNOD_NODE"))
        }
    }
}

/// Validated values by dotted key, such as `shards` and `tls.ca`.
#[derive(Default)]
struct Settings(BTreeMap<String, Value>);

impl Settings {
    fn of(file: Option<&Path>, pairs: &[(&str, &str)]) -> Result<Self, ConfigError> {
        let mut settings = Self::default();
        let keys = all_keys();
        file.map_or(Ok(()), |file| settings.add_file(file))?;
        for &(key, text) in pairs {
            let value = match text.trim() {
                _ if !keys.iter().any(|known| known == key) => Err(format!("unknown key: {}", suggestion(key, quoted))),
                "" => Err("the value is empty".into()),
                text => parse(leaf(key), text).and_then(|value| alone(key, &value).map(|_| value)),
            };
            settings.0.insert(key.into(), value.map_err(|why| ConfigError::Invalid(format!("`{key}`: {why}")))?);
        }
        Ok(settings)
    }

    fn add_file(&mut self, file: &Path) -> Result<(), ConfigError> {
        let invalid = |why| ConfigError::Invalid(format!("{}: {why}", file.display()));
        let flatten = |(name, value): (String, Value)| match value {
            // An empty table counts too: [tls] must not be dropped silently.
            Value::Table(table) if table.is_empty() && name == "tls" => {
                vec![("tls.accept_plaintext".into(), false.into())]
            }
            Value::Table(table) if table.is_empty() && name == "metrics" => {
                vec![("metrics.enabled".into(), true.into())]
            }
            Value::Table(table) => table.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)).collect(),
            value => vec![(name, value)],
        };
        let keys = all_keys();
        for (key, mut value) in typed_file::read::<Table>(file)?.into_iter().flat_map(flatten) {
            if !keys.contains(&key) {
                return Err(invalid(format!("unknown key `{key}`: {}", suggestion(&key, quoted))));
            }
            if PATH_KEYS.contains(&leaf(&key)) {
                resolve_paths(&mut value, file);
            }
            let value = typed(leaf(&key), value).and_then(|value| alone(&key, &value).map(|_| value));
            self.0.insert(key.clone(), value.map_err(|why| invalid(format!("`{key}`: {why}")))?);
        }
        Ok(())
    }

    /// Returns the value of [`TLS_DIR`].
    fn add_variables(
        &mut self,
        variables: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Option<PathBuf>, ConfigError> {
        let keys = all_keys();
        let mut tls_dir = None;
        for (name, text) in variables {
            let name = name.to_string_lossy();
            let Some(suffix) = name.strip_prefix(PREFIX).filter(|suffix| !is_foreign(suffix)) else { continue };
            let invalid = |why| ConfigError::Invalid(format!("{name}: {why}"));
            let key = keys.iter().find(|key| variable(key) == name);
            if key.is_none() && name != TLS_DIR {
                return Err(invalid(format!("unknown variable: {}", suggestion(suffix, variable))));
            }
            let text = text.to_str().ok_or_else(|| invalid("the value is not UTF-8".into()))?.trim();
            if text.is_empty() {
                // Probably an unset template variable. A default, such as `keep = "window"`, could lose data.
                return Err(invalid("the value is empty: set one, or remove the variable".into()));
            }
            let Some(key) = key else {
                tls_dir = Some(text.into());
                continue;
            };
            let value = parse(leaf(key), text).map_err(invalid)?;
            let meaning = alone(key, &value).map_err(invalid)?;
            if let Some(in_file) =
                self.0.insert(key.clone(), value).filter(|in_file| alone(key, in_file) != Ok(meaning))
            {
                return Err(invalid(format!(
                    "{text:?} contradicts `{key} = {in_file}` in the file: remove one of them"
                )));
            }
        }
        Ok(tls_dir)
    }

    fn add_tls_dir(&mut self, dir: &Path, holder: &str) {
        self.add_path("tls.certificate", &dir.join(format!("{holder}.pem")));
        self.add_path("tls.key", &dir.join(format!("{holder}.key")));
        self.add_path("tls.ca", &dir.join("ca.pem"));
    }

    /// Sets a key, unless it has a value.
    fn add_path(&mut self, key: &str, path: &Path) {
        self.0.entry(key.into()).or_insert_with(|| path.display().to_string().into());
    }

    fn require(&self, keys: &[&str], spell: fn(&str) -> String) -> Result<(), ConfigError> {
        let missing: Vec<_> = keys.iter().filter(|key| !self.0.contains_key(**key)).map(|key| spell(key)).collect();
        if !missing.is_empty() {
            return Err(ConfigError::Invalid(format!("set {}: see `synod help start`", missing.join(", "))));
        }
        Ok(())
    }

    fn into_config(self, required: &[&str], spell: fn(&str) -> String) -> Result<Config, ConfigError> {
        let has_tls = self.0.keys().any(|key| key.starts_with("tls."));
        let of_tls: &[&str] = if has_tls { &["tls.certificate", "tls.key", "tls.ca"] } else { &[] };
        self.require(&[required, of_tls].concat(), spell)?;
        assemble(self.0).map_err(ConfigError::Invalid)
    }
}

fn quoted(key: &str) -> String {
    format!("`{key}`")
}

/// Makes a path, or a list of paths, relative to the directory of `file`.
fn resolve_paths(value: &mut Value, file: &Path) {
    match value {
        Value::String(path) => *path = file.with_file_name("").join(&*path).display().to_string(),
        Value::Array(paths) => {
            for path in paths.iter_mut() {
                resolve_paths(path, file);
            }
        }
        _ => {}
    }
}

/// A config with these values, and with placeholders for missing required keys.
fn assemble(values: BTreeMap<String, Value>) -> Result<Config, String> {
    let mut root = toml::toml! {
        cluster = ""
        node = 0
        dir = ""
        members = []
    };
    for (key, value) in values {
        let table = match key.split_once('.') {
            Some((name, _)) => {
                let required: &[&str] = if name == "tls" { &["certificate", "key", "ca"] } else { &[] };
                let placeholders: Table = required.iter().map(|&key| (key.into(), "".into())).collect();
                root.entry(name).or_insert(placeholders.into()).as_table_mut().expect("no key has a table's name")
            }
            None => &mut root,
        };
        table.insert(leaf(&key).into(), value);
    }
    // Round-trip through text, to reuse the parser code that files need anyway.
    toml::from_str(&root.to_string()).map_err(|error| error.message().to_owned())
}

/// A normalized config with only this value, so that errors point to this key and equivalent spellings compare equal.
fn alone(key: &str, value: &Value) -> Result<Config, String> {
    let mut config = assemble([(key.to_owned(), value.clone())].into())?;
    config.members.sort_by_key(|member| member.node);
    config.witnesses.sort_unstable();
    config.cluster.make_ascii_lowercase();
    Ok(config)
}

/// Parses a variable's value.
fn parse(key: &str, text: &str) -> Result<Value, String> {
    let items = || text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty());
    let pairs = |form: &str| {
        let pair = |item| str::split_once(item, '=').ok_or_else(|| format!("{item:?} does not have the form {form}"));
        items().map(pair).collect::<Result<Vec<_>, _>>()
    };
    let member = |(node, address): (&str, &str)| Value::from(BTreeMap::from([("node", node), ("address", address)]));
    let value = match key {
        "members" => Value::Array(pairs("1=HOST:PORT")?.into_iter().map(member).collect()),
        "witnesses" => Value::Array(items().map(Value::from).collect()),
        "wal_dirs" => Value::Array(text.split(',').map(|path| path.trim().into()).collect()),
        "names" => BTreeMap::from_iter(pairs("NAME=node/1")?).into(),
        _ => text.into(),
    };
    typed(key, value)
}

/// Keys whose values are text, even if they look like numbers.
const TEXT_KEYS: [&str; 10] =
    ["cluster", "dir", "wal_dirs", "checkpoint_dir", "zone", "certificate", "key", "ca", "revoked", "names"];

/// Converts strings that denote a number or a boolean.
fn typed(key: &str, value: Value) -> Result<Value, String> {
    Ok(match value {
        _ if TEXT_KEYS.contains(&key) => value,
        Value::String(text) => match text.trim().replace('_', "").to_ascii_lowercase().as_str() {
            "true" => true.into(),
            "false" => false.into(),
            digits => digits.parse().map_or(text.into(), Value::Integer),
        },
        Value::Array(items) => Value::Array(items.into_iter().map(|item| typed(key, item)).collect::<Result<_, _>>()?),
        Value::Table(table) => {
            let entry = |(key, value): (String, _)| typed(&key, value).map(|value| (key, value));
            Value::Table(table.into_iter().map(entry).collect::<Result<_, _>>()?)
        }
        value => value,
    })
}

/// Variables to ignore: those of `synod kv`, `synod lock`, and Kubernetes services named `synod*`.
fn is_foreign(suffix: &str) -> bool {
    ["KV_", "LOCK_"].iter().any(|prefix| suffix.starts_with(prefix))
        || suffix.split('_').any(|word| word == "SERVICE" || word == "PORT")
}

fn suggestion(unknown: &str, spell: fn(&str) -> String) -> String {
    typed_file::nearest(unknown, all_keys().iter().map(String::as_str))
        .map_or("docs/configuration.md lists all".into(), |meant| format!("did you mean {}?", spell(meant)))
}

fn variable(key: &str) -> String {
    format!("{PREFIX}{}", key.replace('.', "_").to_ascii_uppercase())
}

fn leaf(key: &str) -> &str {
    key.split_once('.').map_or(key, |(_, leaf)| leaf)
}

fn all_keys() -> Vec<String> {
    let of = |key: &&str| match *key {
        "tls" => keys_of::<TlsConfig>().iter().map(|key| format!("tls.{key}")).collect(),
        "metrics" => keys_of::<MetricsConfig>().iter().map(|key| format!("metrics.{key}")).collect(),
        key => vec![key.to_owned()],
    };
    keys_of::<Config>().iter().flat_map(of).collect()
}

/// A struct's field names, obtained from serde, so that each new key gets a variable automatically.
pub(super) fn keys_of<T: DeserializeOwned>() -> &'static [&'static str] {
    struct Fields(&'static [&'static str]);

    impl<'de> Deserializer<'de> for &mut Fields {
        type Error = serde::de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(Self::Error::custom("there is no input"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.0 = fields;
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
            seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut fields = Fields(&[]);
    let _ = T::deserialize(&mut fields);
    fields.0
}

#[cfg(test)]
mod tests;
