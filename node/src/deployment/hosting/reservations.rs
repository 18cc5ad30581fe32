//! Reserves memory for weights that are being loaded, until the engine's ledger counts them.
//!
//! A reservation either fits beside the others or was forced with [`Reservations::take_anyway`]. The caller decides
//! what fits. It must last until the load call returns, or another load could take the same memory. The engine counts
//! the weights before that, so the node's total adds a second, shorter guard instead: [`InTransit`].

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

/// The total of the reserved bytes.
#[derive(Debug, Default)]
pub struct Reservations {
    reserved: watch::Sender<u64>,
    in_transit: AtomicU64,
}

/// Releases its bytes when it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Reservation<'a> {
    from: &'a Reservations,
    bytes: u64,
}

/// Weights that are being read, and that no engine counts yet. They are counted until this is dropped.
#[must_use]
pub(super) struct InTransit<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl Reservations {
    /// Waits until `fit` accepts the total of the other reservations, and then reserves `bytes`. Returns `None` if
    /// `fit` fails even with no other reservations.
    pub async fn take(&self, bytes: u64, fit: impl Fn(u64) -> bool) -> Option<Reservation<'_>> {
        let mut changes = self.reserved.subscribe();
        loop {
            let mut only = false;
            let took = self.reserved.send_if_modified(|taken| {
                only = *taken == 0;
                let fits = fit(*taken);
                *taken += if fits { bytes } else { 0 };
                fits
            });
            if took {
                return Some(Reservation { from: self, bytes });
            }
            if only || changes.changed().await.is_err() {
                return None;
            }
        }
    }

    /// Reserves `bytes` even if they do not fit.
    pub fn take_anyway(&self, bytes: u64) -> Reservation<'_> {
        self.reserved.send_modify(|taken| *taken += bytes);
        Reservation { from: self, bytes }
    }

    /// Bytes that are reserved now.
    pub fn bytes(&self) -> u64 {
        *self.reserved.borrow()
    }

    /// Counts `bytes` of weights for the node's total. Drop the guard just before an engine takes them.
    pub(super) fn count_in_transit(&self, bytes: u64) -> InTransit<'_> {
        self.in_transit.fetch_add(bytes, Ordering::AcqRel);
        InTransit { total: &self.in_transit, bytes }
    }

    /// The bytes that can be added to the engines' ledgers without counting any twice.
    pub(super) fn uncounted_bytes(&self) -> u64 {
        self.in_transit.load(Ordering::Acquire)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.from.reserved.send_modify(|taken| *taken -= self.bytes);
    }
}

impl Drop for InTransit<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn concurrent_loads_never_exceed_the_budget() {
        const BUDGET: u64 = 100;
        let (loading, loaded, highest) = (Reservations::default(), AtomicU64::new(0), AtomicU64::new(0));
        let load = |bytes: u64| {
            let (loading, loaded, highest) = (&loading, &loaded, &highest);
            async move {
                let fits = |others: u64| loaded.load(Ordering::Relaxed) + others + bytes <= BUDGET;
                let taken = loading.take(bytes, fits).await?;
                // The engine counts the weights only after they have been read and loaded.
                highest.fetch_max(loaded.load(Ordering::Relaxed) + loading.bytes(), Ordering::Relaxed);
                tokio::task::yield_now().await;
                loaded.fetch_add(bytes, Ordering::Relaxed);
                drop(taken);
                Some(bytes)
            }
        };
        // Four at a time, as in hosting. The last load exceeds the budget.
        let each = [10, 10, 10, 10, 10, 10, 10, 10, 10, 10, 10].map(load);
        let done: Vec<_> = stream::iter(each).buffer_unordered(4).collect().await;
        assert_eq!(done.iter().flatten().sum::<u64>(), BUDGET, "only the loads that fit succeed: {done:?}");
        assert_eq!((highest.load(Ordering::Relaxed), loading.bytes()), (BUDGET, 0));
    }

    #[tokio::test]
    async fn forced_reservations_are_counted() {
        let loading = Reservations::default();
        let forced = loading.take_anyway(70);
        let waiting = loading.take(50, |others| others + 50 <= 100);
        tokio::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(forced);
        let taken = waiting.await.unwrap();
        let in_transit = loading.count_in_transit(50);
        assert_eq!((loading.bytes(), loading.uncounted_bytes()), (50, 50));
        drop(in_transit);
        assert_eq!((loading.bytes(), loading.uncounted_bytes()), (50, 0));
        drop(taken);
        let again = loading.take_anyway(70);
        assert_eq!(loading.bytes(), 70);
        drop(again);
        assert!(loading.take(101, |others| others + 101 <= 100).await.is_none());
    }
}
