//! Computes the parts that each node is assigned and holds, whether or not the model is split by layers.

use std::collections::{BTreeMap, BTreeSet};

use coel_base::system::run_blocking;
use coel_store::{Deployment, NodeId, Precision, Stage};
use coel_weights::config::ModelSpec;

use super::stock::Stock;
use crate::catalog::inventory::copies::Holders;
use crate::catalog::inventory::layouts::Layouts;
use crate::catalog::inventory::replicas::Contents;
use crate::catalog::inventory::share::DiskShare;
use crate::deployment::adapters::AdapterBlobs;

/// The model's deployment, as `coel weights` needs it. An encoder's is empty.
#[derive(Clone, Default)]
pub(super) struct Shares {
    deployment: Deployment,
    /// `None` on a stopped node that cannot read the model's configuration.
    spec: Option<ModelSpec>,
    /// The members that are known to be too small for the whole trunk.
    too_small: BTreeSet<NodeId>,
}

impl Shares {
    /// Reads the deployment of `stock`'s model. A stopped node uses `logged`, the deployment in its log.
    pub async fn of(stock: &Stock, logged: Deployment) -> Self {
        let Some(running) = &stock.running else {
            let config = stock.manifest.file("config.json").cloned();
            let blobs = stock.blobs.clone();
            let spec = run_blocking(move || ModelSpec::from_bytes(&blobs.read_verified(&config?).ok()?).ok());
            return Self { deployment: logged, spec: spec.await, too_small: BTreeSet::new() };
        };
        Self {
            deployment: running.view.mesh().deployment(stock.model).clone(),
            spec: running.meta.as_ref().map(|meta| meta.sizes.spec().clone()),
            too_small: running.model.too_small_for_trunk(),
        }
    }

    /// This node's assignment, including its part of a pending layout.
    pub fn own(&self, stock: &Stock) -> DiskShare {
        let assigned = stock.assigned();
        let stores_only = stock.running.as_ref().is_some_and(|running| running.model.offer().get().store_only);
        match stock.node {
            Some(node) if !stores_only => self.assigned(stock, node, assigned.trunk),
            _ => DiskShare::whole(&stock.manifest, &assigned),
        }
    }

    /// The assignment of `node`. `whole` is its trunk precision if it runs all layers.
    pub fn assigned(&self, stock: &Stock, node: NodeId, whole: Precision) -> DiskShare {
        let may_run_all = !self.too_small.contains(&node) && !stock.is_encoder();
        self.layouts(stock).assigned_to(node, may_run_all.then_some(whole).as_slice())
    }

    /// The parts that this node must keep: those assigned to it and those it has loaded.
    pub fn needed(&self, stock: &Stock) -> DiskShare {
        let mut share = self.own(stock);
        share.add_experts(stock.serves());
        if let Some(running) = &stock.running
            && !stock.is_encoder()
        {
            for (_, loaded) in running.loaded.stages() {
                let layers = loaded.engine.layers();
                let stage = Stage::new(layers.start as u16..layers.end as u16, loaded.trunk);
                self.layouts(stock).add_stage(&mut share, &stage);
            }
        }
        share
    }

    /// The blobs of adapters, which every node keeps. Reads files.
    pub fn adapters(&self, stock: &Stock) -> AdapterBlobs {
        AdapterBlobs::of(
            &stock.blobs,
            &self.deployment,
            stock.running.as_ref().map(|running| running.loaded.adapters()),
        )
    }

    /// The other members' copies.
    pub fn holders<'a>(&self, stock: &'a Stock) -> Holders<'a> {
        let mut stages = BTreeMap::new();
        if let Some(spec) = &self.spec {
            for (slot, running) in &self.deployment.running {
                let share = stages.entry(slot.node).or_insert_with(|| DiskShare::files(&stock.manifest));
                share.add_stage(&stock.manifest, spec, &running.stage);
            }
        }
        let census = match &stock.running {
            Some(running) if !stock.is_encoder() => running.view.census(),
            _ => Default::default(),
        };
        let lost = census.facts.disks.iter().filter_map(|(node, disk)| match disk.models.get(&stock.model)? {
            Contents::Listed { lost, .. } => Some((*node, lost.clone()?)),
            Contents::Everything | Contents::Unlisted => None,
        });
        Holders { copies: stock.copies(), stages: self.deployment.is_staged().then_some(stages), lost: lost.collect() }
    }

    fn layouts<'a>(&'a self, stock: &'a Stock) -> Layouts<'a> {
        let spec = self.spec.as_ref();
        let placement = stock.placement();
        Layouts { manifest: &stock.manifest, spec, placement, deployment: &self.deployment }
    }
}
