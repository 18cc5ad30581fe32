//! In-process expert calls, for measuring how rounding, fusion and pruning affect a model's predictions.
//!
//! [`Loopback`] holds some of a model's experts, and calls a second local engine for the others. Calls and replies are
//! encoded and decoded as real frames. Latency and replicas are not simulated.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_gossip::Frame;
use coel_model::lossy::Reduction;
use coel_model::nn::adapter::RowAdapter;
use coel_model::serve::block_on::block_on;
use coel_model::serve::engine::Engine;
use coel_model::serve::expert_source::{Arrangement, ExpertRequest, ExpertSource, SourceError};
use coel_model::serve::options::EngineSettings;
use coel_model::tools::eval::RemoteExperts;
use coel_model::tools::local::{LocalError, LocalModel};
use coel_os::sync::lock;
use coel_placement::ids;
use coel_store::{ModelId, NodeId};
use coel_weights::folder::ModelFolder;
use coel_weights::slices::Precision;

use crate::call::{CallEffect, CallInput, LayerCall};
use crate::dispatch::LayerReplicas;
use crate::hosts::HostTable;
use crate::wire::{CallRequests, ReplyHeader, decode_call_with, encode_done_with, encode_reply};

const HOME: NodeId = NodeId(1);
const HOST: NodeId = NodeId(2);

/// A model that holds some experts, and calls a local host engine for the rest.
pub struct Loopback {
    /// The trunk and the held experts.
    pub model: LocalModel,
    link: Arc<Link>,
}

/// State shared between the model and the thread that serves its calls.
#[derive(Default)]
struct Link {
    bytes: AtomicU64,
    /// The current reduction, and the number of times that it has been set.
    reduction: Mutex<(Reduction, u64)>,
}

impl Link {
    fn reduction(&self) -> (Reduction, u64) {
        *lock(&self.reduction)
    }
}

/// Options for [`Loopback::open`].
#[derive(Debug, Clone, Copy)]
pub struct LoopbackOptions {
    /// The percentage of each layer's experts to hold.
    pub held: u8,
    /// The precision of the trunk.
    pub trunk: Precision,
    /// The precision of the experts, here and on the host.
    pub experts: Precision,
    /// The wire precision of rows and sums.
    pub wire: WirePrecision,
}

impl Loopback {
    /// Loads a partial second copy of `host`, which must be the complete model from `folder`.
    ///
    /// # Errors
    /// [`LocalError`] if the folder cannot be read or the engine fails.
    pub fn open(folder: &Path, host: &LocalModel, options: LoopbackOptions) -> Result<Self, LocalError> {
        let folder = ModelFolder::open(folder)?;
        let spec = folder.spec();
        let executor = host.engine.settings().executor;
        let settings = EngineSettings { executor, kv_tokens: host.engine.kv_tokens(), ..EngineSettings::default() };
        let device = host.engine.device();
        let engine = Engine::launch(device, spec.clone(), settings)?;
        block_on(engine.load_trunk_tensors(folder.trunk(options.trunk)?))?;
        // Spread the held experts evenly: hold one wherever the running percentage reaches another whole expert.
        let held_before = |index: u16| usize::from(index) * usize::from(options.held) / 100;
        for id in spec.experts().filter(|id| held_before(id.index) < held_before(id.index + 1)) {
            block_on(engine.load_expert_tensors(id, folder.expert(id, options.experts)?))?;
        }
        let (requests, asked) = mpsc::channel();
        let host_engine = host.engine.clone();
        let link = Arc::<Link>::default();
        let thread_link = link.clone();
        // The thread ends with the engine, which owns the sender.
        std::thread::spawn(move || {
            asked.iter().for_each(|request| serve(request, &host_engine, options, &thread_link))
        });
        engine.set_source(Arc::new(Requests { sender: requests, link: link.clone() }));
        let engine = engine.with_sessions(host.engine.session_options().clone());
        Ok(Self { model: LocalModel { engine, text: host.text.clone() }, link })
    }

    /// Bytes of all calls and replies so far.
    pub fn bytes(&self) -> u64 {
        self.link.bytes.load(Ordering::Relaxed)
    }
}

impl RemoteExperts for Loopback {
    fn model(&self) -> &LocalModel {
        &self.model
    }

    fn set_reduction(&self, reduction: Reduction) {
        let mut current = lock(&self.link.reduction);
        let (_, changes) = *current;
        *current = (reduction, changes + 1);
    }

    fn bytes(&self) -> u64 {
        Self::bytes(self)
    }
}

struct Requests {
    sender: mpsc::Sender<ExpertRequest>,
    link: Arc<Link>,
}

impl ExpertSource for Requests {
    fn ask(&self, request: ExpertRequest) {
        // If the serving thread is gone, the request is dropped, and the engine sees it fail.
        let _ = self.sender.send(request);
    }

    fn arrangement(&self) -> Arrangement {
        let (_, changes) = self.link.reduction();
        Arrangement { id: changes, changes }
    }

    fn reduction(&self) -> Reduction {
        let (reduction, _) = self.link.reduction();
        reduction
    }
}

fn serve(request: ExpertRequest, host: &Engine, options: LoopbackOptions, link: &Link) {
    let ExpertRequest { call, reply } = request;
    let held = BTreeMap::from([(HOST, ids::to_store_precision(options.experts))]);
    let replicas = LayerReplicas {
        home: HOME,
        layer: call.layer,
        holders: call.routes.iter().flatten().map(|route| (route.expert, held.clone())).collect(),
        live: [(HOST, None)].into(),
        ..LayerReplicas::default()
    };
    let requests = CallRequests::of(&call, reply.requests(), reply.adapters());
    let (reduction, _) = link.reduction();
    let mut call = LayerCall::new(ModelId([0; 32]), call, replicas)
        .rounded(WireMode::Fixed(options.wire))
        .with_requests(requests, [reduction; 2]);
    let mut hosts = HostTable::default();
    let mut input = CallInput::Start;
    loop {
        let effects = call.handle(input, &mut hosts, Instant::now(), &mut rand::rng());
        // Unless a reply replaces this input, the call has nothing left to wait for, and cancelling it ends the loop.
        input = CallInput::Cancelled;
        for effect in effects {
            match effect {
                CallEffect::Send { attempt, frame, .. } => {
                    let answer = compute(host, &frame, reply.adapters());
                    let bytes = [&frame, &answer].map(|frame| frame.header.len() + frame.payload.len());
                    link.bytes.fetch_add(bytes.iter().sum::<usize>() as u64, Ordering::Relaxed);
                    input = CallInput::Reply { attempt, frame: answer };
                }
                CallEffect::Finish(outcome) => {
                    return reply.answer(outcome.map_err(|error| SourceError::Failed(error.to_string())));
                }
                CallEffect::Compute { .. } | CallEffect::ArmSecondChance { .. } | CallEffect::Report { .. } => {}
            }
        }
    }
}

fn compute(host: &Engine, frame: &Frame, known: &[RowAdapter]) -> Frame {
    let refused = |why: String| encode_reply(&ReplyHeader::Refused(why));
    let (call, requests) = match decode_call_with(frame) {
        Ok(call) => call,
        Err(error) => return refused(error.to_string()),
    };
    let Some(adapters) = requests.adapters(known) else { return refused("unknown adapter".into()) };
    match block_on(host.sum_adapted_experts(call.experts, call.format, &adapters)) {
        Ok(summed) => encode_done_with("cpu-avx512/exact", 0, &summed.sums, call.sums, &requests),
        Err(error) => refused(error.to_string()),
    }
}
