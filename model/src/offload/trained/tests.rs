//! Tests the predictor on synthetic routing with a known structure, its file format, and the choice of mode.

use coel_common::router::{Route, route};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const EXPERTS: usize = 16;
const TOP_K: usize = 4;
const HIDDEN: usize = 32;

fn shape(layers: &[usize]) -> Shape {
    let routers = layers.iter().map(|layer| (*layer, 100 + *layer as u64)).collect();
    Shape { hidden: HIDDEN, experts: EXPERTS, top_k: TOP_K, routers }
}

fn random(rng: &mut ChaCha8Rng, count: usize) -> Vec<f32> {
    (0..count).map(|_| rng.random_range(-1.0..1.0)).collect()
}

fn routes(logits: &[f32]) -> Vec<Vec<Route>> {
    logits.as_chunks::<EXPERTS>().0.iter().map(|row| route(&mut row.to_vec(), TOP_K, true)).collect()
}

/// Runs one token through layers 0 and 1. Returns the guess, and layer 1's routes.
fn step(network: &mut Network, own: &[f32], prior: &[f32], real: &[f32]) -> (Guess, Vec<Vec<Route>>) {
    let (first, second) = (routes(own), routes(real));
    let from = Source { layer: 0, first_row: 0, logits: own, routes: &first, missing: &[true; EXPERTS], is_used: true };
    let guess = network.guess(&from, Horizon::One, prior).unwrap();
    network.learn(&guess, real, &second, true);
    (guess, second)
}

/// Trains on tokens whose layer 1 logits are the prior plus layer 0's logits in reverse order. Returns the recall of
/// the prior and of the prediction.
fn learn_reversed(network: &mut Network, tokens: usize) -> [f64; 2] {
    let rng = &mut ChaCha8Rng::seed_from_u64(tokens as u64);
    for _ in 0..tokens {
        let (own, prior) = (random(rng, EXPERTS), random(rng, EXPERTS));
        let real: Vec<f32> = prior.iter().zip(own.iter().rev()).map(|(prior, own)| prior + own).collect();
        step(network, &own, &prior, &real);
    }
    let recall = std::mem::take(&mut network.recall)[Horizon::One as usize];
    assert!(recall.pairs == (tokens * TOP_K) as u64 && recall.trained_wide >= recall.trained, "{recall:?}");
    [recall.prior, recall.trained].map(|found| found as f64 / recall.pairs as f64)
}

fn trained(shape: &Shape) -> Network {
    let mut network = Network::new(shape);
    learn_reversed(&mut network, 600);
    network
}

#[test]
fn predictor_starts_at_the_prior_and_improves_with_training() {
    let mut frozen = Network::new(&shape(&[0, 1]));
    frozen.is_frozen = true;
    let [prior, recall] = learn_reversed(&mut frozen, 200);
    assert!(prior == recall && prior < 0.7, "{prior} {recall}");
    let [_, recall] = learn_reversed(&mut trained(&shape(&[0, 1])), 200);
    assert!(recall > 0.9, "{recall}");
}

#[test]
fn predicted_probabilities_are_calibrated() {
    let confident = |noise: f32| {
        let (mut network, rng) = (Network::new(&shape(&[0, 1])), &mut ChaCha8Rng::seed_from_u64(1));
        let (mut sure, mut right) = (0, 0);
        for token in 0..700 {
            let (own, prior) = (random(rng, EXPERTS), random(rng, EXPERTS));
            let real =
                Vec::from_iter(prior.iter().zip(random(rng, EXPERTS)).map(|(prior, error)| prior + noise * error));
            let (guess, chosen) = step(&mut network, &own, &prior, &real);
            for (expert, _) in (0..).zip(guess.needs).filter(|(_, need)| token >= 400 && *need >= 0.85) {
                sure += 1;
                right += usize::from(chosen[0].iter().any(|route| route.expert == expert));
            }
        }
        (sure, right)
    };
    let ((sure, right), (unsure, _)) = (confident(0.1), confident(3.0));
    assert!(sure > 600 && right * 100 > sure * 93 && unsure < 30, "{right} of {sure}; {unsure}");
}

#[test]
fn targets_skip_dense_layers_and_end_with_the_stage() {
    let network = Network::new(&shape(&[3, 5, 7, 9, 11]));
    assert_eq!(Horizon::ALL.map(|horizon| network.target(3, horizon)), [5, 5, 7, 11].map(Some));
    assert_eq!(Horizon::ALL.map(|horizon| network.target(9, horizon)), [Some(11), Some(11), None, None]);
}

/// Observes one token of a sequence that alternates between experts 0 to 3 and 4 to 7. Returns the predicted
/// probabilities that the next token uses experts 0 and 4.
fn alternate(network: &mut Network, sequence: u64, position: usize) -> [f32; 2] {
    let half = position % 2;
    let row = Vec::from_iter((0..HIDDEN).map(|index| f32::from(index % 2 == half)));
    let logits = Vec::from_iter((0..EXPERTS).map(|expert| f32::from(expert / TOP_K == half)));
    let outlooks = network.observe(0, &[Run { sequence, position, rows: 1 }], &row, &routes(&logits), 0);
    [outlooks[0].next, outlooks[4].next]
}

#[test]
fn next_token_is_forecast_unless_sequences_interleave() {
    let mut network = Network::new(&shape(&[0]));
    (0..200).for_each(|position| _ = alternate(&mut network, 1, position));
    let [just_used, due] = alternate(&mut network, 1, 200);
    assert!(just_used < 0.1 && due > 0.9, "{just_used} {due}");
    assert_eq!(network.rows(), 201);
    let of_another = alternate(&mut network, 2, 50);
    assert!(of_another.iter().all(|next| (0.4..0.6).contains(next)), "{of_another:?}");
}

#[test]
fn non_finite_values_do_not_affect_training() {
    let mut network = trained(&shape(&[0, 1]));
    for bad in [f32::NAN, f32::INFINITY, f32::MAX] {
        step(&mut network, &[bad; EXPERTS], &[bad; EXPERTS], &[bad; EXPERTS]);
        for position in 0..2 {
            let run = Run { sequence: 0, position, rows: 1 };
            let outlooks = network.observe(0, &[run], &[bad; HIDDEN], &routes(&[bad; EXPERTS]), 0);
            assert!(outlooks.iter().all(|outlook| (0.0..=1.0).contains(&outlook.next)));
        }
    }
    assert!(network.layers.values_mut().all(|layer| layer.parameters().all(|value| value.is_finite())));
    network.recall = Default::default();
    assert!(learn_reversed(&mut network, 100)[1] > 0.85);
}

#[test]
fn blending_averages_every_parameter() {
    let (mut average, mut other) = (Network::new(&shape(&[0, 1])), trained(&shape(&[0, 1])));
    let values =
        |network: &mut Network| Vec::from_iter(network.layers.get_mut(&0).unwrap().parameters().map(|value| *value));
    let (from, to) = (values(&mut average), values(&mut other));
    average.blend(&mut other, 0.25);
    let mut each = values(&mut average).into_iter().zip(from.iter().zip(&to));
    assert!(from != to && each.all(|(blended, (from, to))| (blended - 0.75 * from - 0.25 * to).abs() < 1e-4));
}

fn stored(shape: &Shape, network: &Network) -> Vec<u8> {
    let mut bytes = Vec::new();
    file::write(&mut bytes, shape, |layer| Ok(network.layers[&layer].clone())).unwrap();
    bytes
}

#[test]
fn a_stage_loads_only_its_layers_from_a_predictor_file() {
    let (whole, stage) = (shape(&[0, 1, 2]), shape(&[0, 1, 5]));
    let network = trained(&whole);
    let bytes = stored(&whole, &network);
    assert!((bytes.len() as u64) < whole.bytes(), "the budget covers the weights");
    assert!(file::read(&bytes[..], &whole).unwrap() == network);
    let (read, untrained) = (file::read(&bytes[..], &stage).unwrap(), Network::new(&stage));
    assert!(read.layers[&0] == network.layers[&0] && read.layers[&0] != untrained.layers[&0]);
    assert!(read.layers[&5] == untrained.layers[&5] && read.layers.len() == 3);
}

#[test]
fn a_bad_file_is_refused_with_its_cause() {
    let own = shape(&[0, 1]);
    let bytes = stored(&own, &Network::new(&own));
    let with = |at: usize, new: &[u8]| [&bytes[..at], new, &bytes[at + new.len()..]].concat();
    let other_router = Shape { routers: [(0, 100), (1, 7)].into(), ..own.clone() };
    let cases = [
        (Vec::new(), &own, "not a predictor file"),
        (b"{\"hidden_size\": 32}".to_vec(), &own, "not a predictor file"),
        (with(8, &[2]), &own, "format 2"),
        (with(24, &[64]), &own, "another model (experts per layer 64, not 16)"),
        (bytes.clone(), &other_router, "another model (the router of layer 1 differs)"),
        (with(40, &[0xff; 8]), &own, "ends early"),
        (bytes[..bytes.len() - 1].to_vec(), &own, "ends early"),
        (with(72, &f32::NAN.to_le_bytes()), &own, "not a number"),
        (with(56, &[0]), &own, "wrong checksum"),
        ([&bytes[..], &[0]].concat(), &own, "wrong checksum"),
    ];
    for (bytes, shape, cause) in cases {
        let error = file::read(&bytes[..], shape).map(drop).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn predictor_runs_only_if_it_fits_the_budget() {
    use PredictorMode::{Auto, Lookahead, Off, Trained};
    let (handle, bytes) = (PredictorHandle::default(), shape(&[0, 1]).bytes());
    handle.set_shape(shape(&[0, 1]));
    let decide = |mode, offload| {
        handle.select(mode);
        let mut reserved = None;
        let runs = handle.decide(offload, |bytes| reserved = Some(bytes));
        assert_eq!(
            handle.trained_tokens().is_some(),
            runs,
            "weights are held only while the trained predictor is in use"
        );
        assert!(runs || reserved == Some(0));
        reserved.filter(|_| runs)
    };
    let disk = |times| Offload { disk_cache_bytes: times * bytes, ..Offload::default() };
    assert_eq!([16, 15, 0].map(|times| decide(Auto, disk(times))), [Some(bytes), None, None]);
    assert_eq!([2, 1, 0].map(|times| decide(Trained, disk(times))), [Some(bytes), None, None]);
    assert_eq!(decide(Trained, Offload { disk_cache_bytes_min: 4 * bytes, ..disk(4) }), None);
    assert_eq!([Lookahead, Off].map(|mode| decide(mode, disk(99))), [None; 2]);
    assert_eq!(decide(Auto, Offload { is_measuring: true, ..disk(99) }), None, "`eval --recall` measures lookahead");
    let beside_gpu = Offload { to_cpu: true, ..Offload::default() };
    assert_eq!(decide(Trained, beside_gpu), None);
    handle.set_spare_bytes(bytes);
    assert_eq!([Trained, Auto].map(|mode| decide(mode, beside_gpu)), [Some(0), None]);
}
