//! Reports whether this node would serve a request now, and if not, what it waits for.
//!
//! A node is ready when it runs all layers or has a live route through them, and every expert has a live replica. A
//! model that is not loaded counts as ready if a request would load it.

mod awaited;
pub mod conditions;

use std::sync::Arc;

use coel_api::service::Readiness;
use coel_calls::dispatch::MissingExperts;
use coel_placement::LeaderReport;
use coel_placement::size::Size;
use coel_store::{ModelId, ModelSnapshot};
use tokio::sync::watch;

use self::awaited::Awaited;
use self::conditions::{Conditions, Layers, Unready};
use super::hosting::coverage::Coverage;
use super::hosting::{LoadProgress, Loaded};
use super::stages;
use crate::catalog::imports::Imports;
use crate::mesh::{MeshView, ModelView};

const CATCHING_UP: &str = "catching up with the placement log";

/// The handles from which a model's readiness is derived. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct ModelReadiness {
    pub view: ModelView,
    /// The model's engines and experts on this node.
    pub loaded: Loaded,
    /// The running import.
    pub imports: Imports,
    /// This node's planning report, while it is the leader.
    pub leader_report: Arc<watch::Sender<LeaderReport>>,
}

impl ModelReadiness {
    /// Whether a request would be served now.
    pub fn now(&self) -> Readiness {
        let state = self.view.snapshot();
        let is_unloaded = state.is_chat_model() && state.record().resident.is_none();
        if !is_unloaded || !self.view.is_member(&state) || self.is_store_only() {
            return self.of_loaded();
        }
        let problem = self.view.why_not_loadable();
        let waiting_for = if self.lacks_planner() {
            Some(why_leaderless(&self.view))
        } else if self.view.meta().is_none() {
            Some("fetching the model's files".to_owned())
        } else {
            problem.clone()
        };
        Readiness {
            ready: waiting_for.is_none(),
            waiting_for,
            problem,
            coverage: 0.0,
            bytes_assigned: 0,
            bytes_held: 0,
        }
    }

    /// Whether what is in memory now would serve a request.
    pub(crate) fn of_loaded(&self) -> Readiness {
        let state = self.view.snapshot();
        let progress = self.loaded.progress();
        let covered = self.loaded.coverage(&self.view, &state);
        let experts = state.placement().map_or(0, |placement| placement.replicas.len());
        let layers = self.layers();
        let waiting_for =
            self.waiting_for(&state, &progress, &layers, &covered).map(|why| self.view.with_progress(why));
        let is_dense = || self.view.meta().is_some_and(|meta| meta.sizes.is_dense());
        let coverage = match experts {
            0 if matches!(layers, Layers::Running) && is_dense() => 1.0,
            0 => 0.0,
            _ => (experts - covered.absent) as f64 / experts as f64,
        };
        Readiness {
            ready: waiting_for.is_none(),
            waiting_for,
            problem: progress.problem,
            coverage,
            bytes_assigned: progress.bytes_assigned,
            bytes_held: progress.bytes_held,
        }
    }

    /// This node's planning report, while it is the leader.
    pub fn leader_report(&self) -> LeaderReport {
        self.leader_report.borrow().clone()
    }

    /// Whether some node is still waiting for its memory share, because requests of other models use that memory.
    pub(super) fn waits_for_memory(&self) -> bool {
        let state = self.view.snapshot();
        let mut others = state.residency();
        let model = self.view.id();
        let Some(resident) = others.remove(&model) else { return false };
        let is_busy = |other: &ModelId| self.view.members_of(*other).values().any(|it| it.requests_running > 0);
        if !others.keys().any(is_busy) {
            return false;
        }
        let has_share = |node| resident.share(node).is_some_and(|bytes| bytes > 0);
        self.view.members_of(model).iter().any(|(node, member)| has_share(*node) && member.bytes_assigned == 0)
    }

    /// Whether there is no leader, and this node cannot load the model without one.
    fn lacks_planner(&self) -> bool {
        let can_load = |model| self.view.fork(|fork| fork.can_load(model));
        self.view.leader().is_none() && !self.view.snapshot().registered_id().is_some_and(can_load)
    }

    fn is_store_only(&self) -> bool {
        self.view.offer_of(self.view.node(), None).is_some_and(|offer| offer.store_only)
    }

    fn layers(&self) -> Layers {
        if self.loaded.whole().is_some() {
            return Layers::Running;
        }
        // An entry-only node also needs the tokenizer.
        if self.view.meta().is_none() {
            return Layers::Loading;
        }
        let is_too_small = || self.view.too_small_for_trunk().contains(&self.view.node());
        match stages::route(&self.view, &self.loaded) {
            Ok(_) => Layers::Running,
            // No peer serves, but this node will once it has loaded its own copy.
            Err(_) if !self.view.snapshot().record().deployment.is_staged() && !is_too_small() => Layers::Loading,
            Err(gaps) => {
                let awaited = Awaited::of(&self.view);
                Layers::Missing(gaps.describe(|nodes| awaited.describe(nodes)))
            }
        }
    }

    /// A description of what keeps this node from serving.
    fn waiting_for(
        &self,
        state: &ModelSnapshot,
        progress: &LoadProgress,
        layers: &Layers,
        covered: &Coverage,
    ) -> Option<String> {
        let is_member = self.view.is_member(state);
        // An embedding model is loaded on its first use, with or without a leader.
        if let Some(id) = state.registered_id().filter(|id| is_member && state.is_embedder(*id)) {
            return self.view.why_encoder_is_lost(id);
        }
        let conditions = Conditions {
            is_member,
            has_chat_model: state.is_chat_model(),
            is_store_only: self.is_store_only(),
            layers,
            has_failed_trunk: progress.problem.is_some()
                && self.loaded.stages().iter().any(|(_, model)| model.engine.memory().trunk_bytes == 0),
            is_placed: state.placement().is_some(),
            absent_experts: covered.absent,
        };
        let unready = conditions.unready()?;
        let assigned = Size(progress.bytes_assigned);
        let held = Size(progress.bytes_held);
        let has_assignment = progress.bytes_assigned > 0;
        let here = if has_assignment { format!(" ({held} of {assigned} is here)") } else { String::new() };
        // The two arms with a wildcard name a cause that takes precedence over the cases below them.
        Some(match unready {
            Unready::NotMember => CATCHING_UP.into(),
            _ if conditions.needs_planner() && self.lacks_planner() => {
                let why = why_leaderless(&self.view);
                match layers {
                    Layers::Missing(gaps) if self.view.exclusion().is_none() => format!("{gaps}; {why}"),
                    _ => why,
                }
            }
            Unready::NoModel if state.chat_models().next().is_some() => "the model has been removed".into(),
            Unready::NoModel => why_no_model(&self.view, &self.imports),
            Unready::StoreOnly => format!("this node only stores weights{here}; ask another one"),
            _ if *layers != Layers::Running && self.waits_for_memory() => {
                "waiting for running requests of other models to free memory".into()
            }
            Unready::Loading => {
                let problem = self.leader_report().problem.filter(|_| !conditions.is_placed && !has_assignment);
                let has_files = self.view.meta().is_some();
                problem.unwrap_or_else(|| match progress.bytes_assigned {
                    0 if has_files => "waiting for this node's assignment".into(),
                    0 => "fetching the model's files".into(),
                    _ => format!("loading weights: {held} of {assigned} is here"),
                })
            }
            Unready::FailedTrunk => "loading the trunk again".into(),
            Unready::Unplaced => {
                let planning = || "waiting for the leader to place the model".to_owned();
                self.leader_report().problem.or_else(|| self.view.lack_of_space()).unwrap_or_else(planning)
            }
            Unready::MissingLayers(gaps) => match self.leader_report().problem {
                Some(problem) => format!("{gaps}; {problem}"),
                None => gaps.to_owned(),
            },
            Unready::MissingExperts if covered.lost.is_empty() => {
                let experts = state.placement().map_or(0, |placement| placement.replicas.len());
                let ready = experts - covered.absent;
                format!("loading: {ready} of {experts} experts are ready on some node{here}")
            }
            Unready::MissingExperts => MissingExperts { experts: covered.lost.clone() }.describe(&state.labels()),
        })
    }
}

/// The readiness of a node that knows no chat model.
pub(crate) fn without_model(view: &MeshView, imports: &Imports) -> Readiness {
    let why = if !view.is_member(&view.mesh()) {
        CATCHING_UP.into()
    } else if view.leader().is_none() {
        why_leaderless(view)
    } else {
        why_no_model(view, imports)
    };
    Readiness { ready: false, waiting_for: Some(why), problem: None, coverage: 0.0, bytes_assigned: 0, bytes_held: 0 }
}

fn why_leaderless(view: &MeshView) -> String {
    view.exclusion()
        .or_else(|| view.upgrade_blocks_quorum())
        .or_else(|| view.quorum().why_missing(&view.mesh().labels()))
        .unwrap_or_else(|| "the nodes are electing a leader".into())
}

fn why_no_model(view: &MeshView, imports: &Imports) -> String {
    let state = view.mesh();
    // A node that helps with an import may be queried before it has received the import's progress by gossip.
    let helping = || imports.progress().map(|importing| format!("importing {importing}"));
    let cause = if state.models.is_empty() {
        "no model is registered"
    } else {
        "no chat model is registered, so only embeddings are served"
    };
    let none = || format!("{cause}; add one with `coel pull ORG/NAME`");
    view.import_progress(None).or_else(helping).unwrap_or_else(none)
}
