//! Copies a model's new version to the live members before it replaces the old one, by the rules of
//! [`staging`](crate::catalog::inventory::staging).
//!
//! The importer opens a stream with the old version's id and the new manifest, and then polls with empty frames. Each
//! reply is a [`Stager`], and only the first lists parts. A member fetches nothing before the first poll, and keeps its
//! share pinned until the stream closes. Nothing here writes to the log, so an interruption leaves the old version in
//! place. Each higher rung of a ladder has a stream of its own, in which the id is followed by the old rung's slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coel_base::system::run_blocking;
use coel_base::text::{abridged, single_line};
use coel_gossip::{Frame, FrameStream, Incoming, OpenError, Protocol};
use coel_store::{
    BlobEntry, EncoderEntry, MANIFEST_BYTES_MAX, Manifest, ManifestError, ModelId, NodeId, Pinned, Precision, Tracker,
};
use coel_transfer::fetch::{FETCHES_MAX, FetchError};
use coel_transfer::sources::Priority;
use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::pull::wire::{MalformedMessage, encode, parse};
use super::turn::Turn;
use super::{ImportError, Importer};
use crate::catalog::inventory::staging::{Stager, StagingStep, next_step, share_of, small_disks, with_weights};
use crate::catalog::progress::Phase;
use crate::mesh::rpc::starting;
use crate::util::ids;

pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/update/1", MANIFEST_BYTES_MAX as u32 + 64);
/// Maximum number of streams that a member serves at once. An update has at most five open.
const STREAMS_MAX: usize = 5 * coel_store::MODELS_MAX;
/// The time that a member fetches before it replies to a poll.
const POLL: Duration = Duration::from_millis(500);
/// Timeout for a live member's reply, which may include receiving the manifest.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to retry a greeting, so that gossip can mark a dead member as down.
const GREETING_RETRY: Duration = Duration::from_secs(10);
const FAULT_CHARS_MAX: usize = 1000;

/// Why a new version was not copied to the members.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StagingError {
    #[error("no model was named")]
    NoModel,
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A member that is not down has not answered the greeting.
    #[error("node {node} could not be asked: {cause}")]
    Unanswered { node: String, cause: LinkError },
    /// A member cannot store its share, and too few others have those parts. `why` names it and gives its fault.
    #[error("{why}. Repeat the command when that is fixed, or accept fewer copies with `coel model replicas`")]
    TooFewCopies { why: String },
}

/// Why an exchange with a member has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(transparent)]
    Open(Box<OpenError>),
    #[error("it does not respond")]
    TimedOut,
    #[error("the connection to it was lost")]
    Lost,
    #[error(transparent)]
    Malformed(#[from] MalformedMessage),
}

/// This node's share of a new version.
pub(super) struct IncomingVersion {
    progress: Stager,
    /// Yields the size of each blob that has arrived.
    fetches: BoxStream<'static, Result<u64, FetchError>>,
    _kept: (Tracker, Pinned),
}

impl IncomingVersion {
    /// Pins the new version's blobs and works out this node's share. Also returns the first reply, which lists parts.
    async fn open(node: Importer, greeting: Frame) -> Result<(Self, Stager), StagingError> {
        let (id_bytes, slot_bytes) = greeting.header.split_first_chunk().ok_or(StagingError::NoModel)?;
        let old = ModelId(*id_bytes);
        // The id is followed by one byte for a higher rung, and by nothing otherwise.
        let slot = Precision::ALL.into_iter().find(|precision| *slot_bytes == [*precision as u8]);
        // Load the old manifest from disk, since a node that has just started may not have read it yet. A node without
        // that manifest has none of the old weights.
        let old_meta = match node.view.mesh().registration(old) {
            Some(registered) => node.registry.obtain(old, registered, &[]).await.ok(),
            None => None,
        };
        let blobs = node.blobs.clone();
        let fetcher = node.fetcher.clone();
        let encoder = node.view.mesh().record(old).details.encoder().map(|entry| entry.manifest());
        let surveyed = run_blocking(move || {
            let new = Manifest::decode(&greeting.payload)?;
            let manifest_blob = BlobEntry::of(&greeting.payload);
            let tracker = blobs.track();
            let all = Vec::from_iter(new.blobs().chain([&manifest_blob]).map(|blob| blob.id));
            blobs.mark_used(all.iter().copied());
            let kept = (tracker, blobs.pin(all));
            let id = ModelId(manifest_blob.id.0);
            let has = |blob: &BlobEntry| blobs.has(&blob.id) && fetcher.has(blob);
            // The log has an encoder's manifest, so that is not copied.
            let is_encoder = new.architecture == EncoderEntry::PART;
            let old_manifest =
                if is_encoder { encoder.as_ref() } else { old_meta.as_ref().map(|meta| &*meta.manifest) };
            let old_manifest = old_manifest.unwrap_or(&new);
            let old_rung = slot.map(|slot| {
                let rung_blobs = old_manifest.slices().filter_map(|slices| slices.at(slot)?.pop());
                with_weights(old_manifest, rung_blobs.map(|(_, blob)| blob))
            });
            let (stager, mut missing) = share_of(old_rung.as_ref().unwrap_or(old_manifest), &new, has);
            if slot.is_none() && !is_encoder {
                missing.push(manifest_blob);
            }
            missing.retain(|blob| !has(blob));
            // The partial files of an interrupted update are already charged to the quota.
            let files = BTreeMap::from_iter(blobs.files().unwrap_or_default());
            let begun_bytes: u64 = missing.iter().filter_map(|blob| files.get(&blob.id)).sum();
            Ok::<_, ManifestError>((id, stager, missing, begun_bytes, kept))
        });
        let (id, mut stager, missing, begun_bytes, kept) = surveyed.await?;
        let missing_bytes: u64 = missing.iter().map(|blob| blob.bytes).sum();
        stager.missing_bytes = missing_bytes;
        stager.check_space(node.disk().space_for(Some(old)).await.saturating_add(begun_bytes));
        let fetches = async move {
            node.disk().make_room(Some(old), missing_bytes.saturating_sub(begun_bytes)).await;
            stream::iter(missing).map(move |blob| fetch(node.clone(), id, blob)).buffer_unordered(FETCHES_MAX)
        };
        let progress = Stager { missing_bytes, ..Stager::default() };
        Ok((Self { progress, fetches: fetches.flatten_stream().fuse().boxed(), _kept: kept }, stager))
    }

    /// Fetches for up to [`POLL`], and returns the reply to a poll.
    async fn advance(&mut self) -> Stager {
        let deadline = Instant::now() + POLL;
        while self.progress.fault.is_none()
            && let Ok(Some(fetched)) = timeout_at(deadline, self.fetches.next()).await
        {
            match fetched {
                Ok(bytes) => self.progress.missing_bytes -= bytes,
                Err(error) => self.progress.fault = Some(error.to_string()),
            }
        }
        self.progress.clone()
    }
}

async fn fetch(node: Importer, model: ModelId, blob: BlobEntry) -> Result<u64, FetchError> {
    let peers = node.view.blob_peers(&node.view.mesh(), model, None);
    let fetched = node.fetcher.replace("a part of the new version", &blob, &peers, Priority::Placed).await;
    fetched.map(|()| blob.bytes)
}

/// Takes part in other members' updates until the swarm stops.
pub(crate) async fn serve(incoming: Incoming, node: Importer) {
    let streams = stream::unfold(incoming, |mut incoming| async move { Some((incoming.next().await?.1, incoming)) });
    streams.for_each_concurrent(STREAMS_MAX, |stream| take_part(stream, node.clone())).await;
}

async fn take_part(mut stream: FrameStream, node: Importer) {
    let Ok(Ok(Some(greeting))) = timeout(REPLY_TIMEOUT, stream.recv()).await else { return };
    let Ok((mut share, mut reply)) = IncomingVersion::open(node.clone(), greeting).await else { return };
    while stream.send(&encode(&reply)).await.is_ok() && matches!(stream.recv().await, Ok(Some(_))) {
        reply = share.advance().await;
    }
    // Catch up before unpinning the blobs: until this node's log lists the new version, they look like garbage.
    node.disk().catch_up().await;
}

/// The importer's link to one member. The member keeps its share pinned on disk until the link is dropped.
pub(super) enum Link {
    Here(Box<IncomingVersion>),
    Member(Box<FrameStream>),
}

async fn exchange(stream: &mut FrameStream, frame: &Frame) -> Result<Stager, LinkError> {
    let reply = async {
        stream.send(frame).await?;
        stream.recv().await
    };
    let reply = timeout(REPLY_TIMEOUT, reply).await.map_err(|_| LinkError::TimedOut)?;
    let mut stager: Stager = parse(&reply.ok().flatten().ok_or(LinkError::Lost)?)?;
    stager.fault = stager.fault.map(|why| single_line(&abridged(&why, FAULT_CHARS_MAX)).into_owned());
    Ok(stager)
}

/// Asks a member which parts it has and needs. Returns no link if the member is down or does not serve yet.
async fn greet(importer: &Importer, node: NodeId, greeting: &Frame) -> Result<(Option<Link>, Stager), StagingError> {
    let view = &importer.view;
    let began = Instant::now();
    if node == view.node() {
        let (share, stager) = IncomingVersion::open(importer.clone(), greeting.clone()).await?;
        return Ok((Some(Link::Here(share.into())), stager));
    }
    let absent = |why: &str| Ok((None, Stager { fault: Some(why.into()), ..Stager::default() }));
    loop {
        let peer = view.mesh().members.get(&node).and_then(|member| ids::peer_id(&member.peer));
        let Some(peer) = peer.filter(|_| !view.down().contains(&node)) else { return absent("it is down") };
        let is_last_attempt = began.elapsed() > GREETING_RETRY;
        let cause = match starting::open(view.gossip(), peer, PROTOCOL).await {
            Ok(mut stream) => match exchange(&mut stream, greeting).await {
                Ok(stager) => return Ok((Some(Link::Member(stream.into())), stager)),
                Err(error) => error,
            },
            Err(OpenError::Unsupported { .. }) => return absent("it is starting or stopping"),
            Err(error) => LinkError::Open(Box::new(error)),
        };
        if is_last_attempt && !view.down().contains(&node) {
            return Err(StagingError::Unanswered { node: view.mesh().labels().of(node), cause });
        }
        sleep(POLL).await;
    }
}

async fn poll(importer: &Importer, node: NodeId, greeting: &Frame, link: &mut Option<Link>, stager: &mut Stager) {
    if stager.fault.is_some() {
        return;
    }
    let reply = match link.as_mut() {
        Some(Link::Here(share)) => Ok(share.advance().await),
        Some(Link::Member(stream)) => exchange(stream, &Frame::default()).await,
        None => return,
    };
    match reply {
        Ok(now) => {
            stager.missing_bytes = now.missing_bytes;
            stager.fault = now.fault;
        }
        // Reconnect after a short outage. If that fails, record a fault instead of ignoring the member as down. This
        // node may have lost its own network.
        Err(why) => {
            sleep(GREETING_RETRY).await;
            match greet(importer, node, greeting).await {
                Ok((Some(new_link), new_stager)) => {
                    *link = Some(new_link);
                    *stager = new_stager;
                }
                _ => stager.lose(why.to_string()),
            }
        }
    }
}

/// Before a download, warns of live members that advertise less disk space than their share of `old` takes.
pub(super) async fn warn_of_small_disks(importer: &Importer, old: ModelId, turn: &Turn) {
    let census = importer.view.take_census().await;
    let labels = importer.view.mesh().labels();
    for node in small_disks(&census.facts, old) {
        let node = labels.of(node);
        turn.note(&format!(
            "the disk of node {node} may not hold both versions, which can stop the update after the download"
        ));
    }
}

/// Copies `new` to the members, and returns once it may replace `old`. The returned links pin the copied blobs, so keep
/// them until `new` is registered. If `slot` is set, `new` lists one higher rung of a ladder. That rung is copied to
/// the members that hold the rung of `old` in that slot.
pub(super) async fn stage(
    importer: &Importer,
    old: ModelId,
    slot: Option<Precision>,
    new: &Manifest,
    turn: &Turn,
) -> Result<Vec<Link>, ImportError> {
    let header = Vec::from_iter(old.0.into_iter().chain(slot.map(|slot| slot as u8)));
    let greeting = Frame::new(bytes::Bytes::from(header), new.encode()?.0);
    let mut links = BTreeMap::<NodeId, Option<Link>>::new();
    let mut members = BTreeMap::<NodeId, Stager>::new();
    let mut total_bytes = 0;
    let mut _earlier_links = Vec::new();
    let mut told = BTreeSet::new();
    loop {
        let state = importer.view.mesh();
        let down = importer.view.down();
        // Forget members that have been down since their greeting. They are then greeted again if they return.
        links.retain(|node, link| link.is_some() || !down.contains(node));
        members.retain(|node, _| links.contains_key(node));
        let unasked = Vec::from_iter(state.members.keys().filter(|it| !down.contains(it) && !members.contains_key(it)));
        let greetings = Vec::from_iter(unasked.iter().map(|node| greet(importer, **node, &greeting)));
        for (greeted, node) in join_all(greetings).await.into_iter().zip(unasked) {
            let (link, stager) = greeted?;
            links.insert(*node, link);
            members.insert(*node, stager);
        }
        let explain = |node: &NodeId| {
            let why = members[node].fault.as_ref()?;
            Some(format!("node {} cannot take the new version now, because {why}", state.labels().of(*node)))
        };
        // Lack of space for a higher rung stops the update only if the model may not be served from a lower one.
        let is_required = slot.is_none_or(|slot| slot == state.record(old).precision.bounds.lowest());
        let step = next_step(&members, if is_required { state.settings.replicas() } else { 1 });
        let skipped = members.keys().filter(|node| step != StagingStep::Refuse(**node)).filter_map(explain);
        for why in skipped {
            if told.insert(why.clone()) {
                turn.note(&why);
            }
        }
        match step {
            StagingStep::Fetch => {}
            StagingStep::Refuse(node) => {
                return Err(StagingError::TooFewCopies { why: explain(&node).unwrap_or_default() }.into());
            }
            // A member's share may have grown during the copy, so repeat until a round finds nothing missing.
            StagingStep::Register if total_bytes > 0 => {
                // The earlier links keep the blobs pinned meanwhile.
                _earlier_links = Vec::from_iter(links.extract_if(.., |node, _| members[node].fault.is_none()));
                total_bytes = 0;
                continue;
            }
            StagingStep::Register => return Ok(links.into_values().flatten().collect()),
        }
        let missing_bytes = members
            .values()
            .filter(|stager| stager.fault.is_none())
            .map(|stager| stager.missing_bytes)
            .fold(0, u64::saturating_add);
        total_bytes = missing_bytes.max(total_bytes);
        turn.set(
            &Phase::bytes("copying the new version to the nodes that have the old one"),
            total_bytes - missing_bytes,
            total_bytes,
        );
        let mut polls = Vec::new();
        for ((node, link), stager) in links.iter_mut().zip(members.values_mut()) {
            polls.push(poll(importer, *node, &greeting, link, stager));
        }
        join_all(polls).await;
    }
}
