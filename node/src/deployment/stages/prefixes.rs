//! Finds the nodes that have a prompt's prefix, and copies cache files to the stage that now runs their layers.
//!
//! A query names the prompt's pages by *tags*: hashes from which neither tokens nor keys can be derived. Files travel
//! encrypted as they are stored. A member that does not answer only causes a miss.

mod holdings;
mod recent;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use coel_base::system::run_blocking;
use coel_common::PAGE_TOKENS;
use coel_gossip::membership::liveness::Liveness;
use coel_gossip::{Frame, Incoming, PeerId, PeerView, Protocol, RequestError};
use coel_kernels::images::ImageLayout;
use coel_model::serve::disk::{ModelCache, Refusal};
use coel_model::serve::images::cache_tokens;
use coel_os::sync::lock;
use coel_pipeline::{AdapterVersion, CacheOwner, Candidate, TOKENS_MAX};
use coel_store::cbor::CborError;
use coel_store::{ModelId, NodeId, Slot, cbor};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
pub(crate) use holdings::Located;
use holdings::{GAIN_TOKENS_MIN, Holdings, Piece, Stored, Transfer, will_overrun};
use recent::RecentPages;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};

use super::{StageHandles, Stages, topology};
use crate::mesh::now_ms;
use crate::mesh::rpc::fan_out::{self, model_header, model_of};
use crate::mesh::rpc::starting;
use crate::util::ids;

/// The header names the model, and the payload is a [`Question`] in CBOR. An empty reply is a refusal. A frame must hold
/// one layer of a file.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/prefix/1", 64 << 20);
/// The size limit of every message except a file. It fits the tags of the longest request, at 9 bytes per page.
const MESSAGE_BYTES_MAX: usize = 16 * TOKENS_MAX / PAGE_TOKENS;
/// Files are fetched in groups of layers of about this size, which bounds the memory on both nodes.
const FETCH_BYTES: u64 = 4 << 20;
/// The timeout of a query, as a fraction of the prefill time that the answers could save.
const WAIT_FRACTION: f64 = 0.05;
/// Bounds on that timeout. It normally expires only for a peer that has gone silent and that gossip does not suspect
/// yet.
const WAIT_MIN: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Peers within this round trip are always asked, even if their answer could save little time.
const NEARBY: Duration = Duration::from_millis(20);
/// For this long after either end has started, a link's measurements are not trusted: they are few, and were taken
/// while the nodes were loading.
const WARM_UP: Duration = Duration::from_secs(60);
/// Polling interval while waiting for a restarted peer's advert.
const ADVERT_POLL: Duration = Duration::from_millis(50);
/// A transfer is abandoned once it has taken this much longer than the prefill would have.
const TRANSFER_SLACK: Duration = Duration::from_secs(5);
/// A peer that takes over layers asks for their first file within this time, and so for each further one.
const COPY_GAP_MAX: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
enum Question {
    /// The reply is [`Holdings`] in CBOR.
    Holdings { tags: Vec<u64>, adapter: Option<AdapterVersion> },
    /// The reply is a cache file with only these layers.
    File { id: u64, layers: Range<u16> },
    /// The reply is the cache's note, which lists the precision plans that its files were computed under.
    Plans,
}

/// A failure to query a peer or to copy its files. The prefix is then computed instead.
#[derive(Debug, thiserror::Error)]
enum PrefixError {
    #[error("the node is not responding")]
    NotResponding,
    #[error(transparent)]
    Request(Box<RequestError>),
    #[error(transparent)]
    Malformed(#[from] CborError),
    #[error("node {from} sent {bytes} bytes of precision plans")]
    PlansTooLong { from: NodeId, bytes: usize },
    #[error("node {from} no longer has it")]
    Evicted { from: NodeId },
    #[error(transparent)]
    NotStored(#[from] Refusal),
    #[error("the stage has stopped")]
    StageStopped,
    #[error("it would be slower than prefill")]
    WouldOverrun,
    #[error("it is slower than prefill")]
    TimedOut,
}

/// Whether the bytes are a valid question or list of holdings.
pub fn is_prefix_message(bytes: &[u8]) -> bool {
    cbor::from_slice::<Question>(bytes, MESSAGE_BYTES_MAX).is_ok()
        || cbor::from_slice::<Holdings>(bytes, MESSAGE_BYTES_MAX).is_ok()
}

/// One model's state on this node.
pub(super) struct Prefixes {
    created: Instant,
    /// For each device, an estimate of the pages that its engine has in memory.
    recent: Mutex<BTreeMap<u8, RecentPages>>,
    /// Held during a transfer, so that requests with a common prefix copy it once.
    transferring: tokio::sync::Mutex<()>,
    /// Signalled whenever a file is sent to a peer.
    exported: Notify,
}

impl Default for Prefixes {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            recent: Mutex::default(),
            transferring: Default::default(),
            exported: Notify::new(),
        }
    }
}

/// A request's tokens and images, the adapter that they are computed with, and the client that they belong to.
#[derive(Clone, Copy)]
pub(crate) struct Prompt<'a> {
    pub tokens: &'a [u32],
    /// Spans beyond the tokens have no effect.
    pub images: &'a ImageLayout,
    pub adapter: Option<AdapterVersion>,
    pub owner: Option<CacheOwner>,
}

/// Mixes the adapter into the tags, so that the same tokens have different tags under different adapters.
fn adapted(tags: &[u64], adapter: Option<AdapterVersion>) -> Vec<u64> {
    let salt = adapter.and_then(|version| version.first_chunk().copied()).map_or(0, u64::from_le_bytes);
    tags.iter().map(|tag| tag ^ salt).collect()
}

/// Whether the peer's process started within [`WARM_UP`], or its start time is not known yet.
fn is_new(peer: &PeerView) -> bool {
    peer.started_ms == 0 || Duration::from_millis(now_ms().saturating_sub(peer.started_ms)) < WARM_UP
}

/// Answers members' questions until the swarm stops. `find` returns the stages of a model, loaded or not.
pub(crate) async fn serve(
    incoming: Incoming,
    find: impl Fn(ModelId) -> Option<Stages> + Clone + Send + Sync + 'static,
) {
    let answer = move |_: PeerId, frame: Frame| {
        let asked = model_of(&frame).and_then(&find).zip(cbor::from_slice(&frame.payload, MESSAGE_BYTES_MAX).ok());
        async move {
            let Some((stages, question)) = asked else { return Vec::new() };
            stages.answer(question).await.unwrap_or_default()
        }
    };
    fan_out::serve_frames(incoming, answer).await;
}

impl Stages {
    fn cache(&self) -> ModelCache {
        let view = &self.0.node.view;
        view.prompt_cache().model(view.id().0)
    }

    fn tags(&self, prompt: Prompt<'_>) -> Vec<u64> {
        self.cache().tags(&cache_tokens(prompt.tokens, prompt.images, prompt.owner, PAGE_TOKENS))
    }

    /// Records that the engine of `device` has extended a session from `position` to the end of `prompt`.
    pub fn note_pages(&self, device: u8, prompt: Prompt<'_>, position: usize) {
        let has_filled_page = prompt.tokens.len() / PAGE_TOKENS > position / PAGE_TOKENS;
        if has_filled_page && let Some(model) = self.0.node.loaded.stage(device) {
            let tags = adapted(&self.tags(prompt), prompt.adapter);
            let pages = model.engine.activity().pages;
            lock(&self.0.prefixes.recent).entry(device).or_default().note(tags, pages);
        }
    }

    fn holdings(&self, tags: &[u64], adapter: Option<AdapterVersion>) -> Holdings {
        let loaded = &self.0.node.loaded;
        let cache = self.cache();
        let in_memory = adapted(tags, adapter);
        let memory = loaded.stages().into_iter().filter_map(|(device, model)| {
            let pool = model.engine.activity();
            let filled = pool.pages_used + pool.pages_cached;
            let pages = lock(&self.0.prefixes.recent).get(&device)?.matching(&in_memory, filled);
            Some((topology::layers_of(&model), pages * PAGE_TOKENS))
        });
        let disk = cache.entries_of(tags).into_iter().map(|info| Stored {
            id: info.id,
            layers: info.layers.start as u16..info.layers.end as u16,
            tokens: info.tokens,
            needs_state: info.needs_state,
            bytes: info.bytes,
        });
        Holdings { memory: memory.collect(), disk: disk.collect() }
    }

    async fn answer(&self, question: Question) -> Option<Vec<u8>> {
        match question {
            Question::Holdings { tags, adapter } => cbor::to_vec(&self.holdings(&tags, adapter)).ok(),
            Question::Plans => {
                let cache = self.cache();
                Some(run_blocking(move || cache.note()).await)
            }
            Question::File { id, layers } => {
                let cache = self.cache();
                let file = run_blocking(move || cache.export(id, layers.start.into()..layers.end.into())).await?;
                let _turn = self.0.uploads.get()?.turn(file.len()).await;
                self.0.prefixes.exported.notify_waiters();
                Some(file)
            }
        }
    }

    /// Waits until peers have stopped copying this node's cache files.
    pub async fn until_files_copied(&self) {
        if self.0.node.view.prompt_cache().bytes() > 0 {
            while timeout(COPY_GAP_MAX, self.0.prefixes.exported.notified()).await.is_ok() {}
        }
    }

    /// A member that gossip does not suspect.
    fn live_peer(&self, node: NodeId) -> Option<(PeerId, PeerView)> {
        let view = &self.0.node.view;
        if node == view.node() {
            return None;
        }
        let id = ids::peer_id(&view.mesh().members.get(&node)?.peer)?;
        let peer = view.peers().get(&id).filter(|peer| peer.liveness == Liveness::Up)?.clone();
        Some((id, peer))
    }

    /// The round trip to `peer`, once the link's measurements can be trusted.
    fn round_trip(&self, peer: &PeerView) -> Option<Duration> {
        let is_warm = !is_new(peer) && self.0.prefixes.created.elapsed() >= WARM_UP;
        peer.rtt.filter(|_| is_warm).map(|rtt| rtt.least)
    }

    /// Repeats the question while the peer is still starting.
    async fn ask(&self, node: NodeId, question: &Question, deadline: Duration) -> Result<Bytes, PrefixError> {
        let view = &self.0.node.view;
        let frame = Frame::new(model_header(view.id()), cbor::to_vec(question).expect("questions are plain data"));
        let (id, _) = self.live_peer(node).ok_or(PrefixError::NotResponding)?;
        let reply = starting::request(view.gossip(), id, PROTOCOL, frame, deadline).await;
        reply.map(|frame| frame.payload).map_err(|error| PrefixError::Request(Box::new(error)))
    }

    /// Finds the nodes that have cached a new request's prefix. Returns `None` if the result could not affect the
    /// request's route.
    pub async fn locate(&self, prompt: Prompt<'_>) -> Option<Located> {
        let mut located = self.locate_here(prompt)?;
        let usable = located.topology.stages.iter().filter(|stage| stage.is_usable);
        let usable_layers: usize = usable.map(|stage| stage.hop.layers.len()).sum();
        // There is a choice of routes only if the usable stages overlap.
        if usable_layers <= usize::from(located.topology.layers) {
            return None;
        }
        self.ask_peers(&mut located, prompt).await;
        _ = timeout(WAIT_MAX, self.until_advertised(&mut located)).await;
        Some(located)
    }

    /// Waits for the adverts of restarted peers that have the prefix. Their first answer can overtake the advert,
    /// without which the router avoids their stages.
    async fn until_advertised(&self, located: &mut Located) {
        let StageHandles { view, loaded, .. } = &self.0.node;
        let is_awaited = |located: &Located, stage: &Candidate| {
            // A stage's kernel class comes from its advert.
            let lacks_advert = stage.class.is_empty();
            stage.is_usable
                && lacks_advert
                && self.live_peer(stage.hop.slot.node).is_some_and(|(_, peer)| is_new(&peer))
                && located.held().get(&stage.hop.slot).is_some_and(|held| *held >= GAIN_TOKENS_MIN)
        };
        while located.topology.stages.iter().any(|stage| is_awaited(located, stage)) {
            sleep(ADVERT_POLL).await;
            located.topology = topology::of_model(view, loaded);
        }
    }

    /// Looks the prompt up on this node only. Returns `None` if the prompt is short or the node has no peers.
    fn locate_here(&self, prompt: Prompt<'_>) -> Option<Located> {
        let StageHandles { view, loaded, .. } = &self.0.node;
        if prompt.tokens.len() < GAIN_TOKENS_MIN || view.mesh().members.len() <= 1 {
            return None;
        }
        Some(Located {
            topology: topology::of_model(view, loaded),
            tokens: prompt.tokens.len(),
            nodes: [(view.node(), self.holdings(&self.tags(prompt), prompt.adapter))].into(),
        })
    }

    /// Asks all peers concurrently. The timeout depends on the prefill time that their answers could save.
    async fn ask_peers(&self, located: &mut Located, prompt: Prompt<'_>) {
        let view = &self.0.node.view;
        let at_stake = |it: &Located| it.at_stake(0..it.topology.layers);
        let Some(worthwhile_wait) = at_stake(located).map(|time| time.mul_f64(WAIT_FRACTION)) else { return };
        let question = &Question::Holdings { tags: self.tags(prompt), adapter: prompt.adapter };
        let began = Instant::now();
        let mut replies = FuturesUnordered::new();
        for &node in view.mesh().members.keys() {
            if let Some((_, peer)) = self.live_peer(node)
                && self.round_trip(&peer).is_none_or(|rtt| rtt <= worthwhile_wait.max(NEARBY))
            {
                // A peer that has just started is busy loading.
                let deadline = if is_new(&peer) { WAIT_MAX } else { worthwhile_wait.clamp(WAIT_MIN, WAIT_MAX) };
                replies.push(async move { (node, self.ask(node, question, deadline).await) });
            }
        }
        // Stop early once too few tokens are missing to justify the wait.
        while at_stake(located).is_some()
            && let Some((node, reply)) = replies.next().await
        {
            match reply.and_then(|bytes| cbor::from_slice(&bytes, MESSAGE_BYTES_MAX).map_err(PrefixError::from)) {
                Ok(holdings) => _ = located.nodes.insert(node, holdings),
                Err(error) => debug!(%node, error = error.to_string(), "no answer to a prefix query"),
            }
        }
        debug!(held = ?located.held(), unanswered = replies.len(), took = ?began.elapsed(), "located a prefix");
    }

    /// Copies from peers' disks the cache files of `prompt` that the stage of `device` lacks, if that is faster than
    /// prefill. Unless `located` is given, it first asks the peers which files they have.
    pub async fn gather(&self, device: u8, prompt: Prompt<'_>, located: Option<Located>) {
        let view = &self.0.node.view;
        let cache = self.cache();
        let slot = Slot::new(view.node(), device);
        let generation = cache.generation();
        let has_asked = located.is_some();
        if !cache.is_enabled() {
            return;
        }
        let Some(mut located) = located.or_else(|| self.locate_here(prompt)) else { return };
        located.discount_memory(slot.node);
        let lacks_enough_to_copy =
            located.held().get(&slot).is_some_and(|held| held + GAIN_TOKENS_MIN <= located.tokens);
        if !lacks_enough_to_copy {
            return;
        }
        if !has_asked {
            self.ask_peers(&mut located, prompt).await;
        }
        let plan = |located: &Located| located.transfer(slot, |node, bytes| self.copy_time(node, bytes));
        let Some(Transfer { point, saves, .. }) = plan(&located) else { return };
        let began = Instant::now();
        let deadline = saves + TRANSFER_SLACK;
        let copy = async {
            let _transferring = self.0.prefixes.transferring.lock().await;
            // Plan again, because another request may have copied the prefix while this one waited for the lock.
            located.nodes.insert(slot.node, self.holdings(&self.tags(prompt), prompt.adapter));
            located.discount_memory(slot.node);
            let mut sources = BTreeSet::new();
            let pieces = plan(&located).map(|transfer| transfer.pieces).unwrap_or_default();
            let total_bytes = pieces.iter().map(|piece| piece.bytes).fold(0, u64::saturating_add);
            let copying_since = Instant::now();
            let mut done_bytes = 0u64;
            for piece in pieces {
                if will_overrun(done_bytes, total_bytes, copying_since.elapsed(), deadline) {
                    return Err(PrefixError::WouldOverrun);
                }
                done_bytes = done_bytes.saturating_add(piece.bytes);
                let is_new_source = sources.insert(piece.from);
                if is_new_source {
                    self.learn_plans(device, piece.from, deadline).await?;
                }
                self.copy(piece, generation, deadline).await?;
            }
            Ok::<_, PrefixError>(())
        };
        match timeout(deadline, copy).await.unwrap_or(Err(PrefixError::TimedOut)) {
            Ok(()) => info!(tokens = point, took = ?began.elapsed(), "copied a cached prefix from peers"),
            Err(error) => info!(error = error.to_string(), "could not copy a cached prefix; computing it instead"),
        }
    }

    /// The estimated time to copy `bytes` from a peer. It is zero for a link without trusted measurements: the copy
    /// then starts, and its own speed decides whether it goes on.
    fn copy_time(&self, from: NodeId, bytes: u64) -> Duration {
        let Some((_, peer)) = self.live_peer(from) else { return Duration::MAX };
        let Some((round_trip, bytes_s)) = self.round_trip(&peer).zip(peer.throughput_bytes_s) else {
            return Duration::ZERO;
        };
        Duration::try_from_secs_f64(round_trip.as_secs_f64() + bytes as f64 / bytes_s).unwrap_or(Duration::MAX)
    }

    /// Fetches the precision plans under which a peer wrote its files. The engine needs them to look those files up if
    /// the new layout has different precisions.
    async fn learn_plans(&self, device: u8, from: NodeId, deadline: Duration) -> Result<(), PrefixError> {
        let note = self.ask(from, &Question::Plans, deadline).await?;
        let cache = self.cache();
        if note.len() > MESSAGE_BYTES_MAX {
            return Err(PrefixError::PlansTooLong { from, bytes: note.len() });
        }
        let model = self.0.node.loaded.stage(device).ok_or(PrefixError::StageStopped)?;
        run_blocking(move || cache.set_note(&model.engine.learn_plans(&cache.note(), &note))).await;
        Ok(())
    }

    async fn copy(&self, piece: Piece, generation: u64, deadline: Duration) -> Result<(), PrefixError> {
        let Piece { from, id, layers, bytes } = piece;
        let fetches = bytes.div_ceil(FETCH_BYTES).max(1);
        let layers_per_fetch = (layers.len() as u64).div_ceil(fetches) as u16;
        for start in layers.clone().step_by(layers_per_fetch.into()) {
            let end = layers.end.min(start.saturating_add(layers_per_fetch));
            let question = Question::File { id, layers: start..end };
            let file = self.ask(from, &question, deadline).await?;
            let cache = self.cache();
            if file.is_empty() {
                return Err(PrefixError::Evicted { from });
            }
            run_blocking(move || cache.import(&file, generation)).await?;
        }
        Ok(())
    }
}
