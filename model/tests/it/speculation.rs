//! Seeded requests over all families emit the same tokens, text and log-probabilities with speculation and without.

use std::{
    collections::VecDeque,
    error::Error,
    fs,
    ops::Range,
    path::Path,
    sync::{Arc, LazyLock},
    time::{Duration, Instant},
};

use coel_adapters::{Adapter, Lora, Target};
use coel_model::{
    generation::{Driver, Guide, generate, rounds::generate_speculating},
    nn::{
        adapter::{LoadedAdapter, RowAdapter},
        batch::Want,
    },
    serve::{
        Advanced, block_on::block_on, device_name::Device, lineage::Lineage, options::EngineSettings,
        requests::SessionOptions, setup::ExecutorKind, stage::StageSession, verify::Verify,
    },
    speculation::{DraftCounts, DraftRequest, Drafter, Drafting, Speculation, Verifier, Window},
    text::{
        grammar::{Allowed, Constraint, Form},
        model::TextModel,
        query::Verdict,
        sampling::SamplingParams,
        sequence::{Emitted, GenerateParams, Sequence},
    },
    tools::local::{LocalModel, settings::LocalSettings},
};
use coel_weights::{checkpoint::Checkpoint, config::ModelSpec};
use rand::{Rng, RngExt};
use serde_json::json;

use crate::{families::family, mtp::indexed_models, stages::Chain, support::rng, whole};

type Failure = Box<dyn Error + Send + Sync>;

const CONTEXT: usize = 128;

/// Uses a frozen clock, so that draft window sizes do not depend on the machine's speed.
fn speculation() -> Speculation {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    Speculation::on().with_clock(|| *START)
}

/// A drafter that proposes a known sequence. Lookup alone finds few matches in the output of random weights.
struct Oracle(Vec<u32>);

impl Drafter for Oracle {
    fn draft<'a>(&'a mut self, request: DraftRequest<'a>) -> Drafting<'a> {
        let drafts = self.0.iter().skip(request.tokens.len()).take(request.count);
        Box::pin(std::future::ready(drafts.map(|token| (*token, 0.9)).collect()))
    }
}

#[derive(Clone)]
struct Grammar(Option<Constraint>);

impl Guide<Failure> for Grammar {
    fn is_free(&self) -> bool {
        self.0.is_none()
    }

    fn allowed(&mut self) -> Result<Option<Allowed>, Failure> {
        Ok(self.0.as_mut().map(Constraint::allowed).transpose()?)
    }

    fn constraint(&self) -> Option<&Constraint> {
        self.0.as_ref()
    }

    fn accept(&mut self, emitted: &Emitted) -> Result<(), Failure> {
        Ok(self.0.as_mut().map_or(Ok(()), |constraint| constraint.accept(emitted.token))?)
    }
}

/// An entry node that runs a request on stages. Each window is computed when it is sent, so rejected windows leave
/// stale rows in the cache.
struct Entry<'a> {
    chain: &'a Chain,
    options: SessionOptions,
    sessions: Vec<StageSession>,
    position: usize,
    /// Pending verdicts, each with its window's start position.
    verdicts: VecDeque<(usize, Verdict)>,
    latest_rows: u32,
    /// The sessions are lost at the first window after this many tokens.
    fails_at: Option<usize>,
    emitted: Vec<Emitted>,
    counts: DraftCounts,
    cancelled: usize,
    failovers: usize,
}

impl<'a> Entry<'a> {
    fn new(chain: &'a Chain, options: SessionOptions, fails_at: Option<usize>) -> Self {
        let (sessions, position, verdicts, latest_rows, emitted, counts, cancelled, failovers) = Default::default();
        Self {
            chain,
            options,
            sessions,
            position,
            verdicts,
            latest_rows,
            fails_at,
            emitted,
            counts,
            cancelled,
            failovers,
        }
    }

    async fn forward(&mut self, position: usize, tokens: &[u32], verify: Verify) -> Result<Vec<Advanced>, Failure> {
        if position < self.sessions[0].held() {
            self.cancelled += self.verdicts.drain(..).count();
        }
        let (mut rows, mut lineage, mut sampled) = (None, Lineage::TOKENS, Vec::new());
        for session in &mut self.sessions {
            let step = session.verify(position, tokens, rows, lineage, verify).await?;
            (rows, lineage, sampled) = (Some(step.ran.rows), step.ran.lineage, step.sampled);
        }
        Ok(sampled)
    }
}

impl Driver for Entry<'_> {
    type Error = Failure;

    async fn advance(&mut self, tokens: &[u32], _: Want) -> Result<Advanced, Failure> {
        let position = self.position;
        (self.position, self.latest_rows) = (position + tokens.len(), 1);
        if position > 0 {
            return Ok(self.forward(position, tokens, Verify::new(self.position, 1, None)).await?.remove(0));
        }
        let mut route = self.chain.open();
        let sessions = self.chain.0.iter().map(|engine| engine.open_stage_with(CONTEXT, 0, self.options.clone()));
        route.sessions = sessions.collect::<Result<_, _>>()?;
        let logits = route.advance(0, tokens, Want::Last, async || {}).await;
        self.sessions = route.sessions;
        Ok(Advanced { logits, ..Advanced::default() })
    }

    fn verifier(&mut self) -> Option<Verifier> {
        let compute = Duration::from_millis(1) * (2 + self.latest_rows);
        Some(Verifier {
            stages: Some((compute, compute / 3)),
            ..Verifier::new(self.chain.0[0].spec(), CONTEXT, 1, false)
        })
    }

    async fn verify(&mut self, tokens: &[u32], windows: Vec<Window>) -> Result<Option<Verdict>, Failure> {
        for window in windows {
            let (position, verify) = (window.positions.start, window.query.verify(window.verified));
            let sampled = self.forward(position, &tokens[window.positions.clone()], verify).await?;
            self.verdicts.push_back((position, window.judge(tokens, &sampled)?));
        }
        if self.fails_at.take_if(|at| self.emitted.len() >= *at).is_some() {
            (self.sessions, self.position, self.verdicts) = Default::default();
            self.failovers += 1;
            return Ok(None);
        }
        let (position, verdict) = self.verdicts.pop_front().unwrap();
        assert_eq!(position, self.position);
        Ok(Some(verdict))
    }

    fn keep(&mut self, window: Range<usize>, tokens: &[u32], counts: DraftCounts) -> Result<(), Failure> {
        (self.position, self.latest_rows) = (window.start + tokens.len(), window.len() as u32);
        assert_eq!(self.sessions[0].tokens()[window.start..self.position], *tokens);
        self.sessions.iter_mut().for_each(|session| session.confirm(self.position));
        self.counts += counts;
        Ok(())
    }

    async fn emit(&mut self, emitted: Emitted) -> Result<(), Failure> {
        self.emitted.push(emitted);
        Ok(())
    }

    async fn between_tokens(&mut self, sequence: &mut Sequence) -> Result<(), Failure> {
        sequence.set_cached(self.position);
        Ok(())
    }
}

/// A random attention adapter, if the family supports one.
fn adapter(spec: &ModelSpec, random: &mut impl Rng) -> RowAdapter {
    let mut adapter = Adapter::new(spec);
    for (layer, target) in (0..spec.layers().len()).flat_map(|layer| Target::ATTENTION.map(|target| (layer, target))) {
        let Some(shape) = target.shape(spec, layer) else { continue };
        let [bt, a] = shape.map(|side| (0..side).map(|_| random.random_range(-0.2..0.2)).collect());
        adapter.layers.entry(layer).or_default().insert(target, Lora::new(1, 2.0, a, bt).unwrap());
    }
    LoadedAdapter::new(spec, &adapter, [1; 32]).ok().map(Arc::new)
}

fn params(random: &mut impl Rng) -> GenerateParams {
    let base = SamplingParams { seed: random.random(), ..SamplingParams::default() };
    let sampling = match random.random_range(0..6) {
        0 => SamplingParams::greedy(),
        1 => SamplingParams { temperature: 0.7, top_k: 8, ..base },
        2 => SamplingParams { top_p: 0.8, min_p: 0.05, ..base },
        3 => SamplingParams { repetition_penalty: 1.5, frequency_penalty: 0.5, presence_penalty: -1.0, ..base },
        // With only two likely tokens, the output repeats often enough for lookup.
        4 => SamplingParams { logit_bias: [(70, 30.0), (71, 29.0)].into(), ..base },
        _ => base,
    };
    let (max_tokens, logprobs) = (Some(random.random_range(24..44)), random.random_bool(0.5).then_some(2));
    GenerateParams { max_tokens, sampling, logprobs, ..GenerateParams::default() }
}

fn form(random: &mut impl Rng) -> Form {
    let schema = json!({"type": "object", "properties": {"a": {"enum": [1, "two"]}}, "required": ["a"]});
    match random.random_range(0..3) {
        0 => Form::Regex("([a-m]{2}[n-z][0-9] ){5,9}".into()),
        1 => Form::Json(schema),
        _ => Form::Calls { tools: vec![("first".into(), schema.clone()), ("second".into(), schema)], several: true },
    }
}

/// Cycles through three kinds of request: on one engine, on two stages with a grammar, and on two stages with a
/// failover. Each prompt starts with the previous request's tokens on the same engines, so it exercises the prefix
/// cache.
fn check_families(cycles: usize) {
    let folders = fs::read_dir(family("")).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir());
    let mut folders: Vec<_> = folders.collect();
    folders.sort();
    let (mut cancelled, mut failovers, mut stopped, mut adapted, mut guided) = (0, 0, 0, 0, 0);
    for (seed, folder) in (0..).zip(&folders) {
        let (checkpoint, mut random) = (Checkpoint::open(folder).unwrap(), rng(seed));
        let (text, adapter) = (TextModel::open(&checkpoint).unwrap(), adapter(checkpoint.spec(), &mut random));
        let settings = EngineSettings { kv_tokens: 512, page_tokens: 4, threads: 1, ..EngineSettings::default() };
        let [reference, whole, staged] = [&[][..], &[], &[1]]
            .map(|splits| Chain::on(Device::Cpu, ExecutorKind::Tuned, &checkpoint, splits, &settings));
        let (mut counts, mut previous) = (DraftCounts::default(), [Vec::new(), Vec::new()]);
        for request in 0..3 * cycles {
            let (kind, mut params) = (request % 3, params(&mut random));
            let prompt = &mut previous[kind.min(1)];
            prompt.truncate(if prompt.len() > 70 { 5 } else { 70 });
            prompt.extend((0..random.random_range(1..12)).map(|_| random.random_range(3..300_u32)));
            let options = SessionOptions::default().with_adapter(adapter.clone().filter(|_| random.random_bool(0.25)));
            let grammar = Grammar((kind == 1).then(|| text.constrain(&form(&mut random)).unwrap()));
            params.ignore_eos = kind != 1;
            let penalty_window = random.random_bool(0.5).then_some(5);
            let sequence = |params: &GenerateParams| {
                let sequence = Sequence::new(prompt.clone(), params.clone(), CONTEXT, text.tokenizer.clone());
                sequence.unwrap().with_penalty_window(penalty_window)
            };
            let plain = |params: &GenerateParams| {
                let mut entry = Entry::new(&reference, options.clone(), None);
                block_on(generate(&mut entry, sequence(params), grammar.clone(), None)).unwrap();
                entry.emitted
            };
            let mut expected = plain(&params);
            let tokens = prompt.iter().copied().chain(expected.iter().map(|emitted| emitted.token));
            let oracle = Oracle(tokens.map(|token| token ^ u32::from(random.random_bool(0.15))).collect());
            let stop: String = expected.iter().skip(16).take(3).map(|emitted| emitted.text.as_str()).collect();
            if kind != request / 3 % 3 && !stop.is_empty() && random.random_bool(0.4) {
                params.stop.push(stop);
                expected = plain(&params);
            }

            let (speculation, mut emitted) = (speculation().with_drafter(Box::new(oracle)), Vec::new());
            if kind == 0 {
                let model = LocalModel { engine: whole.0[0].with_sessions(options.clone()), text: text.clone() };
                counts +=
                    model.run_speculating(sequence(&params), speculation, |it| emitted.push(it.clone())).unwrap().1;
            } else {
                let mut entry = Entry::new(&staged, options.clone(), (kind == 2).then(|| random.random_range(2..20)));
                block_on(generate_speculating(&mut entry, sequence(&params), grammar, None, speculation)).unwrap();
                counts += entry.counts;
                cancelled += entry.cancelled;
                failovers += entry.failovers;
                guided += if kind == 1 { entry.counts.accepted } else { 0 };
                emitted = entry.emitted;
            }
            assert_eq!(emitted, expected, "request {request} of {folder:?}: {params:?}");
            stopped += emitted.iter().filter(|emitted| emitted.stopped_by.is_some()).count();
            adapted += usize::from(options.adapter.is_some());
            prompt.extend(emitted.iter().map(|emitted| emitted.token));
        }
        assert!(counts.accepted > 0 && counts.drafted > counts.accepted, "{folder:?}: {counts:?}");
    }
    let seen = [cancelled, failovers, stopped, adapted, guided];
    assert!(!seen.contains(&0), "{seen:?}");
}

#[test]
fn speculation_changes_no_token_of_any_family() {
    check_families(1);
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn speculation_changes_no_token_in_1000_requests() {
    check_families(8);
}

/// Compares a greedy reply with and without the default drafters, and returns their counts.
fn check_local(dir: &Path, executor: ExecutorKind, bias: f32) -> DraftCounts {
    let settings = LocalSettings {
        device: Device::Cpu,
        engine: whole::one_thread(),
        kv_tokens: Some(CONTEXT),
        ..LocalSettings::default()
    };
    let model = crate::mtp::open_with_mtp(dir, &settings, executor);
    let sampling = SamplingParams { logit_bias: [(70, bias)].into(), ..SamplingParams::greedy() };
    let params = GenerateParams { max_tokens: Some(30), sampling, ignore_eos: true, ..GenerateParams::default() };
    let sequence = || Sequence::new(vec![5, 6, 7], params.clone(), CONTEXT, model.text.tokenizer.clone()).unwrap();
    let (generation, counts) = model.run_speculating(sequence(), speculation(), |_| {}).unwrap();
    assert_eq!(generation, model.run(sequence(), |_| {}).unwrap(), "{dir:?}");
    counts
}

#[test]
fn lookup_drafts_a_repetition_except_on_burn() {
    assert!(check_local(&family("mixtral"), ExecutorKind::Tuned, 100.0).accepted > 15);
    assert_eq!(check_local(&family("mixtral"), ExecutorKind::Burn, 100.0), DraftCounts::default());
    for name in ["deepseek-v32", "glm-moe-dsa", "glm5-next"] {
        assert!(check_local(&family(name), ExecutorKind::Tuned, 100.0).accepted > 0, "{name}");
    }
}

#[test]
fn an_mtp_layer_changes_no_token() {
    for name in ["qwen3_5-moe", "glm4-moe-lite"] {
        check_local(&family("../mtp").join(name), ExecutorKind::Tuned, 0.0);
    }
    for dir in indexed_models() {
        check_local(dir.path(), ExecutorKind::Tuned, 0.0);
    }
}
