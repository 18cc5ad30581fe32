//! Measures prefill and decode speed on this machine.
//!
//! Each round of a [`Bench`] runs a fresh sequence of seeded random tokens on a [`LocalModel`], with real routing but
//! no sampling or detokenization. [`read_gb_s`] measures the memory bandwidth that decode is compared with. No
//! statistics are kept here, so that callers can interleave the rounds of the engines they compare.

use std::{
    hint::black_box,
    sync::Barrier,
    thread,
    time::{Duration, Instant},
};

use coel_kernels::cpu::profile::Profile;
use coel_weights::{
    config::ModelSpec,
    layout::{self},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::{
    nn::batch::Want,
    serve::{
        engine::{Engine, EngineError, block_on},
        session::{Session, SessionOptions},
    },
    tools::generate::LocalModel,
};

/// Tokens that each of two compared sessions decodes per turn.
const TURN_TOKENS: usize = 8;

/// Runs benchmark rounds on one model.
pub struct Bench<'a> {
    engine: &'a Engine,
    rng: ChaCha8Rng,
}

impl<'a> Bench<'a> {
    pub fn new(model: &'a LocalModel, seed: u64) -> Self {
        Self::on_engine(&model.engine, seed)
    }

    pub(crate) fn on_engine(engine: &'a Engine, seed: u64) -> Self {
        Self { engine, rng: ChaCha8Rng::seed_from_u64(seed) }
    }

    fn engine(&self) -> &Engine {
        self.engine
    }

    pub(super) fn tokens(&mut self, n: usize) -> Vec<u32> {
        let vocab = self.engine().spec().vocab_size() as u32;
        (0..n).map(|_| self.rng.random_range(0..vocab)).collect()
    }

    /// A session with space for `n` tokens after a `context` of random cache rows, which is not computed.
    fn session_at(&mut self, context: usize, n: usize, options: SessionOptions) -> Result<Session, EngineError> {
        if context == 0 {
            return self.engine.open_session_with(n, options);
        }
        let mut session = self.engine.open_session_with(context + n, options.skipping(context))?;
        block_on(session.advance(&self.tokens(context), Want::Last))?;
        Ok(session)
    }

    /// Profiles `n` tokens after `context`, in requests of `step` tokens, with the work cut for `threads`. `None`
    /// unless the engine runs the CPU's tuned kernels.
    pub fn profile(
        &mut self,
        context: usize,
        n: usize,
        step: usize,
        threads: usize,
    ) -> Result<Option<Profile>, EngineError> {
        let tokens = self.tokens(n);
        let mut session = self.session_at(context, n, self.engine.session_options().clone().uncached())?;
        block_on(self.engine.profile(Some(threads)))?;
        let ran = tokens.chunks(step).try_for_each(|tokens| block_on(session.advance(tokens, Want::Last)).map(drop));
        let profile = block_on(self.engine.profile(None));
        ran.and(profile)
    }

    /// Prefill speed in tokens per second for a prompt of `n` tokens. The time includes the last token's logits.
    pub(crate) fn prefill(&mut self, n: usize) -> Result<f64, EngineError> {
        self.prefill_at(0, n)
    }

    /// Like [`prefill`](Self::prefill), after a context of `context`, which is not computed.
    pub fn prefill_at(&mut self, context: usize, n: usize) -> Result<f64, EngineError> {
        let tokens = self.tokens(n);
        // As in llama-bench, nothing is cached. A snapshot of recurrent state would cost one more batch.
        let mut session = self.session_at(context, n, self.engine.session_options().clone().uncached())?;
        let start = Instant::now();
        block_on(session.advance(&tokens, Want::Last))?;
        Ok(n as f64 / start.elapsed().as_secs_f64())
    }

    /// Prefill times in seconds for a chat turn of `n` tokens: first with all but `new` tokens in the prefix cache,
    /// then with none cached.
    pub fn turn(&mut self, n: usize, new: usize) -> Result<[f64; 2], EngineError> {
        let tokens = self.tokens(n);
        let other = self.tokens(n);
        let run = |tokens: &[u32]| {
            let mut session = self.engine().open_session(tokens.len())?;
            let start = Instant::now();
            block_on(session.advance(tokens, Want::Last))?;
            Ok::<f64, EngineError>(start.elapsed().as_secs_f64())
        };
        let cold = run(&other)?;
        // This run only fills the prefix cache.
        run(&tokens[..n - new])?;
        let warm = run(&tokens)?;
        Ok([warm, cold])
    }

    /// Decode speed in tokens per second, for `n` tokens after a context of `context`, which is not computed.
    pub fn decode(&mut self, context: usize, n: usize) -> Result<f64, EngineError> {
        let tokens = self.tokens(n);
        let mut session = self.session_at(context, n, self.engine.session_options().clone())?;
        let start = Instant::now();
        step_through(&mut session, &tokens)?;
        Ok(n as f64 / start.elapsed().as_secs_f64())
    }

    /// Like [`decode`](Self::decode), with and without the model's adapter, in that order. The two sessions alternate
    /// in short turns, so that other work on the machine slows both equally. The KV pool must hold both.
    pub fn decode_with_and_without_adapter(&mut self, context: usize, n: usize) -> Result<[f64; 2], EngineError> {
        let n = n.max(2);
        let tokens = self.tokens(n);
        let adapted = self.engine.session_options().clone();
        let mut sides = Vec::new();
        for options in [adapted.clone(), adapted.with_adapter(None)] {
            sides.push((self.session_at(context, n, options)?, Duration::ZERO));
        }
        let mut timed = 0;
        for turn in tokens.chunks(TURN_TOKENS) {
            timed += turn.len() - 1;
            for (session, took) in &mut sides {
                // The first token is not timed, because the scheduler briefly waits for the other session.
                step_through(session, &turn[..1])?;
                let start = Instant::now();
                step_through(session, &turn[1..])?;
                *took += start.elapsed();
            }
        }
        Ok([&sides[0], &sides[1]].map(|(_, took)| timed as f64 / took.as_secs_f64()))
    }

    /// Total decode speed in tokens per second of `requests` concurrent sequences. Each decodes `n` tokens after an
    /// untimed prompt of `prompt` tokens.
    pub fn concurrent(&mut self, requests: usize, prompt: usize, n: usize) -> Result<f64, EngineError> {
        let mut sequences = Vec::new();
        for _ in 0..requests {
            let mut session = self.engine().open_session(prompt + n)?;
            if prompt > 0 {
                let prompt = self.tokens(prompt);
                block_on(session.advance(&prompt, Want::Last))?;
            }
            sequences.push((session, self.tokens(n)));
        }
        let barrier = Barrier::new(requests + 1);
        let elapsed = thread::scope(|scope| {
            let run = |(mut session, tokens): (Session, Vec<u32>)| {
                let barrier = &barrier;
                scope.spawn(move || {
                    barrier.wait();
                    step_through(&mut session, &tokens)
                })
            };
            let running: Vec<_> = sequences.into_iter().map(run).collect();
            barrier.wait();
            let start = Instant::now();
            for sequence in running {
                sequence.join().expect("a benchmark thread does not panic")?;
            }
            Ok::<Duration, EngineError>(start.elapsed())
        })?;
        Ok((requests * n) as f64 / elapsed.as_secs_f64())
    }

    /// Weight bytes read to decode one token: the trunk, and one row's experts in every MoE layer. The embedding table
    /// counts only if it is also the output head.
    pub fn bytes_per_token(&self) -> u64 {
        let trunk_bytes = self.engine().memory().trunk_bytes;
        let spec = self.engine().spec();
        let holds_unread_table = !spec.tie_word_embeddings() && !self.engine().offload_stats().embedding_on_disk;
        let embeddings = if holds_unread_table { embedding_bytes(self.engine().spec(), trunk_bytes) } else { 0 };
        let per_layer = spec.num_experts_per_tok() as u64;
        let layers = spec.sparse_layers().count() as u64;
        let experts = spec.experts().count() as u64;
        let routed_bytes = self.engine().held_bytes() * layers * per_layer / experts.max(1);
        trunk_bytes - embeddings + routed_bytes
    }
}

/// The bytes of the embedding table within a trunk of `trunk_bytes`. This assumes one element type for all matrices, so
/// it is only an estimate for a GGUF file.
fn embedding_bytes(model: &ModelSpec, trunk_bytes: u64) -> u64 {
    let elements = |shape: &[usize]| shape.iter().map(|side| *side as u64).product::<u64>();
    let all: u64 = layout::trunk_tensors(model).iter().map(|spec| elements(&spec.shape)).sum();
    let table = elements(&[model.vocab_size(), model.hidden_size()]);
    (trunk_bytes as f64 * table as f64 / all as f64) as u64
}

fn step_through(session: &mut Session, tokens: &[u32]) -> Result<(), EngineError> {
    for token in tokens {
        black_box(block_on(session.advance(&[*token], Want::Last))?.logits);
    }
    Ok(())
}

/// Memory read bandwidth in GB/s, with `threads` threads over `bytes` bytes, which should exceed the caches. Returns
/// the best of `rounds`, since interference only lowers it.
pub fn read_gb_s(threads: usize, bytes: usize, rounds: usize) -> f64 {
    let memory = vec![1u64; bytes / 8];
    let share = memory.len().div_ceil(threads.max(1)).max(1);
    let round = || {
        let start = Instant::now();
        thread::scope(|scope| {
            for part in memory.chunks(share) {
                scope.spawn(move || black_box(xor(part)));
            }
        });
        start.elapsed().as_secs_f64()
    };
    let best = (0..rounds.max(1)).map(|_| round()).fold(f64::INFINITY, f64::min);
    (memory.len() * 8) as f64 / best / 1e9
}

/// Reads four streams at once, as decode does. Independent accumulators keep the loop memory-bound.
fn xor(words: &[u64]) -> u64 {
    let mut lanes = [0u64; 4];
    let lines = words.as_chunks::<8>().0;
    let lines_per_stream = lines.len() / 4;
    for at in 0..lines_per_stream {
        for stream in 0..4 {
            let [a, b, c, d, e, f, g, h] = lines[stream * lines_per_stream + at];
            lanes = [lanes[0] ^ a ^ e, lanes[1] ^ b ^ f, lanes[2] ^ c ^ g, lanes[3] ^ d ^ h];
        }
    }
    lanes.iter().fold(0, |all, lane| all ^ lane)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_weights::checkpoint::Checkpoint;

    use super::*;
    use crate::{
        offload::trained::PredictorMode,
        serve::{device::Device, options::EngineSettings},
    };

    /// Recurrent, sliding-window and latent layers.
    const FAMILIES: [&str; 3] = ["qwen3-next", "gpt-oss", "glm4-moe-lite"];

    fn start(family: &str, threads: usize) -> Engine {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families").join(family);
        let checkpoint = Checkpoint::open(&dir).unwrap();
        let settings = EngineSettings {
            kv_tokens: 512,
            threads,
            predictor: PredictorMode::Lookahead,
            ..EngineSettings::default()
        };
        let engine = Engine::launch(Device::Cpu, checkpoint.spec().clone(), settings).unwrap();
        block_on(engine.load_checkpoint(&checkpoint)).unwrap();
        engine
    }

    fn length(engine: &Engine) -> usize {
        engine.spec().max_position_embeddings()
    }

    fn logit_bits(engine: &Engine) -> Vec<u32> {
        let tokens = Bench::on_engine(engine, 1).tokens(length(engine));
        let advanced = block_on(engine.open_session(tokens.len()).unwrap().advance(&tokens, Want::Last)).unwrap();
        advanced.logits.into_iter().map(f32::to_bits).collect()
    }

    #[test]
    fn a_context_is_neither_computed_nor_cached() {
        for family in FAMILIES {
            let engine = start(family, 1);
            let context = length(&engine) - 3;
            block_on(engine.profile(Some(16))).unwrap();
            let mut session = Bench::on_engine(&engine, 1).session_at(context, 3, SessionOptions::default()).unwrap();
            assert!(block_on(engine.profile(None)).unwrap().unwrap().regions.is_empty(), "{family}");
            let advanced = block_on(session.advance(&[1, 2, 3], Want::Last)).unwrap();
            assert!(advanced.logits[0].is_normal(), "{family}");
            assert_eq!(engine.activity().rows, context as u64 + 3, "{family}");
            drop(session);
            assert_eq!(logit_bits(&engine), logit_bits(&start(family, 1)), "{family}");
        }
    }

    #[test]
    fn logits_depend_neither_on_threads_nor_on_profiling() {
        for family in FAMILIES {
            let expected = logit_bits(&start(family, 1));
            for (threads, profiled) in [(2, None), (7, None), (64, None), (1, Some(16))] {
                let engine = start(family, threads);
                block_on(engine.profile(profiled)).unwrap();
                assert_eq!(logit_bits(&engine), expected, "{family} on {threads} threads");
            }
        }
    }
}
