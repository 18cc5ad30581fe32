//! Serves expert calls: computes locally loaded experts on rows that other nodes send.
//!
//! Each frame gets one reply, in order, and is validated before anything is computed. A host needs no knowledge of
//! homes or placements, because an expert's weights never change within a model.
//!
//! A stream is served on the mesh's runtime at first. One on a direct socket then moves to the compute thread of the
//! engine that its latest call went to, which reads the next call and writes its reply without waking another thread.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use coel_base::metrics::Metrics;
use coel_gossip::{DIRECT_IDLE_TIMEOUT, Frame, FrameStream, Incoming, PeerId, StreamError};
use coel_model::nn::adapter::RowAdapter;
use coel_model::serve::engine::{Engine, Summed};
use coel_model::serve::error::EngineError;
use coel_model::serve::tasks::{ComputeTask, ComputeTasks};
use coel_placement::ids;
use coel_store::{BlobId, ExpertId, ModelId, Precision};
use coel_transfer::uploads::Uploads;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, debug_span, warn};

use super::helper::answer_request;
use crate::class;
use crate::shares::wire::is_help_request;
use crate::wire::{Call, CallRequests, ReplyHeader, decode_call_with, encode_done_with, encode_reply};

/// Users' log filters name this target.
const LOG: &str = "coel_node::deployment::experts::host";
/// Maximum number of concurrent streams, each with at most one call in memory. A home uses a few. Further streams are
/// dropped, and their homes fail over to another replica. The same limit applies to direct sockets, whose homes
/// then use other streams.
const STREAMS_MAX: usize = 64;

/// A model as a host has it loaded.
pub struct HostedModel {
    /// The engine that has the call's layer.
    pub engine: Engine,
    pub held: Arc<BTreeMap<ExpertId, Precision>>,
    pub adapters: Box<dyn AdapterSource>,
}

/// Why a host cannot load the adapter of a call. Both make the home try another replica.
#[derive(Debug, thiserror::Error)]
pub enum AdapterLoadError {
    /// A later attempt may succeed, so a request without another replica waits.
    #[error("{0}")]
    Unavailable(String),
    /// A request without another replica fails.
    #[error("{0}")]
    Refused(String),
}

/// The adapters of one model.
pub trait AdapterSource: Send + Sync {
    /// Loads some layers of an adapter, from peers if necessary.
    fn load(&self, version: BlobId, layers: Range<usize>) -> BoxFuture<'_, Result<RowAdapter, AdapterLoadError>>;
}

/// The node on which a host runs.
pub trait HostNode: Send + Sync {
    /// The model with this [tag](crate::wire::model_tag), if it is loaded.
    fn model(&self, tag: u32, layer: u16) -> Option<HostedModel>;

    /// The engine that runs all layers of the model with this tag, if the node may share other nodes' matmuls now.
    fn spare_engine(&self, tag: u32) -> Option<(ModelId, Engine)>;
}

/// The node handles for serving expert calls.
#[derive(Clone)]
pub struct Host {
    pub node: Arc<dyn HostNode>,
    pub metrics: Arc<Metrics>,
    /// Outgoing weight transfers, which yield to expert calls.
    pub uploads: Uploads,
}

/// The kernel class of an engine for these precisions: `cpu-avx512/exact`, or `cpu-avx512/q4+q8` if experts of both
/// took part.
pub fn class_of(engine: &Engine, precisions: &BTreeSet<Precision>) -> String {
    class_at(engine.class(), precisions)
}

fn class_at(kernels: &str, precisions: &BTreeSet<Precision>) -> String {
    let names: Vec<_> = precisions.iter().map(|precision| precision.name()).collect();
    format!("{kernels}/{}", names.join("+"))
}

/// Serves expert calls until the swarm stops. A stream carries calls for any model, in order, so it outlives model
/// loads.
pub fn serve(incoming: Incoming, handles: Host) -> BoxFuture<'static, ()> {
    Box::pin(accept(incoming, handles))
}

async fn accept(mut incoming: Incoming, handles: Host) {
    let [multiplexed, direct] = [(); 2].map(|()| Arc::new(Semaphore::new(STREAMS_MAX)));
    while let Some((_, stream)) = incoming.next().await {
        let permits = if stream.is_direct() { &direct } else { &multiplexed };
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
        let server = Server {
            handles: handles.clone(),
            mesh: Handle::current(),
            thread: None,
            wanted_thread: None,
            _permit: permit,
        };
        tokio::spawn(serve_stream(stream, server));
    }
}

/// The state of one stream's server.
struct Server {
    handles: Host,
    /// The mesh's runtime.
    mesh: Handle,
    /// The compute thread that the server runs on, if any.
    thread: Option<ComputeTasks>,
    /// The compute thread of the latest call's engine.
    wanted_thread: Option<ComputeTasks>,
    _permit: OwnedSemaphorePermit,
}

fn serve_stream(mut stream: FrameStream, mut server: Server) -> ComputeTask {
    Box::pin(async move {
        match answer(&mut stream, &mut server).await {
            Ok(Some(thread)) => {
                server.thread = Some(thread.clone());
                thread.spawn(serve_stream(stream, server));
            }
            Ok(None) => {}
            Err(error) => {
                debug!(target: LOG, peer = %stream.peer(), error = error.to_string(), "an expert stream ended");
            }
        }
    })
}

/// Replies to calls until the stream ends, or until it should move to the returned thread.
async fn answer(stream: &mut FrameStream, server: &mut Server) -> Result<Option<ComputeTasks>, StreamError> {
    if server.thread.is_some() {
        stream.move_here()?;
    }
    let uploads = server.handles.uploads.clone();
    while let Some(frame) = next_call(stream).await? {
        server.handles.metrics.traffic.note(frame.payload.len() as u64);
        let _priority_over_uploads = (!is_help_request(&frame)).then(|| uploads.yield_to_call());
        let reply = compute(stream.peer(), frame, server).await;
        stream.send(&reply).await?;
        let is_better = |wanted: &ComputeTasks| server.thread.as_ref() != Some(wanted) && wanted.is_open();
        if stream.is_direct()
            && let Some(thread) = server.wanted_thread.take().filter(is_better)
        {
            return Ok(Some(thread));
        }
    }
    Ok(None)
}

async fn next_call(stream: &mut FrameStream) -> Result<Option<Frame>, StreamError> {
    if stream.is_direct() {
        tokio::time::timeout(DIRECT_IDLE_TIMEOUT, stream.recv()).await.unwrap_or(Ok(None))
    } else {
        stream.recv().await
    }
}

async fn compute(peer: PeerId, frame: Frame, server: &mut Server) -> Frame {
    let Server { handles, mesh, thread, wanted_thread, .. } = server;
    if is_help_request(&frame) {
        return answer_request(frame, handles, wanted_thread).await;
    }
    // Time in the socket's buffer counts as the host's, or the home would take a busy host for a slow link.
    let since = thread.as_ref().and_then(ComputeTasks::unwatched_since).unwrap_or_else(Instant::now);
    let decoded = decode_call_with(&frame);
    // The call may wait for an adapter or for the engine, and no budget covers its frame.
    drop(frame);
    let (Call { model, format, sums: sum_format, experts: call }, requests) = match decoded {
        Ok(call) => call,
        Err(error) => {
            debug!(target: LOG, %peer, %error, "refused a malformed expert call");
            return encode_reply(&ReplyHeader::Refused(error.to_string()));
        }
    };
    let span = debug_span!(target: LOG, "experts", %peer, layer = call.layer);
    let asked: BTreeSet<_> =
        call.routes.iter().flatten().map(|route| ExpertId { layer: call.layer, index: route.expert }).collect();
    let Some(HostedModel { engine, held, adapters }) = handles.node.model(model, call.layer) else {
        return encode_reply(&ReplyHeader::NotHeld(asked.into_iter().collect()));
    };
    *wanted_thread = Some(engine.tasks().clone());
    let missing: Vec<_> = asked.iter().copied().filter(|expert| !held.contains_key(expert)).collect();
    if !missing.is_empty() {
        return encode_reply(&ReplyHeader::NotHeld(missing));
    }
    let precisions: BTreeSet<_> = asked.iter().map(|expert| held[expert]).collect();
    let pairs_served = call.slots() as u64;
    let class = class_at(engine.expert_class(), &precisions);
    let adapters = match load_adapters(adapters, call.layer, &requests, mesh).await {
        Ok(adapters) => adapters,
        Err(error) => {
            warn!(target: LOG, %peer, %error, "an expert call needs an adapter that cannot be loaded");
            return encode_reply(&match error {
                AdapterLoadError::Unavailable(_) => ReplyHeader::NotHeld(asked.into_iter().collect()),
                AdapterLoadError::Refused(why) => ReplyHeader::Refused(why),
            });
        }
    };
    match engine.sum_adapted_experts(super::planted::apply(call), format, &adapters).await {
        Ok(Summed { sums, cpu_class }) => {
            let class = cpu_class.map_or(class.clone(), |cpu_class| format!("{class}{}{cpu_class}", class::AND));
            // The device name comes from the GPU driver, and homes accept only short, printable classes.
            let class = class::printable(&class, class::CLASS_BYTES_MAX);
            handles.metrics.rows_served.inc_by(pairs_served);
            span.in_scope(|| debug!(target: LOG, served = pairs_served, "computed"));
            let took_us = u32::try_from(since.elapsed().as_micros()).unwrap_or(u32::MAX);
            encode_done_with(&class, took_us, &sums, sum_format, &requests)
        }
        Err(EngineError::RowsWanted(_)) => encode_reply(&ReplyHeader::RowsWanted),
        Err(EngineError::NotHeld(expert)) => encode_reply(&ReplyHeader::NotHeld(vec![ids::to_store(expert)])),
        // The node is changing its layers or its device.
        Err(EngineError::Stopped | EngineError::Failed(_)) => {
            encode_reply(&ReplyHeader::NotHeld(asked.into_iter().collect()))
        }
        Err(error) => encode_reply(&ReplyHeader::Refused(error.to_string())),
    }
}

/// The adapter of each row, fetched from peers if necessary. That may start further tasks, so it runs on the `mesh`'s
/// runtime.
async fn load_adapters(
    source: Box<dyn AdapterSource>,
    layer: u16,
    requests: &CallRequests,
    mesh: &Handle,
) -> Result<Vec<RowAdapter>, AdapterLoadError> {
    let layer = usize::from(layer);
    let versions: BTreeSet<_> = requests.versions().flatten().collect();
    if versions.is_empty() {
        return Ok(requests.versions().map(|_| None).collect());
    }
    let loading = mesh.spawn(async move {
        let mut known = BTreeMap::new();
        for version in versions {
            known.insert(version, source.load(version, layer..layer + 1).await?);
        }
        Ok::<_, AdapterLoadError>(known)
    });
    let known = loading.await.map_err(|error| AdapterLoadError::Unavailable(error.to_string()))??;
    Ok(requests.versions().map(|version| version.and_then(|version| known[&version].clone())).collect())
}
