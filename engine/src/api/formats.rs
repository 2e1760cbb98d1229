//! Formats of stored data that an earlier version of a program cannot read.

use std::fmt;
use std::sync::Arc;

/// A version of a format of entries or checkpoints that an earlier version of the program would misread.
///
/// Before a node stores anything in such a format, it records the format in its data directory. From then on, a program that
/// knows only a lower version refuses to start in that directory. See [`StateMachine::formats`](crate::StateMachine::formats).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Format {
    name: &'static str,
    version: u32,
}

impl Format {
    /// A version of the format with this name. Each version includes all lower ones. Names that begin with `synod.` belong to
    /// the engine.
    pub const fn new(name: &'static str, version: u32) -> Self {
        Self { name, version }
    }

    /// Its name.
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Its version.
    pub const fn version(self) -> u32 {
        self.version
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} version {}", self.name, self.version)
    }
}

type EntryTest = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The formats that a state machine reads, each with a test for the entries that need it.
///
/// ```
/// use synod::{Format, Formats};
///
/// const WITH_EXPIRY: Format = Format::new("sessions", 2);
/// const SET_WITH_EXPIRY: u8 = 7;
/// let formats = Formats::default().with(WITH_EXPIRY, |entry| entry.first() == Some(&SET_WITH_EXPIRY));
/// ```
#[derive(Clone, Default)]
pub struct Formats(Vec<(Format, EntryTest)>);

impl Formats {
    /// Adds a format. `needs` tells whether an entry is in that format.
    ///
    /// Every replica calls `needs` before it writes an entry to its log, until it has returned true once. So it must be
    /// fast, and accept any bytes. It should decide by the first few: of an entry above 1 MiB it sees only the beginning.
    #[must_use]
    pub fn with(mut self, format: Format, needs: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        self.0.push((format, Arc::new(needs)));
        self
    }

    /// Adds the formats of a state machine whose entries follow `prefix`.
    pub(crate) fn with_nested<const N: usize>(self, prefix: [u8; N], nested: Self) -> Self {
        nested.0.into_iter().fold(self, |all, (format, needs)| {
            all.with(format, move |entry| entry.strip_prefix(&prefix).is_some_and(&*needs))
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Format> + '_ {
        self.0.iter().map(|(format, _)| *format)
    }

    /// Removes the formats that an entry needs, and appends them to `needed`.
    pub(crate) fn take_needed(&mut self, entry: &[u8], needed: &mut Vec<Format>) {
        needed.extend(self.0.extract_if(.., |(_, needs)| needs(entry)).map(|(format, _)| format));
    }
}

impl fmt::Debug for Formats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
