//! Tests shared matmuls between engines: no share, late reply or lost helper changes a bit.

use std::{
    fs,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use coel_common::codec::RowFormat;
use coel_model::{
    nn::{
        batch::Want,
        shares::call::{
            HelpRefusal, HelperLink, HelperLost, HelperPeer, HelperSource, MatmulPart, PartCall, PartOutcome,
            PartOutputs, PartReply,
        },
    },
    serve::{
        block_on::block_on,
        engine::Engine,
        expert_source::{Arrangement, ExpertRequest, ExpertSource},
        verify::Verify,
    },
};
use coel_weights::{checkpoint::Checkpoint, layout::ExpertId, slices::Precision};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::{families::family, hybrid::checkpoints, stages::tokens, whole::engine_at};

const KV_TOKENS: usize = 256;
const LENGTH: usize = 32;
/// A token that is not among [`tokens`].
const WRONG: u32 = 318;

/// Statistics of one home's links.
#[derive(Default)]
struct Seen {
    calls: Mutex<Vec<PartCall>>,
    used: AtomicUsize,
    late: AtomicUsize,
}

/// A link that rounds as the wire does. Its replies are delayed, and some are lost or damaged.
struct Unreliable {
    helper: Engine,
    random: ChaCha8Rng,
    /// The reply, and the polls that miss it.
    reply: Option<(Result<PartReply, HelperLost>, u32)>,
    seen: Arc<Seen>,
}

fn round(format: RowFormat, values: &mut Vec<f32>) {
    let mut bytes = bytes::BytesMut::new();
    format.encode(values, values.len(), &mut bytes);
    *values = format.decode(&bytes, 1, values.len()).unwrap();
}

impl HelperLink for Unreliable {
    fn is_open(&self) -> bool {
        true
    }

    fn send(&mut self, mut call: PartCall) -> Result<(), HelperLost> {
        assert!(self.reply.is_none(), "a helper that owes a reply got another call");
        self.seen.calls.lock().unwrap().push(call.clone());
        let (rows, is_output_int8) = match &mut call.part {
            MatmulPart::Product(product) => (&mut product.rows, product.is_output_int8),
            MatmulPart::Experts(experts) => (&mut experts.rows, false),
        };
        round(call.format, rows);
        let mut reply = block_on(self.helper.compute_part(call)).unwrap();
        let fault = self.random.random_range(0..60);
        match &mut reply.outputs {
            PartOutputs::Values(values) if fault == 0 => values[0] = f32::NAN,
            PartOutputs::Values(values) if fault == 1 => _ = values.pop(),
            PartOutputs::Values(values) if is_output_int8 => round(RowFormat::Quantized, values),
            PartOutputs::Sums(sums) if fault == 0 => sums[0] = f64::NAN,
            PartOutputs::Sums(sums) if fault == 1 => _ = sums.pop(),
            _ => {}
        }
        self.reply = Some((if fault == 2 { Err(HelperLost) } else { Ok(reply) }, self.random.random_range(0..10)));
        Ok(())
    }

    fn poll(&mut self) -> Result<Option<PartReply>, HelperLost> {
        let (_, misses) = self.reply.as_mut().expect("a call is outstanding");
        if *misses > 0 {
            *misses -= 1;
            return Ok(None);
        }
        self.reply.take().unwrap().0.map(Some)
    }

    fn note(&mut self, outcome: PartOutcome) {
        let count = if outcome == PartOutcome::Used { &self.seen.used } else { &self.seen.late };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Gives every batch new links to the same helpers.
#[derive(Clone)]
struct Helpers {
    engines: Vec<Engine>,
    random: Arc<Mutex<ChaCha8Rng>>,
    seen: Arc<Seen>,
}

impl HelperSource for Helpers {
    fn take_helpers(&self) -> Vec<HelperPeer> {
        let peer = |(id, helper): (u64, &Engine)| {
            let digests = (*block_on(helper.offer_help()).unwrap()).clone();
            let random = ChaCha8Rng::seed_from_u64(self.random.lock().unwrap().random());
            let link = Box::new(Unreliable { helper: helper.clone(), random, reply: None, seen: self.seen.clone() });
            HelperPeer { id, digests, round_trip: Duration::ZERO, link }
        };
        (0..).zip(&self.engines).map(peer).collect()
    }

    fn random_shares(&self) -> Option<u64> {
        Some(self.random.lock().unwrap().random())
    }
}

impl ExpertSource for Helpers {
    fn ask(&self, _: ExpertRequest) {
        unreachable!("the home has every expert");
    }

    fn arrangement(&self) -> Arrangement {
        Arrangement::default()
    }

    fn helpers(&self) -> Option<Arc<dyn HelperSource>> {
        Some(Arc::new(self.clone()))
    }
}

/// Decodes a text with right and wrong drafts on a home with `helpers`, and compares each row with one pass without.
fn decode(name: &str, checkpoint: &Checkpoint, precision: Precision, helpers: Vec<Engine>, seed: u64) -> Arc<Seen> {
    let text = tokens(LENGTH, 1);
    let alone = engine_at(checkpoint, precision, KV_TOKENS);
    let expected = block_on(alone.open_session(LENGTH).unwrap().advance(&text, Want::All)).unwrap().logits;
    let expected = Vec::from_iter(expected.chunks(checkpoint.spec().vocab_size()));
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let seen = Arc::new(Seen::default());
    let home = engine_at(checkpoint, precision, KV_TOKENS);
    home.set_source(Arc::new(Helpers {
        engines: helpers,
        random: Arc::new(random.clone().into()),
        seen: seen.clone(),
    }));
    let mut session = home.open_session(2 * LENGTH).unwrap();
    let mut held = 0;
    while held < LENGTH {
        let end = LENGTH.min(held + [1, 1, 2, 4][random.random_range(0..4)]);
        let window = [&text[held..end], &[WRONG; 2][..random.random_range(0..3)]].concat();
        let step = block_on(session.verify(held, &window, Verify::new(held + 1, window.len(), None))).unwrap();
        for (row, position) in step.sampled.iter().zip(held..end) {
            assert!(row.logits == expected[position], "{name} at {precision}, position {position}");
        }
        held = end;
    }
    seen
}

fn check(name: &str, checkpoint: &Checkpoint, precision: Precision, seed: u64) {
    let helper = engine_at(checkpoint, precision, KV_TOKENS);
    let seen = decode(name, checkpoint, precision, vec![helper.clone(), helper], seed);
    assert!(seen.used.load(Ordering::Relaxed) > 10 && seen.late.load(Ordering::Relaxed) > 0, "{name}");
    let calls = seen.calls.lock().unwrap();
    let shares_experts = calls.iter().any(|call| matches!(call.part, MatmulPart::Experts(_)));
    assert_eq!(shares_experts, checkpoint.spec().experts().next().is_some(), "{name}");
}

#[test]
fn every_family_keeps_its_bits_under_random_shares_drafts_and_faults() {
    for (seed, (name, checkpoint)) in (0..).zip(checkpoints(|_| true)) {
        check(&name, &checkpoint, Precision::Exact, seed);
    }
}

#[test]
fn quantized_weights_keep_their_bits() {
    let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/gguf")).unwrap();
    for path in files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|it| it == "gguf")) {
        check(&path.display().to_string(), &Checkpoint::open(&path).unwrap(), Precision::Exact, 1);
    }
    let fixture = crate::whole::checkpoint();
    let dense = Checkpoint::open(&family("llama")).unwrap();
    for precision in [Precision::Q4, Precision::Q8] {
        check("the fixture", &fixture, precision, 2);
        let seen = decode("llama", &dense, precision, vec![engine_at(&dense, precision, KV_TOKENS)], 3);
        let is_int8 = |call: &PartCall| matches!(&call.part, MatmulPart::Product(part) if part.is_output_int8);
        assert!(seen.calls.lock().unwrap().iter().any(is_int8), "no hidden rows were shared");
    }
}

#[test]
fn only_equal_weights_are_shared() {
    let checkpoint = crate::whole::checkpoint();
    let helper = engine_at(&checkpoint, Precision::Q4, KV_TOKENS);
    for id in checkpoint.spec().experts().filter(|id| id.layer == 1) {
        block_on(helper.load_expert_tensors(id, checkpoint.expert(id))).unwrap();
    }
    let seen = decode("the fixture", &checkpoint, Precision::Exact, vec![helper.clone()], 1);
    let calls = seen.calls.lock().unwrap().clone();
    assert!(calls.iter().all(|call| matches!(&call.part, MatmulPart::Experts(experts) if experts.layer == 1)));

    let compute = || block_on(helper.compute_part(calls[0].clone())).map(drop);
    assert_eq!(compute(), Ok(()));
    let id = ExpertId { layer: 1, index: 0 };
    block_on(helper.load_expert_tensors(id, checkpoint.expert(id).sliced(Precision::Q8).unwrap())).unwrap();
    assert_eq!(compute(), Err(HelpRefusal::OtherWeights));
    block_on(helper.drop_expert(id)).unwrap();
    assert_eq!(compute(), Err(HelpRefusal::NoCopy));
}

#[test]
fn a_helper_refuses_calls_that_do_not_fit() {
    let checkpoint = Checkpoint::open(&family("qwen3-moe-dense-first")).unwrap();
    let helper = engine_at(&checkpoint, Precision::Exact, KV_TOKENS);
    let seen = decode("qwen3", &checkpoint, Precision::Exact, vec![helper.clone()], 1);
    for mut call in seen.calls.lock().unwrap().clone() {
        let valid = call.part.clone();
        for fault in 0..5 {
            call.part = valid.clone();
            match (&mut call.part, fault) {
                (MatmulPart::Product(part), 0) => part.matrices.push(u32::MAX),
                (MatmulPart::Product(part), 1) => part.pieces.end = usize::MAX,
                (MatmulPart::Product(part), 2) => part.width = 0,
                (MatmulPart::Product(part), 3) => part.rows = part.rows.repeat(9),
                (MatmulPart::Product(part), _) => part.matrices.clear(),
                (MatmulPart::Experts(part), 0) => part.routes.iter_mut().flatten().for_each(|it| it.expert += 999),
                (MatmulPart::Experts(part), 1) => part.hidden /= 2,
                (MatmulPart::Experts(part), 2) => part.steps.clear(),
                (MatmulPart::Experts(part), 3) => part.rows.push(0.0),
                (MatmulPart::Experts(part), _) => part.routes.iter_mut().for_each(Vec::clear),
            }
            assert_eq!(block_on(helper.compute_part(call.clone())), Err(HelpRefusal::Invalid), "fault {fault}");
        }
    }
}
