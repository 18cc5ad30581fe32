//! What a node does for a registered model whether or not it is loaded: it knows the model's files and origin, and tells the
//! mesh what it has of the weights and how much disk the model may use.

use std::sync::Arc;
use std::time::Duration;

use coel_store::ModelId;
use coel_store::internal::MeshState;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::{HostingError, HostingHandles};
use crate::catalog::registry::{ModelMeta, RegistryError};

/// How often the disk is checked for changes.
const PERIOD: Duration = Duration::from_secs(2);
/// How often it is examined anyway: checkpoints and peers' copies come and go unnoticed.
const RECHECK: Duration = Duration::from_secs(30);
/// The first pause after the model's files could not be fetched.
const RETRY: Duration = Duration::from_millis(100);

impl HostingHandles {
    /// Runs for as long as the view's model is registered.
    pub(crate) async fn keep(self) {
        if let Some(model) = self.view.model() {
            tokio::join!(self.keep_files(model), self.keep_inventory(model), self.keep_disk_offer(model));
        }
        std::future::pending().await
    }

    async fn keep_files(&self, model: ModelId) {
        let (mut log, mut pause) = (self.view.watch_mesh(), RETRY);
        let described = |log: &MeshState| {
            let source = log.registration(model).map(|registered| registered.source.clone());
            (source, log.record(model).details.files.clone())
        };
        loop {
            let seen = described(&log.borrow_and_update());
            let is_usable = match self.obtain().await {
                Ok(None) => return,
                Err(HostingError::Registry(RegistryError::Fetch(error))) => {
                    debug!(%model, %error, "the model's files have not arrived yet");
                    sleep(pause).await;
                    pause = PERIOD.min(2 * pause);
                    continue;
                }
                obtained => obtained.inspect_err(|why| debug!(%model, %why, "this node cannot run the model")).is_ok(),
            };
            // The purge of an earlier registration may overlap with this one.
            let mut known = self.registry.subscribe();
            let forgotten = async { known.wait_for(|known| !known.contains_key(&model)).await.is_ok() };
            let changed = async { log.wait_for(|log| described(log) != seen).await.is_ok() };
            tokio::select! {
                true = forgotten, if is_usable => {}
                is_running = changed => if !is_running { return },
            }
        }
    }

    async fn known(&self, model: ModelId) -> Option<Arc<ModelMeta>> {
        self.registry.subscribe().wait_for(|known| known.contains_key(&model)).await.ok()?.get(&model).cloned()
    }

    /// Hosting takes the inventory after each pass. Downloads, handovers and evictions change it in between.
    async fn keep_inventory(&self, model: ModelId) {
        let mut taken = None;
        while let Some(meta) = self.known(model).await {
            let progress = self.loaded.progress();
            let is_loading = progress.bytes_held < progress.bytes_assigned && progress.problem.is_none();
            let seen = (self.blobs.deletions(), (!is_loading).then(|| self.blobs.usage().used_bytes));
            if taken.is_none_or(|(before, at): (_, Instant)| before != seen || at.elapsed() > RECHECK) {
                self.take_inventory(&meta).await;
                taken = Some((seen, Instant::now()));
            }
            sleep(PERIOD).await;
        }
    }

    async fn keep_disk_offer(&self, model: ModelId) {
        if self.limits.disk_bytes.is_none() {
            return;
        }
        let (disk, mut state, mut offered) = (self.disk(), self.view.unscoped().watch_mesh(), None);
        loop {
            let revision = state.borrow().revision;
            let known = self.registry.subscribe().borrow().len();
            let seen = (revision, known, self.blobs.usage().used_bytes, self.view.members_there().len());
            if offered.is_none_or(|(before, at): (_, Instant)| before != seen || at.elapsed() > RECHECK) {
                self.offer.set_disk(disk.offered_bytes(model).await);
                let (kept_bytes, used_bytes) = disk.use_of(model).await;
                self.offer.set_disk_use(kept_bytes, used_bytes);
                offered = Some((seen, Instant::now()));
            }
            let changed = async { state.wait_for(|now| now.revision != revision).await.is_ok() };
            if timeout(PERIOD, changed).await == Ok(false) {
                return;
            }
        }
    }
}
