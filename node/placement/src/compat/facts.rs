//! The single-model planner's input types in the released API, and the entry points that take them. Each entry point
//! converts them to [`PlanFacts`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use coel_common::trace::RouteTrace;
use coel_store::internal::{ModelRecord, ModelSnapshot, gather};
use coel_store::{Bounds, Extensions, Model, ModelId, NodeId, Precision, Split, State, Update};

use crate::budget::{Limits, StageOffer};
use crate::facts::inputs::PlanFacts;
use crate::{
    Allowance, Decisions, Effect, HomeReport, Leader, MemberFacts, ModelFacts, PipelinePlan, Proposal, RoutingBase,
    RoutingTracker, RoutingWindow, Unplaceable,
};

/// One node's snapshot of the mesh.
#[derive(Debug, Clone)]
pub struct MeshFacts {
    /// This node.
    pub node: NodeId,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The committed state of the log.
    pub state: Arc<State>,
    /// The members that gossip knows, this node included. A member that is missing here is down.
    pub members: BTreeMap<NodeId, MemberFacts>,
    /// The model to serve, once this node has its manifest.
    pub model: Option<ModelFacts>,
    /// The measurements of the homes that have reported.
    pub reports: Arc<BTreeMap<NodeId, HomeReport>>,
}

/// Planner inputs that supplement [`MeshFacts`]. The default is a mesh with default settings and no outside load.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct MeshContext {
    /// Members that run another release. The facts list them as down, but they keep their votes and their experts.
    pub incompatible: BTreeSet<NodeId>,
    /// Members that are down after announcing their shutdown.
    pub stopped: BTreeSet<NodeId>,
    /// The replicated settings and routing counts.
    pub extensions: Arc<Extensions>,
    /// Each member's reduced offer under outside load.
    pub allowances: BTreeMap<NodeId, Allowance>,
    /// The share of each member's CPU that other programs leave free, as gossiped, from 0 to 255.
    pub compute: BTreeMap<NodeId, u8>,
    /// The bounds within which each member may change its trunk's precision. A member without an entry keeps its trunk.
    pub trunk_accepts: BTreeMap<NodeId, Bounds>,
    /// Each member's stage offer, once it has measured its devices.
    pub stage_offers: BTreeMap<NodeId, Arc<StageOffer>>,
    /// Whether every computing member will make a stage offer, so that the leader must wait for them before planning.
    pub expects_stage_offers: bool,
    /// Ping times from this node to other members, in microseconds. Stages are planned with these until the members
    /// report theirs.
    pub round_trips_us: BTreeMap<NodeId, u32>,
    pub(crate) cannot_raise: bool,
}

impl MeshFacts {
    /// The planner's inputs: these facts and `context`, with the log's state narrowed to the served model.
    pub(crate) fn with(&self, context: &MeshContext) -> PlanFacts {
        let Self { node, leader, state, members, model, reports } = self.clone();
        let context = context.clone();
        let served = model_to_serve(&state).map(|(id, _)| id);
        let mut mesh = gather(&state, &context.extensions).limited_to(served);
        // `state` holds the default model's settings. Apply them to the served model, which may be a different one
        // before the first placement.
        for settings in mesh.models.values_mut().map(|record| &mut Arc::make_mut(record).precision) {
            (settings.bounds, settings.preference) = (state.precisions, state.preference);
            settings.preferred.clone_from(&state.preferred);
        }
        PlanFacts {
            node,
            leader,
            members,
            model,
            reports,
            // Without a model, the facts are those of an id that is not registered.
            state: ModelSnapshot::new(served.unwrap_or_default(), Arc::new(mesh)),
            incompatible: context.incompatible,
            stopped: context.stopped,
            cannot_raise: context.cannot_raise,
            allowances: context.allowances,
            compute: context.compute,
            trunk_accepts: context.trunk_accepts,
            stage_offers: context.stage_offers,
            expects_stage_offers: context.expects_stage_offers,
            round_trips_us: context.round_trips_us,
            recent_context: None,
            running: BTreeMap::new(),
            has_waiting_command: false,
        }
    }

    /// Like [`Self::with`], with the default context.
    pub(crate) fn plain(&self) -> PlanFacts {
        self.with(&MeshContext::default())
    }

    /// Whether this node is the leader.
    pub fn leads(&self) -> bool {
        self.leader == Some(self.node)
    }

    /// Members that are up, including this node.
    pub fn up(&self) -> BTreeSet<NodeId> {
        self.plain().up()
    }

    /// Members that are down.
    pub fn down(&self) -> BTreeSet<NodeId> {
        self.plain().down()
    }

    /// Members that are up but have made no offer, although there is a model to serve.
    pub fn mute(&self) -> BTreeSet<NodeId> {
        self.plain().mute()
    }

    /// Whether every member except those that are `gone` has made an offer.
    pub fn knows_offers(&self, gone: &BTreeSet<NodeId>) -> bool {
        self.plain().knows_offers(gone)
    }

    /// The trunk precision for this node, which has these `limits`; `None` until the model is known, and on a node that
    /// is leaving. Members that are `gone` count only if nothing can be served without them. A member with an unknown
    /// offer is assumed to be like this node.
    pub fn trunk_precision_in(
        &self,
        context: &MeshContext,
        limits: &Limits,
        gone: &BTreeSet<NodeId>,
    ) -> Option<Precision> {
        self.with(context).trunk_precision(limits, gone)
    }
}

/// The model that the mesh serves: the placed one, or the first registered before there is a placement.
pub fn model_to_serve(state: &State) -> Option<(ModelId, &Model)> {
    let placed = state.placement.as_ref().map(|placement| placement.model);
    let id = placed.or_else(|| state.models.keys().next().copied())?;
    state.models.get(&id).map(|model| (id, model))
}

/// Checks that the other members could hold every expert without `node`, lowering their trunks' precision if necessary.
///
/// # Errors
/// [`Unplaceable`].
pub fn can_spare(facts: &MeshFacts, node: NodeId) -> Result<(), Unplaceable> {
    MeshContext::default().can_spare(facts, node)
}

/// Checks that every expert could be held at these precisions.
///
/// # Errors
/// [`Unplaceable`].
pub fn can_hold(facts: &MeshFacts, precisions: Bounds) -> Result<(), Unplaceable> {
    MeshContext::default().can_hold(facts, precisions)
}

impl MeshContext {
    /// Like [`can_spare`], but considers stages, a frozen assignment and the trunk precisions that members accept.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn can_spare(&self, facts: &MeshFacts, node: NodeId) -> Result<(), Unplaceable> {
        facts.with(self).can_spare(node)
    }

    /// Like [`can_hold`], but considers stages, a frozen assignment and the trunk precisions that members accept.
    ///
    /// # Errors
    /// [`Unplaceable`].
    pub fn can_hold(&self, facts: &MeshFacts, precisions: Bounds) -> Result<(), Unplaceable> {
        facts.with(self).can_hold(precisions)
    }
}

impl Leader {
    /// Returns the effects to carry out now. Call it whenever the facts change, and periodically on the leader.
    pub fn handle(&mut self, facts: &MeshFacts, now: Instant) -> Vec<Effect> {
        self.handle_during_upgrade(facts, &BTreeSet::new(), now)
    }

    /// Like [`Self::handle`], while the members in `incompatible` run another release. `facts` lists them as down, but
    /// they keep their votes and their experts.
    pub fn handle_during_upgrade(
        &mut self,
        facts: &MeshFacts,
        incompatible: &BTreeSet<NodeId>,
        now: Instant,
    ) -> Vec<Effect> {
        self.step(facts, &MeshContext { incompatible: incompatible.clone(), ..MeshContext::default() }, now).effects
    }

    /// Like [`Self::handle`], but considers the mesh's settings and outside load, and also returns the cause of each
    /// placement change.
    pub fn step(&mut self, facts: &MeshFacts, context: &MeshContext, now: Instant) -> Decisions {
        self.decide(&facts.with(context), now)
    }

    /// Returns only the model-independent effects: [`Effect::Forget`] and [`Effect::ReconcileVoters`]. With several
    /// models, one `Leader` handles these, and each loaded model has another for its placement.
    pub fn step_membership(&mut self, facts: &MeshFacts, context: &MeshContext, now: Instant) -> Vec<Effect> {
        self.decide_membership(&facts.with(context).membership(), now)
    }
}

impl Proposal {
    /// Plans with the members that are up. Placements are evaluated on the tokens of `trace`, if given, and at a
    /// concurrency of `answers` requests, which defaults to the recent average.
    ///
    /// # Errors
    /// A message if the planner's inputs are not available yet, or if the trace belongs to another model.
    pub fn of(facts: &MeshFacts, trace: Option<&RouteTrace>, answers: Option<f64>) -> Result<Self, String> {
        Self::with_context(facts, &MeshContext::default(), trace, answers)
    }

    /// Like [`Self::of`], with the mesh's settings, live routing counts and outside load.
    ///
    /// # Errors
    /// As for [`Self::of`].
    pub fn with_context(
        facts: &MeshFacts,
        context: &MeshContext,
        trace: Option<&RouteTrace>,
        answers: Option<f64>,
    ) -> Result<Self, String> {
        Self::with_stages(facts, context, trace, answers, None).map(|(proposal, _)| proposal)
    }

    /// Like [`Self::with_context`], but also returns the stages and routes. `split` overrides the mesh's setting.
    ///
    /// # Errors
    /// As for [`Self::of`].
    pub fn with_stages(
        facts: &MeshFacts,
        context: &MeshContext,
        trace: Option<&RouteTrace>,
        answers: Option<f64>,
        split: Option<Split>,
    ) -> Result<(Self, PipelinePlan), String> {
        Self::plan(&facts.with(context), trace, answers, split).map_err(|error| error.to_string())
    }
}

impl RoutingBase {
    /// The routing base of the `registered` model `id`.
    pub fn new(id: ModelId, registered: &Model, extensions: &Extensions) -> Self {
        let record = ModelRecord {
            registration: Arc::new(registered.clone()),
            details: Arc::new(extensions.details.get(&id).cloned().unwrap_or_default()),
            routing: extensions.routing.get(&id).cloned().map(Arc::new),
            routing_checkpoint: extensions.routing_checkpoints.get(&id).cloned().map(Arc::new),
            ..ModelRecord::default()
        };
        Self::of(id, &record)
    }
}

impl RoutingTracker {
    /// The update to propose now, if any. `windows` has the latest window of each member. Outdated and malformed ones
    /// are ignored.
    pub fn step(
        &mut self,
        facts: &MeshFacts,
        extensions: &Extensions,
        windows: &[&RoutingWindow],
        now: Instant,
    ) -> Option<Update> {
        let context = MeshContext { extensions: Arc::new(extensions.clone()), ..MeshContext::default() };
        self.propose(&facts.with(&context), windows, now)
    }
}
