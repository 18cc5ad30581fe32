//! Opens this node's prompt cache on disk, and lists and clears those of all members.
//!
//! Clears are numbered. Each node stores and advertises the highest number that it has carried out, and clears when it
//! sees a higher one. So a clear needs no quorum, and a member that was offline learns of it from any peer. Clears of
//! one model have a separate number for each model.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coel_base::system::run_blocking;
use coel_gossip::{Incoming, Protocol};
use coel_model::serve::disk::{PromptCache, Stored};
use coel_os::sync::lock;
use coel_store::{BlobId, MeshId, ModelId, NodeId, Reclaimable, cache_room_bytes, cbor, register_cache, replace_file};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::advert::clears::Clears;
use super::rpc::fan_out;
use super::{MeshView, now_ms};
use crate::util::{beat, ids};

/// A request is the number of the latest clear. The reply is a [`Report`], once that clear has been carried out.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/cache/1", REPORT_BYTES_MAX as u32 + 64);
const REPORT_BYTES_MAX: usize = 64 << 10;
/// Enough to delete thousands of files.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const MAINTENANCE_PERIOD: Duration = Duration::from_secs(60);
/// A repair counts as finished once no blob has been found corrupt or replaced for this long.
const REPAIR_QUIET: Duration = Duration::from_secs(60);
/// The file that stores the mesh id and the number of the last clear. It is outside the cache's folder, because
/// `--cache-disk 0` deletes that folder.
const CLEARED_FILE: &str = "cache-cleared";
/// The same for the clears of single models.
const MODELS_CLEARED_FILE: &str = "cache-cleared-models";
const RECORD_BYTES_MAX: usize = 4096;

/// A member's entries, or the reason why it could not delete them.
pub(crate) type Report = Result<Stored, String>;

/// A cache that gives up disk space on demand.
struct Yielding(PromptCache);

impl Reclaimable for Yielding {
    fn bytes(&self) -> u64 {
        self.0.bytes()
    }

    fn reclaim(&self, bytes: u64) {
        self.0.shrink_to(self.0.bytes().saturating_sub(bytes));
    }
}

/// Opens the cache of a data folder. Until the returned [`Reclaimable`] is dropped, the cache is shrunk whenever
/// weights or databases need its disk space.
pub(crate) fn open(data: PathBuf, budget_bytes: u64) -> (PromptCache, Arc<dyn Reclaimable>) {
    let dir = data.join("cache");
    let cache_dir = dir.clone();
    // While the cache's folder does not exist, measure the data folder instead.
    let room = move || cache_room_bytes(if cache_dir.is_dir() { &cache_dir } else { &data });
    let cache = PromptCache::open(&dir, budget_bytes, Box::new(room));
    let yielding: Arc<dyn Reclaimable> = Arc::new(Yielding(cache.clone()));
    register_cache(&dir, &yielding);
    (cache, yielding)
}

/// Deletes the entries of a node that is no longer a member, and stops further writes.
pub(crate) async fn abandon(cache: PromptCache) {
    if let Err(error) = run_blocking(move || cache.turn_off()).await {
        warn!(%error, "cannot delete the prompt cache");
    }
}

/// The latest clears in `mesh` that the data folder has seen.
pub(crate) fn last_clears(data: &Path, mesh: MeshId) -> Clears {
    Clears { all: read_record(data, CLEARED_FILE, mesh), models: read_record(data, MODELS_CLEARED_FILE, mesh) }
}

fn read_record<T: DeserializeOwned + Default>(data: &Path, file: &str, mesh: MeshId) -> T {
    let bytes = std::fs::read(data.join(file)).unwrap_or_default();
    match cbor::from_slice::<(MeshId, T)>(&bytes, RECORD_BYTES_MAX) {
        Ok((of, numbers)) if of == mesh => numbers,
        _ => T::default(),
    }
}

fn write_record(data: &Path, file: &str, mesh: MeshId, numbers: impl Serialize) {
    let record = cbor::to_vec(&(mesh, numbers)).expect("plain data");
    if let Err(error) = replace_file(&data.join(file), &record) {
        warn!(%error, "cannot record that the prompt cache was cleared; the next start may repeat it");
    }
}

/// Clears the cache of a stopped node. The other members clear theirs once it starts.
pub(crate) fn clear_stopped(data: &Path, mesh: MeshId) {
    // Opening the cache with a budget of 0 deletes it.
    drop(open(data.to_owned(), 0));
    // The time is a lower bound for the same reason as in `Caches::next_clear`.
    let number = last_clears(data, mesh).all.saturating_add(1).max(now_ms());
    write_record(data, CLEARED_FILE, mesh, number);
}

/// Like [`clear_stopped`], for a user's command: reports a failure, and needs no mesh.
pub(crate) fn clear_folder(data: &Path, mesh: Option<MeshId>) -> std::io::Result<()> {
    if let Some(mesh) = mesh {
        clear_stopped(data, mesh);
    }
    let (cache, _reclaimable) = open(data.to_owned(), 0);
    cache.clear(None)
}

/// Calls `clear` when a blob is found corrupt, and again when the repair has finished. A repair may replace thousands
/// of blobs in an hour, and a clear for each would make every turn of a chat start from scratch.
async fn around_repairs<F: Future<Output = ()>>(mut corrupt: watch::Receiver<BTreeSet<BlobId>>, clear: impl Fn() -> F) {
    while corrupt.changed().await.is_ok() {
        clear().await;
        let mut has_changed = false;
        while let Ok(Ok(())) = timeout(REPAIR_QUIET, corrupt.changed()).await {
            has_changed = true;
        }
        if has_changed {
            clear().await;
        }
    }
}

/// The caches of all members.
#[derive(Clone)]
pub(crate) struct Caches {
    pub view: MeshView,
    pub data: PathBuf,
}

impl Caches {
    /// The latest clears that any member is known to have carried out.
    fn latest_clears(&self) -> Clears {
        let state = self.view.mesh();
        let peers = self.view.gossip().peers().borrow().clone();
        let heard = state.members.iter().filter_map(|(&node, member)| {
            self.view.heard().cache_clears(node, peers.get(&ids::peer_id(&member.peer)?)?)
        });
        heard.fold(self.view.offer().cache_clears(), Clears::merged)
    }

    /// Carries out `clears`, unless this node has already done so.
    async fn catch_up(&self, clears: Clears) -> Report {
        /// Makes each clear run once, although it arrives both by request and by gossip. A second run would delete
        /// newer entries.
        static CLEARING: Mutex<()> = Mutex::new(());
        let Self { view, data } = self.clone();
        run_blocking(move || -> Report {
            let _clearing = lock(&CLEARING);
            let done = view.offer().cache_clears();
            let latest = done.clone().merged(clears);
            for model in latest.due_after(&done) {
                view.prompt_cache().clear(model.map(|id| id.0)).map_err(|error| format!("cannot delete {error}"))?;
                info!(model = model.map(|id| id.to_string()), "cleared the prompt cache");
            }
            if latest.all != done.all {
                write_record(&data, CLEARED_FILE, view.log().mesh_id(), latest.all);
            }
            if latest.models != done.models {
                write_record(&data, MODELS_CLEARED_FILE, view.log().mesh_id(), &latest.models);
            }
            if latest != done {
                view.offer().set_cache_clears(latest);
            }
            Ok(view.prompt_cache().stored())
        })
        .await
    }

    /// The reports of this node and of the members that reply.
    pub(crate) async fn list(&self) -> BTreeMap<NodeId, Report> {
        self.ask(self.latest_clears().all).await
    }

    /// Like [`Self::list`], after deleting all entries.
    pub(crate) async fn clear(&self) -> BTreeMap<NodeId, Report> {
        self.ask(self.next_clear()).await
    }

    /// Deletes this node's entries of `model`. The other members follow once gossip reaches them.
    pub(crate) async fn begin_clear(&self, model: ModelId) -> Report {
        self.catch_up(Clears::of_model(model, self.next_clear())).await
    }

    fn next_clear(&self) -> u64 {
        // This node may have missed earlier clears, for example during a partition. Using the current time as a lower
        // bound gives this clear a higher number than those.
        self.latest_clears().highest().saturating_add(1).max(now_ms())
    }

    /// Has all members carry out the clear `number` unless they already have, and collects their reports.
    async fn ask(&self, number: u64) -> BTreeMap<NodeId, Report> {
        let request = move |_| Bytes::copy_from_slice(&number.to_le_bytes());
        let (own, replies) = tokio::join!(
            self.catch_up(Clears::of_all(number)),
            fan_out::ask(&self.view, PROTOCOL, request, REPLY_TIMEOUT)
        );
        let decode =
            |(node, reply): (NodeId, Bytes)| Some((node, cbor::from_slice::<Report>(&reply, REPORT_BYTES_MAX).ok()?));
        replies.into_iter().filter_map(decode).chain([(self.view.node(), own)]).collect()
    }

    pub(crate) async fn serve(self, incoming: Incoming) {
        let answer = move |request: Bytes| {
            let caches = self.clone();
            async move {
                let report = match <[u8; 8]>::try_from(&request[..]) {
                    Ok(number) => caches.catch_up(Clears::of_all(u64::from_le_bytes(number))).await,
                    Err(_) => Err("malformed request".into()),
                };
                cbor::to_vec(&report).expect("plain data")
            }
        };
        fan_out::serve(incoming, answer).await;
    }

    /// Carries out the clears that this node has missed, clears before and after a repair of `corrupt` blobs, and
    /// expires entries, until the node stops.
    pub(crate) async fn follow(self, corrupt: Option<watch::Receiver<BTreeSet<BlobId>>>) {
        tokio::join!(self.follow_clears(), self.follow_corruption(corrupt), self.maintain());
    }

    /// Clears on all members, since later stages and the callers of this node's experts store what it computed.
    async fn follow_corruption(&self, corrupt: Option<watch::Receiver<BTreeSet<BlobId>>>) {
        let Some(corrupt) = corrupt else { return };
        around_repairs(corrupt, || async {
            info!("clearing the prompt cache, which may have been computed from damaged weights");
            self.clear().await;
        })
        .await;
    }

    async fn follow_clears(&self) {
        let mut peers = self.view.gossip().peers();
        loop {
            let latest = self.latest_clears();
            if latest != self.view.offer().cache_clears()
                && let Err(why) = self.catch_up(latest).await
            {
                warn!(why, "cannot clear the prompt cache; retrying");
                beat::sleep(MAINTENANCE_PERIOD).await;
            } else if peers.changed().await.is_err() {
                return;
            }
        }
    }

    async fn maintain(&self) {
        loop {
            let cache = self.view.prompt_cache().clone();
            if cache.bytes() > 0 {
                run_blocking(move || cache.maintain()).await;
            }
            beat::sleep(MAINTENANCE_PERIOD).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::local::tests::new_mesh;

    #[tokio::test]
    async fn a_long_repair_clears_twice() {
        let ((corrupt, changes), clears) = (watch::channel(BTreeSet::new()), &std::cell::Cell::new(0));
        let repair = async move {
            for blob in 0..100 {
                corrupt.send_replace([BlobId([blob; 32])].into());
                tokio::task::yield_now().await;
            }
            assert_eq!(clears.get(), 1);
        };
        tokio::join!(repair, around_repairs(changes, || async { clears.set(clears.get() + 1) }));
        assert_eq!(clears.get(), 2);
    }

    #[test]
    fn a_stopped_node_deletes_its_entries_and_records_a_newer_clear() {
        let (data, mesh) = (tempfile::tempdir().unwrap(), MeshId([1; 16]));
        let entries = data.path().join("cache").join("07".repeat(32));
        std::fs::create_dir_all(&entries).unwrap();
        write_record(data.path(), CLEARED_FILE, mesh, u64::MAX - 1);
        clear_stopped(data.path(), mesh);
        assert_eq!((entries.exists(), last_clears(data.path(), mesh).all), (false, u64::MAX));
    }

    #[tokio::test]
    async fn a_clear_of_one_model_spares_the_others_and_runs_once() {
        let data = tempfile::tempdir().unwrap();
        let cache = PromptCache::open(&data.path().join("cache"), 1 << 20, Box::new(|| 1 << 20));
        let view = new_mesh(data.path()).await.with_prompt_cache(cache);
        let caches = Caches { view, data: data.path().to_owned() };
        let [faulty, other] = ["01", "02"].map(|byte| data.path().join("cache").join(byte.repeat(32)));
        for entries in [&faulty, &other] {
            std::fs::create_dir_all(entries).unwrap();
        }
        caches.begin_clear(ModelId([1; 32])).await.unwrap();
        assert_eq!((faulty.exists(), other.exists()), (false, true));

        let stored = last_clears(data.path(), caches.view.log().mesh_id());
        assert_eq!(stored.due_after(&Clears::default()), [Some(ModelId([1; 32]))]);
        std::fs::create_dir_all(&faulty).unwrap();
        caches.catch_up(stored).await.unwrap();
        assert!(faulty.exists());
    }
}
