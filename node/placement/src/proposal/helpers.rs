//! Predicts the decode speed of complete copies whose idle peers share their matmuls.
//!
//! It divides each matmul of a token as an engine does. No plan depends on the result.

use std::collections::BTreeMap;

use coel_common::shares::{Divisible, HELPERS_MAX, HelperPace, PIECE_ROWS};
use coel_store::{ExpertId, NodeId, Precision};
use coel_weights::layout::{Role, layer_tensors};

use super::Proposal;
use crate::budget::ModelSizes;
use crate::budget::layers::LayerSizes;
use crate::cost::speed::CALL_S;
use crate::stages::StageInput;

/// The home's time for one call, and the time that both ends add to a ping's round trip. Both are as
/// measured between matmuls, which leave the caches cold.
const HOME_CALL_S: f64 = 120e-6;
const BOTH_ENDS_S: f64 = 300e-6;
/// The bytes of a value on the wire: as int8 with its share of a scale, as a sum, and as f32.
const INT8_BYTES: f64 = 1.125;
const SUM_BYTES: f64 = 3.0;
const FLOAT_BYTES: f64 = 4.0;
/// A smaller speedup is within the error of the prediction.
const SPEEDUP_MIN: f64 = 1.05;

/// One matmul of a decode step.
struct StepMatmul {
    /// The layer whose routed experts it reads, or `None` for the trunk.
    experts_of: Option<u16>,
    precision: Precision,
    bytes: f64,
    pieces: usize,
    kept: usize,
    /// Of the call and the reply, if a helper takes half.
    wire_bytes: f64,
}

impl StepMatmul {
    /// `rows` outputs of `output_bytes` each, from `cols` inputs and `bytes` of the trunk.
    fn product(precision: Precision, bytes: f64, [rows, cols]: [usize; 2], output_bytes: f64) -> Self {
        let wire_bytes = cols as f64 * INT8_BYTES + rows as f64 / 2.0 * output_bytes;
        Self { experts_of: None, precision, bytes, pieces: rows.div_ceil(PIECE_ROWS), kept: 1, wire_bytes }
    }
}

/// A node that holds the whole model in a CPU's memory.
struct CpuCopy {
    node: NodeId,
    device: usize,
    trunk: Precision,
    /// The precisions of each layer's experts.
    experts: BTreeMap<u16, Vec<Precision>>,
}

/// The speed of each home that its peers would make noticeably faster, for one request. `trunks` has the precision of
/// each home's trunk, if the devices do not.
pub(super) fn helped_tokens_s(
    proposal: &Proposal,
    trunks: &[Precision],
    input: &StageInput<'_>,
) -> BTreeMap<NodeId, f64> {
    let homes = proposal.homes.iter().enumerate();
    let copies = Vec::from_iter(homes.filter_map(|(index, home)| {
        let device = input.devices.iter().position(|device| device.slot.node == home.node)?;
        let trunk = trunks.get(index).copied().or(input.devices[device].whole_trunk)?;
        let mut experts = BTreeMap::<u16, Vec<Precision>>::new();
        for (expert, hosts) in &proposal.replicas {
            experts.entry(expert.layer).or_default().push(*hosts.get(&home.node)?);
        }
        (!input.devices[device].is_gpu).then_some(CpuCopy { node: home.node, device, trunk, experts })
    }));
    let serving = proposal.homes.iter().filter(|home| home.waits_for.is_none());
    let speeds = serving.filter_map(|home| {
        let copy = copies.iter().find(|copy| copy.node == home.node)?;
        let token_s = home.planned.tokens_s?.recip();
        let helped_s = token_s * (1.0 - saved_share(input, copy, &copies, token_s));
        (token_s >= SPEEDUP_MIN * helped_s).then_some((home.node, helped_s.recip()))
    });
    speeds.collect()
}

/// The share of a token's time that the other `copies` save `home`.
fn saved_share(input: &StageInput<'_>, home: &CpuCopy, copies: &[CpuCopy], token_s: f64) -> f64 {
    let round_trip_s = |other: &CpuCopy| input.links.round_trip_s(home.node, other.node);
    let mut peers = Vec::from_iter(copies.iter().filter(|other| other.node != home.node));
    peers.sort_by(|a, b| round_trip_s(a).total_cmp(&round_trip_s(b)));
    peers.truncate(HELPERS_MAX);
    if peers.is_empty() {
        return 0.0;
    }
    let mut alone_s = 0.0;
    let mut shared_s = 0.0;
    for matmul in step_matmuls(input.sizes, home) {
        let piece_bytes = matmul.bytes / matmul.pieces as f64;
        let piece_s = |copy: &CpuCopy| piece_bytes * input.speeds[copy.device].byte_s[matmul.precision as usize];
        let has_same_weights = |peer: &&&CpuCopy| match matmul.experts_of {
            None => peer.trunk == home.trunk,
            Some(layer) => peer.experts.get(&layer) == home.experts.get(&layer),
        };
        let pace = |peer: &&CpuCopy| {
            let wire_s = matmul.wire_bytes / input.links.link_bytes_s(home.node, peer.node);
            // The planner's round trips include the software of an expert call.
            let ping_s = (round_trip_s(peer) - CALL_S).max(0.0);
            HelperPace { latency_s: ping_s + BOTH_ENDS_S + wire_s, piece_s: piece_s(peer) }
        };
        let work = Divisible { pieces: matmul.pieces, kept: matmul.kept, piece_s: piece_s(home), call_s: HOME_CALL_S };
        alone_s += matmul.pieces as f64 * work.piece_s;
        shared_s += work.divide(&Vec::from_iter(peers.iter().filter(has_same_weights).map(pace))).seconds;
    }
    // A measured token may be faster than its predicted matmuls.
    (alone_s - shared_s) / token_s.max(alone_s)
}

/// The matmuls of a decode step that are large enough to share. A mixer's inputs count as one.
fn step_matmuls(sizes: &ModelSizes, copy: &CpuCopy) -> Vec<StepMatmul> {
    let spec = sizes.spec();
    let layers = LayerSizes::new(sizes);
    let hidden = spec.hidden_size();
    let all = 0..layers.count();
    let head_bytes = layers.read_bytes(&all, copy.trunk) - layers.layer_bytes(&all, copy.trunk);
    let mut matmuls =
        vec![StepMatmul::product(copy.trunk, head_bytes as f64, [spec.vocab_size(), hidden], FLOAT_BYTES)];
    for (layer, layer_spec) in spec.layers().iter().enumerate() {
        let tensors = layer_tensors(spec, layer);
        let matrices =
            || tensors.iter().filter_map(|(role, it)| Some((*role, <[usize; 2]>::try_from(&*it.shape).ok()?)));
        let weights_of = |is_included: &dyn Fn(Role) -> bool| -> usize {
            matrices().filter(|(role, _)| is_included(*role)).map(|(_, [rows, cols])| rows * cols).sum()
        };
        let weight_bytes = layers.layer_bytes(&(layer..layer + 1), copy.trunk) as f64 / weights_of(&|_| true) as f64;
        let mut add = |weights: usize, shape: [usize; 2], output_bytes: f64| {
            matmuls.push(StepMatmul::product(copy.trunk, weights as f64 * weight_bytes, shape, output_bytes));
        };
        let output = weights_of(&|role| role == Role::Output);
        let down = weights_of(&|role| role == Role::Down);
        let block = down + weights_of(&|role| matches!(role, Role::Gate | Role::Up));
        let inputs = weights_of(&|role| role != Role::Router) - output - block;
        add(inputs, [inputs / hidden, hidden], FLOAT_BYTES);
        add(output, [hidden, output / hidden], FLOAT_BYTES);
        let Some(experts) = layer_spec.experts() else {
            add(block - down, [down / hidden, hidden], INT8_BYTES);
            add(down, [hidden, down / hidden], FLOAT_BYTES);
            continue;
        };
        let layer = layer as u16;
        let Some(&precision) = copy.experts.get(&layer).and_then(|precisions| precisions.first()) else { continue };
        let expert_bytes = sizes.expert_bytes(ExpertId { layer, index: 0 }, precision) as f64;
        let shared_pieces = (block as f64 * weight_bytes / expert_bytes.max(1.0)).round() as usize;
        let pieces = shared_pieces + experts.router.top_k;
        matmuls.push(StepMatmul {
            experts_of: Some(layer),
            precision,
            bytes: pieces as f64 * expert_bytes,
            pieces,
            kept: shared_pieces.max(1),
            wire_bytes: spec.expert_row_width() as f64 * (INT8_BYTES + SUM_BYTES),
        });
    }
    matmuls.retain(|matmul| matmul.bytes > 0.0 && matmul.pieces > 0);
    matmuls
}
