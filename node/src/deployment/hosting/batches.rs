//! Coalesces notifications of changes to the held experts, because subscribers rescan every expert on each
//! notification. Pure.

/// The number of notifications into which one hosting action is divided.
const PER_ACTION: usize = 8;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Batches {
    /// Incremented for each batch.
    pub number: u64,
    /// The number of experts that the running action loads, drops or pages.
    pub moving: usize,
    pending: usize,
}

impl Batches {
    /// Counts one change, and returns whether it ends a batch.
    pub(super) fn add(&mut self) -> bool {
        self.pending += 1;
        self.pending * PER_ACTION >= self.moving && self.set_moving(self.moving)
    }

    /// Ends the open batch, and sets the size of the next action. Returns whether subscribers need a notification.
    pub(super) fn set_moving(&mut self, experts: usize) -> bool {
        let has_changed = std::mem::take(&mut self.pending) > 0;
        self.number += u64::from(has_changed);
        std::mem::replace(&mut self.moving, experts) > 0 || has_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_of_any_size_sends_few_notifications_including_a_final_one() {
        for (experts, loaded, told) in [(0, 3, 3), (96, 96, 8), (30_720, 30_720, 8), (30_720, 5, 1)] {
            let mut batches = Batches::default();
            batches.set_moving(experts);
            (0..loaded).for_each(|_| _ = batches.add());
            batches.set_moving(0);
            assert_eq!((batches.number, batches.set_moving(0)), (told, false));
        }
    }
}
