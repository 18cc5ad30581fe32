//! Lets peers prefetch their expected layers while the rest of a checkpoint is being hashed.
//!
//! The importer sends each peer lists of hashed blobs, and an empty list when hashing is done. The stream closes when
//! the import ends, and the peer then deletes the blobs that no registered model lists. Failures only cost time:
//! `hosting` fetches whatever is missing.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Frame, Incoming, PeerId, Protocol};
use coel_model::budget::inventory::range_needs;
use coel_model::internal::{NICE_FAIR, favors_foreground};
use coel_model::weights::checkpoint::Checkpoint;
use coel_model::weights::folder::ModelFolder;
use coel_model::weights::parts::Part;
use coel_store::{BlobEntry, BlobId, cbor};
use coel_transfer::fetch::FETCHES_MAX;
use coel_transfer::sources::{BlobSource, Likelihood, Priority, Source};
use futures::stream::{self, FuturesUnordered};
use futures::{Stream, StreamExt};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tracing::{debug, info, warn};

use super::Importer;
use crate::base::ids;
use crate::base::system::run_blocking;
use crate::budget::ModelSizes;

/// Size limit of an encoded list. The chunk hashes of a 256 GB model take 8 MB.
const LIST_BYTES_MAX: usize = 16 << 20;
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/ahead/1", LIST_BYTES_MAX as u32 + 64);
/// Smaller checkpoints are hashed in a fraction of a second, so they are not prefetched.
const CHECKPOINT_BYTES_MIN: u64 = 256 << 20;
/// The most blobs that a node accepts for one import.
const BLOBS_MAX: usize = 1 << 16;
/// Retry delay while a peer does not accept streams yet, or abandoned downloads still have files open.
const RETRY: Duration = Duration::from_millis(500);
const TRIES: usize = 20;

/// The importer's side of prefetching. For each peer, it holds a mask of the parts that the peer gets and a queue of
/// blob lists. Do not drop it before the model is registered, or the peers delete what they have prefetched.
#[derive(Default)]
pub(super) struct Ahead {
    peers: Vec<(Vec<bool>, UnboundedSender<Vec<BlobEntry>>)>,
    /// Whether no other program is using this machine's CPU.
    is_idle: bool,
}

impl Ahead {
    /// Predicts each peer's layers from the checkpoint's headers, and opens a stream to each. Blocks.
    pub fn plan(importer: &Importer, checkpoint: &Checkpoint, parts: &[Part]) -> Self {
        let mesh = importer.view.model_inputs();
        if mesh.nodes.len() < 2 || parts.iter().map(Part::data_bytes).sum::<u64>() < CHECKPOINT_BYTES_MIN {
            return Self::default();
        }
        let mut layers = BTreeMap::<_, Vec<_>>::new();
        for (node, range) in mesh.expected_layers(&ModelSizes::of_folder(&ModelFolder::Checkpoint(checkpoint.clone())))
        {
            layers.entry(node).or_default().push(range);
        }
        let peers = layers.into_iter().filter_map(|(node, layers)| {
            let (peer, gossip) = (ids::peer_id(&mesh.state.members.get(&node)?.peer)?, importer.view.gossip().clone());
            info!(%node, ?layers, "sending a node its expected layers while hashing");
            let (sender, mut lists) = unbounded_channel::<Vec<BlobEntry>>();
            tokio::spawn(async move {
                // Retry, because a peer that has just started does not accept streams yet.
                let mut stream = loop {
                    match gossip.open(peer, PROTOCOL).await {
                        _ if lists.is_closed() => return None,
                        Ok(stream) => break stream,
                        Err(_) => tokio::time::sleep(RETRY).await,
                    }
                };
                while let Some(list) = lists.recv().await {
                    stream.send(&Frame::new(Bytes::new(), cbor::to_vec(&list).ok()?)).await.ok()?;
                }
                Some(())
            });
            let needs = |part: &Part| layers.iter().any(|range| range_needs(checkpoint.spec(), range, &part.kind));
            Some((parts.iter().map(needs).collect(), sender))
        });
        let is_idle = importer.view.gossip().status().is_none_or(|status| status.compute == u8::MAX);
        Self { peers: peers.collect(), is_idle }
    }

    /// The nice value for hashing. Uploads to peers are the bottleneck, so hashing runs at low priority, unless that
    /// would also make it yield to other programs.
    pub fn hashing_nice(&self) -> i32 {
        if !favors_foreground() || (self.is_idle && !self.peers.is_empty()) { 7 } else { NICE_FAIR }
    }

    /// Sorts part indices so that the parts that peers need are hashed first. The peers take turns in blocks, so that
    /// none has to wait until all parts of another peer are hashed.
    pub fn sort(&self, order: &mut [usize]) {
        const TURN_PARTS: usize = 128;
        let mut turns = BTreeMap::new();
        for (needs, _) in &self.peers {
            turns.extend(
                order.iter().filter(|index| needs[**index]).enumerate().map(|(nth, index)| (*index, nth / TURN_PARTS)),
            );
        }
        order.sort_by_key(|index| turns.get(index).copied().unwrap_or(usize::MAX));
    }

    /// Announces newly hashed parts, given with their indices, to the peers that need them.
    pub fn announce<'a>(&self, kept: impl Iterator<Item = (usize, &'a BlobEntry)> + Clone) {
        for (needs, sender) in &self.peers {
            let list: Vec<_> = kept.clone().filter(|(index, _)| needs[*index]).map(|(_, blob)| blob.clone()).collect();
            if !list.is_empty() {
                let _ = sender.send(list);
            }
        }
    }

    /// Stops the peers' prefetching, which would otherwise disturb the benchmarks that the leader's plan is based on.
    pub fn stop(&self) {
        self.peers.iter().for_each(|(_, sender)| _ = sender.send(Vec::new()));
    }
}

/// Decodes a frame's list of blobs; `None` if any entry is invalid.
pub fn decode_ahead(payload: &[u8]) -> Option<Vec<BlobEntry>> {
    let list: Vec<BlobEntry> = cbor::from_slice(payload, LIST_BYTES_MAX).ok()?;
    list.iter().all(|blob| blob.check().is_ok()).then_some(list)
}

/// The peer's side of prefetching. Serves one import at a time.
pub(crate) async fn serve(mut incoming: Incoming, node: Importer) {
    while let Some((peer, mut stream)) = incoming.next().await {
        let lists = stream::unfold(&mut stream, |stream| async move {
            let list = decode_ahead(&stream.recv().await.ok()??.payload)?;
            Some((list, stream))
        });
        let (blobs, sources) = (node.blobs.clone(), [source(&node, peer)]);
        // Use at most half of the free space, in case the leader assigns other layers than the predicted ones.
        let room_bytes = run_blocking(move || blobs.space_bytes(0) / 2).await;
        let (node, sources) = (&node, &sources);
        let fetch = |blob: BlobEntry| {
            node.blobs.bytes(&blob.id).is_err().then_some(async move {
                let fetched = node.fetcher.replace("a part of a new model", &blob, sources, Priority::Placed).await;
                fetched.inspect_err(|error| debug!(%error, "no longer downloading ahead of an import")).is_ok()
            })
        };
        let begun = download(lists.boxed(), room_bytes, fetch).await;
        debug!(blobs = begun.len(), "downloaded ahead of an import");
        while let Ok(Some(_)) = stream.recv().await {}
        delete_unused(node, begun).await;
    }
}

fn source(node: &Importer, peer: PeerId) -> BlobSource {
    let state = node.view.mesh();
    let member = state.members.iter().find(|(_, member)| ids::peer_id(&member.peer) == Some(peer));
    let name = member.map_or_else(|| peer.to_string(), |(id, _)| state.labels().of(*id));
    BlobSource { source: Source::Peer(peer), name, likelihood: Likelihood::Serves }
}

/// Fetches the listed blobs that fit in `room_bytes`, until an empty list arrives or a fetch fails. Returns the blobs
/// whose download was started. `fetch` returns `None` to skip a blob.
async fn download<F: Future<Output = bool>>(
    mut lists: impl Stream<Item = Vec<BlobEntry>> + Unpin,
    mut room_bytes: u64,
    fetch: impl Fn(BlobEntry) -> Option<F>,
) -> Vec<BlobId> {
    let (mut queue, mut running, mut begun) = (VecDeque::<BlobEntry>::new(), FuturesUnordered::new(), Vec::new());
    loop {
        while running.len() < FETCHES_MAX
            && let Some(blob) = queue.pop_front()
        {
            let id = blob.id;
            running.extend(fetch(blob).inspect(|_| begun.push(id)));
        }
        let list = tokio::select! {
            biased;
            Some(is_fetched) = running.next() => if is_fetched { continue } else { None },
            list = lists.next() => list.filter(|list| !list.is_empty()),
        };
        let Some(list) = list else { return begun };
        for blob in list {
            if blob.bytes <= room_bytes && queue.len() + begun.len() < BLOBS_MAX {
                room_bytes -= blob.bytes;
                queue.push_back(blob);
            }
        }
    }
}

async fn delete_unused(node: &Importer, mut blobs: Vec<BlobId>) {
    let _tracker = node.blobs.track();
    for attempt in 0..TRIES {
        let disk = node.disk();
        let used = run_blocking(move || disk.used_by_others(None)).await;
        blobs.retain(|id| used.unknown.is_none() && !used.has(id));
        if blobs.is_empty() {
            return;
        }
        if attempt == 0 {
            node.disk().catch_up().await;
            continue;
        }
        let (store, unused) = (node.blobs.clone(), blobs.clone());
        let purged = run_blocking(move || store.purge(&unused)).await;
        blobs.iter().for_each(|id| node.fetcher.forget(id));
        match purged {
            Ok(busy) => blobs = busy,
            Err(error) => return warn!(%error, "cannot delete the weights of a failed import; run `coel weights gc`"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn blob(bytes: usize) -> BlobEntry {
        BlobEntry::of(&vec![1; bytes])
    }

    #[test]
    fn peer_parts_are_hashed_first_and_announced_to_that_peer() {
        let (sender, mut lists) = unbounded_channel();
        let ahead = Ahead { peers: vec![(vec![false, true, false, true], sender)], is_idle: false };
        let mut order = [0, 1, 2, 3];
        ahead.sort(&mut order);
        assert_eq!(order, [1, 3, 0, 2]);
        ahead.announce([(0, &blob(0))].into_iter());
        ahead.announce([(1, &blob(1)), (2, &blob(2))].into_iter());
        ahead.stop();
        assert_eq!([lists.try_recv(), lists.try_recv()], [Ok(vec![blob(1)]), Ok(vec![])]);
    }

    #[tokio::test]
    async fn peer_prefetches_missing_blobs_that_fit_until_stopped() {
        let lists = [vec![blob(1), blob(2)], vec![blob(9), blob(3)], vec![], vec![blob(4)]];
        let begun = download(stream::iter(lists), 10, |blob| (blob.bytes != 2).then(pending)).await;
        assert_eq!(begun, [blob(1).id, blob(3).id]);
        let endless = stream::iter([(0..200).map(blob).collect()]).chain(stream::pending());
        assert_eq!(download(endless, u64::MAX, |_| Some(ready(false))).await.len(), FETCHES_MAX);
    }

    #[test]
    fn list_with_an_invalid_entry_is_rejected() {
        let decode = |blob: BlobEntry| decode_ahead(&cbor::to_vec(&vec![blob]).unwrap());
        assert_eq!([decode(blob(3)), decode(BlobEntry { bytes: u64::MAX, ..blob(3) })], [Some(vec![blob(3)]), None]);
    }
}
