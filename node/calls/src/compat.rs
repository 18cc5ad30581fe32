//! Adapters for released items.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_store::{ExpertId, NodeId, Precision, State};

use crate::dispatch::LayerReplicas;

impl LayerReplicas {
    /// The replicas of `experts`, from the committed placement and the experts that this node holds.
    pub fn new(
        home: NodeId,
        layer: u16,
        experts: impl IntoIterator<Item = u16>,
        state: &State,
        held: &BTreeMap<ExpertId, Precision>,
        live: BTreeMap<NodeId, Option<Duration>>,
    ) -> Self {
        Self::from_placement(home, layer, experts, state.placement.as_ref(), held, live)
    }
}

/// Re-exported by [`crate::dispatch`].
pub(crate) mod in_dispatch {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `Assignment`")]
    pub type Call = crate::dispatch::Assignment;

    #[doc(hidden)]
    #[deprecated(note = "renamed to `MissingExperts`")]
    pub type Missing = crate::dispatch::MissingExperts;
}
