//! Downloads a remote checkpoint across the mesh's nodes, one copy in total, and registers it.
//!
//! The node that received the command hands out parts one at a time to itself and to helping members, so each downloads
//! at the speed of its own link. If a member fails, its part is reassigned. [`part`] pulls one part, [`helper`] does so
//! for another member, and [`wire`] is their protocol.
//!
//! Invariants: every part is pulled once; an interrupted pull resumes with the parts on any of the nodes; nothing is
//! registered before all parts have arrived.

pub mod helper;
mod likeness;
pub mod part;
mod spot_checks;
pub mod wire;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coel_cloud::Location;
use coel_gossip::{Frame, FrameStream, Handle, OpenError, PeerId};
use coel_model::weights::parts::Part;
use coel_model::weights::slicing::part_slices::part_bytes;
use coel_store::internal::Rounded;
use coel_store::{ModelId, Slices};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, instrument, warn};

use super::admission::{ImportContext, KnownModel};
use super::files::Files;
use super::registration::{add_source_alias, update_extra_files};
use super::source::default_name;
use super::turn::Turn;
use super::{Ahead, Cut, Hashed, ImportProgress, Importer, Progress, Until, ladder, load_text, read_files, register};
use crate::base::system::run_blocking;
use crate::catalog::cloud::checkpoint::CloudCheckpoint;
use crate::mesh::consensus::updates::UpdateError;
use coel_api::service::ModelInfo;
use coel_transfer::sources::{BlobSource, Likelihood, Source};
use likeness::{has_chunk_of, is_like};
use part::{PartPuller, stored_bytes};
use spot_checks::SpotChecks;
use wire::{Answer, Ask, PROTOCOL, decode, encode, encode_greeting, space_in, wait_in};

/// Concurrent parts per node: enough to keep its link busy while one of them is sliced.
const PARTS_AT_ONCE: usize = 3;
/// Timeout for a helper's next message. It reports twice a second.
const HELPER_DEADLINE: Duration = Duration::from_secs(30);
/// Retry delays that one member reports within this time are shown once.
const SAME_WAIT: Duration = Duration::from_secs(1);
/// A part's timeout is this plus its transfer time at the minimum rate below.
const PART_DEADLINE: Duration = Duration::from_secs(600);
const PULL_BYTES_S_MIN: u64 = 250_000;
/// Timeout for a member to read the checkpoint's headers.
const GREETING_DEADLINE: Duration = Duration::from_secs(120);
/// Time to wait for members before the pull starts, since they may have parts from an earlier pull. Slower members join
/// later.
const START_DELAY_MAX: Duration = Duration::from_secs(10);
/// Timeout and retry delay for a newly joined member to register the protocol.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const STARTUP_RETRY: Duration = Duration::from_millis(50);

/// Pulls and registers the model at `location`, and returns once it is sliced and calibrated. Without a `name`, a known
/// model keeps its name, and a new one is named after `location`.
///
/// # Errors
/// A message that gives the problem with the checkpoint, the cloud, the budget or the mesh, and the remedy. Downloaded
/// parts are kept.
pub async fn pull(
    importer: &Importer,
    location: &Location,
    name: Option<String>,
    progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, String> {
    pull_until(importer, location, name, Until::Complete, progress).await
}

#[instrument(name = "pull", skip(importer, until, progress), fields(%location))]
pub(crate) async fn pull_until(
    importer: &Importer,
    location: &Location,
    name: Option<String>,
    until: Until,
    progress: impl FnMut(&str, u64, u64) + Send + 'static,
) -> Result<ModelInfo, String> {
    let turn = &Turn::begin(&importer.imports, &location.to_string(), progress).await?;
    let (importer, _guard) = &importer.guarded();
    importer.cloud.forget(location);
    let checkpoint = importer.cloud.open(location).await.map_err(|error| error.to_string())?;
    let show = |same: &ImportProgress| turn.set(&same.what, same.done, same.total);
    importer.imports.while_helping(&checkpoint.location().to_string(), show).await;
    let _tracker = importer.blobs.track();
    let called = name.clone().or_else(|| default_name(location.folder()?));
    let called = called.unwrap_or_else(|| location.model_name());
    // The member that this node has just helped may have registered the model.
    importer.view.catch_up().await;
    let mut context = ImportContext::new(importer, name.clone(), called).await;
    context.locate(importer, location, &checkpoint);
    let model = match location.is_ladder() {
        true => Box::pin(ladder::pull(importer, location, checkpoint, context, until, turn)).await?,
        false => pull_checkpoint(importer, location, checkpoint, context, until, turn).await?,
    };
    if name.is_none() && location.is_on_hub() {
        add_source_alias(importer, &model, location.to_string().trim_start_matches("hf://")).await;
    }
    Ok(model)
}

/// Pulls and registers the checkpoint that `location` resolved to.
pub(super) async fn pull_checkpoint(
    importer: &Importer,
    location: &Location,
    checkpoint: Arc<CloudCheckpoint>,
    context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, String> {
    let model = Box::pin(pull_model(importer, location, checkpoint.clone(), context, until, turn)).await?;
    if let Ok(id) = model.id.parse() {
        super::mtp::pull(importer, &checkpoint, id, turn).await;
    }
    Ok(model)
}

async fn pull_model(
    importer: &Importer,
    location: &Location,
    checkpoint: Arc<CloudCheckpoint>,
    mut context: ImportContext,
    until: Until,
    turn: &Turn,
) -> Result<ModelInfo, String> {
    // A local path is not recorded as a source, because other machines cannot read it.
    let source = Some(checkpoint.location()).filter(|location| location.folder().is_none()).map(ToString::to_string);
    let is_changed = context.note_version(importer, &checkpoint);
    let is_predecessor = |model: &KnownModel| Some(model.meta.id) == context.provenance.replaces;
    let is_meant = |model: &KnownModel| context.may_mean(model) && !is_changed;
    let state = importer.view.mesh();
    let is_from_there = |model: &&KnownModel| {
        let registered = state.registration(model.meta.id);
        source.is_some() && registered.is_some_and(|registered| registered.source == source)
    };
    let is_enough = |model: &&KnownModel| {
        let details = &state.record(model.meta.id).details;
        until != Until::Complete || !(details.awaits_slices() || details.awaits_calibration())
    };
    let is_pinned = checkpoint.location().is_pinned();
    if let Some(model) = context
        .known
        .iter()
        .filter(is_from_there)
        .filter(is_enough)
        .find(|model| is_pinned || (is_meant(model) && !is_predecessor(model)))
    {
        return present(importer, model);
    }
    let files = read_files(checkpoint.headers())?;
    let candidates = candidates(&checkpoint, &context, &files).await?;
    // Report tokenizer and name errors before a download that may take hours.
    let text = load_text(checkpoint.headers().config(), &files, false);
    let text = text.map_err(|error| format!("{location}: {error}"))?;
    for model in candidates.iter().filter(|model| is_meant(model) && is_enough(model)) {
        let (fetcher, meta) = (importer.fetcher.clone(), model.meta.clone());
        if is_from_there(&model)
            || importer.view.others(meta.id).1
            || run_blocking(move || fetcher.inventory(meta.id, &meta.manifest).0).await
        {
            if is_predecessor(model) {
                update_extra_files(importer, model.meta.id, &files).await?;
            }
            return present(importer, model);
        }
    }
    context.check_name(importer, &candidates)?;
    let is_cached = checkpoint.parts().iter().all(|part| checkpoint.cached_files(part).is_some());
    if candidates.is_empty() {
        let advice = match context.ladder {
            None => ladder::listing::suggestion(importer, location, &checkpoint).await,
            Some(_) => None,
        };
        let (importer, checkpoint, context) = (importer.clone(), checkpoint.clone(), context.clone());
        match (run_blocking(move || context.check_new(&importer, checkpoint.headers(), is_cached)).await, advice) {
            (Err(why), Some(advice)) => return Err(format!("{why}. {advice}")),
            (Ok(()), Some(advice)) => turn.note(&advice),
            (checked, None) => checked?,
        }
    }
    checkpoint.check_ngram_hash().await.map_err(|error| error.to_string())?;
    checkpoint.check_head().await.map_err(|error| error.to_string())?;
    let mut progress = turn.progress();
    let changed = importer.cloud.changed(&checkpoint).await.join(" and ");
    let mut what = if is_cached { "reading cached weights, bytes" } else { "pulling weights, bytes" }.to_owned();
    if let Some(file) = checkpoint.location().gguf().filter(|file| location.gguf() != Some(file)) {
        let name = file.rsplit('/').next().unwrap_or(file).replace(',', " ");
        what = what.replacen("weights", &format!("weights of {name}"), 1);
    }
    if !changed.is_empty() {
        warn!(files = changed, "files changed since the last pull; their weights are pulled again");
        what = format!("pulling weights of changed files again ({changed}), bytes");
    }
    let makes_slices = until != Until::Exact || !candidates.is_empty();
    let mut lanes = Lanes::open(importer, &checkpoint, makes_slices).await?;
    let needed_bytes = lanes.needed_bytes(&checkpoint);
    if candidates.is_empty() || is_changed {
        lanes.check_space(&context.called, needed_bytes)?;
    }
    importer.disk().make_room(None, needed_bytes).await;
    if (until != Until::Complete || context.ladder.is_some()) && candidates.is_empty() {
        lanes.skip_slices_if_alone();
    }
    // A fully cached checkpoint is hashed in place, as in an import.
    let cached = checkpoint.cached_paths().filter(|_| importer.pulled.takes_cached(&checkpoint));
    let pulled = if cached.is_some() { Vec::new() } else { lanes.pull(&checkpoint, &what, &mut progress).await? };
    let importing = importer.clone();
    let assembled = run_blocking(move || {
        let (headers, parts) = (checkpoint.headers(), checkpoint.parts());
        let ahead = if cached.is_some() && candidates.is_empty() {
            Ahead::plan(&importing, headers, parts)
        } else {
            Ahead::default()
        };
        let blobs = match cached {
            Some(paths) => Cut::of_files(&paths, parts.to_vec(), &importing.blobs)
                .and_then(|cut| {
                    cut.run(&ahead, &mut |_, done, total| progress(&what, done, total), &|| {
                        importing.stopping.is_cancelled()
                    })
                })
                .map_err(|error| error.to_string())?,
            None => pulled.into_iter().map(|(slices, _)| slices).collect(),
        };
        let hashed = Hashed::new(headers.spec(), parts, blobs, files, text);
        Ok::<_, String>((hashed.assemble(&importing, &context, until, &mut progress)?, ahead))
    });
    let (mut assembled, _ahead) = assembled.await.map_err(|why| format!("{location}: {why}"))?;
    assembled.model.source = source;
    // Helpers keep their parts while their lanes are open, so close those only after the registration.
    let registered = register(importer, assembled, turn).await;
    drop(lanes);
    registered
}

/// Pulls a complete additional rung of `model`. Members keep their parts until the lanes are dropped.
pub(super) async fn pull_rung(
    importer: &Importer,
    checkpoint: &Arc<CloudCheckpoint>,
    model: ModelId,
    rung: &str,
    turn: &Turn,
) -> Result<(Vec<Slices>, Lanes), String> {
    let mut lanes = Lanes::open(importer, checkpoint, true).await?;
    let needed_bytes = lanes.needed_bytes(checkpoint);
    lanes.check_space(&checkpoint.location().model_name(), needed_bytes)?;
    importer.disk().make_room(Some(model), needed_bytes).await;
    lanes.skip_slices_if_alone();
    let pulled = lanes.pull(checkpoint, &format!("pulling weights of {rung}, bytes"), &mut turn.progress()).await?;
    Ok((pulled.into_iter().map(|(slices, _)| slices).collect(), lanes))
}

/// Whether `model` was pulled from this exact file, or matches samples of it.
pub(super) async fn is_file_of(
    importer: &Importer,
    file: &CloudCheckpoint,
    model: &KnownModel,
) -> Result<bool, String> {
    let source = importer.view.mesh().record(model.meta.id).registration.source.clone();
    if file.location().is_pinned() && source == Some(file.location().to_string()) {
        return Ok(true);
    }
    Ok(model.has_files(&read_files(file.headers())?) && is_like(file, &model.meta.manifest).await?)
}

/// The registered model whose metadata files and sampled weights match the checkpoint at `location`. Changes nothing.
pub(crate) async fn registered_as(importer: &Importer, location: &Location) -> Result<Option<ModelInfo>, String> {
    importer.cloud.forget(location);
    let checkpoint = importer.cloud.open(location).await.map_err(|error| error.to_string())?;
    let context = ImportContext::new(importer, None, location.model_name()).await;
    let alike = candidates(&checkpoint, &context, &read_files(checkpoint.headers())?).await?;
    alike.first().map(|model| present(importer, model)).transpose()
}

/// The registered models that match the checkpoint's files and samples.
async fn candidates(
    checkpoint: &CloudCheckpoint,
    context: &ImportContext,
    files: &Files,
) -> Result<Vec<KnownModel>, String> {
    let mut alike = Vec::new();
    for model in &context.known {
        if model.has_files(files) && is_like(checkpoint, &model.meta.manifest).await? {
            alike.push(model.clone());
        }
    }
    Ok(alike)
}

/// The result of pulling an already registered model. Fails if the model is being removed.
pub(super) fn present(importer: &Importer, model: &KnownModel) -> Result<ModelInfo, String> {
    let (log, id) = (importer.view.mesh(), model.meta.id);
    if !log.models.contains_key(&id) {
        return Err("the mesh has just removed this model; pull it again".into());
    }
    let allowed = log.check_registration(id, &model.name);
    allowed.map_err(|refusal| UpdateError::Refused(refusal).to_string())?;
    Ok(ModelInfo { id: id.to_string(), name: model.name.clone() })
}

/// A part's blobs, and the member that has them; `None` for this node.
type Pulled = (Slices, Option<BlobSource>);

/// The result of each part that has been pulled so far.
type Arrived = Vec<Option<Pulled>>;

/// A lane's progress event.
enum LaneEvent {
    Came(u64),
    /// A member is delaying a retry to the cloud.
    Waits {
        member: String,
        message: String,
    },
}

/// The download slots of this node and of helping members. Each lane pulls one part at a time.
pub(super) struct Lanes {
    idle: Vec<Lane>,
    /// Pending handshakes with members.
    greetings: FuturesUnordered<BoxFuture<'static, (String, Greeted)>>,
    /// The parts that each node has from an earlier pull. An entry expires with the node's last lane.
    kept: Vec<Weak<BTreeSet<usize>>>,
    /// The total disk space of the participating nodes; `None` if one has not reported it.
    space_bytes: Option<u64>,
    /// The errors of nodes that refused or failed.
    faults: Vec<String>,
}

/// A member's lanes, the parts that it already has, and its disk space.
type Greeted = Result<(Vec<Puller>, Vec<u32>, Option<u64>), String>;

struct Lane {
    puller: Puller,
    kept: Arc<BTreeSet<usize>>,
}

enum Puller {
    /// This node.
    Here(PartPuller),
    Member {
        stream: Box<FrameStream>,
        holder: BlobSource,
    },
}

impl Lanes {
    /// Asks the live members to help.
    async fn open(importer: &Importer, checkpoint: &Arc<CloudCheckpoint>, makes_slices: bool) -> Result<Self, String> {
        let kept = importer.pulled.kept(checkpoint).await.map_err(|error| error.to_string())?;
        let greetings = FuturesUnordered::new();
        let space_bytes = Some(importer.pulled.space_bytes(checkpoint).await);
        let mut lanes = Self { idle: Vec::new(), greetings, kept: Vec::new(), space_bytes, faults: Vec::new() };
        let mut puller = importer.pulled.clone();
        puller.makes_slices = makes_slices;
        lanes.add((0..PARTS_AT_ONCE).map(|_| Puller::Here(puller.clone())).collect(), kept);
        let is_cached = importer.pulled.takes_cached(checkpoint)
            && checkpoint.parts().iter().all(|part| checkpoint.cached_files(part).is_some());
        // Other machines cannot read this one's folders or cache.
        if checkpoint.location().folder().is_some() || is_cached || checkpoint.repository().is_offline() {
            return Ok(lanes);
        }
        let location = checkpoint.location().to_string();
        // In local mode, every part has to be on this disk.
        let helpers = if importer.view.is_local() { Vec::new() } else { importer.view.members_there() };
        for (peer, name) in helpers {
            let (gossip, location) = (importer.view.gossip().clone(), location.clone());
            lanes
                .greetings
                .push(async move { (name.clone(), greet(&gossip, peer, &name, location, makes_slices).await) }.boxed());
        }
        let begin = Instant::now() + START_DELAY_MAX;
        while let Ok(Some((name, greeted))) = timeout_at(begin, lanes.greetings.next()).await {
            lanes.greeted(&name, greeted);
        }
        Ok(lanes)
    }

    /// Defers slicing unless members help. Helpers slice each part while the next ones arrive, whereas deferred slicing
    /// would first have to send all parts to one node.
    fn skip_slices_if_alone(&mut self) {
        for lane in self.idle.iter_mut().filter(|_| self.kept.len() == 1 && self.greetings.is_empty()) {
            if let Puller::Here(puller) = &mut lane.puller {
                puller.makes_slices = false;
            }
        }
    }

    fn greeted(&mut self, name: &str, greeted: Greeted) {
        match greeted {
            Ok((pullers, kept, space_bytes)) => {
                self.space_bytes = self.space_bytes.zip(space_bytes).map(|(sum, more)| sum.saturating_add(more));
                self.add(pullers, kept);
            }
            Err(why) => self.note(name, &why),
        }
    }

    /// Adds the lanes of one node.
    fn add(&mut self, pullers: Vec<Puller>, kept: Vec<u32>) {
        let kept = Arc::new(kept.into_iter().map(|index| index as usize).collect());
        self.kept.push(Arc::downgrade(&kept));
        self.idle.extend(pullers.into_iter().map(|puller| Lane { puller, kept: kept.clone() }));
    }

    fn note(&mut self, name: &str, why: &str) {
        let fault = format!("{name}: {why}");
        if !self.faults.contains(&fault) {
            warn!(node = name, why, "a node refused or dropped out of the pull");
            self.faults.push(fault);
        }
    }

    /// Whether a participating node already has this part.
    fn is_on_any_node(&self, index: usize) -> bool {
        self.kept.iter().filter_map(Weak::upgrade).any(|kept| kept.contains(&index))
    }

    /// The disk space for the parts that no node has yet.
    fn needed_bytes(&self, checkpoint: &CloudCheckpoint) -> u64 {
        let missing = checkpoint.parts().iter().enumerate().filter(|(index, _)| !self.is_on_any_node(*index));
        missing.map(|(_, part)| stored_bytes(checkpoint, part)).sum()
    }

    /// Refuses a pull that the disks of its nodes cannot hold together.
    fn check_space(&self, model: &str, needed: u64) -> Result<(), String> {
        let Some(available) = self.space_bytes.filter(|bytes| *bytes < needed && self.greetings.is_empty()) else {
            return Ok(());
        };
        let absent: String = self.faults.iter().map(|fault| format!("; not counting {fault}")).collect();
        Err(format!(
            "model '{model}' does not fit: its weights and slices need {} of disk, and {} \
             is available on {} node(s){absent}. Raise --disk, free some space (`coel model rm`, `coel weights gc`) \
             or add a node",
            Rounded::Up(needed),
            Rounded::Down(available),
            self.kept.len()
        ))
    }

    /// Whether the lane has disk space for the part. If members help, this node reserves space for what it must fetch
    /// from them: the rest of the trunk, and one expert for calibration.
    fn has_room(&self, lane: &Lane, checkpoint: &CloudCheckpoint, index: usize, pulled: &Arrived) -> bool {
        let Puller::Here(puller) = &lane.puller else { return true };
        let Some(room) = puller.room_bytes().filter(|_| self.kept.iter().filter_map(Weak::upgrade).count() > 1) else {
            return true;
        };
        let is_here = |index: usize| matches!(&pulled[index], Some((_, None)));
        let parts = checkpoint.parts().iter().enumerate();
        let trunk = parts.clone().filter(|(index, part)| part.expert().is_none() && !is_here(*index));
        let trunk: u64 = trunk.map(|(_, part)| part.data_bytes()).sum();
        let expert = parts.filter(|(_, part)| part.expert().is_some()).map(|(_, part)| part.data_bytes()).max();
        // A part takes 1.5 times its size with its slices, and this node pulls up to `PARTS_AT_ONCE` parts at a time.
        let part = checkpoint.parts()[index].data_bytes().max(expert.unwrap_or(0)) * 3 / 2 * PARTS_AT_ONCE as u64;
        room >= part + trunk + expert.unwrap_or(0)
    }

    /// Pulls every part of the checkpoint. `progress` gets the bytes received and the total.
    ///
    /// # Errors
    /// No remaining node can pull the missing parts.
    async fn pull(
        &mut self,
        checkpoint: &Arc<CloudCheckpoint>,
        what: &str,
        progress: Progress<'_>,
    ) -> Result<Vec<Pulled>, String> {
        let parts = checkpoint.parts();
        let total = parts.iter().map(|part| part.header().len() as u64 + part.data_bytes()).sum();
        let checks = SpotChecks::of(total);
        let mut pulled: Arrived = vec![None; parts.len()];
        let (came, mut arrivals) = unbounded_channel();
        let (mut running, mut done) = (FuturesUnordered::new(), 0u64);
        // All lanes of a member report the same wait.
        let mut waited = HashMap::<String, Instant>::new();
        let mut open: BTreeSet<usize> = (0..parts.len()).collect();
        loop {
            // An idle lane may take over later from one that fails.
            for lane in std::mem::take(&mut self.idle) {
                match next_part(&open, &lane.kept, |index| self.is_on_any_node(index)) {
                    Some(index) if lane.kept.contains(&index) || self.has_room(&lane, checkpoint, index, &pulled) => {
                        open.remove(&index);
                        running.push(lane.pull(checkpoint, index, &checks, came.clone()));
                    }
                    _ => self.idle.push(lane),
                }
            }
            if running.is_empty() && (open.is_empty() || self.greetings.is_empty()) {
                break;
            }
            tokio::select! {
                Some(report) = arrivals.recv() => match report {
                    LaneEvent::Came(bytes) => {
                        done = done.saturating_add(bytes);
                        progress(what, done.min(total), total);
                    }
                    LaneEvent::Waits { member, .. } if waited.get(&member).is_some_and(|at| at.elapsed() < SAME_WAIT) => {}
                    LaneEvent::Waits { member, message } => {
                        let message = format!("{message}, on node {member}");
                        warn!("{message}");
                        progress(&message, 0, 0);
                        waited.insert(member, Instant::now());
                    }
                },
                Some((name, greeted)) = self.greetings.next() => self.greeted(&name, greeted),
                Some((lane, index, outcome)) = running.next() => match outcome {
                    Ok(slices) => {
                        pulled[index] = Some((slices, lane.holder()));
                        self.idle.push(lane);
                    }
                    Err(why) => {
                        open.insert(index);
                        self.note(lane.name(), &why);
                    }
                },
            }
        }
        if !open.is_empty() && !self.idle.is_empty() {
            self.note("this node", "--disk leaves too little room for more of the model");
        }
        let (missing, all) = (open.len(), parts.len());
        let pulled = pulled.into_iter().collect::<Option<_>>();
        pulled.ok_or_else(|| {
            let why = self.faults.join("; ");
            format!("{missing} of {all} parts were not pulled: {why}. Fix that and pull again; the pull resumes")
        })
    }
}

/// The next `open` part for a lane: one that its node has from an earlier pull, or else one that no node has.
fn next_part(open: &BTreeSet<usize>, kept: &BTreeSet<usize>, elsewhere: impl Fn(usize) -> bool) -> Option<usize> {
    open.intersection(kept).next().or_else(|| open.iter().find(|index| !elsewhere(**index))).copied()
}

impl Lane {
    /// The member that stores this lane's parts; `None` for this node.
    fn holder(&self) -> Option<BlobSource> {
        match &self.puller {
            Puller::Here(_) => None,
            Puller::Member { holder, .. } => Some(holder.clone()),
        }
    }

    fn name(&self) -> &str {
        match &self.puller {
            Puller::Here(_) => "this node",
            Puller::Member { holder, .. } => &holder.name,
        }
    }

    async fn pull(
        mut self,
        checkpoint: &Arc<CloudCheckpoint>,
        index: usize,
        checks: &SpotChecks,
        reports: UnboundedSender<LaneEvent>,
    ) -> (Self, usize, Result<Slices, String>) {
        let came = |bytes| {
            let _ = reports.send(LaneEvent::Came(bytes));
        };
        let outcome = match &mut self.puller {
            Puller::Here(parts) => parts.pull(checkpoint, index, came).await.map_err(|error| error.to_string()),
            Puller::Member { stream, holder } => {
                let waits = |message: &str| {
                    let _ = reports.send(LaneEvent::Waits { member: holder.name.clone(), message: message.to_owned() });
                };
                let bytes = checkpoint.parts()[index].data_bytes();
                let limit = PART_DEADLINE + Duration::from_secs(bytes / PULL_BYTES_S_MIN);
                match timeout(limit, ask_for(stream, checkpoint, index, checks, came, waits)).await {
                    Ok(slices) => slices,
                    Err(_) => {
                        Err(format!("{} did not arrive within {} s", checkpoint.parts()[index].kind, limit.as_secs()))
                    }
                }
            }
        };
        (self, index, outcome)
    }
}

async fn open_stream(gossip: &Handle, peer: PeerId) -> Result<FrameStream, OpenError> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        match gossip.open(peer, PROTOCOL).await {
            Err(OpenError::Unsupported { .. }) if Instant::now() < deadline => sleep(STARTUP_RETRY).await,
            opened => return opened,
        }
    }
}

async fn hear(stream: &mut FrameStream, deadline: Duration) -> Result<Frame, String> {
    let frame = timeout(deadline, stream.recv()).await.map_err(|_| "timed out")?;
    Ok(frame.map_err(|error| error.to_string())?.ok_or("it closed the stream")?)
}

/// Whether the slices, if any, have the lengths that the part's header implies.
fn has_lengths_of(part: &Part, slices: &Slices) -> bool {
    match (&slices.base, &slices.refine, part_bytes(part)) {
        (Some(base), Some(refine), Ok(bytes)) => (base.bytes, refine.bytes) == (bytes.base, bytes.refine),
        (None, None, _) => true,
        _ => false,
    }
}

/// Spot-checks a part against the cloud, so that corrupt data from a member with a faulty link or memory is not
/// registered as the model's weights.
async fn check_sample(
    checkpoint: &CloudCheckpoint,
    part: &Part,
    slices: &Slices,
    checks: &SpotChecks,
) -> Result<(), String> {
    let is_drawn = checks.draw(slices.exact.bytes, &mut rand::rng());
    if !is_drawn || has_chunk_of(checkpoint, part, &slices.exact).await? {
        return Ok(());
    }
    Err(format!("its weights of {} differ from the cloud's", part.kind))
}

/// Has a member pull a part.
async fn ask_for(
    stream: &mut FrameStream,
    checkpoint: &CloudCheckpoint,
    index: usize,
    checks: &SpotChecks,
    came: impl Fn(u64),
    waits: impl Fn(&str),
) -> Result<Slices, String> {
    stream.send(&encode(&Ask::Part(index as u32))).await.map_err(|error| error.to_string())?;
    let (part, mut told) = (&checkpoint.parts()[index], 0u64);
    let bytes = part.header().len() as u64 + part.data_bytes();
    loop {
        let frame = hear(stream, HELPER_DEADLINE).await?;
        if let Some(message) = wait_in(&frame) {
            waits(message);
        }
        match decode(&frame)? {
            Answer::Came(more) => {
                told = told.saturating_add(more);
                came(more);
            }
            Answer::Pulled(slices) if slices.exact.bytes == bytes && has_lengths_of(part, &slices) => {
                check_sample(checkpoint, part, &slices, checks).await?;
                came(bytes.saturating_sub(told));
                return Ok(slices);
            }
            Answer::Pulled(slices) => {
                return Err(format!(
                    "{} has unexpected lengths on that node: {} bytes instead of {bytes}",
                    part.kind, slices.exact.bytes
                ));
            }
            Answer::Refused(why) => return Err(why),
            Answer::Kept(_) => return Err("unexpected response".into()),
        }
    }
}

/// Asks a member to help.
async fn greet(gossip: &Handle, peer: PeerId, name: &str, location: String, makes_slices: bool) -> Greeted {
    let holder = BlobSource { source: Source::Peer(peer), name: name.to_owned(), likelihood: Likelihood::Serves };
    let (mut pullers, mut held_parts, mut space_bytes) = (Vec::new(), Vec::new(), None);
    for _ in 0..PARTS_AT_ONCE {
        let mut stream = open_stream(gossip, peer).await.map_err(|error| error.to_string())?;
        stream.send(&encode_greeting(location.clone(), makes_slices)).await.map_err(|error| error.to_string())?;
        let frame = hear(&mut stream, GREETING_DEADLINE).await?;
        match decode(&frame)? {
            Answer::Kept(kept) => (held_parts, space_bytes) = (kept, space_in(&frame)),
            Answer::Refused(why) => return Err(why),
            _ => return Err("unexpected response".into()),
        }
        pullers.push(Puller::Member { stream: Box::new(stream), holder: holder.clone() });
    }
    info!(member = name, "a member joined the pull");
    Ok((pullers, held_parts, space_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_is_assigned_to_the_node_that_already_has_it() {
        let set = |indices: &[usize]| indices.iter().copied().collect::<BTreeSet<_>>();
        let (open, own, other) = (set(&[0, 1, 2, 3]), set(&[2, 7]), set(&[0, 2]));
        assert_eq!(next_part(&open, &own, |index| other.contains(&index)), Some(2));
        assert_eq!(next_part(&open, &set(&[]), |index| other.contains(&index)), Some(1));
        assert_eq!(
            next_part(&set(&[0]), &own, |index| other.contains(&index)),
            None,
            "the part is left to the node that has it"
        );
        assert_eq!(next_part(&set(&[0]), &own, |_| false), Some(0), "its node is gone");
    }
}
