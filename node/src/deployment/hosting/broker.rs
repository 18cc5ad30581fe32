//! Divides the node's memory among its models, so that the budget holds whatever the log says.
//!
//! Each hosted model has a [`Lease`]. It grows only into bytes that no other lease has, all at once or not at all, and it shrinks
//! only after the model has freed the memory. Shrinking waits for no other model and no other node, so models that swap their
//! shares cannot deadlock. [`Leases`] is pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

use super::budget;
use crate::config::Limits;

/// The bytes of each lease. They never add up to more than the budget.
#[derive(Debug, Default)]
struct Leases {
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

    /// Raises the lease to `bytes` if they are free. Returns whether it has at least that many now.
    fn grow(&mut self, id: u64, bytes: u64) -> bool {
        let free = self.budget_bytes - self.held.values().sum::<u64>();
        let missing = bytes.saturating_sub(self.bytes(id));
        if (1..=free).contains(&missing) {
            self.held.insert(id, bytes);
        }
        missing <= free
    }

    /// Lowers the lease to `bytes`. Returns whether that freed any.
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

/// The memory of a node. Cloning is cheap; all clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct Broker {
    devices: Arc<[Limits]>,
    /// Subscribers hear only of freed memory.
    leases: Arc<watch::Sender<Leases>>,
}

impl Broker {
    /// `devices` has the limits of each device from before any model was loaded.
    ///
    /// # Panics
    /// If there is no device.
    pub fn new(devices: Vec<Limits>) -> Self {
        let broker = Self { devices: devices.into(), leases: Arc::default() };
        broker.leases.send_replace(Leases { budget_bytes: broker.limits().memory_bytes, ..Leases::default() });
        broker
    }

    /// The node's whole budget.
    pub fn limits(&self) -> Limits {
        self.devices.iter().copied().reduce(budget::sum).expect("a node has a device")
    }

    /// The whole budget of one device.
    pub(super) fn device(&self, index: u8) -> Option<Limits> {
        self.devices.get(usize::from(index)).copied()
    }

    /// A lease of no bytes.
    pub(super) fn lease(&self) -> Lease {
        let mut id = 0;
        self.leases.send_if_modified(|leases| {
            id = leases.open();
            false
        });
        Lease { id, leases: self.leases.clone() }
    }
}

/// The memory that one model may use. Dropping it returns all of it.
#[derive(Debug)]
pub(super) struct Lease {
    id: u64,
    leases: Arc<watch::Sender<Leases>>,
}

impl Lease {
    pub fn bytes(&self) -> u64 {
        self.leases.borrow().bytes(self.id)
    }

    /// Raises the lease to `bytes` if other models have left that much. Returns whether it has at least that many now.
    pub fn grow(&self, bytes: u64) -> bool {
        let mut has = false;
        self.leases.send_if_modified(|leases| {
            has = leases.grow(self.id, bytes);
            false
        });
        has
    }

    /// Returns what exceeds `bytes`. That memory must be free already.
    pub fn shrink(&self, bytes: u64) {
        self.leases.send_if_modified(|leases| leases.shrink(self.id, bytes));
    }

    /// Waits until some lease returns memory after this call.
    pub fn freed(&self) -> impl Future<Output = ()> + use<> {
        let (leases, mut changes) = (self.leases.clone(), self.leases.subscribe());
        async move {
            let _ = changes.changed().await;
            // The sender lives as long as the wait, so only a change ends it.
            drop(leases);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use coel_store::Bounds;
    use futures::FutureExt;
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
        fn the_budget_holds_under_any_shares_and_those_that_fit_are_reached(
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
            // One round to free memory, one to return it, and one to take it.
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
        let mut freed = Box::pin(small.freed());
        assert!(!small.grow(80) && large.grow(20));
        assert_eq!((large.bytes(), small.bytes(), freed.as_mut().now_or_never()), (80, 20, None));
        large.shrink(21);
        assert_eq!((freed.now_or_never(), small.grow(80), small.bytes()), (Some(()), false, 20));
        drop(large);
        assert!(small.grow(BUDGET) && !small.grow(BUDGET + 1));
    }
}
