//! A thread pool whose caller takes part in the work, and which combines results in a fixed order.

use std::{collections::BTreeMap, sync::Mutex};

use coel_os::priority;
use coel_os::sync::lock;
use rayon::{ThreadPool, ThreadPoolBuildError, ThreadPoolBuilder};

/// The calling thread and its helpers.
pub struct Threads(Option<ThreadPool>);

impl Threads {
    /// The calling thread alone.
    pub(crate) const SERIAL: &Self = &Self(None);

    pub fn new(count: usize) -> Result<Self, ThreadPoolBuildError> {
        let helpers = count.saturating_sub(1);
        let builder = ThreadPoolBuilder::new().num_threads(helpers).thread_name(|index| format!("coel-train-{index}"));
        let nice = priority::current();
        let builder = builder.start_handler(move |_| priority::lower_to(nice));
        Ok(Self((helpers > 0).then(|| builder.build()).transpose()?))
    }

    pub(crate) fn count(&self) -> usize {
        1 + self.0.as_ref().map_or(0, ThreadPool::current_num_threads)
    }

    /// Calls `task` for every item. Each free thread takes the next one.
    pub fn each<T>(&self, items: impl Iterator<Item = T> + Send, task: impl Fn(T) + Sync) {
        let (_, items_max) = items.size_hint();
        let helpers = items_max.unwrap_or(usize::MAX).min(self.count()).saturating_sub(1);
        let pool = match &self.0 {
            Some(pool) if helpers > 0 => pool,
            _ => return items.for_each(task),
        };
        let items = Mutex::new(items);
        let next = || lock(&items).next();
        let work = || std::iter::from_fn(next).for_each(&task);
        pool.in_place_scope(|scope| {
            (0..helpers).for_each(|_| scope.spawn(|_| work()));
            work();
        });
    }

    /// Like [`each`](Self::each), and passes the results to `combine` in the order of the items, so that sums are
    /// reproducible.
    pub(crate) fn in_order<T, R: Send>(
        &self,
        items: impl Iterator<Item = T> + Send,
        task: impl Fn(T) -> R + Sync,
        combine: impl FnMut(usize, R) + Send,
    ) {
        // The index to combine next, and the results that finished ahead of it.
        let state = Mutex::new((0, BTreeMap::new(), combine));
        self.each(items.enumerate(), |(index, item)| {
            let result = task(item);
            let (next, waiting, combine) = &mut *lock(&state);
            waiting.insert(index, result);
            while let Some(result) = waiting.remove(next) {
                combine(*next, result);
                *next += 1;
            }
        });
    }
}
