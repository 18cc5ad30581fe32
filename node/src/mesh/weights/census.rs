//! Tracks the contents of every member's disk, and derives the replication [plan](crate::catalog::inventory::replicas).
//!
//! The data comes from adverts, so no peer is queried. Each member's last advert is saved to a file, so that the disk
//! of a machine that is switched off still counts after this node restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_gossip::membership::overlay::FULL_MAX;
use coel_os::process::trim_heap;
use coel_placement::Liveness;
use coel_store::{BlobId, Bounds, EncoderEntry, Holdings, MeshId, ModelId, NodeId, cbor, replace_file};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use crate::catalog::encoders::census_id;
use crate::catalog::inventory::replicas::{Contents, DiskFacts, MemberDisk, ReplicationPlan, Stored, Worth, plan};
use crate::mesh::advert::ModelAdvert;
use crate::mesh::{MeshView, now_ms};
use crate::util::scale;

const FILE: &str = "disks.cbor";
/// Enough for the longest adverts of a thousand members.
const FILE_BYTES_MAX: usize = 64 << 20;
/// Time for which an absent member's disk still counts: longer than a vacation.
const ABSENCE_MAX_MS: u64 = 30 * 24 * 3600 * 1000;
/// Minimum interval between background replans.
const REPLAN_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot of the mesh's disks.
#[derive(Default)]
pub(crate) struct Census {
    pub facts: DiskFacts,
    pub plan: ReplicationPlan,
    remembered: BTreeMap<NodeId, Remembered>,
}

impl Census {
    /// Whether deleting this node's blob would leave fewer copies than are wanted.
    pub fn is_replica(&self, id: &BlobId) -> bool {
        self.plan.worth.get(id) == Some(&Worth::Replica)
    }

    /// The live members that have an encoder's weights, including this node.
    pub fn holders(&self, entry: &EncoderEntry) -> BTreeSet<NodeId> {
        let has = |disk: &MemberDisk| disk.is_up && disk.models.get(&census_id(entry)) == Some(&Contents::Everything);
        self.facts.disks.iter().filter(|(_, disk)| has(disk)).map(|(node, _)| *node).collect()
    }
}

/// A member's last advertised disk contents.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Remembered {
    models: BTreeMap<ModelId, Contents>,
    absent_since_ms: Option<u64>,
    /// The name of each ladder's lowest rung when `models` was advertised. If the lowest rung has changed since, the
    /// model's entry is stale, because it refers to different blobs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    lowest_rungs: BTreeMap<ModelId, String>,
}

impl Remembered {
    /// Records whether the member is up, and returns whether its disk counts.
    fn observe(&mut self, is_up: bool, now_ms: u64) -> bool {
        if is_up {
            self.absent_since_ms = None;
            return true;
        }
        let since_ms = *self.absent_since_ms.get_or_insert(now_ms);
        now_ms.saturating_sub(since_ms) < ABSENCE_MAX_MS
    }
}

/// The blobs of `model` that a member advertises. `None` until it has taken its inventory.
fn contents(model: ModelId, advert: &ModelAdvert) -> Option<Contents> {
    if advert.offer.has_all_of(model) {
        return Some(Contents::Everything);
    }
    let lost = advert.disk.as_ref().and_then(|disk| disk.lost.clone());
    match advert.offer.holds.as_ref().filter(|holds| holds.model() == model) {
        Some(holds) => Some(Contents::Listed { holds: holds.clone(), lost }),
        None => advert.disk.as_ref().map(|_| Contents::Unlisted),
    }
}

impl MeshView {
    /// The current census of all models. It is replanned only if something has changed.
    pub(crate) fn census(&self) -> Arc<Census> {
        let (latest, updated) = self.census_changes();
        let Some(updated) = updated else { return latest };
        let census = Arc::new(Census { plan: plan(&updated.facts, self.node()), ..updated });
        // Readers must not wait for the plan, so it is made outside the lock.
        let is_published = self.heard().census().send_if_modified(|known| {
            let is_still_latest = Arc::ptr_eq(known, &latest);
            if is_still_latest {
                known.clone_from(&census);
            }
            is_still_latest
        });
        // If another thread has published a census meanwhile, start over from that one.
        if is_published { census } else { self.census() }
    }

    /// Like [`Self::census`], but a large replan runs on a blocking thread.
    pub(crate) async fn take_census(&self) -> Arc<Census> {
        let (latest, updated) = self.census_changes();
        let view = self.clone();
        if updated.is_some() { scale::run(view.total_experts(), move || view.census()).await } else { latest }
    }

    /// Returns the latest census. If its inputs have changed, also returns an updated census, whose plan has yet to be
    /// computed.
    fn census_changes(&self) -> (Arc<Census>, Option<Census>) {
        let latest = self.heard().census().borrow().clone();
        let mut remembered = latest.remembered.clone();
        let facts = self.disk_facts(&latest.facts, &mut remembered);
        let has_changed = facts != latest.facts || remembered != latest.remembered;
        (latest, has_changed.then(|| Census { facts, plan: ReplicationPlan::default(), remembered }))
    }

    pub(crate) fn watch_census(&self) -> watch::Receiver<Arc<Census>> {
        self.heard().census().subscribe()
    }

    fn disk_facts(&self, before: &DiskFacts, remembered: &mut BTreeMap<NodeId, Remembered>) -> DiskFacts {
        let state = self.mesh();
        // Each encoder counts as a model of one part. Its manifest is reused, because manifests are compared by address.
        let encoders = BTreeMap::from_iter(state.encoders().map(|(_, entry)| {
            let id = census_id(entry);
            let known = before.models.iter().find(|it| it.id == id).cloned();
            (id, known.unwrap_or_else(|| Stored { id, manifest: entry.manifest().into(), bounds: Bounds::AUTO }))
        }));
        let adverts: Vec<_> = state.models.keys().map(|&id| (id, self.adverts(Some(id)))).collect();
        remembered.retain(|node, _| state.members.contains_key(node));
        let ladders = state.models.iter().filter_map(|(id, record)| Some((*id, record.details.ladder.as_ref()?)));
        let lowest_rungs: BTreeMap<_, _> = ladders
            .filter_map(|(id, ladder)| {
                let (_, lowest_rung) = ladder.iter().next()?;
                Some((id, lowest_rung.name.clone()))
            })
            .collect();
        let mut disks = BTreeMap::new();
        for (&node, _) in state.members.iter().filter(|(_, member)| !member.leaving) {
            let known = remembered.entry(node).or_default();
            let mut disk = MemberDisk::default();
            let mut rooms = Vec::new();
            // Forget the models that were removed, and those whose lowest rung has changed.
            known.models.retain(|id, _| {
                encoders.contains_key(id)
                    || (state.models.contains_key(id) && known.lowest_rungs.get(id) == lowest_rungs.get(id))
            });
            known.lowest_rungs.clone_from(&lowest_rungs);
            for (id, adverts) in &adverts {
                let Some((liveness, Some(advert))) = adverts.get(&node) else { continue };
                known.models.extend(contents(*id, advert).map(|contents| (*id, contents)));
                rooms.extend(advert.disk.as_ref().map(|disk| disk.room_bytes));
                if let Some((entry, encoder_disk)) = state.record(*id).details.encoder().zip(advert.encoder_disk) {
                    let Stored { id: encoder_id, manifest, .. } = &encoders[&census_id(entry)];
                    let nothing = Holdings::of(*encoder_id, manifest, |_| false)
                        .map(|holds| Contents::Listed { holds, lost: None });
                    let contents =
                        if encoder_disk.held == Some(entry.weights.id) { Some(Contents::Everything) } else { nothing };
                    known.models.extend(contents.map(|contents| (*encoder_id, contents)));
                    rooms.push(encoder_disk.room_bytes);
                }
                disk.is_up = *liveness != Liveness::Down;
                disk.is_store_only = advert.offer.store_only;
            }
            if known.observe(disk.is_up, now_ms()) {
                disk.room_bytes = rooms.into_iter().min().unwrap_or(0);
                disk.memory_bytes = self.budget_of(node).unwrap_or(0);
                disks.insert(node, MemberDisk { models: known.models.clone(), ..disk });
            }
        }
        let stored = |&id: &ModelId| {
            Some(Stored {
                id,
                manifest: self.model_meta(id)?.manifest.clone(),
                bounds: state.record(id).precision.bounds,
            })
        };
        let mut models: Vec<_> = state.models.keys().filter_map(stored).chain(encoders.into_values()).collect();
        // The default model comes first.
        models.sort_by_key(|model| Some(model.id) != state.default);
        DiskFacts { replicas: state.settings.replicas(), models, disks }
    }
}

/// Reads the saved disk contents. A missing or damaged file costs at most an unnecessary copy.
fn read(path: &Path, mesh: MeshId) -> Option<BTreeMap<NodeId, Remembered>> {
    let bytes = std::fs::read(path).ok()?;
    let (saved_mesh, members): (MeshId, _) = cbor::from_slice(&bytes, FILE_BYTES_MAX).ok()?;
    (saved_mesh == mesh).then_some(members)
}

/// The pause after a background census. A census reads every member's advert, and a larger mesh also changes them more
/// often, so there even one that finds no change is followed by a pause, which grows with the mesh.
fn pause_after(has_replanned: bool, experts: usize, members: usize) -> Duration {
    let for_experts = if has_replanned { scale::period(REPLAN_INTERVAL, experts) } else { Duration::ZERO };
    let for_members = REPLAN_INTERVAL * (members.saturating_sub(1) / FULL_MAX) as u32;
    for_experts + for_members
}

/// Keeps the census and its file in the data folder up to date, until the node stops.
pub(crate) async fn follow(view: MeshView, data: PathBuf) {
    let path = data.join(FILE);
    let mesh = view.log().mesh_id();
    let mut changes = view.changes();
    let file = path.clone();
    let mut saved = run_blocking(move || read(&file, mesh)).await.unwrap_or_default();
    let mut seen = Arc::new(Census { remembered: saved.clone(), ..Census::default() });
    view.heard().census().send_replace(seen.clone());
    loop {
        let before = seen;
        seen = view.take_census().await;
        let has_replanned = !Arc::ptr_eq(&before, &seen);
        drop(before);
        if has_replanned {
            let mut others = seen.remembered.clone();
            others.retain(|node, known| *node != view.node() && !known.models.is_empty());
            if others != saved {
                let file = path.clone();
                let bytes = cbor::to_vec(&(mesh, &others)).expect("it is plain data");
                match run_blocking(move || replace_file(&file, &bytes)).await {
                    Ok(()) => saved = others,
                    Err(error) => debug!(%error, "cannot save the other members' disk inventories"),
                }
            }
            if view.total_experts() > scale::FEW_EXPERTS {
                run_blocking(trim_heap).await;
            }
        }
        changes.end_reaction();
        let pause = pause_after(has_replanned, view.total_experts(), view.mesh().members.len());
        if !pause.is_zero() {
            sleep(pause).await;
        }
        if !changes.changed_ignoring_measurements().await {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_mesh_pauses_after_an_unchanged_census() {
        let pauses_s =
            |has_replanned| [2, 16, 17, 64].map(|members| pause_after(has_replanned, 144, members).as_secs());
        assert_eq!(pauses_s(false), [0, 0, 1, 3]);
        assert_eq!(pauses_s(true), [1, 1, 2, 4]);
    }

    #[test]
    fn a_disk_counts_until_its_member_has_been_absent_for_a_month() {
        let mut known = Remembered::default();
        let days = [(false, 0), (false, 29), (false, 31), (true, 32), (false, 70)];
        assert_eq!(days.map(|(is_up, day)| known.observe(is_up, day * 86_400_000)), [true, true, false, true, true]);
    }
}
