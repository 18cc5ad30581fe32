//! Serves expert calls: computes locally loaded experts on rows that other nodes send.
//!
//! Each frame gets one reply, in order, and is validated before anything is computed. A host needs no knowledge of
//! homes or placements, because an expert's weights never change within a model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use coel_gossip::{Frame, FrameStream, Incoming, PeerId, StreamError};
use coel_model::nn::adapter::RowAdapter;
use coel_model::nn::codec::RowFormat;
use coel_model::serve::engine::{EngineError, Summed};
use coel_store::{ExpertId, Precision};
use tokio::sync::Semaphore;
use tracing::{debug, debug_span, warn};

use super::class;
use super::wire::{Call, CallRequests, ReplyHeader, decode_call_with, encode_done_with, encode_reply, model_tag};
use crate::base::ids;
use crate::base::metrics::Metrics;
pub use crate::compat::tasks::{HostHandles, serve_experts as serve};
use crate::deployment::adapters::AdapterError;
use crate::deployment::hosting::Loaded;
use coel_transfer::uploads::Uploads;

/// Maximum number of concurrent streams, each with at most one call in memory. A home uses a few. Further streams are
/// dropped, and their homes fail over to another replica.
const STREAMS_MAX: usize = 64;

/// The node handles for serving expert calls.
#[derive(Clone)]
pub(crate) struct Hosts {
    /// Looks up a model by its [tag](model_tag).
    pub find: Arc<dyn Fn(u32) -> Option<Loaded> + Send + Sync>,
    pub metrics: Arc<Metrics>,
    pub uploads: Uploads,
}

/// Serves expert calls until the swarm stops. A stream carries calls for any model, in order, so it outlives model
/// loads.
pub(crate) async fn serve_models(mut incoming: Incoming, handles: Hosts) {
    let permits = Arc::new(Semaphore::new(STREAMS_MAX));
    while let Some((peer, stream)) = incoming.next().await {
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
        let handles = handles.clone();
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = answer(peer, stream, &handles).await {
                debug!(%peer, error = error.to_string(), "an expert stream ended");
            }
        });
    }
}

async fn answer(peer: PeerId, mut stream: FrameStream, handles: &Hosts) -> Result<(), StreamError> {
    while let Some(frame) = stream.recv().await? {
        let _priority_over_uploads = handles.uploads.yield_to_call();
        let reply = compute(peer, frame, handles).await;
        stream.send(&reply).await?;
    }
    Ok(())
}

async fn compute(peer: PeerId, frame: Frame, handles: &Hosts) -> Frame {
    let since = Instant::now();
    let decoded = decode_call_with(&frame);
    // The call may wait for an adapter or for the engine, and no budget covers its frame.
    drop(frame);
    let (Call { model, format, sums: sum_format, experts: call }, requests) = match decoded {
        Ok(call) => call,
        Err(error) => {
            debug!(%peer, %error, "refused a malformed expert call");
            return encode_reply(&ReplyHeader::Refused(error.to_string()));
        }
    };
    let span = debug_span!("experts", %peer, layer = call.layer);
    let asked: BTreeSet<_> =
        call.routes.iter().flatten().map(|route| ExpertId { layer: call.layer, index: route.expert }).collect();
    let loaded = (handles.find)(model);
    let engine = loaded.as_ref().and_then(|loaded| loaded.engine_for(ExpertId { layer: call.layer, index: 0 }));
    let Some((loaded, serving)) = loaded.zip(engine).filter(|(_, serving)| model_tag(serving.meta.id) == model) else {
        return encode_reply(&ReplyHeader::NotHeld(asked.into_iter().collect()));
    };
    let held = loaded.held();
    let missing: Vec<_> = asked.iter().copied().filter(|expert| !held.contains_key(expert)).collect();
    if !missing.is_empty() {
        return encode_reply(&ReplyHeader::NotHeld(missing));
    }
    let precisions: BTreeSet<_> = asked.iter().map(|expert| held[expert]).collect();
    if format == RowFormat::Quantized && precisions.contains(&Precision::Exact) {
        return encode_reply(&ReplyHeader::RowsWanted);
    }
    let pairs_served = call.slots() as u64;
    let class = serving.class(&precisions);
    let adapters = match load_adapters(&loaded, call.layer, &requests).await {
        Ok(adapters) => adapters,
        Err(error) => {
            warn!(%peer, %error, "an expert call needs an adapter that cannot be loaded");
            // Both replies make the home try another replica. If there is none, `NotHeld` makes the request wait, and
            // `Refused` fails it.
            return encode_reply(&match error {
                AdapterError::Unavailable(_) => ReplyHeader::NotHeld(asked.into_iter().collect()),
                error => ReplyHeader::Refused(error.to_string()),
            });
        }
    };
    match serving.engine.sum_adapted_experts(super::planted::apply(call), format, &adapters).await {
        Ok(Summed { sums, cpu_class }) => {
            let class = cpu_class.map_or(class.clone(), |cpu_class| format!("{class}{}{cpu_class}", class::AND));
            // The device name comes from the GPU driver, and homes accept only short, printable classes.
            let class = class::printable(&class, class::CLASS_BYTES_MAX);
            handles.metrics.rows_served.inc_by(pairs_served);
            span.in_scope(|| debug!(served = pairs_served, "computed"));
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

/// The adapter of each row, fetched from peers if necessary.
async fn load_adapters(loaded: &Loaded, layer: u16, requests: &CallRequests) -> Result<Vec<RowAdapter>, AdapterError> {
    let layer = usize::from(layer);
    let mut known = BTreeMap::new();
    for version in requests.versions().flatten().collect::<BTreeSet<_>>() {
        known.insert(version, loaded.adapters().load(version, layer..layer + 1).await?);
    }
    Ok(requests.versions().map(|version| version.map(|version| known[&version].clone())).collect())
}
