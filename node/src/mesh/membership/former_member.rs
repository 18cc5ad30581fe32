//! Tells from the data folder of a stopped node that it has left its mesh, or was removed from it.
//!
//! It takes no lock and does not open the log, so any message can use it. A node that was removed while it was stopped
//! learns of that only at its next start.

use std::fmt;
use std::path::Path;

use coel_store::Log;

use crate::mesh::membership::removal;
use crate::util::removed::Removed;

/// An empty file in the data folder, from the time that its node leaves a mesh until it is in another.
pub(crate) const LEFT_MARKER: &str = "left";

const REMEDY_AFTER_LEAVING: &str = "Its weights are kept. On the same data folder, join a mesh with `coel join INVITE`, \
                                    or create one with `coel up --new`";

/// A node that `coel up` cannot start, because its membership has ended. `Display` gives the cause and the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FormerMember {
    Left,
    Removed(Removed),
}

impl FormerMember {
    /// `None` for a member, and for a folder that has never had one.
    pub fn of(data: &Path) -> Option<Self> {
        if data.join(LEFT_MARKER).exists() {
            return Some(Self::Left);
        }
        let removed = removal::last(data)?;
        Log::exists(data).then_some(Self::Removed(removed))
    }

    pub fn cause(&self) -> String {
        match self {
            Self::Left => "this node has left its mesh".to_owned(),
            Self::Removed(removed) => removed.cause(),
        }
    }

    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Left => REMEDY_AFTER_LEAVING,
            Self::Removed(_) => Removed::REMEDY,
        }
    }
}

impl fmt::Display for FormerMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.cause(), self.remedy())
    }
}
