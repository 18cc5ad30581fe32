//! Loads and sends each part of a checkpoint in the pass that hashes it, ahead of the model's registration.
//!
//! The headers predict each node's layers. The importer keeps its own in memory, and those of peers until they have
//! fetched them. It sends each [`peer`] lists of hashed blobs, and an empty list when hashing is done. The peer replies
//! with those that it has already or has no room for. The stream closes when the import ends, and the peer then deletes
//! the blobs that no registered model lists. Failures and wrong predictions only cost time: `hosting` reads or fetches
//! whatever is missing.

mod pace;
mod peer;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_common::inventory::range_needs;
use coel_gossip::{Frame, Handle, PeerId, Protocol};
use coel_model::system::guest::{NICE_FAIR, favors_foreground};
use coel_os::sync::lock;
use coel_placement::budget::ModelSizes;
use coel_store::{BlobEntry, BlobId, Preload, PreloadHasher, cbor};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::folder::ModelFolder;
use coel_weights::layout::tables::table_layer;
use coel_weights::parts::{Part, PartKind};
use coel_weights::slicing::Digest;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::CancellationToken;
use tracing::info;

use self::pace::Pace;
pub use self::peer::decode_ahead;
pub(crate) use self::peer::serve;
use self::session::Session;
use super::{Importer, Until};
use crate::util::ids;

/// Size limit of an encoded list. The chunk hashes of a 256 GB model take 8 MB.
const LIST_BYTES_MAX: usize = 16 << 20;
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/ahead/1", LIST_BYTES_MAX as u32 + 64);
/// Smaller checkpoints are read again in a fraction of a second.
const CHECKPOINT_BYTES_MIN: u64 = 256 << 20;
/// Retry delay while a stream to a peer cannot be opened, or abandoned downloads still have files open.
const RETRY: Duration = Duration::from_millis(500);
/// The bytes that are hashed for one node before it is another's turn.
const TURN_BYTES: u64 = 32 << 20;
/// Hashing pauses while this much waits for the peers. It keeps them busy during the importer's own turns.
const OUTBOX_BYTES_MAX: u64 = 4 * TURN_BYTES;
const OUTBOX_POLL: Duration = Duration::from_millis(10);
/// The nice value for hashing at low priority.
const NICE_LOW: i32 = 7;

static WAITS_FOR_SLOW_PEERS: AtomicBool = AtomicBool::new(false);

/// For tests: makes this process register a model only after its peers have taken their parts, however slow they are.
pub fn wait_for_slow_peers() {
    WAITS_FOR_SLOW_PEERS.store(true, Ordering::Relaxed);
}

/// The importer's side. Do not drop it before the model is registered, or every node discards its part.
#[derive(Default)]
pub(super) struct Ahead {
    /// A mask of the parts that this node loads; empty if there are none.
    own: Vec<bool>,
    peers: Vec<Peer>,
    preload: Preload,
    pace: Mutex<Pace>,
    stopping: CancellationToken,
    /// Whether no other program is using this machine's CPU.
    is_idle: bool,
    _session: Option<Session>,
}

struct Peer {
    /// A mask of the parts.
    needs: Vec<bool>,
    lists: UnboundedSender<Vec<BlobEntry>>,
    announced: Mutex<BTreeSet<BlobId>>,
}

/// Whether the part is a shard of an n-gram table, which is mapped instead of loaded.
fn is_table(part: &Part) -> bool {
    matches!(&part.kind, PartKind::Trunk { name } if table_layer(name).is_some())
}

impl Ahead {
    /// Predicts each node's layers from the checkpoint's headers, and opens a stream to each peer. Blocks.
    pub fn plan(importer: &Importer, checkpoint: &Checkpoint, parts: &[Part], until: Until) -> Self {
        if parts.iter().map(Part::data_bytes).sum::<u64>() < CHECKPOINT_BYTES_MIN {
            return Self::default();
        }
        let mesh = importer.view.model_inputs();
        let mut layers = BTreeMap::<_, Vec<_>>::new();
        let sizes = ModelSizes::of_folder(&ModelFolder::Checkpoint(checkpoint.clone()));
        for (node, range) in mesh.expected_layers(&sizes) {
            layers.entry(node).or_default().push(range);
        }
        let gossip = importer.view.gossip();
        let mut own = Vec::new();
        let mut peers = Vec::new();
        for (node, layers) in layers {
            let needs = |part: &Part| layers.iter().any(|range| range_needs(checkpoint.spec(), range, &part.kind));
            if node == mesh.node {
                // A complete import calibrates before it registers the model, and needs the memory for that.
                own = parts.iter().map(|part| until != Until::Complete && needs(part) && !is_table(part)).collect();
            } else if let Some(peer) = mesh.state.members.get(&node).and_then(|member| ids::peer_id(&member.peer)) {
                info!(%node, ?layers, "sending a node its expected layers while hashing");
                let (lists, queued) = unbounded_channel();
                tokio::spawn(send_lists(gossip.clone(), peer, Preload::of(&importer.blobs).clone(), queued));
                peers.push(Peer { needs: parts.iter().map(needs).collect(), lists, announced: Mutex::default() });
            }
        }
        Self {
            own,
            peers,
            preload: Preload::of(&importer.blobs).clone(),
            pace: Mutex::new(Pace::new(mesh.can_serve_alone_in_place(&sizes), Instant::now())),
            stopping: importer.stopping.clone(),
            is_idle: gossip.status().is_none_or(|status| status.compute == u8::MAX),
            _session: Some(Session::begin(importer)),
        }
    }

    /// The nice value for hashing. Uploads to peers are the bottleneck, so hashing runs at low priority, unless that
    /// would also make it yield to other programs.
    pub fn hashing_nice(&self) -> i32 {
        let is_uploading_while_idle = self.is_idle && !self.peers.is_empty();
        if !favors_foreground() || is_uploading_while_idle { NICE_LOW } else { NICE_FAIR }
    }

    /// Sorts part indices so that the nodes take turns, and all have their last part at about the same time. Tables
    /// come last, or they would fill the memory in which a peer preloads.
    pub fn sort(&self, parts: &[Part], order: &mut [usize]) {
        // The first peer that needs a part. All other parts count as one more node's, numbered after the peers.
        let node = |index: usize| self.peers.iter().position(|peer| peer.needs[index]).unwrap_or(self.peers.len());
        let mut totals = vec![0; self.peers.len() + 1];
        let mut turns = vec![None; parts.len()];
        for &index in order.iter().filter(|index| !is_table(&parts[**index])) {
            turns[index] = Some(totals[node(index)] / TURN_BYTES);
            totals[node(index)] += parts[index].data_bytes();
        }
        order.sort_by_cached_key(|&index| {
            // The fraction of its node's turns that precede the part, in 32-bit fixed point.
            let progress = |turn: u64| (turn << 32) / totals[node(index)].div_ceil(TURN_BYTES).max(1);
            (turns[index].map_or(u64::MAX, progress), node(index))
        });
    }

    fn receivers(&self, index: usize) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(move |peer| peer.needs[index] && !peer.lists.is_closed())
    }

    /// The bytes that wait for the peers. `None` once the peers are no longer waited for.
    fn backlog(&self) -> Option<u64> {
        let mut pace = lock(&self.pace);
        let (waiting_bytes, sent_bytes) = self.preload.outbox_bytes();
        let keeps_up = pace.keeps_up(waiting_bytes, sent_bytes, Instant::now());
        let waits = (keeps_up || WAITS_FOR_SLOW_PEERS.load(Ordering::Relaxed)) && !self.stopping.is_cancelled();
        waits.then_some(waiting_bytes)
    }

    fn wait(&self) {
        lock(&self.pace).wait(OUTBOX_POLL, Instant::now());
        std::thread::sleep(OUTBOX_POLL);
    }

    /// A digest that keeps the part for the nodes that need it, if memory allows. Blocks while the peers catch up.
    pub fn digest(&self, index: usize, part: &Part) -> impl Digest<Output = BlobEntry> {
        let bytes = part.header().len() as u64 + part.data_bytes();
        let is_loaded = self.own.get(index) == Some(&true);
        loop {
            let Some(backlog) = self.backlog() else {
                // This node can load its part while the slow peers download theirs, or it serves from its disk until then.
                return PartDigest { ahead: self, index, hasher: PreloadHasher::default() };
            };
            let peers = self.receivers(index).count();
            let is_outbox_full = peers > 0 && backlog >= OUTBOX_BYTES_MAX;
            let hasher = if is_outbox_full { None } else { self.preload.hasher(bytes, is_loaded, peers) };
            // Without a backlog, waiting frees no memory, so the part is hashed without being kept.
            if hasher.is_some() || backlog == 0 {
                return PartDigest { ahead: self, index, hasher: hasher.unwrap_or_default() };
            }
            self.wait();
        }
    }

    /// Announces parts that can now be fetched, given with their indices, to the peers that need them.
    pub fn announce<'a>(&self, hashed: impl Iterator<Item = (usize, &'a BlobEntry)> + Clone) {
        for Peer { needs, lists, announced } in &self.peers {
            let mut list = Vec::new();
            for (index, blob) in hashed.clone() {
                let is_new = needs[index] && lock(announced).insert(blob.id);
                if is_new {
                    list.push(blob.clone());
                }
            }
            if !list.is_empty() {
                let _ = lists.send(list);
            }
        }
    }

    /// Blocks until the peers have taken the last parts, unless they are too slow.
    pub fn flush(&self) {
        while self.backlog().is_some_and(|bytes| bytes > 0) {
            self.wait();
        }
        if self.backlog().is_none() {
            let (_, sent_bytes) = self.preload.outbox_bytes();
            info!(sent_bytes, "no longer waiting for slow peers");
        }
    }

    /// Stops the peers' downloads, which would otherwise disturb the benchmarks that the leader's plan is based on.
    pub fn stop(&self) {
        for peer in &self.peers {
            let _ = peer.lists.send(Vec::new());
        }
        self.preload.clear_outbox();
    }
}

struct PartDigest<'a> {
    ahead: &'a Ahead,
    index: usize,
    hasher: PreloadHasher,
}

impl Digest for PartDigest<'_> {
    type Output = BlobEntry;

    fn update(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
    }

    fn finish(self) -> BlobEntry {
        let Self { ahead, index, hasher } = self;
        // Parts can have equal blobs, which a peer fetches only once.
        let (blob, is_in_outbox) =
            hasher.finish(|id| ahead.receivers(index).all(|it| !lock(&it.announced).contains(&id)));
        // Any other part can be fetched only once it is in the store's index.
        ahead.announce(is_in_outbox.then_some((index, &blob)).into_iter());
        blob
    }
}

/// Sends a peer its lists, and removes the blobs that it declines from the outbox.
async fn send_lists(
    gossip: Handle,
    peer: PeerId,
    preload: Preload,
    mut lists: UnboundedReceiver<Vec<BlobEntry>>,
) -> Option<()> {
    // Unlike `rpc::starting`, this retries after any error until the import ends. Hashing already fills the outbox for
    // this peer, so giving up would leave its parts there, until `Pace` stops waiting for all peers.
    let mut stream = loop {
        match gossip.open(peer, PROTOCOL).await {
            _ if lists.is_closed() => return None,
            Ok(stream) => break stream,
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    };
    loop {
        tokio::select! {
            biased;
            declined = stream.recv() => {
                for blob in decode_ahead(&declined.ok()??.payload)? {
                    for chunk in 0..blob.chunks.len() as u32 {
                        _ = preload.take_chunk(blob.id, chunk);
                    }
                }
            }
            list = lists.recv() => {
                let frame = Frame::new(Bytes::new(), cbor::to_vec(&list?).ok()?);
                stream.send(&frame).await.ok()?;
            }
        }
    }
}

#[cfg(test)]
mod tests;
