//! The error type of all commands.

use std::path::{Path, PathBuf};

use synod::StartError;
use synod::client::ClientError;
use synod::config::ConfigError;

/// A failed command. The message is one line, and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// Invalid or conflicting flags.
    #[error("{0}")]
    Usage(String),
    /// A config or cluster file cannot be used.
    #[error("{}", config_text(.0))]
    Config(#[from] ConfigError),
    /// A node cannot be created or started.
    #[error("{}", start_text(.0))]
    Start(#[from] StartError),
    /// A request to the cluster failed.
    #[error("{}", one_line(&.0.to_string()))]
    Client(#[from] ClientError),
    /// An I/O error on a file or stream.
    #[error("{what}: {error}")]
    Io {
        /// The file, stream or operation.
        what: String,
        /// The cause.
        error: std::io::Error,
    },
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

impl ToolError {
    /// Converts a config error, adding the path where the error lacks it.
    pub(crate) fn in_file(path: &Path, error: ConfigError) -> Self {
        match error {
            ConfigError::Invalid(text) => Self::Failed(format!("{}: {text}", path.display())),
            named => Self::Config(named),
        }
    }

    /// A client or its runtime cannot be created.
    pub(crate) fn no_client(error: std::io::Error) -> Self {
        Self::Io { what: "cannot start the client".into(), error }
    }

    /// The status that the process exits with.
    pub fn exit_status(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            _ => 1,
        }
    }
}

/// For `map_err`: adds the path to an I/O error.
pub(crate) fn at(path: &Path) -> impl FnOnce(std::io::Error) -> ToolError {
    let path: PathBuf = path.to_owned();
    move |error| ToolError::Io { what: path.display().to_string(), error }
}

fn config_text(error: &ConfigError) -> String {
    match error {
        // The parser's message spans several lines. The first has the position.
        ConfigError::Parse { path, error } => {
            let drawn = error.to_string();
            let place = drawn.lines().next().unwrap_or("no TOML");
            format!("{}: {place}: {}", path.display(), one_line(error.message()))
        }
        ConfigError::Read { error: source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            format!("{error}: `synod help init` shows a node config, and `synod local` writes all files of a cluster")
        }
        other => one_line(&other.to_string()),
    }
}

fn start_text(error: &StartError) -> String {
    match error {
        StartError::Config(error) => config_text(error),
        other => one_line(&other.to_string()),
    }
}

fn one_line(text: &str) -> String {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use synod::config::Cluster;

    use super::*;

    #[test]
    fn a_malformed_file_is_one_line_that_names_the_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.toml");
        for (text, words) in [
            ("groups = 1\ngroups = 2\n", ["line 2", "duplicate"]),
            ("colour = 3\n", ["line 1", "colour"]),
            ("= = =", ["line 1", "cluster.toml"]),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = ToolError::from(Cluster::read(&path).unwrap_err());
            let text = error.to_string();
            assert_eq!(text.lines().count(), 1, "{text}");
            words.iter().for_each(|word| assert!(text.contains(word), "{text} should say {word}"));
            assert_eq!(error.exit_status(), 1);
        }
    }

    #[test]
    fn only_wrong_usage_exits_with_2() {
        assert_eq!(ToolError::Usage(String::new()).exit_status(), 2);
        assert_eq!(ToolError::Failed(String::new()).exit_status(), 1);
    }
}
