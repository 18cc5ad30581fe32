//! Serializes this node's imports and tracks their progress.
//!
//! At most one import runs at a time, and its progress is visible from start to finish.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use coel_os::sync::lock;
use coel_store::ModelId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, oneshot, watch};

use super::progress::Phase;
use super::work::{Purpose, Step, Task, Work};

/// The file in which the importing node records a ladder's rungs.
pub(crate) fn rungs_path(data: &Path, model: ModelId) -> PathBuf {
    data.join(format!("model-rungs-{model}.cbor"))
}

/// The progress of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportProgress {
    /// The checkpoint's location.
    pub source: String,
    /// The current phase, optionally followed by a comma and the unit of `done` and `total`.
    pub what: String,
    pub done: u64,
    pub total: u64,
}

impl ImportProgress {
    fn of(source: String, step: &Step) -> Self {
        Self { source, what: step.what.to_string(), done: step.done, total: step.total }
    }
}

/// For example, `/models/a: cutting weights, 45 %`.
impl std::fmt::Display for ImportProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = self.what.split(',').next().unwrap_or_default();
        write!(f, "{}: {what}", self.source)?;
        match self.total {
            0 => Ok(()),
            total => write!(f, ", {} %", u128::from(self.done) * 100 / u128::from(total)),
        }
    }
}

/// The reports of work have ended while an import waited for its turn.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct BeginError(#[from] watch::error::RecvError);

/// The imports of one node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Imports(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Held by the running import.
    turn: Arc<Mutex<()>>,
    work: Work,
    /// The threads of a calibration; 0 is one per physical core.
    threads: usize,
    /// The progress that all live [`HelpGuard`]s share.
    helped: std::sync::Mutex<Weak<Help>>,
    /// Sends to the receiver from [`Imports::drain_orders`].
    drains: std::sync::Mutex<Option<mpsc::UnboundedSender<DrainOrder>>>,
}

/// An import's request to be told when the running requests of an embedding model have ended.
#[derive(Debug)]
pub(crate) struct DrainOrder {
    pub model: ModelId,
    pub done: oneshot::Sender<()>,
}

/// Progress of the parts that this node pulls for other members.
#[derive(Debug)]
struct Help {
    task: Task,
    done: AtomicU64,
    total: u64,
}

/// Marks this node as a helper of a pull for as long as the guard lives.
#[derive(Debug)]
pub(crate) struct HelpGuard(Arc<Help>);

impl HelpGuard {
    /// Adds received bytes to the progress.
    pub fn came(&self, bytes: u64) {
        let Help { task, done, total } = &*self.0;
        let done = done.fetch_add(bytes, Ordering::Relaxed) + bytes;
        task.set(&Phase::bytes("pulled by this node so far"), done.min(*total), *total);
    }
}

/// Holds the import lock until it is dropped.
#[derive(Debug)]
pub(crate) struct ImportGuard {
    task: Task,
    _turn: OwnedMutexGuard<()>,
}

impl ImportGuard {
    /// Reports the import's progress.
    pub fn set(&self, what: &Phase, done: u64, total: u64) {
        self.task.set(what, done, total);
    }
}

impl Imports {
    /// Reports the progress of imports through `work`.
    pub(crate) fn within(work: Work, threads: usize) -> Self {
        Self(Arc::new(Inner { work, threads, ..Inner::default() }))
    }

    pub(crate) fn threads(&self) -> usize {
        self.0.threads
    }

    /// Starts reporting work that the model's requests wait for.
    pub(crate) fn foreground(&self, model: ModelId) -> Task {
        self.0.work.begin(Purpose::Load(model))
    }

    /// Starts reporting work that runs while the model serves.
    pub(crate) fn background(&self, model: ModelId) -> Task {
        self.0.work.begin(Purpose::Background(model))
    }

    /// The orders of [`Self::drain`] from now on.
    pub(crate) fn drain_orders(&self) -> mpsc::UnboundedReceiver<DrainOrder> {
        let (sender, orders) = mpsc::unbounded_channel();
        *lock(&self.0.drains) = Some(sender);
        orders
    }

    /// Waits for the running requests of an embedding model. Returns at once if nothing takes the order.
    pub(crate) async fn drain(&self, model: ModelId) {
        let Some(orders) = lock(&self.0.drains).clone() else { return };
        let (done, drained) = oneshot::channel();
        if orders.send(DrainOrder { model, done }).is_ok() {
            let _ = drained.await;
        }
    }

    /// The source and the step of the first task that `source_of` accepts.
    fn find(&self, source_of: impl Fn(Purpose) -> Option<String>) -> Option<(String, Step)> {
        self.0.work.steps().into_iter().find_map(|step| Some((source_of(step.purpose.clone())?, step)))
    }

    fn running(&self) -> Option<(String, Step)> {
        self.find(|purpose| if let Purpose::Import(source) = purpose { Some(source) } else { None })
    }

    fn helping(&self) -> Option<(String, Step)> {
        self.find(|purpose| if let Purpose::Help(source) = purpose { Some(source) } else { None })
    }

    /// Whether an import runs, here or on a member that this node helps.
    pub(crate) fn is_running(&self) -> bool {
        self.0.turn.try_lock().is_err() || self.helping().is_some()
    }

    /// Waits until no import runs.
    pub(crate) async fn until_idle(&self) {
        let mut changes = self.0.work.changes();
        loop {
            // Do not poll `is_running`: the lock passes directly to the next waiter, so two waiters would each see the
            // other as a running import forever.
            drop(self.0.turn.lock().await);
            if self.helping().is_none() {
                return;
            }
            let _ = changes.changed().await;
        }
    }

    /// Registers this node as a helper of a member's pull of `total` bytes from `source`.
    pub(crate) fn help(&self, source: &str, total: u64) -> HelpGuard {
        let mut helped = lock(&self.0.helped);
        let guard = HelpGuard(helped.upgrade().unwrap_or_else(|| {
            Arc::new(Help { task: self.0.work.begin(Purpose::Help(source.to_owned())), done: 0.into(), total })
        }));
        *helped = Arc::downgrade(&guard.0);
        // A task becomes visible with its first report.
        guard.came(0);
        guard
    }

    /// Waits while this node helps with a pull from `source`, and passes its progress to `shown`.
    pub(crate) async fn while_helping(&self, source: &str, mut shown: impl FnMut(&Step)) {
        let mut changes = self.0.work.changes();
        let mut last = None;
        while let Some((_, same)) = self.helping().filter(|(helped, _)| helped == source) {
            // Call `shown` only if the progress has changed, because `shown` may itself trigger a change notification.
            if last != Some(same.done) {
                last = Some(same.done);
                shown(&same);
            }
            let _ = changes.changed().await;
        }
    }

    /// The progress of the local import, or else of the pull that this node helps with.
    pub(crate) fn progress(&self) -> Option<ImportProgress> {
        let (source, step) = self.running().or_else(|| self.helping())?;
        Some(ImportProgress::of(source, &step))
    }

    /// Begins an import from `source`. It first waits for those that came earlier, and passes their progress to
    /// `shown`. It reuses the results of one from the same source.
    pub(crate) async fn begin(
        &self,
        source: &str,
        mut shown: impl FnMut(&Step),
    ) -> Result<Arc<ImportGuard>, BeginError> {
        let mut changes = self.0.work.changes();
        // One future for all rounds keeps this import's place in the queue.
        let mut queued = pin!(self.0.turn.clone().lock_owned());
        loop {
            match self.running() {
                Some((other, step)) if other != source => {
                    shown(&Step { what: step.what.renamed(format!("waiting for {other}")), ..step });
                }
                Some((_, same)) => shown(&same),
                None => {}
            }
            tokio::select! {
                turn = &mut queued => {
                    let task = self.0.work.begin(Purpose::Import(source.to_owned()));
                    task.set(&Phase::new("reading the checkpoint's headers"), 0, 0);
                    return Ok(Arc::new(ImportGuard { task, _turn: turn }));
                }
                changed = changes.changed() => changed?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn progress_is_displayed_as_a_percentage() {
        let importing = |done, total| {
            let (source, what) = ("/models/a".to_owned(), "cutting weights, bytes".to_owned());
            ImportProgress { source, what, done, total }.to_string()
        };
        assert_eq!(importing(1 << 62, 1 << 63), "/models/a: cutting weights, 50 %");
        assert_eq!(importing(0, 0), "/models/a: cutting weights");
    }

    #[tokio::test]
    async fn a_drain_lasts_until_its_order_is_done() {
        let imports = Imports::default();
        let mut orders = imports.drain_orders();
        let mut drained = Box::pin(imports.drain(ModelId([1; 32])));
        assert!(futures::poll!(&mut drained).is_pending());
        orders.try_recv().unwrap().done.send(()).unwrap();
        assert!(futures::poll!(drained).is_ready());
    }

    #[tokio::test]
    async fn several_waiters_all_see_an_import_end() {
        let imports = Imports::default();
        let guard = imports.begin("a", |_| ()).await.unwrap();
        let (mut first, mut second) = (Box::pin(imports.until_idle()), Box::pin(imports.until_idle()));
        assert!(futures::poll!(&mut first).is_pending() && futures::poll!(&mut second).is_pending());
        drop(guard);
        assert!(futures::poll!(first).is_ready() && futures::poll!(second).is_ready());
    }

    #[tokio::test]
    async fn concurrent_imports_wait_in_order_and_show_the_running_one() {
        let imports = Imports::default();
        let guard = imports.begin("/models/a", |_| ()).await.unwrap();
        guard.set(&Phase::bytes("cutting weights"), 1, 4);
        assert!(imports.is_running());
        let (mut seen_by_other, mut seen_by_same) = (Vec::new(), Vec::new());
        {
            let mut other = pin!(imports.begin("/models/b", |step| seen_by_other.push(step.what.to_string())));
            let mut same = pin!(imports.begin("/models/a", |step| seen_by_same.push(step.done)));
            assert!(futures::poll!(&mut other).is_pending() && futures::poll!(&mut same).is_pending());
            drop(guard);
            assert!(futures::poll!(&mut same).is_pending());
            drop(other.await.unwrap());
            drop(same.await.unwrap());
        }
        assert_eq!((seen_by_other[0].as_str(), seen_by_same[0]), ("waiting for /models/a, bytes", 1));
        assert!(!imports.is_running() && imports.progress().is_none());
    }

    #[tokio::test]
    async fn helper_reports_pulled_bytes() {
        let imports = Imports::default();
        let (one, two) = (imports.help("hf://a/b", 400), imports.help("hf://a/b", 400));
        one.came(60);
        two.came(40);
        assert_eq!(imports.progress().unwrap().to_string(), "hf://a/b: pulled by this node so far, 25 %");
        drop(one);
        assert!(imports.is_running());
        imports.while_helping("hf://c/d", |_| panic!("another model")).await;
        let seen = Cell::new(0);
        let waiting = imports.while_helping("hf://a/b", |progress| seen.set(progress.done));
        tokio::pin!(waiting);
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(two);
        waiting.await;
        assert_eq!(seen.get(), 100);
        assert!(!imports.is_running() && imports.progress().is_none());
    }
}
