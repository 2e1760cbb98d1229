//! Principals, and the roles of clients.

use std::fmt;
use std::str::FromStr;

/// A client's role. Each role includes the preceding ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Access {
    /// Read entries and the cluster's state.
    Read,
    /// Append, open sessions, and store reader cursors.
    Write,
    /// Change members and groups, trim, and transfer leadership.
    Admin,
}

impl Access {
    /// All roles.
    pub const ALL: &[Self] = &[Self::Read, Self::Write, Self::Admin];
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

/// The identity in a certificate, written `node/3` or `client/admin`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Principal {
    /// A node with this id.
    Node(u64),
    /// A client with this role.
    Client(Access),
}

impl Principal {
    /// The principal's URI in a certificate.
    pub fn uri(self, cluster: u128) -> String {
        format!("synod://{cluster:032x}/{self}")
    }

    /// The client's role; `None` for a node.
    pub fn access(self) -> Option<Access> {
        match self {
            Self::Node(_) => None,
            Self::Client(access) => Some(access),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node/{node}"),
            Self::Client(access) => write!(f, "client/{access}"),
        }
    }
}

impl FromStr for Principal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let principal = match text.split_once('/') {
            Some(("node", node)) => node.parse().ok().filter(|node| *node > 0).map(Self::Node),
            Some(("client", role)) => {
                Access::ALL.iter().copied().find(|access| access.to_string() == role).map(Self::Client)
            }
            _ => None,
        };
        principal.ok_or_else(|| format!("{text:?} is none of node/NUMBER, client/read, client/write and client/admin"))
    }
}
