//! The oracle for "if some layout of the live members' memory and stored weights can serve a request, it is served".
//!
//! It knows the sizes of the model's parts and the true state of the disks, and calls no planner.

use std::ops::Range;

use coel_node::deployment::hosting::machine::Role;
use coel_store::{ModelId, Precision, Slices, Split};

use super::catalog::{self, LAYERS};
use super::checks::Hardware;
use super::{Driver, Run};

/// Whether a machine's memory holds `layers` at the lowest precision, with all their experts or with a cache for them.
fn has_memory(id: ModelId, machine: &Hardware, layers: Range<usize>) -> bool {
    let sizes = catalog::facts(id).sizes.of_range(layers);
    let cache_bytes = 4 * sizes.largest_expert_bytes(Precision::Q4);
    let exchange_bytes = 2 * sizes.largest_expert_bytes(Precision::Exact);
    let expert_bytes = cache_bytes.min(sizes.experts_bytes(Precision::Q4) + exchange_bytes);
    machine.budget > sizes.fixed_bytes(4096, Precision::Q4) + expert_bytes
}

/// Whether a machine can load `layers` at the lowest precision without a download.
fn has_weights(id: ModelId, machine: &Hardware, layers: Range<usize>) -> bool {
    let facts = catalog::facts(id);
    let role = Role::Stage(layers.clone());
    let trunk = facts.manifest.trunk.iter().filter(|part| role.needs(facts.sizes.spec(), &part.name));
    let experts = facts.manifest.experts.iter().filter(|(expert, _)| layers.contains(&expert.layer.into()));
    let is_stored = |part: &Slices| {
        let is_sliced = part.base.as_ref().is_some_and(|base| machine.disk.is_valid(&base.id));
        let can_slice = machine.disk.capacity_bytes.is_none() && machine.disk.kept(id, part).is_some();
        is_sliced || can_slice
    };
    trunk.map(|part| &part.slices).chain(experts.map(|(_, part)| part)).all(is_stored)
}

/// Whether the layers from `start` on can be divided among `machines`, so that each `runs` at most one range.
fn has_chain(start: usize, machines: &[&Hardware], runs: &dyn Fn(&Hardware, Range<usize>) -> bool) -> bool {
    let layers = usize::from(LAYERS);
    let continues_on = |index: usize| {
        let others = [&machines[..index], &machines[index + 1..]].concat();
        (start + 1..=layers).any(|end| runs(machines[index], start..end) && has_chain(end, &others, runs))
    };
    start == layers || (0..machines.len()).any(continues_on)
}

impl Run {
    fn has_layout(&self, nodes: &[Driver], runs: impl Fn(&Hardware, Range<usize>) -> bool) -> bool {
        let truth = self.scene.truth();
        let machines = Vec::from_iter(nodes.iter().map(|node| &truth.machines[node.machine()]));
        match truth.latest.settings.split {
            Split::Experts => machines.iter().any(|machine| runs(machine, 0..LAYERS.into())),
            _ => has_chain(0, &machines, &runs),
        }
    }

    /// Whether these nodes can serve the model from what each has on its own disk.
    pub fn can_serve_from_disks(&self, id: ModelId, nodes: &[Driver]) -> bool {
        self.has_layout(nodes, |machine, layers| {
            has_memory(id, machine, layers.clone()) && has_weights(id, machine, layers)
        })
    }

    /// Whether these nodes can serve the model once those with ample disk space have fetched parts from the others.
    pub fn can_serve_after_downloads(&self, id: ModelId, nodes: &[Driver]) -> bool {
        let is_kept = |part| nodes.iter().any(|node| node.disk(|disk| disk.kept(id, part).is_some()));
        catalog::parts(id).all(is_kept)
            && self.has_layout(nodes, |machine, layers| {
                machine.disk.capacity_bytes.is_none() && has_memory(id, machine, layers)
            })
    }
}
