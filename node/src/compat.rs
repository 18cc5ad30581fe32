//! Deprecated paths and names of release 4994005. `docs/rust-api.md` lists those that could not be kept.

#![allow(deprecated)]

#[doc(hidden)]
#[deprecated(note = "moved to `mesh::admission`")]
pub mod admission {
    pub use crate::mesh::admission::invite;

    pub mod handshake {
        pub use crate::config::NAME_BYTES_MAX;
        pub use crate::mesh::admission::handshake::{ADDRESSES_MAX, Greeted, MESSAGE_BYTES_MAX, Message, VERSION};
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `registry`")]
pub mod library {
    pub use crate::registry::{ModelMeta as Known, ModelRegistry as Library, RegistryError as LibraryError};
    pub use crate::system::run_blocking;
}

#[doc(hidden)]
#[deprecated(note = "moved to `config`")]
pub mod size {
    pub use crate::config::{BadSize, Size};
}

/// Re-exported by [`crate::mesh`].
pub(crate) mod in_mesh {
    #[doc(hidden)]
    #[deprecated(note = "moved to `mesh::admission::protocol`")]
    pub mod admit {
        pub use crate::mesh::admission::protocol::{Admitted, JoinError, PROTOCOL, join, new_invite, serve};
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `mesh::advert`")]
    pub mod facts {
        pub use crate::mesh::advert::Facts;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `budget`")]
    pub mod holdings {
        pub use crate::budget::Holdings;
    }

    #[doc(hidden)]
    #[deprecated(note = "moved to `mesh::raft_network`")]
    pub mod raft {
        pub use crate::mesh::raft_network::{PROTOCOL, RaftNetwork as OverGossip, serve};
    }
}

/// Re-exported by [`crate::placement`].
pub(crate) mod in_placement {
    #[doc(hidden)]
    pub use coel_placement::{assign_precisions as mix, next_safe_step as within_reach, restore_coverage as cover};

    #[doc(hidden)]
    #[deprecated(note = "renamed to `Unavailable`")]
    pub type Away = coel_placement::Unavailable;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `budget::SizeByPrecision`")]
    pub type Choices = crate::budget::SizeByPrecision;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `budget::ExpertSizes`")]
    pub type Experts = crate::budget::ExpertSizes;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `ExpectedLoss`")]
    pub type Harm = coel_placement::ExpectedLoss;
}
