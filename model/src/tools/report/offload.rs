//! Prefill and decode speed of a GPU that holds only some of the experts.
//!
//! A request runs as on a node: one cached session takes a long prompt and then decodes, so decode starts with the
//! experts that the prompt left on the GPU.

use std::time::Instant;

use coel_common::PAGED_CHUNK_ROWS_MAX;
use serde::Serialize;

use super::speed::Speed;
use crate::{
    nn::batch::Want,
    serve::{
        Advanced,
        engine::{Engine, EngineError, block_on},
        session::Session,
    },
    tools::bench::Bench,
};

const DECODE_TOKENS_MAX: usize = 128;
/// The KV cache size for the longest request.
pub(super) const KV_TOKENS: usize = PAGED_CHUNK_ROWS_MAX + DECODE_TOKENS_MAX;
/// The time allowed for a prompt and for a reply, in seconds, at the speeds of short requests.
const PREFILL_S: f64 = 30.0;
const DECODE_S: f64 = 4.0;

/// The figures of one request.
#[derive(Debug, Serialize)]
pub(super) struct Offloaded {
    experts: usize,
    device_experts: usize,
    pub(super) prefill: Phase,
    pub(super) decode: Phase,
}

#[derive(Debug, Serialize)]
pub(super) struct Phase {
    pub(super) tokens: usize,
    tok_s: f64,
    /// The share of needed experts that were on the GPU.
    hit_rate: f64,
    /// The number of times that the CPU computed an expert.
    host_experts: u64,
    uploaded_bytes: u64,
    disk_read_bytes: u64,
}

impl Phase {
    fn measure(
        engine: &Engine,
        tokens: usize,
        run: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<Self, EngineError> {
        let before = engine.offload_stats();
        let start = Instant::now();
        run()?;
        let tok_s = tokens as f64 / start.elapsed().as_secs_f64();
        let stats = engine.offload_stats().since(&before);
        Ok(Self {
            tokens,
            tok_s,
            hit_rate: stats.device.hit_rate(),
            host_experts: stats.device.on_cpu,
            uploaded_bytes: stats.device.bytes_promoted,
            disk_read_bytes: stats.bytes_read,
        })
    }

    fn line(&self, name: &str) -> String {
        format!(
            "{name} {:.1} tokens/s over {} tokens; hit rate {:.0} %, {} experts on the CPU, {} MiB uploaded, {} MiB read",
            self.tok_s,
            self.tokens,
            100.0 * self.hit_rate,
            self.host_experts,
            self.uploaded_bytes >> 20,
            self.disk_read_bytes >> 20
        )
    }
}

/// Appends `tokens` as a greedy request does, for which a GPU returns only a shortlist of the logits.
pub(super) fn advance(session: &mut Session, tokens: &[u32]) -> Result<Advanced, EngineError> {
    block_on(session.advance(tokens, Want::Top(1)))
}

impl Offloaded {
    /// Times the second of two requests. The first compiles kernels and lets the engine measure its costs.
    pub(super) fn measure(engine: &Engine, short: &Speed) -> Result<Self, EngineError> {
        let longest = engine.kv_tokens().min(engine.spec().max_position_embeddings());
        let decoded = ((short.decode_tok_s * DECODE_S) as usize).clamp(2, DECODE_TOKENS_MAX).min(longest / 2);
        let prefilled =
            ((short.prefill_tok_s * PREFILL_S) as usize).clamp(16, PAGED_CHUNK_ROWS_MAX).min(longest - decoded);
        let mut bench = Bench::on_engine(engine, 2);
        Self::request(engine, &bench.tokens(prefilled), &bench.tokens(decoded))?;
        Self::request(engine, &bench.tokens(prefilled), &bench.tokens(decoded))
    }

    fn request(engine: &Engine, prompt: &[u32], reply: &[u32]) -> Result<Self, EngineError> {
        let mut session = engine.open_session(prompt.len() + reply.len())?;
        let prefill = Phase::measure(engine, prompt.len(), || advance(&mut session, prompt).map(drop))?;
        let decode = Phase::measure(engine, reply.len(), || {
            reply.iter().try_for_each(|token| advance(&mut session, &[*token]).map(drop))
        })?;
        Ok(Self {
            experts: engine.held().len(),
            device_experts: engine.offload_stats().device.experts,
            prefill,
            decode,
        })
    }

    pub(super) fn lines(&self) -> [String; 3] {
        let held = format!("{} of {} experts on the GPU", self.device_experts, self.experts);
        [held, self.prefill.line("prefill"), self.decode.line("decode")]
    }
}
