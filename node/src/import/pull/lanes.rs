//! Distributes a checkpoint's parts among this node and the helping members, and runs the SHA-256 check concurrently.
//!
//! Each node has several lanes. A lane downloads one batch of parts at a time and then takes the next, so nodes with
//! faster links download more. A failed batch is reassigned. If a member fails to hash its parts and does not
//! reconnect, all of its parts are reassigned.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coel_gossip::{FrameStream, Handle, PeerId};
use coel_store::{BlobEntry, BlobError, BlobId, Slices};
use coel_weights::parts::Part;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{debug, info, warn};

use super::batches::{self, LANES};
use super::error::{DownloadError, MemberError};
use super::likeness::has_chunk_of;
use super::member::{Member, Offer, ask_for, greet};
use super::part::{PartPuller, stored_bytes};
use super::spot_checks::SpotChecks;
use super::verify::{Arrived, CHECKING, Check, CheckError, Pulled, checked_bytes};
use super::wire::Job;
use crate::catalog::cloud::checkpoint::{CloudCheckpoint, WeightFile};
use crate::catalog::progress::{Phase, Report};
use crate::import::turn::Turn;
use crate::import::{ImportError, Importer};

/// This node's index in [`Lanes::nodes`].
const THIS_NODE: usize = 0;
/// After this many failed batches, a node is assigned no more.
const FAILURES_MAX: usize = 3;
/// Time to wait for a lost member before its parts are downloaded again. It is long enough for Wi-Fi to reconnect.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);
const REJOIN_RETRY: Duration = Duration::from_secs(1);
/// Retry delays that one member reports within this time are shown once.
const SAME_WAIT: Duration = Duration::from_secs(1);
/// Time to wait for members before the pull starts, since they may have parts from an earlier pull. Slower members join
/// later.
const START_DELAY_MAX: Duration = Duration::from_secs(10);
/// Progress is reported at this interval, and after each `1 / REPORT_STEPS` of the download. A report for every packet
/// would cost as much CPU as storing it.
const REPORT_PERIOD_MS: u128 = 100;
const REPORT_STEPS: u64 = 200;

/// The nodes of a pull. Members keep their parts until this is dropped.
pub(in crate::import) struct Lanes {
    checkpoint: Arc<CloudCheckpoint>,
    puller: PartPuller,
    gossip: Handle,
    /// This node, then the members in the order in which they joined.
    nodes: Vec<Node>,
    /// Pending handshakes with members.
    greetings: FuturesUnordered<BoxFuture<'static, (String, Result<Offer, MemberError>)>>,
    /// The exact blob that each part is expected to have.
    known: Vec<Option<BlobEntry>>,
    /// The parts that have yet to be assigned, in file order.
    open: Vec<usize>,
    /// The parts of lost members. They are not reassigned while a handshake is pending, since the member may return.
    reserved: BTreeSet<usize>,
    arrived: Arrived,
    /// The errors of nodes that refused or failed.
    faults: Vec<String>,
}

/// A stream to a member, or `None` on this node.
type Lane = Option<FrameStream>;

#[derive(Default)]
struct Node {
    name: String,
    peer: Option<PeerId>,
    member: Option<Arc<Member>>,
    idle: Vec<Lane>,
    /// The parts that it had before this pull.
    kept: BTreeSet<usize>,
    /// Its available disk space, minus the space for the parts that it has been assigned.
    space_bytes: u64,
    running: usize,
    running_bytes: u64,
    failures: usize,
    /// Whether the node has found the cloud unavailable since it last completed a batch. A member reports this by
    /// sending a retry notice.
    has_outage: bool,
    /// Whether it has dropped out, so that its parts must be pulled again.
    is_lost: bool,
    /// When its last retry notice was shown. All of its lanes report the same delay, which is shown only once.
    waited: Option<Instant>,
}

impl Node {
    fn is_active(&self) -> bool {
        self.failures < FAILURES_MAX && !self.is_lost
    }
}

enum Event {
    /// This many bytes have been downloaded.
    Received(u64),
    /// This many bytes have been hashed by the SHA-256 check.
    Hashed(u64),
    /// A member is delaying a retry to the cloud.
    Waits { node: usize, message: String },
}

impl Lanes {
    /// Asks the live members to help. A `known` blob that any node has is reused, unless its file is damaged.
    pub(super) async fn open(
        importer: &Importer,
        checkpoint: &Arc<CloudCheckpoint>,
        puller: PartPuller,
        known: &[Option<BlobEntry>],
    ) -> Result<Self, BlobError> {
        let parts = checkpoint.parts();
        let kept = puller.kept(checkpoint).await?;
        let held = puller.held(ids_of(known)).await;
        let space_bytes = puller.space_bytes(checkpoint).await;
        let is_cached =
            puller.takes_cached(checkpoint) && parts.iter().all(|part| checkpoint.cached_files(part).is_some());
        let gossip = importer.view.gossip().clone();
        let known = known.to_vec();
        let arrived = Arrived::new(vec![None; parts.len()]);
        let mut lanes = Self {
            checkpoint: checkpoint.clone(),
            puller,
            nodes: Vec::new(),
            greetings: FuturesUnordered::new(),
            known,
            gossip,
            open: Vec::new(),
            reserved: BTreeSet::new(),
            arrived,
            faults: Vec::new(),
        };
        lanes.reopen(0..parts.len());
        let idle = (0..LANES).map(|_| None).collect();
        lanes.add(Node { name: "this node".into(), idle, space_bytes, ..Node::default() }, &kept, &held);
        // Other machines cannot read this one's folders or cache. In local mode, every part has to be on this disk.
        let is_private = checkpoint.location().folder().is_some() || is_cached || checkpoint.repository().is_offline();
        // An encoder is one part, which cannot be shared out.
        let is_encoder = checkpoint.decoder().is_none();
        if is_private || is_encoder || importer.view.is_local() || lanes.open.is_empty() {
            return Ok(lanes);
        }
        for (peer, name) in importer.view.members_there() {
            lanes.invite(peer, name, Duration::ZERO);
        }
        let start_deadline = Instant::now() + START_DELAY_MAX;
        while let Ok(Some((name, offer))) = timeout_at(start_deadline, lanes.greetings.next()).await {
            lanes.greeted(name, offer);
        }
        Ok(lanes)
    }

    /// Starts a handshake, which is repeated for `retry_for` if it fails.
    fn invite(&self, peer: PeerId, name: String, retry_for: Duration) {
        let gossip = self.gossip.clone();
        let location = self.checkpoint.location().to_string();
        let makes_slices = self.puller.makes_slices;
        let ids = ids_of(&self.known);
        let deadline = Instant::now() + retry_for;
        self.greetings.push(Box::pin(async move {
            loop {
                match greet(gossip.clone(), peer, location.clone(), makes_slices, ids.clone()).await {
                    Err(_) if Instant::now() < deadline => sleep(REJOIN_RETRY).await,
                    offer => return (name, offer),
                }
            }
        }));
    }

    /// The number of nodes that take part or may yet join.
    pub(super) fn count(&self) -> usize {
        self.nodes.len() + self.greetings.len()
    }

    /// Defers slicing unless members help. Helpers slice each part while the next ones arrive, whereas deferred slicing
    /// would first have to send all parts to one node.
    pub(super) fn skip_slices_if_alone(&mut self) {
        self.puller.makes_slices &= self.count() > 1;
    }

    fn greeted(&mut self, name: String, offer: Result<Offer, MemberError>) {
        match offer {
            Ok(Offer { peer, member, lanes, kept, held, space_bytes }) => {
                info!(member = name, "a member joined the pull");
                let member = Some(Arc::new(member));
                let idle = lanes.into_iter().map(Some).collect();
                self.add(Node { name, peer: Some(peer), member, idle, space_bytes, ..Node::default() }, &kept, &held);
            }
            Err(error) => self.note(name, &error.to_string()),
        }
        if self.greetings.is_empty() {
            self.reserved.clear();
        }
    }

    /// Adds a node to the pull. `kept` lists the parts that it has from an earlier pull or its cache. `held` lists
    /// those whose known blob it has, which count as arrived at once.
    fn add(&mut self, node: Node, kept: &[u32], held: &[u32]) {
        self.nodes.push(Node { kept: kept.iter().chain(held).map(|index| *index as usize).collect(), ..node });
        for index in std::mem::take(&mut self.open) {
            let is_held =
                held.binary_search(&(index as u32)).is_ok() && !self.puller.is_damaged(&self.checkpoint.parts()[index]);
            // Do not reuse an entry whose chunk hashes are in an earlier manifest format, which `check` rejects.
            match self.known.get(index) {
                Some(Some(blob)) if is_held && blob.check().is_ok() => {
                    self.arrive(self.nodes.len() - 1, index, Slices::exact_only(blob.clone()))
                }
                _ => self.open.push(index),
            }
        }
    }

    fn arrive(&self, node: usize, index: usize, slices: Slices) {
        let member = self.nodes[node].member.clone();
        self.arrived.send_modify(|arrived| arrived[index] = Some(Pulled { slices, node, member }));
    }

    fn reopen(&mut self, indices: impl IntoIterator<Item = usize>) {
        self.open.extend(indices);
        self.open.sort_by_cached_key(|index| batches::position(&self.checkpoint.parts()[*index]));
    }

    /// Handles a member that failed to hash its parts: marks those parts as unassigned, and invites the member again.
    fn lose(&mut self, node: usize, why: &str) {
        let mut lost = Vec::new();
        self.arrived.send_modify(|all| {
            for (index, pulled) in all.iter_mut().enumerate() {
                if pulled.as_ref().is_some_and(|pulled| pulled.node == node) {
                    *pulled = None;
                    lost.push(index);
                }
            }
        });
        // Each time that a member joins, it gets a new entry in `nodes`.
        let times_joined = self.nodes.iter().filter(|other| other.peer == self.nodes[node].peer).count();
        if times_joined <= FAILURES_MAX
            && let Some(peer) = self.nodes[node].peer
        {
            self.invite(peer, self.nodes[node].name.clone(), REJOIN_TIMEOUT);
            self.reserved.extend(&lost);
        }
        self.reopen(lost);
        self.nodes[node].idle.clear();
        self.nodes[node].is_lost = true;
        self.note(self.nodes[node].name.clone(), why);
    }

    fn note(&mut self, name: String, why: &str) {
        let fault = format!("{name}: {why}");
        if !self.faults.contains(&fault) {
            warn!(fault, "a node refused or dropped out of the pull");
            self.faults.push(fault);
        }
    }

    /// The unassigned parts that no active node has, except those reserved for a member that may return.
    fn missing(&self) -> impl Iterator<Item = usize> {
        let open = self.open.iter().copied().filter(|index| !self.reserved.contains(index));
        open.filter(|index| !self.nodes.iter().any(|it| it.is_active() && it.kept.contains(index)))
    }

    /// The disk space for the parts that no node has yet.
    pub(super) fn needed_bytes(&self) -> u64 {
        self.missing().map(|index| stored_bytes(&self.checkpoint, &self.checkpoint.parts()[index])).sum()
    }

    /// Refuses a pull that the disks of its nodes cannot hold together.
    pub(super) fn check_space(&self, model: &str, needed: u64) -> Result<(), DownloadError> {
        let available = self.nodes.iter().map(|node| node.space_bytes).fold(0, u64::saturating_add);
        if available >= needed || !self.greetings.is_empty() {
            return Ok(());
        }
        Err(DownloadError::NoSpace {
            model: model.into(),
            needed_bytes: needed,
            available_bytes: available,
            nodes: self.nodes.len(),
            faults: self.faults.clone(),
        })
    }

    /// Bytes of exact weights that this node may still download while members help. It reserves space for what it must
    /// fetch from them: the rest of the trunk, and one expert for calibration.
    fn own_room_bytes(&self, sizes: &[u64]) -> u64 {
        let Some(room) = self.puller.room_bytes() else { return u64::MAX };
        let members = &self.nodes[THIS_NODE + 1..];
        if !members.iter().any(Node::is_active) {
            return u64::MAX;
        }
        let mut trunk_bytes = 0;
        let mut largest_expert_bytes = 0;
        for ((part, &bytes), pulled) in self.checkpoint.parts().iter().zip(sizes).zip(self.arrived.borrow().iter()) {
            let is_here = matches!(pulled, Some(Pulled { node: THIS_NODE, .. }));
            if part.expert().is_some() {
                largest_expert_bytes = bytes.max(largest_expert_bytes);
            } else if !is_here {
                trunk_bytes += bytes;
            }
        }
        // A part takes 1.5 times its size with its slices.
        let exact_room = room.saturating_sub(trunk_bytes + largest_expert_bytes) / 3 * 2;
        exact_room.saturating_sub(self.nodes[THIS_NODE].running_bytes)
    }

    /// Gives a node its next batch. Parts that the node had before come first, then parts that no node has.
    fn assign(&mut self, number: usize, sizes: &[u64]) -> Option<(Lane, Vec<usize>)> {
        let node = &self.nodes[number];
        if !node.is_active() || node.idle.is_empty() || !batches::may_start(node.running, node.running_bytes) {
            return None;
        }
        let wanted = batches::batch_bytes(sizes.iter().sum(), bytes_of(&self.open, sizes), self.nodes.len());
        let wanted = batches::staggered(wanted, node.running);
        let already_kept = self.open.iter().copied().filter(|index| node.kept.contains(index));
        let mut batch = batches::take(already_kept, sizes, wanted, u64::MAX);
        if batch.is_empty() {
            let room = if number == THIS_NODE { self.own_room_bytes(sizes) } else { u64::MAX };
            // If a disk fills up, all of its running batches fail. So shrink the batches as its space runs out.
            let wanted = wanted.min(node.space_bytes / (2 * LANES as u64));
            batch = batches::take(self.missing().filter(|index| sizes[*index] <= room), sizes, wanted, room);
        }
        if batch.is_empty() {
            return None;
        }
        let node = &mut self.nodes[number];
        let lane = node.idle.pop()?;
        self.open.retain(|index| !batch.contains(index));
        let new = batch.iter().filter(|index| !node.kept.contains(*index));
        let stored = new.map(|index| stored_bytes(&self.checkpoint, &self.checkpoint.parts()[*index]));
        node.space_bytes = node.space_bytes.saturating_sub(stored.sum());
        node.running += 1;
        node.running_bytes += bytes_of(&batch, sizes);
        Some((lane, batch))
    }

    /// Records the end of a batch. A lane that failed is closed.
    fn settle(
        &mut self,
        number: usize,
        batch: Vec<usize>,
        sizes: &[u64],
        outcome: Result<(Lane, Vec<Slices>), ImportError>,
    ) {
        let node = &mut self.nodes[number];
        node.running -= 1;
        node.running_bytes -= bytes_of(&batch, sizes);
        match outcome {
            Ok(_) if node.is_lost => self.reopen(batch),
            Ok((lane, pulled)) => {
                node.idle.push(lane);
                node.has_outage = false;
                for (index, slices) in batch.into_iter().zip(pulled) {
                    self.arrive(number, index, slices);
                }
            }
            Err(why) => {
                node.failures += 1;
                node.has_outage |= why.is_outage();
                self.note(self.nodes[number].name.clone(), &why.to_string());
                self.reopen(batch);
            }
        }
    }

    /// Pulls every part. Returns their blobs, and the indices of the `files` that differ from their published hash.
    /// `extras` are the parts outside the manifest that this node has pulled.
    ///
    /// # Errors
    /// No remaining node can pull the missing parts, or this node cannot check them.
    pub(super) async fn pull(
        &mut self,
        files: &[WeightFile],
        extras: &[(Part, Slices)],
        what: &Phase,
        turn: &Turn,
    ) -> Result<(Vec<Slices>, Vec<usize>), ImportError> {
        let checkpoint = &self.checkpoint.clone();
        let arrived = &self.arrived.clone();
        let mut parts = Vec::from_iter(checkpoint.parts());
        let sizes = Vec::from_iter(parts.iter().map(|part| part.header().len() as u64 + part.data_bytes()));
        for (part, slices) in extras {
            parts.push(part);
            arrived.send_modify(|all| all.push(Some(Pulled { slices: slices.clone(), node: THIS_NODE, member: None })));
        }
        let total = sizes.iter().sum::<u64>();
        let (events, mut reports) = unbounded_channel();
        let work = &Work { checkpoint, files, puller: self.puller.clone(), checks: SpotChecks::of(total), events };
        let hashed = &|bytes: u64| _ = work.events.send(Event::Hashed(bytes));
        let blobs = self.puller.blobs.clone();
        let is_shared = self.count() > 1;
        let known_indices = (0..self.known.len()).filter(|index| self.known[*index].is_some());
        let extra_indices = sizes.len()..parts.len();
        let reused = Vec::from_iter(known_indices.chain(extra_indices));
        let check = Check { checkpoint, files, blobs, parts: &parts, reused: &reused, arrived, is_shared, hashed };
        let mut checking = check.damaged().boxed();
        let mut damaged = None;
        let mut running = FuturesUnordered::new();
        let mut done = total - bytes_of(&self.open, &sizes);
        let mut checked = 0;
        let began = Instant::now();
        let mut shown = None;
        loop {
            for node in 0..self.nodes.len() {
                while let Some((lane, batch)) = self.assign(node, &sizes) {
                    running.push(async move { (work.pull(node, lane, &batch).await, node, batch) }.boxed());
                }
            }
            let is_downloaded = running.is_empty() && self.open.is_empty();
            debug!(done, checked, total, running = running.len(), after = ?began.elapsed(), "pulling");
            if is_downloaded && let Some(damaged) = damaged.take() {
                turn.set(what, total, total);
                let pulled = arrived.send_replace(Vec::new()).into_iter().flatten().take(sizes.len());
                return Ok((pulled.map(|pulled| pulled.slices).collect(), damaged));
            }
            if running.is_empty() && !is_downloaded && self.greetings.is_empty() {
                return Err(self.failure().into());
            }
            // Stay in this loop for progress reports, which are frequent and cannot change any assignment.
            loop {
                tokio::select! {
                    Some(event) = reports.recv() => match event {
                        Event::Received(bytes) => done = total.min(done + bytes),
                        Event::Hashed(bytes) => checked = checked_bytes(files).min(checked + bytes),
                        Event::Waits { node, message } => self.show_wait(node, &message, turn),
                    },
                    Some((name, offer)) = self.greetings.next() => break self.greeted(name, offer),
                    Some((outcome, node, batch)) = running.next() => break self.settle(node, batch, &sizes, outcome),
                    outcome = &mut checking, if damaged.is_none() => break match outcome {
                        Ok(found) => damaged = Some(found),
                        Err(CheckError { node: THIS_NODE, cause }) => return Err(ImportError::Unchecked { cause }),
                        Err(CheckError { node, cause }) => {
                            self.lose(node, &cause.to_string());
                            // The lost member's parts may be downloaded again with other content, so restart the check.
                            checking = check.damaged().boxed();
                            checked = 0;
                            done = done.min(total - bytes_of(&self.open, &sizes));
                        }
                    },
                }
                let time_step = began.elapsed().as_millis() / REPORT_PERIOD_MS;
                let progress_step = done * REPORT_STEPS / total.max(1);
                let step = (time_step, progress_step);
                if shown == Some(step) {
                    continue;
                }
                shown = Some(step);
                if is_downloaded {
                    turn.set(CHECKING, checked, checked_bytes(files));
                } else {
                    turn.set(what, done, total);
                }
            }
        }
    }

    fn show_wait(&mut self, node: usize, message: &str, turn: &Turn) {
        let Node { name, waited, has_outage, .. } = &mut self.nodes[node];
        *has_outage = true;
        if waited.is_none_or(|at| at.elapsed() >= SAME_WAIT) {
            let message = format!("{message}, on node {name}");
            warn!("{message}");
            turn.tell(Report::Retry(message));
            *waited = Some(Instant::now());
        }
    }

    fn failure(&self) -> DownloadError {
        DownloadError::Incomplete {
            missing: self.open.len(),
            all: self.checkpoint.parts().len(),
            faults: self.faults.clone(),
            is_outage: self.nodes.iter().any(|node| node.has_outage),
        }
    }
}

/// The id of each blob. A gap gets an id that no node has.
fn ids_of(known: &[Option<BlobEntry>]) -> Vec<BlobId> {
    known.iter().map(|blob| blob.as_ref().map(|blob| blob.id).unwrap_or_default()).collect()
}

fn bytes_of(indices: &[usize], sizes: &[u64]) -> u64 {
    indices.iter().map(|index| sizes[*index]).sum()
}

/// State shared by the running batches.
struct Work<'a> {
    checkpoint: &'a CloudCheckpoint,
    files: &'a [WeightFile],
    puller: PartPuller,
    checks: SpotChecks,
    events: UnboundedSender<Event>,
}

impl Work<'_> {
    async fn pull(&self, node: usize, lane: Lane, batch: &[usize]) -> Result<(Lane, Vec<Slices>), ImportError> {
        let parts = Vec::from_iter(batch.iter().map(|index| &self.checkpoint.parts()[*index]));
        let received = &|bytes: u64| _ = self.events.send(Event::Received(bytes));
        let Some(mut stream) = lane else {
            return Ok((None, self.puller.pull_parts(self.checkpoint, &parts, received).await?));
        };
        let waits = &|message: &str| _ = self.events.send(Event::Waits { node, message: message.to_owned() });
        let job = Job::Parts { indices: batch.to_vec(), damaged: self.puller.damaged.clone() };
        let pulled = ask_for(&mut stream, job, &parts, received, waits).await?;
        // Without a published hash, only samples can reveal a member with a faulty link or memory.
        for (part, Slices { exact, .. }) in parts.iter().zip(&pulled) {
            let is_unchecked = part.tensors.iter().any(|tensor| self.files[tensor.file].sha256.is_none());
            let is_drawn = is_unchecked && self.checks.draw(exact.bytes, &mut rand::rng());
            if is_drawn && !has_chunk_of(self.checkpoint, part, exact).await? {
                return Err(MemberError::OtherWeights { part: part.kind.clone() }.into());
            }
        }
        Ok((Some(stream), pulled))
    }
}
