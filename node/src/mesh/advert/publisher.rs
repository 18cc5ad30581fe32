//! Publishes this node's advert to gossip when it changes significantly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_gossip::membership::message::FACTS_BYTES_MAX;
use coel_gossip::{Handle, Multiaddr};
use coel_placement::Allowance;
use coel_store::{Log, MeshState, ModelId, NodeId, Standing};
use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;
use tokio::time::sleep_until;
use tracing::warn;

use super::activity::Activity;
use super::cadence::Cadence;
use super::models::ModelAdverts;
use super::{Advert, ModelOffer, OwnOffer, encode, work};
use crate::catalog::work::Tasks;
use crate::mesh::membership::members::own_addresses;

/// After a change that the leader is waiting for, all adverts are marked urgent for this long. Gossip keeps only the
/// latest advert, so a non-urgent one that followed immediately would replace the urgent one and delay the change.
const URGENT_FOR: Duration = Duration::from_secs(2);

fn cadence(log: &Log) -> Cadence {
    let is_voter = log.voters().borrow().contains(&log.node_id());
    Cadence { is_voter, members: log.state().borrow().members.len() }
}

/// The addresses to include in the advert. They are gossiped only if the log does not have them yet, or if this node is
/// the leader. A member that cannot reach the leader receives no entries, so it cannot learn the leader's new address
/// from the log.
fn unlogged(log: &Log, addresses: Vec<String>) -> Vec<String> {
    let own = log.node_id();
    let is_logged = log.state().borrow().members.get(&own).is_none_or(|member| member.addresses == addresses);
    if is_logged && *log.leader().borrow() != Some(own) { Vec::new() } else { addresses }
}

/// The last advertised state of the models.
struct Published {
    adverts: ModelAdverts,
    activities: BTreeMap<ModelId, Activity>,
    /// The models' allowances and then the node's, without consecutive duplicates. Used only to detect changes.
    allowances: Vec<Allowance>,
    at: Instant,
    urgent_until: Instant,
}

fn registered(log: &Log) -> Vec<ModelId> {
    log.shown_state().borrow().models.keys().copied().collect()
}

/// Whether some registered model is not loaded, so that a request for it could evict another.
fn may_evict(log: &Log) -> bool {
    let now = log.shown_state().borrow().clone();
    now.chat_models().any(|id| now.record(id).resident.is_none())
}

/// The latest advert. Publishing ends only when the node stops, so dropping this sends a final advert that announces
/// the shutdown. Gossip sends that advert before its own goodbye message.
struct Latest<'a> {
    handle: &'a Handle,
    advert: Advert,
}

impl Latest<'_> {
    fn gossip(&mut self, is_urgent: bool) {
        if let Err(error) = self.handle.set_facts(encode_within_limit(&mut self.advert), is_urgent) {
            warn!(%error, "this node's advertisement is too large to gossip");
        }
    }
}

impl Drop for Latest<'_> {
    fn drop(&mut self) {
        self.advert.is_last = true;
        self.gossip(true);
    }
}

/// The offer and activity of each model. Models without an offer of their own are skipped.
fn parts(own: &OwnOffer, models: &[ModelId]) -> Vec<(ModelId, ModelOffer, Activity)> {
    let part = |&id: &ModelId| {
        let offer = own.of_model(id)?;
        let activity = offer.activity();
        Some((id, offer, activity))
    };
    models.iter().filter_map(part).collect()
}

impl Published {
    fn new() -> Self {
        let adverts = ModelAdverts { run: rand::random(), ..ModelAdverts::default() };
        let now = Instant::now();
        let allowances = vec![Allowance::default()];
        Self { adverts, activities: BTreeMap::new(), allowances, at: now, urgent_until: now }
    }

    /// Captures the current state of `models`. Returns whether anything other than ages and stage loads changed.
    fn update(&mut self, own: &OwnOffer, models: &[ModelId]) -> bool {
        let parts = parts(own, models);
        let each = parts.iter().map(|(id, offer, activity)| (*id, offer.advert_with(activity.clone()))).collect();
        let mut adverts = ModelAdverts { each, ..self.adverts };
        if adverts.each != self.adverts.each {
            adverts.serial += 1;
        }
        let activities: BTreeMap<_, _> = parts.into_iter().map(|(id, _, activity)| (id, activity)).collect();
        let mut allowances: Vec<_> = adverts.each.values().map(|advert| advert.allowance).collect();
        allowances.push(*own.allowance().borrow());
        allowances.dedup();
        let is_urgent = |(id, activity): (&ModelId, &Activity)| {
            self.activities.get(id).is_some_and(|said| activity.is_urgent_after(said))
        };
        self.at = Instant::now();
        if allowances != self.allowances || activities.iter().any(is_urgent) {
            self.urgent_until = self.at + URGENT_FOR;
        }
        let is_news =
            activities != self.activities || allowances != self.allowances || adverts.offers_other_than(&self.adverts);
        self.adverts = adverts;
        self.activities = activities;
        self.allowances = allowances;
        is_news
    }

    /// Resolves when a change of activity is due to be advertised.
    async fn until_due(&self, own: &OwnOffer, models: &[ModelId], may_evict: bool) {
        let mut changes = own.activity_changes();
        loop {
            let due_time = |(id, _, activity): (ModelId, ModelOffer, Activity)| {
                activity.due(self.activities.get(&id)?, self.at, may_evict)
            };
            let due = parts(own, models).into_iter().filter_map(due_time).min();
            tokio::select! {
                () = sleep_until(due.unwrap_or(self.at).into()), if due.is_some() => return,
                _ = changes.changed() => {}
            }
        }
    }
}

/// Encodes `facts`, dropping lists of holdings until it fits.
fn encode_within_limit(facts: &mut Advert) -> Bytes {
    loop {
        let encoded = encode(facts);
        if encoded.len() <= FACTS_BYTES_MAX || !facts.models.shrink() {
            return encoded;
        }
    }
}

/// Publishes this node's offers, its demand for each model and its log progress whenever they change.
pub async fn publish(gossip: Handle, own: OwnOffer, log: Log, announced: Vec<Multiaddr>) {
    let mut publisher = Publisher::new(&gossip, own, log, announced);
    loop {
        publisher.follow_log();
        let is_news = publisher.capture_offers();
        let steps = publisher.own.work().changes();
        publisher.gossip_advert();
        if is_news {
            publisher.send_directly();
        }
        if publisher.until_due(steps).await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// The inputs of this node's advert, and what was last published.
struct Publisher<'a> {
    gossip: &'a Handle,
    own: OwnOffer,
    log: Log,
    announced: Vec<Multiaddr>,
    listening: watch::Receiver<Vec<Multiaddr>>,
    leader: watch::Receiver<Option<NodeId>>,
    offer_changes: watch::Receiver<()>,
    standing: watch::Receiver<Standing>,
    state: watch::Receiver<Arc<MeshState>>,
    voters: watch::Receiver<BTreeSet<NodeId>>,
    /// The registered models, as of the last advert.
    models: Vec<ModelId>,
    said: Published,
    latest: Latest<'a>,
}

impl<'a> Publisher<'a> {
    fn new(gossip: &'a Handle, own: OwnOffer, log: Log, announced: Vec<Multiaddr>) -> Self {
        Self {
            listening: gossip.listen_address_changes(),
            leader: log.leader(),
            offer_changes: own.any_changes(),
            standing: log.standing(),
            state: log.shown_state(),
            voters: log.voters(),
            models: Vec::new(),
            said: Published::new(),
            latest: Latest { handle: gossip, advert: Advert::default() },
            gossip,
            own,
            log,
            announced,
        }
    }

    /// Marks the log and the addresses as seen, and updates the list of models.
    fn follow_log(&mut self) {
        self.state.mark_unchanged();
        self.voters.mark_unchanged();
        self.listening.mark_unchanged();
        self.leader.mark_unchanged();
        let previous_models = std::mem::replace(&mut self.models, registered(&self.log));
        for id in previous_models {
            if !self.models.contains(&id) {
                // The model was removed, so its blobs are being deleted. Reset its offer in case it is registered
                // again.
                self.own.set_inventory(id, false, None);
                self.own.for_model(id).set_activity(0, 0, false);
            }
        }
    }

    /// See [`Published::update`].
    fn capture_offers(&mut self) -> bool {
        self.offer_changes.mark_unchanged();
        self.said.update(&self.own, &self.models)
    }

    fn gossip_advert(&mut self) {
        let log = &self.log;
        self.latest.advert = Advert {
            log: Some((log.mesh_id(), log.node_id(), log.progress())),
            has_lost_log: self.standing.borrow_and_update().is_lost(),
            addresses: unlogged(log, own_addresses(self.gossip, &self.announced)),
            ..Advert::of(&self.own, self.said.adverts.clone())
        };
        let has_addresses = !self.latest.advert.addresses.is_empty();
        let follows_urgent_change = self.said.at < self.said.urgent_until;
        let is_urgent = cadence(log).is_urgent(has_addresses || follows_urgent_change);
        self.latest.gossip(is_urgent);
    }

    /// Hands the models' adverts to [`direct`](super::direct).
    fn send_directly(&self) {
        self.own.said().send_replace(Arc::new(self.latest.advert.models.clone()));
    }

    /// Waits until the next advert is due. `steps` reports changes of the long-running steps. Fails once an input has
    /// closed.
    async fn until_due(&mut self, steps: watch::Receiver<Tasks>) -> Result<(), RecvError> {
        loop {
            let said_work = &self.latest.advert.work;
            let log_changed = tokio::select! {
                changed = self.offer_changes.changed() => return changed,
                () = self.said.until_due(&self.own, &self.models, may_evict(&self.log)) => return Ok(()),
                () = work::until_due(self.own.work(), steps.clone(), said_work, self.said.at) => return Ok(()),
                changed = self.standing.changed() => return changed,
                changed = self.listening.changed() => return changed,
                changed = self.leader.changed() => changed,
                changed = self.state.changed() => changed,
                changed = self.voters.changed() => changed,
            };
            log_changed?;
            if cadence(&self.log).follows_log() || registered(&self.log) != self.models {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Holdings, Precision, cbor};
    use serde::Serialize;

    use super::super::clears::Clears;
    use super::super::own::tests::LIMITS;
    use super::*;

    fn models(count: u8) -> Vec<ModelId> {
        (0..count).map(|index| ModelId([index; 32])).collect()
    }

    fn holdings(model: ModelId, experts: usize) -> Holdings {
        #[derive(Serialize)]
        struct Listed {
            model: ModelId,
            bits: serde_bytes::ByteBuf,
        }
        cbor::from_slice(
            &cbor::to_vec(&Listed { model, bits: vec![0xff; (3 * experts).div_ceil(8)].into() }).unwrap(),
            1 << 20,
        )
        .unwrap()
    }

    #[tokio::test]
    async fn the_longest_lists_of_held_and_lost_blobs_fit_into_an_advert() {
        let (own, models, mut said) = (OwnOffer::new(&LIMITS), models(1), Published::new());
        let listed = Some(holdings(models[0], 65_536));
        own.for_model(models[0]).set_disk_state(0, listed.clone());
        own.set_inventory(models[0], false, listed.clone());
        said.update(&own, &models);
        let encoded = encode_within_limit(&mut Advert::of(&own, said.adverts));
        assert_eq!(
            cbor::from_slice::<Advert>(&encoded, FACTS_BYTES_MAX).unwrap().models.each[&models[0]].offer.holds,
            listed
        );
    }

    #[tokio::test]
    async fn eight_large_models_fit_into_an_advert_and_loaded_ones_keep_their_holdings() {
        let (own, models, mut said) = (OwnOffer::new(&LIMITS), models(8), Published::new());
        for &id in &models {
            own.for_model(id).set_progress(u64::MAX, u64::MAX, Some(&"\u{1f600}".repeat(100_000)));
            own.set_inventory(id, id == models[7], Some(holdings(id, 21_845)));
        }
        own.for_model(models[0]).set_basis(1, Some(10));
        said.update(&own, &models);
        let encoded = encode_within_limit(&mut Advert::of(&own, said.adverts));
        let read = cbor::from_slice::<Advert>(&encoded, FACTS_BYTES_MAX).unwrap().models.each;
        let listed: Vec<_> = read.values().map(|advert| advert.offer.holds.is_some()).collect();
        assert!(listed[0] && !listed[7] && listed.iter().filter(|listed| **listed).count() >= 5, "{listed:?}");
        assert!(read[&models[7]].offer.has_all_of(models[7]));
    }

    #[test]
    fn unchanged_inventories_of_several_models_are_not_published_again() {
        let own = OwnOffer::new(&LIMITS);
        let is_published = |(complete, experts): (bool, usize)| {
            let changes = own.any_changes();
            for id in models(2) {
                own.for_model(id).set_inventory(id, complete, Some(holdings(id, experts)));
            }
            changes.has_changed().unwrap()
        };
        let inventories = [(false, 8), (false, 8), (false, 16), (true, 16), (true, 16)];
        assert_eq!(inventories.map(is_published), [true, false, true, true, false]);
    }

    #[tokio::test]
    async fn requests_and_offers_trigger_an_advert() {
        for count in [1, 2] {
            let (own, models, mut said) = (OwnOffer::new(&LIMITS), models(count), Published::new());
            let offer = own.for_model(models[0]);
            assert!(said.update(&own, &models) && !said.update(&own, &models));
            let idle = said.adverts.clone();
            offer.set_activity(0, 1, false);
            assert!(said.update(&own, &models) && said.adverts.is_newer_than(&idle));
            offer.set_activity(1, 1, false);
            said.until_due(&own, &models, false).await;
            assert!(said.update(&own, &models) && said.adverts.each[&models[0]].demand.waiting == 1);
            offer.set_trunk(Precision::Q8);
            assert!(said.update(&own, &models));
        }
    }

    #[tokio::test]
    async fn peers_learn_of_one_models_clear_and_reload() {
        let (own, models, mut said) = (OwnOffer::new(&LIMITS), models(2), Published::new());
        let [moving, _] = [0, 1].map(|index| own.for_model(models[index]));
        said.update(&own, &models);
        let changes = own.activity_changes();
        moving.set_changing_device(true);
        assert!(changes.has_changed().unwrap());
        moving.withdraw();
        moving.set_progress(2, 1, None);
        own.set_cache_clears(Clears::of_model(models[0], 7));
        said.update(&own, &models);
        let read = cbor::from_slice::<Advert>(&encode(&Advert::of(&own, said.adverts)), FACTS_BYTES_MAX).unwrap();
        assert_eq!(read.cache_clears(), Clears::of_model(models[0], 7));
        assert_eq!(Vec::from_iter(read.models.each.values().map(|it| it.progress.is_changing_device)), [true, false]);
    }
}
