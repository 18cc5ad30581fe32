//! The latest advert of each member, decoded once however many models read it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_gossip::PeerView;
use coel_os::sync::lock;
use coel_placement::models::NodeBudget;
use coel_store::{ModelId, NodeId};
use tokio::sync::watch;

use super::clears::Clears;
use super::models::{ModelAdvert, ModelAdverts};
use super::{Advert, decode};
use crate::catalog::work::Step;
use crate::mesh::weights::census::Census;

/// The adverts received from other members. Cloning is cheap.
#[derive(Clone, Default)]
pub(in crate::mesh) struct Heard(Arc<Inner>);

#[derive(Default)]
struct Inner {
    members: Mutex<BTreeMap<NodeId, Member>>,
    /// `any` is notified of every direct advert, and `offers` only of those that change an offer.
    any: watch::Sender<()>,
    offers: watch::Sender<()>,
    census: watch::Sender<Arc<Census>>,
}

#[derive(Default)]
struct Member {
    /// The gossiped bytes. `gossiped` is their decoded form.
    encoded: Option<Bytes>,
    gossiped: Option<Advert>,
    /// The latest [direct](super::direct) advert and its arrival time.
    direct: Option<(ModelAdverts, Instant)>,
}

impl Member {
    /// The newer of the gossiped advert, which is `gossip_age` old, and the direct one. A direct advert counts only if
    /// it is from the same process as the gossiped one.
    fn advert(&self, model: Option<ModelId>, gossip_age: Duration) -> Option<ModelAdvert> {
        let facts = self.gossiped.as_ref()?;
        let direct = self.direct.as_ref().filter(|(direct, _)| direct.is_newer_than(&facts.models));
        let (adverts, age) = direct.map_or((&facts.models, gossip_age), |(direct, at)| (direct, at.elapsed()));
        Some(match model.and_then(|id| adverts.each.get(&id)) {
            Some(advert) => advert.clone().aged(age),
            None => facts.whole().aged(gossip_age),
        })
    }
}

impl Heard {
    fn members(&self) -> MutexGuard<'_, BTreeMap<NodeId, Member>> {
        lock(&self.0.members)
    }

    fn read<T>(&self, node: NodeId, view: &PeerView, read: impl FnOnce(&Member) -> T) -> T {
        let mut members = self.members();
        let member = members.entry(node).or_default();
        // `encoded` keeps its buffer alive, so the same address means the same advert.
        let address = |bytes: &Option<Bytes>| bytes.as_ref().map(|bytes| bytes.as_ptr_range());
        if address(&member.encoded) != address(&view.facts) {
            member.gossiped = decode(view);
            member.encoded.clone_from(&view.facts);
        }
        read(member)
    }

    /// The prompt cache clears that `node` has carried out.
    pub fn cache_clears(&self, node: NodeId, view: &PeerView) -> Option<Clears> {
        self.read(node, view, |member| member.gossiped.as_ref().map(Advert::cache_clears))
    }

    /// `node`'s advert for `model`, with ages as of now. Falls back to its node-wide offer.
    pub fn advert(&self, node: NodeId, view: &PeerView, model: Option<ModelId>) -> Option<ModelAdvert> {
        self.read(node, view, |member| member.advert(model, view.facts_said.map(|at| at.elapsed()).unwrap_or_default()))
    }

    pub fn budget(&self, node: NodeId, view: &PeerView) -> Option<NodeBudget> {
        self.read(node, view, |member| member.gossiped.as_ref()?.budget)
    }

    /// `node`'s long-running steps, with ages as of now.
    pub fn steps(&self, node: NodeId, view: &PeerView) -> Vec<Step> {
        let said = self.read(node, view, |member| Some(member.gossiped.as_ref()?.work.clone()));
        let age = view.facts_said.map(|at| at.elapsed()).unwrap_or_default();
        said.into_iter().flatten().map(|step| step.aged(age)).collect()
    }

    /// Whether `node` has announced its shutdown.
    pub fn is_stopping(&self, node: NodeId, view: &PeerView) -> bool {
        self.read(node, view, |member| member.gossiped.as_ref().is_some_and(|facts| facts.is_last))
    }

    /// Stores a direct advert, unless a newer one has already arrived.
    pub(super) fn receive(&self, node: NodeId, adverts: ModelAdverts) {
        let mut members = self.members();
        let direct = &mut members.entry(node).or_default().direct;
        if direct.as_ref().is_some_and(|(known, _)| known.is_newer_than(&adverts)) {
            return;
        }
        let changes_offers = direct.as_ref().is_none_or(|(known, _)| adverts.offers_other_than(known));
        *direct = Some((adverts, Instant::now()));
        self.0.offers.send_if_modified(|()| changes_offers);
        self.0.any.send_replace(());
    }

    /// The latest census of the members' disks.
    pub fn census(&self) -> &watch::Sender<Arc<Census>> {
        &self.0.census
    }

    /// Forgets former members.
    pub fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.members().retain(|node, _| is_member(node));
    }

    /// Subscribes to all direct adverts.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.any.subscribe()
    }

    /// Subscribes to direct adverts that change an offer.
    pub fn offer_changes(&self) -> watch::Receiver<()> {
        self.0.offers.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: ModelId = ModelId([1; 32]);

    fn adverts(run: u32, serial: u64) -> ModelAdverts {
        let mut advert = ModelAdvert::default();
        Arc::make_mut(&mut advert.offer).memory_bytes = serial;
        ModelAdverts { run, serial, each: [(MODEL, advert)].into() }
    }

    #[test]
    fn newest_advert_of_the_gossiped_run_wins() {
        let (heard, node) = (Heard::default(), NodeId(2));
        let gossip =
            |models| heard.members().entry(node).or_default().gossiped = Some(Advert { models, ..Advert::default() });
        let memory = |model| heard.members()[&node].advert(Some(model), Duration::ZERO).unwrap().offer.memory_bytes;
        gossip(adverts(7, 1));
        heard.receive(node, adverts(7, 3));
        heard.receive(node, adverts(7, 2));
        assert_eq!((memory(MODEL), memory(ModelId([2; 32]))), (3, 0));
        gossip(adverts(7, 4));
        assert_eq!(memory(MODEL), 4);
        gossip(adverts(8, 1));
        assert_eq!(memory(MODEL), 1, "the node has restarted");
        heard.receive(node, adverts(8, 2));
        assert_eq!(memory(MODEL), 2);
    }
}
