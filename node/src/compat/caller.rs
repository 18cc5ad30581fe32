//! The released [`Caller`], which follows the [served](super::served) model.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_calls::internal::Home;
use coel_model::internal::{RemoteExperts, Tolerance};
use coel_model::lossy::Reduction;
use coel_model::nn::rounding::WireMode;
use coel_model::serve::expert_source::{Arrangement, ExpertRequest, ExpertSource};
use coel_store::{ModelId, NodeId};

use crate::deployment::experts::caller::{ModelCaller, ModelCallerHandles};
use crate::deployment::hosting::WeakLoaded;
use crate::mesh::MeshView;
use crate::placement::WayReport;
use crate::util::memo::Memo;
use crate::util::metrics::Metrics;

/// The node handles that a [`Caller`] uses.
pub struct CallerHandles {
    /// The loaded model and its engine. Weak, because the engine owns the caller.
    pub loaded: WeakLoaded,
    /// The replicated state, peer liveness, and the transport to the hosts.
    pub view: MeshView,
    /// Counts failed calls and transferred bytes.
    pub metrics: Arc<Metrics>,
    /// The wire precision of rows and sums.
    pub wire: WireMode,
}

/// Sends a home's expert calls to other nodes.
pub struct Caller {
    home: Home,
    handles: CallerHandles,
    current: Memo<ModelId, ModelCaller>,
}

impl Caller {
    /// Creates a caller whose calls run on the current tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(handles: CallerHandles) -> Self {
        let home = Home::new(handles.view.gossip().clone(), handles.metrics.clone());
        Self { home, handles, current: Memo::default() }
    }

    /// The measured call overhead and bandwidth of the link to each host.
    pub fn ways(&self) -> BTreeMap<NodeId, WayReport> {
        self.home.ways()
    }

    fn current(&self) -> Arc<ModelCaller> {
        let CallerHandles { loaded, view, metrics, wire } = &self.handles;
        let view = view.served();
        self.current.get(view.id(), |_| {
            let handles = ModelCallerHandles { loaded: loaded.clone(), view, metrics: metrics.clone(), wire: *wire };
            ModelCaller::at(self.home.clone(), handles)
        })
    }
}

impl ExpertSource for Caller {
    fn ask(&self, request: ExpertRequest) {
        self.current().ask(request);
    }

    fn arrangement(&self) -> Arrangement {
        self.current().arrangement()
    }

    fn faster_than_disk(&self, layer: u16, misses: &[(u16, usize)]) -> Vec<u16> {
        self.current().faster_than_disk(layer, misses)
    }

    fn remote_experts(&self) -> Option<Arc<RemoteExperts>> {
        self.current().remote_experts()
    }

    fn tolerance(&self) -> Option<Arc<Tolerance>> {
        self.current().tolerance()
    }

    fn reduction(&self) -> Reduction {
        self.current().reduction()
    }

    fn is_batch_invariant(&self) -> bool {
        self.current().is_batch_invariant()
    }
}
