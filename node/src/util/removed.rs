//! The reason with which a node ends, and refuses to start, once it is no longer a member.

use std::fmt;

use coel_base::text::single_line;
use coel_store::{Removal, RemovalKind};

/// This node's loss of its membership, with the log's record of it if that is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Removed(pub Option<Removal>);

impl Removed {
    pub const REMEDY: &str = "Its weights and its log are kept. On the same data folder, rejoin with `coel join INVITE`, \
                              continue without the other members with `coel recover`, or start over with `coel up --new`";

    /// The fact and its cause, without advice.
    pub fn cause(&self) -> String {
        let cause = match &self.0 {
            Some(Removal { by, kind, .. }) => {
                let by = by.as_deref().map_or("another member".into(), single_line);
                let command = if *kind == RemovalKind::Kick { "kick" } else { "forget" };
                format!("{by} removed it with `coel {command}`")
            }
            None => "it has left, or another member has removed it (`coel kick`, `coel forget`)".into(),
        };
        format!("this node is no longer a member of the mesh: {cause}")
    }
}

impl fmt::Display for Removed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.cause(), Self::REMEDY)
    }
}
