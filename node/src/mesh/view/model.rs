//! [`ModelView`]: the mesh, as the code that serves one model sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use coel_common::rounding::WireMode;
use coel_gossip::PeerView;
use coel_model::lossy::{LossyCosts, LossySettings, Reduction};
use coel_model::nn::wire_costs::WireCosts;
use coel_os::sync::lock;
use coel_placement::budget::Offer;
use coel_placement::models::contexts::mesh_context;
use coel_placement::{HomeReport, Liveness, ModelFacts, PlanFacts};
use coel_store::{Command, MeshState, ModelId, ModelSnapshot, NodeId, Outcome, Resident};
use tokio::sync::watch;

use super::models::Adverts;
use super::{Changes, MeshView, member_facts};
use crate::catalog::registry::ModelMeta;
use crate::mesh::advert::{Basis, ModelAdvert};
use crate::mesh::{ModelOffer, PROPOSE_DEADLINE, ProposalError};
use crate::util::ids;

/// One model in the mesh. Cloning is cheap.
///
/// Its own methods concern the model. Whatever it gets from [`MeshView`] concerns the whole mesh, so that
/// [`mesh`](MeshView::mesh) has every model. A view may outlive the model's registration.
#[derive(Clone)]
pub(crate) struct ModelView {
    model: ModelId,
    whole: MeshView,
    offer: ModelOffer,
}

impl Deref for ModelView {
    type Target = MeshView;

    fn deref(&self) -> &MeshView {
        &self.whole
    }
}

impl MeshView {
    /// The view of a model. From now on, this node makes the model an offer of its own.
    pub(crate) fn model_view(&self, model: ModelId) -> ModelView {
        ModelView::new(self.clone(), model, self.offer.for_model(model))
    }
}

impl ModelView {
    pub fn new(whole: MeshView, model: ModelId, offer: ModelOffer) -> Self {
        Self { model, whole, offer }
    }

    pub fn id(&self) -> ModelId {
        self.model
    }

    pub fn whole(&self) -> &MeshView {
        &self.whole
    }

    /// This node's offer to the model.
    pub fn offer(&self) -> &ModelOffer {
        &self.offer
    }

    /// The model in the agreed state as this node has applied it, or in its fork in local mode.
    pub fn snapshot(&self) -> ModelSnapshot {
        ModelSnapshot::new(self.model, self.mesh())
    }

    /// Like [`MeshView::watch_mesh`], but wakes only for changes to the model, the members or the mesh's settings.
    pub fn watch_model(&self) -> watch::Receiver<Arc<MeshState>> {
        self.log().shown_state_for(self.model)
    }

    /// Like [`MeshView::changes`], without those of other models.
    pub fn changes(&self) -> Changes {
        self.whole.changes().narrowed(self.watch_model(), self.offer.subscribe())
    }

    /// See [`MeshView::for_planner`].
    pub fn for_planner(&self) -> Self {
        Self { whole: self.whole.for_planner(), ..self.clone() }
    }

    /// The model's metadata, if it is registered and this node has that.
    pub fn meta(&self) -> Option<Arc<ModelMeta>> {
        self.model_meta(self.snapshot().registered_id()?)
    }

    /// The number of the model's experts; 0 until it is known here.
    pub fn expert_count(&self) -> usize {
        self.meta().map_or(0, |meta| meta.manifest.experts.len())
    }

    /// The model's residency; `None` if it is not loaded.
    pub fn resident(&self) -> Option<Resident> {
        self.snapshot().record().resident.clone()
    }

    /// Resolves once the model is loaded, with the number of that load.
    pub async fn until_loaded(&self) -> u64 {
        self.until(|resident| resident.map(|resident| resident.load)).await
    }

    /// Resolves once this `load` of the model has ended.
    pub async fn until_unloaded(&self, load: u64) {
        self.until(|resident| resident.is_none_or(|resident| resident.load != load).then_some(())).await;
    }

    async fn until<T>(&self, look: impl Fn(Option<Resident>) -> Option<T>) -> T {
        let mut changes = self.watch_model();
        loop {
            if let Some(found) = look(self.resident()) {
                return found;
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The members that offer their whole budget to the model.
    pub fn offering_all(&self) -> BTreeSet<NodeId> {
        let offers_all = |advert: ModelAdvert| advert.basis.filter(|basis| basis.share_bytes.is_none());
        self.each_member(|node, peer| offers_all(self.advert_of(node, peer)?)).into_keys().collect()
    }

    /// Adds the inputs that only a planner uses.
    pub fn for_planning(&self, facts: PlanFacts) -> PlanFacts {
        let round_trips_us = self.round_trips_us();
        let has_waiting_command = self.waiters().has_command();
        PlanFacts { expects_stage_offers: true, round_trips_us, has_waiting_command, ..facts }
    }

    /// Like [`MeshView::propose`]. A command that names no model applies to this one.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposalError> {
        self.with_quorum(self.log().propose_for(self.model, command, PROPOSE_DEADLINE)).await
    }

    /// Like [`MeshView::propose_for_person`]. A command that names no model applies to this one.
    pub async fn propose_for_person(&self, command: Command) -> Result<Outcome, ProposalError> {
        tokio::select! {
            proposed = self.propose(command) => proposed,
            why = self.until_too_few_answer() => Err(ProposalError::QuorumLost { why }),
        }
    }

    /// A member's advert for the model.
    pub fn advert_of(&self, node: NodeId, peer: Option<&PeerView>) -> Option<ModelAdvert> {
        self.advert_for(Some(self.model), node, peer)
    }

    /// A member's offer to the model, as far as this node knows.
    pub fn offer_of(&self, node: NodeId, peer: Option<&PeerView>) -> Option<Arc<Offer>> {
        self.offer_for(Some(self.model), node, peer)
    }

    /// The planner's current inputs.
    pub fn plan_facts(&self) -> PlanFacts {
        self.facts_from(self.snapshot(), self.adverts(Some(self.model)))
    }

    /// The inputs of the model's planner. If a live member's offer was made for another model load or memory share, it
    /// is treated as not made yet.
    pub(in crate::mesh) fn planning_inputs(&self) -> PlanFacts {
        let state = self.snapshot();
        let mut adverts = self.adverts(Some(self.model));
        for (&node, (liveness, advert)) in &mut adverts {
            let Some((advert, resident)) = advert.as_mut().zip(state.record().resident.as_ref()) else { continue };
            let wanted = Basis { load: resident.load, share_bytes: resident.share(node) };
            if *liveness != Liveness::Down && !advert.is_for(wanted) {
                Arc::make_mut(&mut advert.offer).trunk = None;
                advert.stage_offer = None;
            }
        }
        self.localized(self.for_planning(self.facts_from(state, adverts)))
    }

    fn facts_from(&self, state: ModelSnapshot, adverts: Adverts) -> PlanFacts {
        let peers = self.peers();
        let mut facts = PlanFacts {
            node: self.node(),
            leader: self.leader(),
            members: member_facts(&state, &adverts),
            model: self.meta().map(|meta| model_facts(&meta)),
            reports: self.reports(),
            incompatible: self.other_releases().into_keys().collect(),
            stopped: self.stopped(),
            state: state.clone(),
            ..PlanFacts::default()
        };
        let mut demands = Vec::new();
        for (node, (node_liveness, advert)) in adverts {
            let of_peer = || peers.get(&ids::peer_id(&state.members.get(&node)?.peer)?)?.status;
            let status = if node == self.node() { self.gossip.status() } else { of_peer() };
            let advert = advert.unwrap_or_default();
            let is_live = node_liveness != Liveness::Down;
            facts.cannot_raise |= is_live && advert.progress.stall.is_some();
            facts.stage_offers.extend(advert.stage_offer.map(|offer| (node, Arc::new(offer))));
            facts.compute.extend(status.map(|status| (node, status.compute)));
            facts.allowances.insert(node, advert.allowance);
            facts.trunk_accepts.extend(advert.trunk_accepts.map(|bounds| (node, bounds)));
            if is_live {
                facts.running.extend((advert.demand.running > 0).then_some((node, advert.demand.running)));
                facts.has_waiting_requests |= advert.demand.waiting > 0;
                demands.push(advert.demand);
            }
        }
        facts.recent_context = mesh_context(&demands);
        facts
    }

    /// Why the live members cannot serve the model alongside the pinned ones, or with their free disk space. `None` if
    /// they can, or if that is not known yet.
    pub fn why_not_loadable(&self) -> Option<String> {
        self.obstacle_to_loading(self.model).or_else(|| self.lack_of_space())
    }

    /// Why the model has no placement although it is being loaded, if the cause is free disk space.
    pub fn lack_of_space(&self) -> Option<String> {
        let state = self.snapshot();
        let is_unplaced = state.record().resident.is_some() && state.placement().is_none();
        if is_unplaced { self.planning_inputs().lack_of_space() } else { None }
    }

    /// The model's KL divergence at each wire precision, if it was calibrated.
    pub fn wire_costs(&self) -> Option<WireCosts> {
        WireCosts::from_map(&self.snapshot().record().details.wire_kl)
    }

    /// The wire mode to use: the one that the KL budget allows for the model, or `mode` if there is no budget.
    pub fn resolve_wire(&self, mode: WireMode) -> WireMode {
        self.wire_at(|| self.wire_costs(), mode)
    }

    /// The fusion and pruning settings, as `[on any link, on a slow link]`.
    pub fn resolve_lossy(&self, lossy: LossySettings, mode: WireMode) -> [Reduction; 2] {
        let wire = self.kl_budget.map_or(mode.into(), Into::into);
        let calibration = || self.wire_costs().zip(LossyCosts::from_map(&self.snapshot().record().details.wire_kl));
        let costs = lossy.is_auto(wire).then(calibration).flatten();
        [lossy.fixed(), lossy.resolve(wire, costs.as_ref().map(|(wire, costs)| (wire, costs)))]
    }

    /// The homes' reports that this node has collected for the model.
    pub fn reports(&self) -> Arc<BTreeMap<NodeId, HomeReport>> {
        lock(&self.whole.reports).get(&self.model).cloned().unwrap_or_default()
    }

    /// Stores the homes' reports for the model, and drops those of removed models.
    pub fn set_reports(&self, reports: BTreeMap<NodeId, HomeReport>) {
        let state = self.mesh();
        let mut by_model = lock(&self.whole.reports);
        by_model.retain(|model, _| state.models.contains_key(model));
        by_model.insert(self.model, Arc::new(reports));
    }
}

fn model_facts(meta: &ModelMeta) -> ModelFacts {
    ModelFacts { id: meta.id, manifest: meta.manifest.clone(), sizes: meta.sizes.clone() }
}

#[cfg(test)]
mod tests {
    use coel_store::{Bounds, Preference, Update};

    use super::*;
    use crate::mesh::local::tests::{new_mesh, register};

    #[tokio::test]
    async fn a_view_changes_and_wakes_for_its_own_model_only() {
        let folder = tempfile::tempdir().unwrap();
        let whole = new_mesh(folder.path()).await;
        let default = whole.model_view(register(&whole, 1, "first").await);
        let other = whole.model_view(register(&whole, 2, "second").await);
        // A sync returns only once the entries before it have been published.
        whole.update(Update::Sync).await.unwrap();
        let mut watches = [&default, &other].map(ModelView::watch_model);
        watches.iter_mut().for_each(watch::Receiver::mark_unchanged);

        other.propose(Command::Precisions { bounds: Bounds::AUTO, preference: Preference::Speed }).await.unwrap();
        whole.update(Update::Sync).await.unwrap();
        let preferences = [&default, &other].map(|view| view.snapshot().precision().preference);
        assert_eq!(preferences, [Preference::Exact, Preference::Speed]);
        assert_eq!(watches.map(|watch| watch.has_changed().unwrap()), [false, true]);
        assert_eq!((other.mesh().default, other.mesh().models.len()), (Some(default.id()), 2));
    }
}
