//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::control::handover::{Handover, last_copies};
pub use crate::import::ahead::decode_ahead;
pub use crate::import::reuse::reuse_calibrations;
pub use crate::perception::shares::part_of;

/// The hosting state machine, for the simulator.
pub mod hosting {
    pub use crate::deployment::hosting::broker::{Broker, Lease};
    pub use crate::deployment::hosting::budget::Request;
    pub use crate::deployment::hosting::machine::*;
}
