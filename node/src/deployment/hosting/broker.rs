//! Divides the node's memory among its models. Their total stays within the node's budget, even if their shares in the
//! log add up to more.
//!
//! Each hosted model has a [`Lease`]. A lease grows only into unleased memory, by the full amount or not at all, and
//! shrinks only after its model has freed the memory. Shrinking never waits for another model or node, so models that
//! swap their shares cannot deadlock. [`Leases`] is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_model::serve::device_name::Device;
use coel_placement::budget::Limits;
use coel_store::ModelId;
use tokio::sync::watch;

use super::budget;
use super::gpu_faults::{GpuFaults, Rejection};
use super::loans::Loans;

/// The bytes of each lease. They add up to more than the budget only after the loss of a GPU has lowered it, until
/// the models have stopped.
#[derive(Debug, Default)]
pub(super) struct Leases {
    budget_bytes: u64,
    held: BTreeMap<u64, u64>,
    next_id: u64,
}

impl Leases {
    fn open(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn bytes(&self, id: u64) -> u64 {
        self.held.get(&id).copied().unwrap_or(0)
    }

    fn free_bytes(&self) -> u64 {
        self.budget_bytes.saturating_sub(self.held.values().sum())
    }

    /// Raises the lease to `bytes` if enough memory is free. Returns whether the lease is now at least `bytes`.
    fn grow(&mut self, id: u64, bytes: u64) -> bool {
        let free = self.free_bytes();
        let missing = bytes.saturating_sub(self.bytes(id));
        let fits = missing <= free;
        if fits && missing > 0 {
            self.held.insert(id, bytes);
        }
        fits
    }

    /// Lowers the lease to `bytes`. Returns whether that freed any memory.
    fn shrink(&mut self, id: u64, bytes: u64) -> bool {
        let frees = bytes < self.bytes(id);
        if bytes == 0 {
            self.held.remove(&id);
        } else if frees {
            self.held.insert(id, bytes);
        }
        frees
    }
}

/// A node's devices. They change only when a GPU fails under `--device auto`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Devices {
    /// The whole budget of each device.
    pub limits: Vec<Limits>,
    pub faults: GpuFaults,
    /// The GPUs that `auto` has skipped from the start although they should work, each with the reason.
    pub unusable: Vec<(Device, String)>,
    /// The discrete GPU whose free memory the first limits were derived from.
    pub measured_gpu: Option<Device>,
    /// The GPU memory that the draft model has given back. The limits include it.
    pub returned_bytes: u64,
}

/// How hosting has gone since the node started.
#[derive(Debug, Default)]
struct Outcomes {
    /// Whether the node has made any offer.
    has_offered: bool,
    /// The models that the node cannot run with its whole budget.
    failed: BTreeSet<ModelId>,
}

/// The memory of a node. Cloning is cheap, and all clones share the state.
#[derive(Debug, Clone)]
pub struct Broker {
    devices: Arc<watch::Sender<Devices>>,
    outcomes: Arc<watch::Sender<Outcomes>>,
    /// Subscribers are notified only when memory is freed.
    leases: Arc<watch::Sender<Leases>>,
    loans: Loans,
}

impl Broker {
    /// `devices` has the limits of each device from before any model was loaded.
    ///
    /// # Panics
    /// If there is no device.
    pub fn new(devices: Vec<Limits>) -> Self {
        Self::with(Devices { limits: devices, ..Devices::default() })
    }

    pub(crate) fn with(devices: Devices) -> Self {
        let (outcomes, leases, loans) = Default::default();
        let broker = Self { devices: Arc::new(watch::Sender::new(devices)), outcomes, leases, loans };
        broker.leases.send_replace(Leases { budget_bytes: broker.limits().memory_bytes, ..Leases::default() });
        broker
    }

    /// The node's whole budget.
    pub fn limits(&self) -> Limits {
        self.devices.borrow().limits.iter().copied().reduce(budget::sum).expect("a node has a device")
    }

    pub(crate) fn loans(&self) -> &Loans {
        &self.loans
    }

    pub(crate) fn devices(&self) -> Devices {
        self.devices.borrow().clone()
    }

    /// Resolves once the GPUs that `model` must avoid differ from those in `known`, or the draft model has returned
    /// more than `returned_bytes`.
    pub(super) async fn until_other_gpus(&self, model: Option<ModelId>, known: &GpuFaults, returned_bytes: u64) {
        let avoided = |faults: &GpuFaults| [model, None].map(|scope| faults.avoided(scope));
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .devices
            .subscribe()
            .wait_for(|now| avoided(&now.faults) != avoided(known) || now.returned_bytes > returned_bytes)
            .await;
    }

    /// Records a failed GPU. If it is lost, the `next` device's limits become the node's budget.
    pub(super) fn reject(&self, rejection: Rejection, next: Option<Limits>) {
        self.devices.send_if_modified(|devices| {
            let is_new = devices.faults.reject(rejection);
            if let Some(next) = next
                && is_new
            {
                devices.limits = vec![next];
                devices.measured_gpu = None;
                devices.returned_bytes = 0;
                self.leases.send_modify(|leases| leases.budget_bytes = next.memory_bytes);
            }
            is_new
        });
    }

    /// Adds the `bytes` that the draft model has freed on `device` to the budget. Returns whether that changed it.
    pub(crate) fn return_draft_memory(&self, device: Device, bytes: u64) -> bool {
        self.devices.send_if_modified(|devices| {
            let before = devices.limits[0];
            if devices.measured_gpu != Some(device) || before.vram_bytes.is_none() {
                return false;
            }
            devices.limits[0] = budget::with_more_vram(before, bytes);
            devices.returned_bytes += bytes;
            self.leases.send_modify(|leases| leases.budget_bytes += bytes);
            true
        })
    }

    /// See [`GpuFaults::blame_weights`].
    pub(super) fn blame_weights(&self, model: ModelId) -> bool {
        self.devices.send_if_modified(|devices| devices.faults.blame_weights(model))
    }

    /// Records that the node has offered `bytes` to `model`.
    pub(super) fn note_offer(&self, model: ModelId, bytes: u64) {
        self.outcomes.send_modify(|Outcomes { has_offered, failed }| {
            *has_offered = true;
            if bytes > 0 {
                failed.remove(&model);
            }
        });
    }

    /// Records that the node cannot run `model`, and returns whether the node should exit. The node exits only if all
    /// `registered` models have failed. Once it has made an offer, it exits only for a device fault, which needs a new
    /// process.
    pub(super) fn note_failure(&self, model: ModelId, is_device_fault: bool, registered: &BTreeSet<ModelId>) -> bool {
        self.outcomes.send_modify(|outcomes| _ = outcomes.failed.insert(model));
        let Outcomes { has_offered, failed } = &*self.outcomes.borrow();
        registered.is_subset(failed) && (is_device_fault || !has_offered)
    }

    /// Opens an empty lease.
    pub fn lease(&self) -> Lease {
        let mut id = 0;
        self.leases.send_if_modified(|leases| {
            id = leases.open();
            false
        });
        Lease { id, leases: self.leases.clone(), loans: self.loans.clone() }
    }
}

/// The memory that one model may use. Dropping the lease returns that memory to the broker.
#[derive(Debug)]
pub struct Lease {
    pub(super) id: u64,
    leases: Arc<watch::Sender<Leases>>,
    loans: Loans,
}

impl Lease {
    pub fn bytes(&self) -> u64 {
        self.leases.borrow().bytes(self.id)
    }

    /// Raises the lease to `bytes` if other models have left enough memory. Returns whether the lease is now at least
    /// `bytes`.
    pub fn grow(&self, bytes: u64) -> bool {
        let mut is_enough = false;
        self.leases.send_if_modified(|leases| {
            is_enough = leases.grow(self.id, bytes);
            false
        });
        is_enough
    }

    /// Lowers the lease to `bytes`. The memory above that must already be freed.
    pub fn shrink(&self, bytes: u64) {
        self.leases.send_if_modified(|leases| leases.shrink(self.id, bytes));
    }

    /// The node's memory that no model has leased.
    pub fn unleased_bytes(&self) -> u64 {
        self.leases.borrow().free_bytes()
    }

    /// Notifies when some lease returns memory.
    pub(super) fn changes(&self) -> watch::Receiver<Leases> {
        self.leases.subscribe()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.loans.change(|accounts| _ = accounts.models.remove(&self.id));
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use coel_store::Bounds;
    use proptest::prelude::*;

    use super::*;

    const BUDGET: u64 = 100;
    const MODELS: usize = 4;

    /// A model that follows its share as hosting does, one step at a time.
    #[derive(Debug, Clone, Copy)]
    struct Model {
        id: u64,
        share: u64,
        used: u64,
    }

    impl Model {
        fn step(&mut self, leases: &mut Leases) {
            let frees = self.used > self.share;
            if frees || (!leases.shrink(self.id, self.share) && leases.grow(self.id, self.share)) {
                self.used = self.share;
            }
        }
    }

    proptest! {
        #[test]
        fn leases_stay_within_the_budget_and_converge_to_feasible_shares(
            steps in proptest::collection::vec((0..MODELS, proptest::option::of(0..2 * BUDGET)), 0..80),
            mut cuts in proptest::array::uniform4(0..=BUDGET),
            first in 0..MODELS,
        ) {
            let mut leases = Leases { budget_bytes: BUDGET, ..Leases::default() };
            let mut models = [(); MODELS].map(|()| Model { id: leases.open(), share: 0, used: 0 });
            for (index, share) in steps {
                match share {
                    Some(share) => models[index].share = share,
                    None => models[index].step(&mut leases),
                }
                prop_assert!(models.iter().all(|model| model.used <= leases.bytes(model.id)));
                prop_assert!(models.iter().map(|model| leases.bytes(model.id)).sum::<u64>() <= BUDGET);
            }
            cuts.sort_unstable();
            for (index, model) in models.iter_mut().enumerate() {
                model.share = cuts[index] - index.checked_sub(1).map_or(0, |before| cuts[before]);
            }
            // Three rounds: free the memory, shrink the leases, and grow the others.
            for turn in first..first + 3 * MODELS {
                models[turn % MODELS].step(&mut leases);
            }
            prop_assert!(models.iter().all(|model| model.used == model.share && leases.bytes(model.id) == model.share));
        }
    }

    #[test]
    fn a_lease_grows_once_another_has_returned_enough() {
        let half = Limits {
            memory_bytes: BUDGET / 2,
            vram_bytes: None,
            offload_bytes: None,
            disk_bytes: None,
            kv_tokens: 16,
            kv: Default::default(),
            experts: Bounds::AUTO,
            trunk: Bounds::AUTO,
        };
        let broker = Broker::new(vec![half; 2]);
        let (large, small) = (broker.lease(), broker.lease());
        assert!(large.grow(80) && small.grow(20));
        let freed = small.changes();
        assert!(!small.grow(80) && large.grow(20));
        assert_eq!((large.bytes(), small.bytes(), freed.has_changed().unwrap()), (80, 20, false));
        large.shrink(21);
        assert_eq!((freed.has_changed().unwrap(), small.grow(80), small.bytes()), (true, false, 20));
        drop(large);
        assert!(small.grow(BUDGET) && !small.grow(BUDGET + 1));

        let (device, model, fault) = (Device::Cuda(0), ModelId([1; 32]), super::super::gpu_faults::GpuFault::Lost);
        broker.reject(Rejection { device, model, fault, why: String::new() }, Some(half));
        let next = broker.lease();
        assert_eq!((broker.limits(), next.unleased_bytes()), (half, 0), "a lost GPU takes its memory with it");
        drop(small);
        assert_eq!(next.unleased_bytes(), BUDGET / 2);
    }

    #[test]
    fn a_node_exits_only_if_it_can_run_no_model() {
        let broker = Broker {
            devices: Arc::default(),
            outcomes: Arc::default(),
            leases: Arc::default(),
            loans: Loans::default(),
        };
        let (one, other) = (ModelId([1; 32]), ModelId([2; 32]));
        let both = BTreeSet::from([one, other]);
        assert!(!broker.note_failure(one, false, &both) && broker.note_failure(other, false, &both));
        broker.note_offer(one, BUDGET);
        assert!(!broker.note_failure(other, true, &both));
        assert!(!broker.note_failure(one, false, &both), "a running node keeps its vote");
        assert!(broker.note_failure(one, true, &both));
    }

    #[test]
    fn a_draft_model_that_leaves_the_gpu_frees_its_share() {
        let limits = Limits {
            memory_bytes: 70,
            vram_bytes: Some(40),
            offload_bytes: Some(30),
            disk_bytes: None,
            kv_tokens: 16,
            kv: Default::default(),
            experts: Bounds::AUTO,
            trunk: Bounds::AUTO,
        };
        let broker =
            Broker::with(Devices { limits: vec![limits], measured_gpu: Some(Device::Cuda(0)), ..Devices::default() });
        let faults = GpuFaults::default();
        let restarts =
            |known| futures::FutureExt::now_or_never(broker.until_other_gpus(None, &faults, known)).is_some();
        assert!(!broker.return_draft_memory(Device::Cuda(1), 10) && !restarts(0) && !broker.lease().grow(80));
        assert!(broker.return_draft_memory(Device::Cuda(0), 10) && restarts(0) && !restarts(10));
        assert_eq!(broker.limits(), Limits { memory_bytes: 80, vram_bytes: Some(50), ..limits });
        assert!(broker.lease().grow(80));
    }
}
