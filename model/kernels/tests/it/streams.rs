//! The operations on residual streams, and rotation, against their definitions in f64.

use coel_kernels::{
    DeviceRows, DynKernels,
    angles::Angles,
    rotation::Rotation,
    streams::{StreamGates, Streams},
};

use crate::{
    definitions::{all_kernels, check_near, dot, sigmoid, wide},
    support::{bits, oracle, rng, rows},
};

/// Enough values for several threads.
const ROWS: usize = 70;
const STREAMS: usize = 3;
const D: usize = 70;
const WIDTH: usize = STREAMS * D;
const GATES: usize = STREAMS * (STREAMS + 2);
const EPS: f32 = 0.01;

/// Checks `run` on random inputs of these `widths` against `expected` for each row, and that all kernels give the same
/// bits.
#[track_caller]
fn check<const N: usize>(
    widths: [usize; N],
    run: impl Fn(&mut dyn DynKernels, [DeviceRows; N]) -> DeviceRows,
    expected: impl Fn([Vec<f64>; N]) -> Vec<f64>,
) {
    let rng = &mut rng(1);
    let inputs = widths.map(|width| (rows(ROWS, width, rng), width));
    let output = |kernels: &mut dyn DynKernels| {
        let inputs = inputs.clone().map(|(values, width)| kernels.upload(values, width));
        let output = run(kernels, inputs);
        kernels.download(output)
    };
    let row = |row: usize| expected(inputs.each_ref().map(|(values, width)| wide(&values[row * width..][..*width])));
    let found = output(&mut oracle());
    check_near(&found, &(0..ROWS).flat_map(row).collect::<Vec<_>>());
    all_kernels().for_each(|mut kernels| assert_eq!(bits(&output(&mut kernels)), bits(&found)));
}

/// The RMS norm of each chunk of `D` values, with `weights` repeated as needed.
fn normed(x: &[f64], weights: &[f32]) -> Vec<f64> {
    let rms: Vec<_> = x.chunks(D).map(|x| (dot(x, x) / D as f64 + f64::from(EPS)).sqrt()).collect();
    (0..x.len()).map(|at| x[at] / rms[at / D] * f64::from(weights[at % weights.len()])).collect()
}

#[test]
fn each_stream_is_normed_with_its_own_weights() {
    let weights = rows(1, WIDTH, &mut rng(2));
    check(
        [WIDTH],
        |kernels, [x]| kernels.group_norm(&x, &kernels.vector(weights.clone()), D, EPS),
        |[x]| normed(&x, &weights),
    );
}

#[test]
fn gates_follow_their_definition() {
    for width in [STREAMS, GATES] {
        let ([scale, bias], eps) = ([2, 3].map(|seed| rows(1, width, &mut rng(seed))), f64::from(EPS));
        let run = |kernels: &mut dyn DynKernels, [logits]: [DeviceRows; 1]| {
            let [scale, bias] = &[&scale, &bias].map(|values| kernels.vector(values.clone()));
            kernels.stream_gates(logits, StreamGates { streams: STREAMS, scale, bias, iterations: 3, eps: EPS })
        };
        let divided = |comb: Vec<f64>, by_rows: bool, eps: f64| -> Vec<f64> {
            let line = |at: usize| if by_rows { at / STREAMS } else { at % STREAMS };
            let sum = |own| (0..comb.len()).filter(|at| line(*at) == own).map(|at| comb[at]).sum::<f64>();
            (0..comb.len()).map(|at| comb[at] / (sum(line(at)) + eps)).collect()
        };
        check([width], run, |[logits]| {
            let mut z = (0..width).map(|at| logits[at] * f64::from(scale[at]) + f64::from(bias[at]));
            let pre = z.by_ref().take(STREAMS).map(|z| sigmoid(z) + eps).collect();
            let post = z.by_ref().take(STREAMS).map(|z| 2.0 * sigmoid(z)).collect();
            let comb = divided(z.map(f64::exp).collect(), true, 0.0).iter().map(|weight| weight + eps).collect();
            [pre, post, (0..5).fold(comb, |comb, step| divided(comb, step % 2 == 1, eps))].concat()
        });
    }
}

#[test]
fn streams_are_read_and_written_by_their_gates() {
    let (mixed, gated, count) = (Streams::Mixed(STREAMS), Streams::Gated(STREAMS), STREAMS as f64);
    let sum = |term: &dyn Fn(usize) -> f64| (0..STREAMS).map(term).sum::<f64>();
    check(
        [WIDTH, GATES],
        |kernels, [x, gates]| kernels.read_streams(&x, &gates, mixed),
        |[x, gates]| (0..D).map(|at| sum(&|s| gates[s] * x[s * D + at])).collect(),
    );
    check(
        [WIDTH, WIDTH],
        |kernels, [x, gates]| kernels.read_streams(&x, &gates, gated),
        |[x, gates]| (0..D).map(|at| sum(&|s| sigmoid(gates[s * D + at]) * x[s * D + at]) / count).collect(),
    );
    check(
        [WIDTH, D, GATES],
        |kernels, [x, y, gates]| kernels.write_streams(&x, &y, &gates, mixed),
        |[x, y, gates]| {
            let (post, comb) = gates[STREAMS..].split_at(STREAMS);
            let carried = |at: usize| sum(&|s| comb[s * STREAMS + at / D] * x[s * D + at % D]);
            (0..WIDTH).map(|at| post[at / D] * y[at % D] + carried(at)).collect()
        },
    );
    check(
        [WIDTH, D, STREAMS],
        |kernels, [x, y, gates]| kernels.write_streams(&x, &y, &gates, gated),
        |[x, y, gates]| (0..WIDTH).map(|at| x[at] + 2.0 * sigmoid(gates[at / D] / count) * y[at % D]).collect(),
    );
}

#[test]
fn ngram_values_are_gated_by_the_signed_root_of_the_score() {
    check(
        [WIDTH, WIDTH, D],
        |kernels, [keys, queries, value]| kernels.ngram_gate(&keys, &queries, &value),
        |[keys, queries, value]| {
            let scores = keys.chunks(D).zip(queries.chunks(D)).map(|(key, query)| dot(key, query) / (D as f64).sqrt());
            scores.flat_map(|t| value.iter().map(move |value| sigmoid(t.abs().sqrt().copysign(t)) * value)).collect()
        },
    );
}

#[test]
fn heads_are_normed_and_rotated_in_either_pairing() {
    let (half, weights) = (5, rows(1, D, &mut rng(2)));
    for (first, interleaved, inverse) in [(0, false, false), (D - 2 * half, true, false), (4, true, true)] {
        let run = |kernels: &mut dyn DynKernels, [x, cos, sin]: [DeviceRows; 3]| {
            let angles = &Angles::new(half, kernels.download(cos), kernels.download(sin));
            let norm = (!inverse).then(|| kernels.vector(weights.clone()));
            kernels
                .rotate(x, Rotation { head_dim: D, first, interleaved, inverse, norm: norm.as_ref(), eps: EPS, angles })
        };
        check([WIDTH, half, half], run, |[x, cos, sin]| {
            let (mut x, sign) = if inverse { (x, -1.0) } else { (normed(&x, &weights), 1.0) };
            for head in x.chunks_mut(D) {
                for (pair, (cos, sin)) in cos.iter().zip(&sin).enumerate() {
                    let [a, b] =
                        if interleaved { [2 * pair, 2 * pair + 1] } else { [pair, half + pair] }.map(|at| first + at);
                    (head[a], head[b]) = (head[a] * cos - head[b] * sign * sin, head[b] * cos + head[a] * sign * sin);
                }
            }
            x
        });
    }
}
