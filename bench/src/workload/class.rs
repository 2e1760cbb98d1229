//! `--class`: further groups with a load of their own, whose results are reported separately.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use synod::limits::ENTRY_BYTES_MAX;

use super::Bytes;
use crate::args::WINDOW_DEFAULT;
use crate::conditions::Load;
use crate::verify::PAYLOAD_BYTES_MIN;

/// A class of groups beside the main load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Class {
    /// The number of groups.
    pub groups: u32,
    /// Bytes of one entry.
    pub payload: u32,
    /// How proposals are paced.
    #[serde(flatten)]
    pub load: Load,
}

impl FromStr for Class {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (mut groups, mut payload, mut load) = (1, 128, None);
        for setting in text.split(',') {
            let (key, value) = setting.split_once('=').map_or((setting, ""), |(key, value)| (key.trim(), value.trim()));
            let number =
                if key == "payload" { value.parse().map(|Bytes(bytes)| bytes as u32).ok() } else { value.parse().ok() };
            let within = |least: u32, most: u32| {
                number
                    .filter(|number| (least..=most).contains(number))
                    .ok_or(format!("`{key}` must be {least} to {most}"))
            };
            match key {
                "groups" => groups = within(1, 65_536)?,
                "payload" => payload = within(PAYLOAD_BYTES_MIN as u32, ENTRY_BYTES_MAX as u32)?,
                "window" | "rate" if load.is_some() => return Err("a class has one `window` or one `rate`".into()),
                "window" => load = Some(Load::Closed { window: within(1, 1 << 20)? }),
                "rate" => load = Some(Load::Open { rate: within(1, 1_000_000_000)?.into() }),
                _ => return Err(format!("{setting:?} is not groups=N, payload=BYTES, window=N or rate=N")),
            }
        }
        Ok(Self { groups, payload, load: load.unwrap_or(Load::Closed { window: WINDOW_DEFAULT }) })
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "groups={},payload={},", self.groups, self.payload)?;
        match self.load {
            Load::Closed { window } => write!(f, "window={window}"),
            Load::Open { rate } => write!(f, "rate={rate}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_reads_back_and_an_error_names_its_key() {
        let class: Class = "groups=4, payload=64KiB, rate=500".parse().unwrap();
        assert_eq!((class.payload, class.to_string().parse()), (65_536, Ok(class)));
        for (text, named) in
            [("groups=0", "groups"), ("payload=2MiB", "payload"), ("rate=1,window=1", "rate"), ("x", "x")]
        {
            assert!(text.parse::<Class>().unwrap_err().contains(named), "{text}");
        }
    }
}
