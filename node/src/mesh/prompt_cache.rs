//! Opens this node's prompt cache on disk, and lists and clears those of all members.
//!
//! Clears are numbered. Each node stores and advertises the highest number that it has carried out, and clears when it
//! sees a higher one. So a clear needs no quorum, and a member that was offline learns of it from any peer.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Incoming, Protocol};
use coel_model::internal::disk::{PromptCache, Stored};
use coel_os::sync::lock;
use coel_store::internal::{Reclaimable, cache_room_bytes, register_cache};
use coel_store::{BlobId, MeshId, NodeId, cbor, replace_file};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use super::rpc::fan_out;
use super::{MeshView, now_ms};
use crate::base::system::run_blocking;
use crate::base::{beat, ids};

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

/// A member's entries, or the reason why it could not delete them.
pub(crate) type Report = Result<Stored, String>;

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
    let measured = dir.clone();
    let room = move || cache_room_bytes(if measured.is_dir() { &measured } else { &data });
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

/// The number of the last clear in `mesh` that the data folder has seen.
pub(crate) fn last_clear(data: &Path, mesh: MeshId) -> u64 {
    let bytes = std::fs::read(data.join(CLEARED_FILE)).unwrap_or_default();
    cbor::from_slice::<(MeshId, u64)>(&bytes, 1024).ok().filter(|(of, _)| *of == mesh).map_or(0, |(_, number)| number)
}

fn record_clear(data: &Path, mesh: MeshId, number: u64) {
    let record = cbor::to_vec(&(mesh, number)).expect("plain data");
    if let Err(error) = replace_file(&data.join(CLEARED_FILE), &record) {
        warn!(%error, "cannot record that the prompt cache was cleared; the next start may repeat it");
    }
}

/// Clears the cache of a stopped node. The other members clear theirs once it starts.
pub(crate) fn clear_stopped(data: &Path, mesh: MeshId) {
    // Opening the cache with a budget of 0 deletes it.
    drop(open(data.to_owned(), 0));
    record_clear(data, mesh, last_clear(data, mesh).saturating_add(1).max(now_ms()));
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
    /// The number of the latest clear that any member is known to have carried out.
    fn latest_clear(&self) -> u64 {
        let (state, peers) = (self.view.mesh(), self.view.gossip().peers().borrow().clone());
        let heard = state.members.iter().filter_map(|(&node, member)| {
            Some(self.view.heard().cache_clear(node, peers.get(&ids::peer_id(&member.peer)?)?))
        });
        heard.fold(self.view.offer().cache_clear(), u64::max)
    }

    /// Carries out clear `number`, unless this node has already done so.
    async fn catch_up(&self, number: u64) -> Report {
        /// Makes each clear run once, although it arrives both by request and by gossip. A second run would delete
        /// newer entries.
        static CLEARING: Mutex<()> = Mutex::new(());
        let Self { view, data } = self.clone();
        run_blocking(move || -> Report {
            let _clearing = lock(&CLEARING);
            if number > view.offer().cache_clear() {
                view.prompt_cache().clear(None).map_err(|error| format!("cannot delete {error}"))?;
                record_clear(&data, view.log().mesh_id(), number);
                view.offer().set_cache_clear(number);
                info!("cleared the prompt cache");
            }
            Ok(view.prompt_cache().stored())
        })
        .await
    }

    /// The reports of this node and of the members that reply.
    pub(crate) async fn list(&self) -> BTreeMap<NodeId, Report> {
        self.ask(self.latest_clear()).await
    }

    /// Like [`Self::list`], after deleting all entries.
    pub(crate) async fn clear(&self) -> BTreeMap<NodeId, Report> {
        self.ask(self.next_clear()).await
    }

    /// Deletes this node's entries. The other members follow once gossip reaches them.
    pub(crate) async fn begin_clear(&self) -> Report {
        self.catch_up(self.next_clear()).await
    }

    fn next_clear(&self) -> u64 {
        // This node may have missed earlier clears, for example during a partition. Using the current time as a lower
        // bound gives this clear a higher number than those.
        self.latest_clear().saturating_add(1).max(now_ms())
    }

    async fn ask(&self, number: u64) -> BTreeMap<NodeId, Report> {
        let request = move |_| Bytes::copy_from_slice(&number.to_le_bytes());
        let (own, replies) =
            tokio::join!(self.catch_up(number), fan_out::ask(&self.view, PROTOCOL, request, REPLY_TIMEOUT));
        let decode =
            |(node, reply): (NodeId, Bytes)| Some((node, cbor::from_slice::<Report>(&reply, REPORT_BYTES_MAX).ok()?));
        replies.into_iter().filter_map(decode).chain([(self.view.node(), own)]).collect()
    }

    pub(crate) async fn serve(self, incoming: Incoming) {
        let answer = move |request: Bytes| {
            let caches = self.clone();
            async move {
                let report = match <[u8; 8]>::try_from(&request[..]) {
                    Ok(number) => caches.catch_up(u64::from_le_bytes(number)).await,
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
            let number = self.latest_clear();
            if number > self.view.offer().cache_clear()
                && let Err(why) = self.catch_up(number).await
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
        record_clear(data.path(), mesh, u64::MAX - 1);
        clear_stopped(data.path(), mesh);
        assert_eq!((entries.exists(), last_clear(data.path(), mesh)), (false, u64::MAX));
    }
}
