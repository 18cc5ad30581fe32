//! Runs the stage protocol of `coel-pipeline`: this node's requests that use stages, and the stages that it hosts.
//!
//! The protocol's state machines sit behind one lock, in [`switchboard`], and each task that has an event runs them
//! itself. A decode step therefore needs no dispatcher task, and a message between two stages of one node is never
//! encoded.

mod client;
pub(crate) mod images;
mod link;
mod outbox;
pub mod prefixes;
mod profile;
mod rounding;
mod switchboard;
mod topology;
mod tracer;
mod worker;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

pub(crate) use client::{RouteHints, StageClient, StageReply};
use coel_base::memory::MemoryUse;
use coel_base::metrics::Metrics;
use coel_gossip::Protocol;
pub(crate) use coel_pipeline::{CHUNK_ROWS_MAX, Failure as StageFailure};
use coel_pipeline::{MESSAGE_BYTES_MAX, Settings};
use coel_transfer::uploads::Uploads;
pub(crate) use link::accept;
use switchboard::Switchboard;
use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
pub(crate) use topology::{kv_tokens_max, of_model as topology, route, stays_home};
pub(crate) use tracer::route_stage;

use super::hosting::batches::Batches;
use super::hosting::loans::Loans;
use super::hosting::{LoadProgress, Loaded};
use crate::mesh::admission::formats::STAGE_PROTOCOL;
use crate::mesh::planning::reports::OwnTraffic;
use crate::mesh::{ModelOffer, ModelView};

/// The one-way stage stream. The header of its first frame names the model, and the payload of each later frame is one
/// or more messages.
pub(crate) const PROTOCOL: Protocol = Protocol::new(STAGE_PROTOCOL, MESSAGE_BYTES_MAX as u32 + 64);
/// The interval at which timeouts are checked while there are requests or sessions.
const TICK: Duration = Duration::from_millis(100);

/// The node handles that stages use.
pub(crate) struct StageHandles {
    pub view: ModelView,
    pub loaded: Loaded,
    /// Tells other entry nodes how busy this node's stages are.
    pub offer: ModelOffer,
    pub traffic: OwnTraffic,
    pub metrics: Arc<Metrics>,
    pub loans: Loans,
    /// `--standby`.
    pub keeps_standby: bool,
}

/// This node's part in the stage protocol for one model. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Stages(Arc<Inner>);

struct Inner {
    node: StageHandles,
    switchboard: Mutex<Switchboard>,
    prefixes: prefixes::Prefixes,
    images: images::ImageStore,
    inbound: rounding::InboundLinks,
    /// Signalled when a request or session begins.
    busy: Notify,
    uploads: OnceLock<Uploads>,
    /// Ends the streams that peers opened.
    stopped: CancellationToken,
}

impl Stages {
    /// Creates the state machines. Their timers do not fire, so requests cannot recover from faults, until
    /// [`run`](Self::run) is started.
    pub fn new(node: StageHandles) -> Self {
        let settings =
            Settings { standby: node.keeps_standby, page_tokens: coel_common::PAGE_TOKENS, ..Settings::default() };
        let switchboard = Mutex::new(Switchboard::new(node.view.node(), settings));
        let images = images::ImageStore::new(node.loans.clone());
        let (prefixes, inbound, busy, uploads, stopped) = Default::default();
        Self(Arc::new(Inner { node, switchboard, prefixes, images, inbound, busy, uploads, stopped }))
    }

    /// Follows the mesh and drives the timers, across any number of model loads. Dropping the future ends all links and
    /// sessions permanently.
    pub async fn run(&self, uploads: Uploads) {
        struct Stop<'a>(&'a Stages);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                let Self(stages) = self;
                stages.switchboard().stop();
                stages.0.stopped.cancel();
            }
        }
        let _stop = Stop(self);
        self.0.uploads.get_or_init(|| uploads);
        tokio::select! {
            () = self.follow() => {}
            () = self.run_timers() => {}
        }
    }

    async fn follow(&self) {
        let StageHandles { view, loaded, .. } = &self.0.node;
        let mut mesh = view.changes();
        let mut engines = loaded.model_changes();
        let mut experts = loaded.batches();
        let mut progress = loaded.progress_changes();
        let mut profiles = loaded.profile_changes();
        let mut down = view.down();
        loop {
            let is_busy = self.switchboard().is_busy();
            let is_loaded = view.resident().is_some();
            let was_down = std::mem::replace(&mut down, view.down());
            let has_liveness_changed = was_down != down;
            // An idle node with a complete copy needs no routes, so it refreshes them only when a peer goes down or
            // returns.
            if is_busy || (is_loaded && (has_liveness_changed || loaded.whole().is_none())) {
                self.refresh();
            } else {
                self.switchboard().follow_engines();
            }
            if !is_loaded {
                self.switchboard().close_idle_links();
                self.images().clear();
            }
            let is_running = tokio::select! {
                is_running = mesh.changed() => is_running,
                changed = engines.changed() => changed.is_ok(),
                is_running = until_moved(&mut experts) => is_running,
                changed = profiles.changed() => changed.is_ok(),
                is_running = until_complete(&mut progress) => is_running,
            };
            if !is_running {
                return;
            }
        }
    }

    async fn run_timers(&self) {
        // Updated at each tick, which keeps the ledger off the path of a token.
        let mut queues = self.0.node.loans.ledger().charge(MemoryUse::StageQueues, 0);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let needs_tick = self.switchboard().tick();
            queues.resize(self.switchboard().queued_bytes());
            if !needs_tick && queues.bytes() == 0 {
                self.0.busy.notified().await;
            }
        }
    }

    /// Passes the current topology to the state machines.
    fn refresh(&self) {
        let StageHandles { view, loaded, .. } = &self.0.node;
        // Read the topology while holding the lock, so that an older snapshot never replaces a newer one.
        let mut switchboard = self.switchboard();
        switchboard.update(topology::of_model(view, loaded), &view.down());
    }
}

/// Waits for a change after which the node holds all its weights. Returns `false` if the sender is gone.
async fn until_complete(progress: &mut watch::Receiver<LoadProgress>) -> bool {
    progress.changed().await.is_ok() && progress.wait_for(|it| it.bytes_held >= it.bytes_assigned).await.is_ok()
}

/// Waits for the end of an action that loads, drops or pages experts.
async fn until_moved(batches: &mut watch::Receiver<Batches>) -> bool {
    batches.changed().await.is_ok() && batches.wait_for(|it| it.moving == 0).await.is_ok()
}
