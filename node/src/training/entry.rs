//! Serves a `coel train` command on this node's machine. Each [`Ask`] has its own connection.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_pipeline::{Entry, NoRoute, Settings, Topology};
use coel_store::{ModelId, NodeId, Precision};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::host::with_progress;
use super::link::Link;
use super::plan::{self, Ranges};
use super::weights::trunk_part;
use super::wire::{self, Capacity, Fault, HEARTBEAT, HELLO_BYTES_MAX, Hello, Job, Open, PROTOCOL, Packet};
use super::{ModelTraining, Training};
use crate::catalog::registry::text_files;
use crate::deployment::hosting::on_disk::DiskProgress;
use crate::deployment::{ModelState, stages};
use crate::util::ids;
use crate::util::training::TrainingShare;

/// Time that a run waits for nodes that are down or loading. The leader reassigns a dead node's layers within this
/// time.
const ROUTE_WAIT: Duration = Duration::from_secs(120);
/// Waits shorter than this are not reported to the user.
const QUIET_WAIT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(500);
const HOLD_RETRY: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first message of a command's connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Ask {
    /// The reply is the [`ModelFiles`] of the default model. The model is loaded, and stays loaded while the connection
    /// is open.
    Model,
    /// Like `Model`, for the model with this name, id or alias.
    NamedModel(String),
    /// Each reply is a `Result<TrainingPlan, String>`. While the node waits, it sends `Err`s with the reason. The last
    /// reply is an `Ok` with the [`TrainingPlan`].
    Plan(Job),
    /// Requests one part of the trunk. The first reply lists the lengths of the part's blobs. The blobs' verified bytes
    /// follow in any number of messages.
    Trunk { model: ModelId, name: String, precision: Precision },
    /// Connects the command to the training protocol of a node, which may be this one.
    Stage(NodeId),
    /// The reply is `()`, once this node has the model's token-indexed tables. The node then answers each
    /// [`Lookup`](super::tables::Lookup).
    Tables(Job),
}

/// A model without its tensors.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ModelFiles {
    pub id: ModelId,
    pub name: String,
    pub files: BTreeMap<String, ByteBuf>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TrainingPlan {
    /// Each stage's node, by id and name, in layer order.
    pub stages: Vec<(NodeId, String, Open)>,
    pub embedding: Precision,
    pub head: Precision,
    /// The nice value for the command's own threads.
    pub nice: i32,
}

impl Training {
    /// Serves one connection of the command with this process id, until the command closes it or the node stops.
    pub async fn assist(&self, mut link: Link, process: Option<u32>) {
        let _counted = process
            .map(|process| self.load.count(TrainingShare { process: Some(process), ..TrainingShare::default() }));
        let serve = async {
            let served = self.answer(&mut link).await;
            link.finish(served).await;
        };
        self.deployments.lifecycle().stopping().run_until_cancelled(serve).await;
    }

    async fn answer(&self, link: &mut Link) -> Result<(), Fault> {
        match wire::decode(&link.recv_message(HELLO_BYTES_MAX).await?)? {
            Ask::Model => self.send_and_hold_model(link, None).await,
            Ask::NamedModel(name) => self.send_and_hold_model(link, Some(&name)).await,
            Ask::Plan(job) => self.of(job.model)?.send_plan(link, job).await,
            Ask::Tables(job) => self.of(job.model)?.serve_tables(link, job).await,
            Ask::Trunk { model, name, precision } => self.of(model)?.send_trunk(link, &name, precision).await,
            Ask::Stage(node) if node == self.deployments.view().node() => {
                self.host(link, &self.deployments.view().mesh().labels().of(node)).await
            }
            Ask::Stage(node) => relay(link, self.connect(node).await?).await,
        }
    }

    /// Sends the model's files, and holds the model loaded until the command ends. Only this connection of a run takes
    /// a hold. A second hold could deadlock, by queueing behind a drain that waits for the first hold.
    async fn send_and_hold_model(&self, link: &mut Link, name: Option<&str>) -> Result<(), Fault> {
        let no_model =
            "the mesh has no model; add one with `coel model pull` or `coel model import`, or pass --model and --out";
        let found = self.deployments.find_or_default(name).map_err(|error| Fault::Failed(error.to_string()))?;
        let model = self.of(found.ok_or_else(|| Fault::Failed(no_model.into()))?.model)?;
        let files = link.during(model.model_files(), || Packet::Alive).await?;
        link.send_message(wire::encode(&files)).await?;
        tokio::select! {
            never = model.keep_loaded() => match never {},
            () = async { while link.recv().await.is_ok() {} } => Ok(()),
        }
    }

    async fn connect(&self, node: NodeId) -> Result<Link, Fault> {
        let view = self.deployments.view();
        let peer = view.mesh().members.get(&node).and_then(|member| ids::peer_id(&member.peer));
        let peer = peer.ok_or_else(|| Fault::Lost("it has left the mesh".into()))?;
        let stream = view.gossip().open(peer, PROTOCOL).await;
        let stream = stream.map_err(|error| Fault::Lost(format!("it cannot be reached: {error}")))?;
        Ok(Link::opened(stream, self.deployments.metrics().clone()))
    }
}

impl ModelTraining<'_> {
    /// Takes a hold that keeps the model loaded, and retries until it succeeds. Errors are ignored here, because
    /// [`Self::plan`] tells the command if the model cannot be loaded.
    async fn keep_loaded(&self) -> Infallible {
        loop {
            // Advertise first that this node keeps the model, so that the planner cancels any drain in progress.
            // Otherwise the hold would wait for that drain.
            let kept = self.deployment.offer.keep();
            if let Ok(_hold) = self.deployment.hold().await {
                std::future::pending::<()>().await;
            }
            drop(kept);
            sleep(HOLD_RETRY).await;
        }
    }

    async fn model_files(&self) -> Result<ModelFiles, Fault> {
        let failed = |error: &dyn std::fmt::Display| Fault::Failed(error.to_string());
        let view = &self.node.view;
        let state = self.node.view.mesh();
        let id = self.model;
        let registered = state.registration(id).ok_or_else(|| failed(&"the model has been removed"))?;
        let sources = view.blob_sources(&state, id, None);
        let meta = self.node.registry.obtain(id, registered, &sources).await.map_err(|error| failed(&error))?;
        if let Some(why) = self.node.registry.refusal(&state, id) {
            return Err(failed(&why));
        }

        let mut files: BTreeMap<_, _> =
            text_files(&state.record(id).details.files).map(|(name, bytes)| (name, ByteBuf::from(bytes))).collect();
        for file in &meta.manifest.files {
            let bytes = self.node.fetcher.obtain(&file.name, &file.blob, &sources).await;
            files.insert(file.name.clone(), bytes.map_err(|error| failed(&error))?.into());
        }
        Ok(ModelFiles { id, name: registered.name.clone(), files })
    }

    async fn send_trunk(&self, link: &mut Link, name: &str, precision: Precision) -> Result<(), Fault> {
        let meta = self.meta()?;
        let progress = DiskProgress::default();
        // The part is looked up twice: to obtain its hashes, and then in the metadata that has them.
        let meta = self.with_hashes(link, &[&trunk_part(&meta, name, precision)?]).await?;
        let part = trunk_part(&meta, name, precision)?;
        let fetch = async { Ok(self.node.keep_on_disk(&meta, &[&part], &progress).await?) };
        let _pinned = with_progress(link, &progress, fetch).await?;
        let entries: Vec<_> = part.blobs()?.into_iter().map(|(_, entry)| entry).collect();
        link.send_message(wire::encode(&entries.iter().map(|entry| entry.bytes).collect::<Vec<_>>())).await?;
        for entry in entries {
            for chunk in 0..entry.chunks.len() as u32 {
                let blobs = self.node.blobs.clone();
                let id = entry.id;
                let read = run_blocking(move || blobs.read_chunk(&id, chunk)).await;
                let Some(verified) = read.ok().filter(|bytes| entry.chunk_matches(chunk, bytes)) else {
                    return Err(Fault::Lost(format!("{} changed on disk", part.what)));
                };
                link.send_message(verified).await?;
            }
        }
        Ok(())
    }

    /// Retries planning until it succeeds, and sends the plan. Meanwhile it tells the command why it is waiting,
    /// whenever the reason changes.
    async fn send_plan(&self, link: &mut Link, job: Job) -> Result<(), Fault> {
        if job.precision.is_some_and(|precision| precision != Precision::Exact) {
            let sliced = async {
                self.node.view.until_sliced(self.model).await.map_err(|error| Fault::Failed(error.to_string()))
            };
            link.during(sliced, || Packet::Alive).await?;
        }
        let start = Instant::now();
        let mut reported_reason: Option<String> = None;
        let mut stuck_since = start;
        let mut last_held_bytes = 0;
        loop {
            let why = match link.during(async { Ok(self.plan(job).await) }, || Packet::Alive).await? {
                Ok(plan) => return link.send_message(wire::encode(&Ok::<_, String>(plan))).await,
                Err(Fault::Lost(why)) => why,
                Err(fault) => return Err(fault),
            };
            // The timeout does not run while an on-demand load is queued or weights are arriving.
            let view = &self.node.view;
            let held_bytes =
                view.members_of(self.model).values().map(|member| u128::from(member.bytes_held)).sum::<u128>();
            if view.resident().is_none() {
                stuck_since = Instant::now();
            } else {
                if held_bytes > last_held_bytes {
                    stuck_since = Instant::now();
                }
                last_held_bytes = held_bytes;
            }
            if stuck_since.elapsed() >= ROUTE_WAIT {
                return Err(Fault::Failed(format!("after waiting {} s: {why}", ROUTE_WAIT.as_secs())));
            }
            if start.elapsed() >= QUIET_WAIT && reported_reason.as_ref() != Some(&why) {
                reported_reason = Some(why.clone());
                link.send_message(wire::encode(&Err::<TrainingPlan, _>(why))).await?;
            }
            link.send(&Packet::Alive).await?;
            sleep(RETRY).await;
        }
    }

    async fn ask_capacity(&self, node: NodeId, job: Job, layers: u16) -> Result<Capacity, Fault> {
        if node == self.node.view.node() {
            return self.probe(&job).await;
        }
        let ask = async {
            let mut link = self.all.connect(node).await?;
            link.send_message(wire::encode(&Hello::Probe(job))).await?;
            wire::decode::<Capacity>(&link.recv_message(HELLO_BYTES_MAX).await?)
        };
        let capacity = timeout(PROBE_TIMEOUT, ask).await.map_err(|_| Fault::Lost("it does not respond".into()))??;
        let covers_all_layers = capacity.missing_bytes.len() == usize::from(layers);
        if covers_all_layers { Ok(capacity) } else { Err(Fault::invalid("wrong number of layers")) }
    }

    /// Fails unless the model is loaded with all its experts. By default, training uses each weight's serving
    /// precision, so every weight must be served.
    async fn check_loaded(&self) -> Result<(), Fault> {
        let view = self.node.view.clone();
        let model = self.model;
        match self.deployment.state() {
            ModelState::Removing => Err(Fault::Failed("the model is being removed".into())),
            ModelState::Loaded => Ok(()),
            _ if !view.mesh().models.contains_key(&model) => Err(Fault::Failed("the model has been removed".into())),
            _ => match run_blocking(move || view.why_not_loadable()).await {
                Some(why) if self.node.view.down().is_empty() => Err(Fault::Failed(why)),
                // Retryable, so that a run survives the restart of a node.
                Some(why) => Err(Fault::Lost(why)),
                None => Err(Fault::Lost(self.deployment.readiness.of_loaded().to_string())),
            },
        }
    }

    /// Probes the nodes that run layers, and divides the model among those that accept.
    async fn plan(&self, job: Job) -> Result<TrainingPlan, Fault> {
        let view = &self.node.view;
        self.check_loaded().await?;
        let meta = self.meta()?;
        let can_start = |layer: u16| meta.sizes.spec().can_cut_before(layer.into());
        let deployed = stages::topology(view, &self.node.loaded);
        let mut nodes: Vec<_> = deployed.stages.iter().filter(|it| it.is_usable).map(|it| it.hop.slot.node).collect();
        // Prefer this node, since the data for its own layers does not leave the machine.
        nodes.sort_by_key(|node| (*node != view.node(), *node));
        nodes.dedup();
        let answers = join_all(nodes.iter().map(|node| self.ask_capacity(*node, job, deployed.layers))).await;
        let mut willing = Vec::new();
        let mut refusals = BTreeMap::new();
        for (node, answer) in nodes.into_iter().zip(answers) {
            match answer {
                Ok(capacity) => willing.push((node, capacity)),
                Err(fault) => _ = refusals.insert(node, fault),
            }
        }
        let labels = view.mesh().labels();
        let ranges = match self.route(&deployed, |node, is_usable| is_usable && !refusals.contains_key(&node)) {
            // A model that is split by layers trains along its route. Otherwise the willing nodes divide the layers.
            Ok(ranges) if view.mesh().deployment(job.model).is_staged() => ranges,
            Ok(_) => plan::divide(&willing, deployed.layers, &can_start),
            Err(gaps) if refusals.is_empty() => return Err(Fault::Lost(gaps.to_string())),
            Err(_) => {
                let each = refusals.iter().map(|(node, why)| format!("node {}: {why}", labels.of(*node)));
                let why = each.collect::<Vec<_>>().join("; ");
                // Retry if a route exists once all nodes are back, except those that have refused permanently.
                let may_return = |node, _| !matches!(refusals.get(&node), Some(Fault::Failed(_)));
                let is_retryable = self.route(&deployed, may_return).is_ok();
                return Err(if is_retryable { Fault::Lost(why) } else { Fault::Failed(why) });
            }
        };
        // The job's precision, or else the one at which the node at this end of the route serves `layer`.
        let trunk_precision = |end: Option<&(NodeId, _)>, layer: u16| {
            let serving = deployed.stages.iter().find(|stage| {
                end.is_some_and(|(node, _)| stage.hop.slot.node == *node) && stage.hop.layers.contains(&layer)
            });
            job.precision.or(serving.map(|stage| stage.trunk)).unwrap_or(Precision::Exact)
        };
        let embedding = trunk_precision(ranges.first(), 0);
        let head = trunk_precision(ranges.last(), deployed.layers.saturating_sub(1));
        let stage = |(node, layers): &(NodeId, std::ops::Range<u16>)| {
            let stages_here = ranges.iter().filter(|(other, _)| other == node).count() as u16;
            (*node, labels.of(*node), Open { job, layers: layers.clone(), stages_here })
        };
        Ok(TrainingPlan { stages: ranges.iter().map(stage).collect(), embedding, head, nice: self.nice() })
    }

    /// The cheapest route that uses only stages for which `takes(node, is_usable)` returns true. Its arguments are the
    /// stage's node and whether the stage is usable now.
    fn route(&self, deployed: &Topology, takes: impl Fn(NodeId, bool) -> bool) -> Result<Ranges, NoRoute> {
        let mut topology = deployed.clone();
        let now = Instant::now();
        for stage in &mut topology.stages {
            stage.is_usable = takes(stage.hop.slot.node, stage.is_usable);
        }
        let mut entry = Entry::new(self.node.view.node(), Settings::default());
        entry.update(topology, now);
        let route = entry.route(now)?;
        Ok(plan::join(route.hops.into_iter().map(|hop| (hop.slot.node, hop.layers))))
    }
}

/// Relays packets both ways until either side disconnects. The command detects an unresponsive stage itself.
async fn relay(command: &mut Link, mut stage: Link) -> Result<(), Fault> {
    let mut heartbeats = interval(HEARTBEAT);
    heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            packet = command.recv() => stage.send(&packet?).await?,
            packet = stage.recv() => command.send(&packet?).await?,
            _ = heartbeats.tick() => stage.send(&Packet::Alive).await?,
        }
    }
}
