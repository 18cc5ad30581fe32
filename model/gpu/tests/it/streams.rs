//! The operations on several residual streams, and the rotation of heads, against the CPU.

use coel_kernels::{
    DeviceRows, DeviceVector, DynKernels,
    elementwise::Elementwise,
    rotation::Rotation,
    streams::{StreamGates, Streams},
};

use crate::{
    device::gpu,
    kernels::{check, distance},
    mixers::{angles, rows_at},
    support::{oracle, rng, rows},
};

pub fn vector(kernels: &dyn DynKernels, count: usize, seed: u64) -> DeviceVector {
    kernels.vector(rows(1, count, &mut rng(seed)))
}

/// Checks the results of `operations` on `n` positions against the CPU's, and that the last row has the same bits
/// alone.
fn compare(
    kernels: &mut dyn DynKernels,
    n: usize,
    operations: impl Fn(&mut dyn DynKernels, &[usize]) -> Vec<DeviceRows>,
) {
    let run = |kernels: &mut dyn DynKernels, first: usize| {
        let results = operations(kernels, &Vec::from_iter(first..n));
        Vec::from_iter(results.into_iter().map(|rows| kernels.download(rows)))
    };
    let (found, alone, expected) = (run(kernels, 0), run(kernels, n - 1), run(&mut oracle(), 0));
    for (index, found) in found.iter().enumerate() {
        let off = distance(found, &expected[index]);
        assert!(off < 5e-6, "result {index}: off by {off}");
        check(&alone[index], &found[found.len() / n * (n - 1)..], "a row alone");
    }
}

#[test]
fn mixed_streams_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    // The first case has the shape of DeepSeek-V4-Flash.
    for (n, streams, d, iterations) in [(3, 4, 4096, 20), (70, 3, 10, 1)] {
        compare(&mut *kernels, n, |kernels, at| {
            let [gates, last] = [streams * (streams + 2), streams].map(|width| {
                let ([scale, bias], logits) =
                    (&[1, 2].map(|seed| vector(kernels, width, seed)), rows_at(kernels, at, width, 3));
                kernels.stream_gates(logits, StreamGates { streams, scale, bias, iterations, eps: 1e-3 })
            });
            let (x, y, how) =
                (rows_at(kernels, at, streams * d, 4), rows_at(kernels, at, d, 5), Streams::Mixed(streams));
            vec![
                kernels.read_streams(&x, &gates, how),
                kernels.read_streams(&x, &last, how),
                kernels.write_streams(&x, &y, &gates, how),
                gates,
                last,
            ]
        });
    }
}

#[test]
fn gated_streams_and_ngram_gates_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    // The first case has the shape of Qwen3.8-Flash-Next.
    for (streams, d) in [(4, 2560), (3, 10)] {
        compare(&mut *kernels, 3, |kernels, at| {
            let [x, other] = [1, 2].map(|seed| rows_at(kernels, at, streams * d, seed));
            let (y, gates, how) =
                (rows_at(kernels, at, d, 3), rows_at(kernels, at, streams, 4), Streams::Gated(streams));
            let [zeros, tiny] =
                [0.0, 1e-9].map(|factor| kernels.elementwise(other.clone(), Elementwise::Scale(factor)));
            vec![
                kernels.group_norm(&x, &vector(kernels, streams * d, 5), d, 1e-6),
                kernels.read_streams(&x, &other, how),
                kernels.write_streams(&x, &y, &gates, how),
                kernels.ngram_gate(&x, &other, &y),
                kernels.ngram_gate(&x, &zeros, &y),
                kernels.ngram_gate(&x, &tiny, &y),
            ]
        });
    }
}

#[test]
fn rotations_match_the_cpu() {
    let Some(mut kernels) = gpu() else { return };
    for (head_dim, first, half, interleaved) in
        [(512, 448, 32, true), (128, 0, 32, false), (11, 3, 3, true), (11, 3, 3, false)]
    {
        compare(&mut *kernels, 3, |kernels, at| {
            let (x, norm, angles) =
                (rows_at(kernels, at, 3 * head_dim, 1), vector(kernels, head_dim, 2), &angles(at, half));
            let how = |inverse, norm| Rotation { head_dim, first, interleaved, inverse, norm, eps: 1e-6, angles };
            vec![kernels.rotate(x.clone(), how(false, Some(&norm))), kernels.rotate(x, how(true, None))]
        });
    }
}
