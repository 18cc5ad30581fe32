//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use crate::catalog::inventory::leaving::last_copies;
pub use crate::control::handover::Takeover;
pub use crate::control::leave::order::{LeaveSteps, leave_in_order};
pub use crate::control::models::{await_model, locate_model};
pub use crate::control::stored::{StoredModel, StoredPart};
pub use crate::deployment::encoders::wire::{encoder_calls, is_encoder_call};
pub use crate::deployment::stages::prefixes::is_prefix_message;
pub use crate::import::ahead::{decode_ahead, wait_for_slow_peers};
pub use crate::import::reuse::reuse_calibrations;
pub use crate::mesh::admission::verifier::{Signature as InviteSignature, invite_verifier};
pub use crate::mesh::advert::cadence::Cadence;
pub use crate::mesh::keys::KeyReport;
pub use crate::perception::shares::part_of;
pub use crate::util::median::{median, upper_median};
pub use coel_api::internal::set_history_switches;
pub use coel_base::internal::{shell_path, shell_word};
pub use coel_calls::internal::plant_wrong_sums;

/// Whether `line` decodes as a control request, for the fuzzer.
pub fn is_control_request(line: &[u8]) -> bool {
    serde_json::from_slice::<crate::control::request::RequestLine>(line).is_ok()
}

/// The logic that decides which weights stay on disk, for the simulator.
pub mod inventory {
    pub use crate::catalog::inventory::checks::Checks;
    pub use crate::catalog::inventory::fate::{Fate, fate, is_whole};
    pub use crate::catalog::inventory::ledger::*;
    pub use crate::catalog::inventory::replicas::*;
    pub use crate::catalog::inventory::share::DiskShare;
    pub use crate::catalog::inventory::spare::{Verdict, WeightFile};
    pub use crate::catalog::inventory::used::UsedBlobs;
}

/// The words by which the testnet recognizes messages that have no typed field.
pub mod phrases {
    pub use crate::mesh::consensus::OWN_LOG;
    pub use crate::monitor::history::replicas::REPLICATES;
    pub use crate::monitor::status::warnings::SENT_WRONG_WEIGHTS;
}

/// The rules of model updates, for the simulator.
pub mod updates {
    pub use crate::catalog::inventory::staging::*;
    pub use crate::catalog::inventory::succession::*;
}

/// The hosting state machine, for the simulator.
pub mod hosting {
    pub use crate::deployment::hosting::broker::{Broker, Lease};
    pub use crate::deployment::hosting::budget::Request;
    pub use crate::deployment::hosting::coverage::Hosts;
    pub use crate::deployment::hosting::machine::*;
}

/// The readiness decision, for the simulator.
pub mod readiness {
    pub use crate::deployment::readiness::conditions::{Conditions, Layers, Unready};
}
