//! The formats that a data directory uses beyond those of release 3b0b169.
//!
//! They are listed in `meta`, which then has a version that bb8ef8d and 3b0b169 reject before they change anything.
//! Later releases read the list, and reject unknown formats.

use std::path::Path;

use crate::api::formats::Format;
use crate::stable_layout::archived;
use crate::state::formats::KNOWN;

/// The name prefix of the engine's own formats.
const ENGINE: &str = "synod.";

archived! {
    /// The highest version in use of each format, by name.
    #[derive(Clone, PartialEq, Eq, Debug, Default)]
    pub(crate) struct FormatsInUse {
        formats: Vec<UsedFormat>,
    }
}

archived! {
    #[derive(Clone, PartialEq, Eq, Debug)]
    struct UsedFormat {
        name: String,
        version: u32,
    }
}

impl FormatsInUse {
    pub(crate) fn is_empty(&self) -> bool {
        self.formats.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, u32)> {
        self.formats.iter().map(|used| (used.name.as_str(), used.version))
    }

    pub(crate) fn contains(&self, format: Format) -> bool {
        self.iter().any(|(name, version)| name == format.name() && version >= format.version())
    }

    pub(crate) fn insert(&mut self, name: &str, version: u32) {
        match self.formats.iter_mut().find(|used| used.name == name) {
            Some(used) => used.version = version.max(used.version),
            None => self.formats.push(UsedFormat { name: name.to_owned(), version }),
        }
    }

    /// Why this release cannot use the data directory at `path`, if it cannot.
    pub(crate) fn refusal_by_engine(&self, path: &Path) -> Option<String> {
        self.refusal(path, KNOWN, |name| name.starts_with(ENGINE))
    }

    /// Why a state machine that reads the `known` formats cannot use the data directory, if it cannot. Other format
    /// names may belong to other groups' state machines.
    pub(crate) fn refusal_by_machine(&self, path: &Path, known: &[Format]) -> Option<String> {
        self.refusal(path, known, |name| known.iter().any(|format| format.name() == name))
    }

    fn refusal(&self, path: &Path, known: &[Format], must_know: impl Fn(&str) -> bool) -> Option<String> {
        let knows = |name, version| known.iter().any(|format| format.name() == name && format.version() >= version);
        let (name, version) = self.iter().find(|(name, version)| must_know(name) && !knows(*name, *version))?;
        Some(format!(
            "{} holds data in the format {name} version {version}, which this program cannot read: run the version that \
             wrote it",
            path.display()
        ))
    }
}
