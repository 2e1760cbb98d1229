//! Downgrade protection: data formats that an earlier version of the application cannot read.

use std::fmt;
use std::sync::Arc;

/// A version of an entry or checkpoint format that an earlier version of the application would misread.
///
/// A node records the format in its data directory before it stores any data in that format. An application that
/// supports only a lower version then refuses to start there. See
/// [`StateMachine::formats`](crate::StateMachine::formats).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Format {
    name: &'static str,
    version: u32,
}

impl Format {
    /// Creates a format. Supporting a version implies supporting all lower ones. Names that start with `synod.` are
    /// reserved for the engine.
    pub const fn new(name: &'static str, version: u32) -> Self {
        Self { name, version }
    }

    /// The format's name.
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// The format's version.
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

/// The formats that a state machine supports, each with a predicate that recognizes its entries.
///
/// ```
/// use synod::machine::{Format, Formats};
///
/// const WITH_EXPIRY: Format = Format::new("sessions", 2);
/// const SET_WITH_EXPIRY: u8 = 7;
/// let formats = Formats::default().with(WITH_EXPIRY, |entry| entry.first() == Some(&SET_WITH_EXPIRY));
/// ```
#[derive(Clone, Default)]
pub struct Formats(Vec<(Format, EntryTest)>);

impl Formats {
    /// Adds a format. `needs` returns whether an entry uses that format.
    ///
    /// Every replica calls `needs` before it writes an entry to its WAL, until the first `true`. It must be fast and
    /// accept arbitrary bytes. It should check only a short prefix: it sees just the start of an entry above 1 MiB.
    #[must_use]
    pub fn with(mut self, format: Format, needs: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        self.0.push((format, Arc::new(needs)));
        self
    }

    /// Adds the formats of a nested state machine whose entries are prefixed with `prefix`.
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

    /// Moves the formats that `entry` uses into `needed`.
    pub(crate) fn take_needed(&mut self, entry: &[u8], needed: &mut Vec<Format>) {
        needed.extend(self.0.extract_if(.., |(_, needs)| needs(entry)).map(|(format, _)| format));
    }
}

impl fmt::Debug for Formats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
