//! A node's blob store: downloads, the inventory, the space that it offers, and disk replicas.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coel_node::catalog::inventory::parts::ModelPart;
use coel_node::catalog::inventory::replicas::plan;
use coel_node::catalog::inventory::share::DiskShare;
use coel_placement::budget::space::SpaceReading;
use coel_store::stamps::Standing;
use coel_store::{BlobEntry, Holdings, ModelId, Precision, Slices, explicit_stages};

use crate::models::hosting::loaded_parts;
use crate::models::{Bug, Driver, catalog};

pub const DISK_FULL: &str = "the disk is full";
/// The interval between two rounds of copying.
const COPY_PERIOD: Duration = Duration::from_secs(3);
/// The interval between inventories when no change is signalled.
const RECHECK: Duration = Duration::from_secs(30);

/// The part of a model's advert that describes the node's disk.
#[derive(Clone, Default, PartialEq)]
pub struct DiskAdvert {
    pub lost: Option<Holdings>,
    pub room_bytes: u64,
    pub space_bytes: Option<u64>,
    pub taken_bytes: u64,
}

impl Driver {
    /// Slices a blob, or downloads it from a peer or the cloud. An interruption leaves a partial file.
    pub async fn download(&self, model: ModelId, blob: &BlobEntry) -> Result<(), String> {
        let write = |is_whole| self.disk(|disk| disk.write(blob, is_whole)).then_some(()).ok_or(DISK_FULL);
        let (origin, is_in_cloud) = catalog::origin(model, &blob.id);
        let find_source = || {
            let (machines, mut truth) = (self.reachable(), self.scene.truth());
            let is_on_disk = [self.machine()].into_iter().chain(machines).any(|machine| {
                let disk = &mut truth.machines[machine].disk;
                [blob.id, origin].iter().any(|id| disk.has(id) && disk.hash(id))
            });
            (is_on_disk || (is_in_cloud && truth.is_cloud_up)).then_some(()).ok_or("no source has a part")
        };
        let begun = find_source().and_then(|()| write(false));
        let is_remote = !self.disk(|disk| disk.has(&origin));
        if is_remote && self.scene.truth().is_link_slow {
            self.sleep(Duration::from_secs(600)).await;
        }
        self.transfer().await;
        Ok(begun.and_then(|()| find_source()).and_then(|()| write(true))?)
    }

    /// Brings a part to this disk, and evicts other weights if it does not fit.
    pub async fn hold(&self, model: ModelId, part: &Slices, precision: Precision) -> Result<(), String> {
        for (_, blob) in catalog::nesting(model).blobs(part, precision).unwrap() {
            if !self.disk(|disk| disk.hash(&blob.id)) {
                self.evict(Some(model), None, self.disk(|disk| disk.cost_bytes(blob))).await;
                self.download(model, blob).await?;
            }
        }
        Ok(())
    }

    /// This node's part of the deployed layout, at its planned precisions.
    pub fn deployed_share(&self, model: ModelId) -> DiskShare {
        let (state, node, facts) = (self.whole(), self.log.node_id(), catalog::facts(model));
        let (deployment, mut share) = (state.deployment(model), DiskShare::default());
        let offered = self.with(model, |it| it.offering.as_ref()?.trunk).map(|trunk| (node, trunk));
        for (slot, stage) in explicit_stages(&deployment.stages, catalog::LAYERS, offered) {
            if slot.node == node {
                share.add_stage(&facts.manifest, facts.sizes.spec(), &stage);
            }
        }
        let placed = state.placement_of(model).into_iter().flat_map(|placement| placement.of(node));
        share.add_experts(placed.map(|(expert, replica)| (expert, replica.precision)));
        share
    }

    /// Updates the model's [`DiskAdvert`].
    pub fn measure_disk(&self, model: ModelId) {
        let (facts, state, members) = (catalog::facts(model), self.whole(), self.progress(model));
        let (scan, room_bytes) = self.disk(|disk| (disk.scan(model), disk.free_bytes()));
        let mut reading = SpaceReading {
            free_bytes: room_bytes,
            is_complete: scan.is_complete,
            is_changing: state.deployment(model).pending.is_some(),
            is_needed: !members.contains(&true),
            members_up: members.len(),
            precisions: state.record(model).precision.bounds,
            ..SpaceReading::default()
        };
        let mut taken_bytes = 0;
        if self.disk(|disk| disk.capacity_bytes.is_some()) {
            let deployed = self.deployed_share(model).blobs(&facts.manifest);
            let has_problem = self.with(model, |it| it.problem.is_some());
            let loaded = self.with(model, |it| Some(loaded_parts(model, it.engine.as_ref()?))).unwrap_or_default();
            let loaded = loaded.into_iter().flat_map(|(part, at)| catalog::nesting(model).blobs(part, at).unwrap());
            let served = &BTreeSet::from_iter(loaded.map(|(_, blob)| blob.id)) & &deployed;
            for blob in facts.manifest.blobs() {
                let is_here = served.contains(&blob.id) || self.disk(|disk| disk.standing(&blob.id)) != Standing::Lost;
                reading.held_bytes += blob.bytes - if is_here { 0 } else { self.disk(|disk| disk.cost_bytes(blob)) };
                if deployed.contains(&blob.id) {
                    *if is_here { &mut reading.stored_bytes } else { &mut reading.missing_bytes } += blob.bytes;
                    reading.is_failing |= has_problem && !is_here && blob.bytes > room_bytes;
                }
            }
            let [spare, once_unloaded] = [true, false].map(|keeps_assigned| self.spare_bytes(model, keeps_assigned));
            reading.free_bytes += if reading.is_failing { 0 } else { spare };
            taken_bytes = once_unloaded.saturating_sub(spare);
        }
        let is_hidden = self.scene.has(Bug::HidesAFullDisk);
        let limits = self.storage_limits(model);
        let (before, now) = self.with(model, |it| {
            it.space.observe(&facts.sizes, &limits, reading, self.now());
            let (before, space_bytes) = (it.disk.space_bytes, it.space.bytes().filter(|_| !is_hidden));
            it.disk_changes += u64::from(!Arc::ptr_eq(&it.scan, &scan) && it.scan.held != scan.held);
            it.disk = DiskAdvert { lost: scan.lost.clone(), room_bytes, space_bytes, taken_bytes };
            it.scan = scan;
            (before, space_bytes)
        });
        if before != now {
            self.note(format_args!("offers {now:?} bytes of disk to {}: {reading:?}", catalog::name(model)));
            self.scene.truth().count("space offers changed");
        }
    }

    /// Hashes changed checkpoints again, and fetches this node's share of the disk replicas.
    pub async fn keep_copies(self) {
        let (mut checked, mut done) = (self.now(), None);
        loop {
            self.sleep(COPY_PERIOD).await;
            if self.now() - checked >= RECHECK {
                checked = self.now();
                self.whole().models.keys().for_each(|model| self.take_inventory(*model));
            }
            self.disk(|disk| disk.hash_changed());
            let facts = self.disk_facts();
            if done.as_ref() == Some(&facts) {
                continue;
            }
            let mut shares = plan(&facts, self.log.node_id()).models;
            shares.retain(|_, share| !share.fetch.is_empty());
            done = shares.is_empty().then_some(facts);
            for (model, share) in shares {
                let parts = ModelPart::all(&catalog::facts(model).manifest);
                for (index, slice) in share.fetch {
                    let (_, blob) = parts[index].blobs.iter().find(|it| it.0 == slice).expect("the part has it");
                    if self.disk(|disk| disk.has(&blob.id)) {
                        continue;
                    }
                    if !self.whole().models.contains_key(&model) || self.download(model, blob).await.is_err() {
                        break;
                    }
                    self.scene.truth().count("replica blobs copied");
                }
            }
        }
    }
}
