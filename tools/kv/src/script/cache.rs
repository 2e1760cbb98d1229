//! The script cache for `EVALSHA`, keyed by SHA-1.
//!
//! Each node has its own cache. On a miss, Redis clients fall back to sending the script.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::command::is;
use crate::lua::name_of;
use crate::resp::Error;
use crate::resp::strings::Strings;

/// The cache is cleared when it would exceed this size.
const BYTES_MAX: usize = 16 << 20;

#[derive(Default)]
pub(crate) struct Scripts(Mutex<Known>);

#[derive(Default)]
struct Known {
    by_name: HashMap<String, Arc<[u8]>>,
    bytes: usize,
}

pub(crate) fn is_script(argv: &Strings) -> bool {
    is(&argv[0], "eval") || is(&argv[0], "evalsha")
}

impl Scripts {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("no holder panics")
    }

    /// Caches a script, and returns its SHA-1.
    pub(crate) fn add(&self, text: &[u8]) -> String {
        let name = name_of(text);
        let mut known = self.known();
        if !known.by_name.contains_key(&name) {
            if known.bytes + text.len() > BYTES_MAX {
                *known = Known::default();
            }
            known.bytes += text.len();
            known.by_name.insert(name.clone(), text.into());
        }
        name
    }

    fn get(&self, name: &[u8]) -> Option<Arc<[u8]>> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        self.known().by_name.get(&name).cloned()
    }

    pub(crate) fn has(&self, name: &[u8]) -> bool {
        self.get(name).is_some()
    }

    pub(crate) fn clear(&self) {
        *self.known() = Known::default();
    }

    /// Caches the script of an `EVAL`, or rewrites an `EVALSHA` to `EVAL`. Fails with `NOSCRIPT` on a miss.
    pub(crate) fn resolve(&self, argv: &mut Strings) -> Result<(), Error> {
        if argv.len() < 3 {
            return if is(&argv[0], "evalsha") { Err(Error::arguments("evalsha")) } else { Ok(()) };
        }
        if is(&argv[0], "eval") {
            self.add(&argv[1]);
        } else if is(&argv[0], "evalsha") {
            let text = self.get(&argv[1]).ok_or(Error::new("NOSCRIPT No matching script. Please use EVAL."))?;
            argv[0] = b"eval".to_vec();
            argv[1] = text.to_vec();
        }
        Ok(())
    }
}
