//! Downloads and preloads the blobs that an importer announces.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use coel_base::system::run_blocking;
use coel_gossip::{Frame, FrameStream, Incoming, PeerId};
use coel_store::{BlobEntry, BlobId, cbor};
use coel_transfer::fetch::FETCHES_MAX;
use coel_transfer::sources::{BlobSource, Likelihood, Priority, Source};
use futures::stream::{self, FuturesUnordered};
use futures::{Stream, StreamExt};
use tracing::{debug, warn};

use super::session::Session;
use super::{LIST_BYTES_MAX, RETRY};
use crate::import::Importer;
use crate::util::ids;

/// The most blobs that a node accepts for one import.
const BLOBS_MAX: usize = 1 << 16;
const TRIES: usize = 20;
const DECLINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes and the number of blobs that an import may still add to this disk.
struct Room {
    bytes: u64,
    blobs: usize,
}

impl Room {
    fn take(&mut self, blob: &BlobEntry) -> bool {
        let fits = blob.bytes <= self.bytes && self.blobs > 0;
        if fits {
            self.bytes -= blob.bytes;
            self.blobs -= 1;
        }
        fits
    }
}

/// Decodes a frame's list of blobs; `None` if any entry is invalid.
pub fn decode_ahead(payload: &[u8]) -> Option<Vec<BlobEntry>> {
    let list: Vec<BlobEntry> = cbor::from_slice(payload, LIST_BYTES_MAX).ok()?;
    list.iter().all(|blob| blob.check().is_ok()).then_some(list)
}

/// Serves one import at a time.
pub(crate) async fn serve(mut incoming: Incoming, node: Importer) {
    while let Some((peer, mut stream)) = incoming.next().await {
        let blobs = node.blobs.clone();
        let sources = [source(&node, peer)];
        // Use at most half of the free space, in case the leader assigns other layers than the predicted ones.
        let room = Room { bytes: run_blocking(move || blobs.space_bytes(0) / 2).await, blobs: BLOBS_MAX };
        let session = &Session::begin(&node);
        // The `async move` blocks below capture these as references.
        let node = &node;
        let sources = &sources;
        let lists = stream::unfold((&mut stream, room), |(stream, mut room)| async move {
            let list = decode_ahead(&stream.recv().await.ok()??.payload).filter(|list| !list.is_empty())?;
            let (wanted, declined): (Vec<_>, Vec<_>) =
                list.into_iter().partition(|blob| node.blobs.bytes(&blob.id).is_err() && room.take(blob));
            if !declined.is_empty() {
                decline(stream, &Frame::new(Bytes::new(), cbor::to_vec(&declined).ok()?)).await;
            }
            Some((wanted, (stream, room)))
        });
        let fetch = |blob: BlobEntry| async move {
            session.preload.expect(blob.id);
            let fetched = node.fetcher.replace("a part of a new model", &blob, sources, Priority::Placed).await;
            fetched.inspect_err(|error| debug!(%error, "no longer downloading ahead of an import")).is_ok()
        };
        let begun = download(lists.boxed(), fetch).await;
        debug!(blobs = begun.len(), "downloaded ahead of an import");
        // The stream closes when the import ends.
        while let Ok(Some(_)) = stream.recv().await {}
        delete_unused(node, begun).await;
    }
}

/// Tells the importer not to wait for a list of blobs. The timeout prevents a deadlock while both send long lists.
async fn decline(stream: &mut FrameStream, list: &Frame) {
    let _ = tokio::time::timeout(DECLINE_TIMEOUT, stream.send(list)).await;
}

fn source(node: &Importer, peer: PeerId) -> BlobSource {
    let state = node.view.mesh();
    let member = state.members.iter().find(|(_, member)| ids::peer_id(&member.peer) == Some(peer));
    let name = member.map_or_else(|| peer.to_string(), |(id, _)| state.labels().of(*id));
    BlobSource { source: Source::Peer(peer), name, likelihood: Likelihood::Serves }
}

/// Fetches the listed blobs until the lists end or a fetch fails. Returns the blobs whose download was started.
async fn download<F: Future<Output = bool>>(
    mut lists: impl Stream<Item = Vec<BlobEntry>> + Unpin,
    fetch: impl Fn(BlobEntry) -> F,
) -> Vec<BlobId> {
    let mut queue = VecDeque::<BlobEntry>::new();
    let mut running = FuturesUnordered::new();
    let mut begun = Vec::new();
    loop {
        while running.len() < FETCHES_MAX
            && let Some(blob) = queue.pop_front()
        {
            begun.push(blob.id);
            running.push(fetch(blob));
        }
        tokio::select! {
            biased;
            Some(is_fetched) = running.next() => if !is_fetched { return begun },
            list = lists.next() => match list {
                Some(list) => queue.extend(list),
                None => return begun,
            },
        }
    }
}

/// Deletes those of `blobs` that no model lists, and retries those that are busy.
async fn delete_unused(node: &Importer, mut blobs: Vec<BlobId>) {
    let _tracker = node.blobs.track();
    for attempt in 0..TRIES {
        let disk = node.disk();
        let used = run_blocking(move || disk.used_by_others(None)).await;
        // Delete nothing while it is unknown which blobs a model uses.
        blobs.retain(|id| used.unknown.is_none() && !used.has(id));
        if blobs.is_empty() {
            return;
        }
        if attempt == 0 {
            // This node's log may not list the new model yet, so catch up and look again before deleting anything.
            node.disk().catch_up().await;
            continue;
        }
        let store = node.blobs.clone();
        let unused = blobs.clone();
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
    fn a_blob_that_does_not_fit_takes_no_room() {
        let mut room = Room { bytes: 10, blobs: 2 };
        assert_eq!([2, 9, 3, 1].map(|bytes| room.take(&blob(bytes))), [true, false, true, false]);
    }

    #[tokio::test]
    async fn downloads_stop_at_the_last_list_or_the_first_failure() {
        let lists = [vec![blob(1)], vec![], vec![blob(3)]];
        assert_eq!(download(stream::iter(lists), |_| pending()).await, [blob(1).id, blob(3).id]);
        let endless = stream::iter([(0..200).map(blob).collect()]).chain(stream::pending());
        assert_eq!(download(endless, |_| ready(false)).await.len(), FETCHES_MAX);
    }

    #[test]
    fn list_with_an_invalid_entry_is_rejected() {
        let decode = |blob: BlobEntry| decode_ahead(&cbor::to_vec(&vec![blob]).unwrap());
        assert_eq!([decode(blob(3)), decode(BlobEntry { bytes: u64::MAX, ..blob(3) })], [Some(vec![blob(3)]), None]);
    }
}
