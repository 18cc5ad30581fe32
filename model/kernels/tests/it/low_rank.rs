//! Low-rank terms of the CPU kernels. The engine's tests compare them with merged weights.

use coel_kernels::{
    DeviceWork, DynKernels, Gated,
    cpu::CpuKernels,
    low_rank::{LowRank, RANK_MAX, Term},
};
use coel_weights::{
    isa::Isa,
    slices::{Precision, Weight},
};
use rand_chacha::ChaCha8Rng;

use crate::support::{bits, experts, linear, mixed, oracle, rng, rows, weight};

/// More rows than one LoRA piece or one matmul accumulator chunk.
const ROWS: usize = 53;

fn pair(weight: &Weight, rank: usize, rng: &mut ChaCha8Rng) -> LowRank {
    LowRank::new(&rows(rank, weight.cols(), rng), &rows(rank, weight.rows(), rng), rank, 1e-3).unwrap()
}

fn every_kernel() -> impl Iterator<Item = CpuKernels> {
    Isa::available().into_iter().flat_map(|isa| [1, 3].map(|threads| CpuKernels::new(isa, threads)))
}

#[test]
fn lora_term_is_added_only_to_its_rows() {
    let (rng, rank, scale, [outputs, inputs]) = (&mut rng(1), 19, 0.25, [37, 64]);
    let (a, bt, x) = (rows(rank, inputs, rng), rows(rank, outputs, rng), rows(ROWS, inputs, rng));
    let pair = LowRank::new(&a, &bt, rank, scale).unwrap();
    // With a sliced base matrix, the factors are rounded to BF16.
    for (precision, tolerance) in [(Precision::Exact, 1e-6), (Precision::Q4, 4e-3)] {
        let weight = weight(precision, outputs, inputs, rng);
        let adapted = |mut kernels: CpuKernels| {
            let (matrix, x) = (kernels.matrix(weight.clone()), kernels.upload(x.clone(), inputs));
            let output = kernels
                .adapted_linears(&x, &[(&matrix, None)], &[Term { matrix: 0, pair: &pair, rows: 2..ROWS }])
                .remove(0);
            kernels.download(output)
        };
        let (found, plain) = (adapted(oracle()), linear(&mut oracle(), &x, &weight));
        assert!(every_kernel().all(|kernels| bits(&adapted(kernels)) == bits(&found)));
        assert_eq!(bits(&found[..2 * outputs]), bits(&plain[..2 * outputs]));
        for at in 2 * outputs..ROWS * outputs {
            let (x, output) = (&x[at / outputs * inputs..][..inputs], at % outputs);
            let products = (0..rank * inputs)
                .map(|index| scale * bt[index / inputs * outputs + output] * a[index] * x[index % inputs]);
            let (sum, size) =
                products.map(f64::from).fold((0.0, 0.0), |(sum, size), term| (sum + term, size + term.abs()));
            assert!((f64::from(found[at] - plain[at]) - sum).abs() <= tolerance * size, "output {at} at {precision}");
        }
    }
}

#[test]
fn adapted_experts_have_the_same_bits_in_any_batch_and_on_any_instruction_set() {
    let (rng, d) = (&mut rng(2), 64);
    let mut blocks = mixed(d, 96, rng);
    let [gate, up, down] = [[19, d], [19, d], [d, 19]].map(|[rows, cols]| weight(Precision::Exact, rows, cols, rng));
    blocks.push(Gated { gate, up, down });
    let x = rows(ROWS + 1, d, rng);
    for block in &blocks {
        let pairs = Gated {
            gate: Some(pair(&block.gate, 3, rng)),
            up: Some(pair(&block.up, 17, rng)),
            down: Some(pair(&block.down, 8, rng)),
        };
        // Runs the expert on row 0 without LoRA terms, and then on the rows `chosen` with them.
        let adapted = |mut kernels: CpuKernels, chosen: &[u32]| {
            let (expert, x) = (&kernels.expert(block.clone()), kernels.upload(x.clone(), d));
            let work = [DeviceWork { expert, rows: &[0] }, DeviceWork { expert, rows: chosen }];
            let outputs = kernels.adapted_experts(&x, &work, &[None, Some(&pairs)]);
            bits(&kernels.download(outputs))
        };
        let all: Vec<u32> = (0..ROWS as u32).collect();
        let (found, plain) =
            (adapted(oracle(), &all), experts(&mut oracle(), &x, std::slice::from_ref(block), &[(0, vec![0])]));
        assert!(found[..d] == bits(&plain[0]) && found[..d] != found[d..2 * d]);
        assert!(every_kernel().all(|kernels| adapted(kernels, &all) == found));
        for chosen in [&[52][..], &[3, 9, 13, 20, 48, 50]] {
            let expected = chosen.iter().flat_map(|row| &found[(1 + *row as usize) * d..][..d]);
            assert!(adapted(CpuKernels::default(), chosen)[d..].iter().eq(expected));
        }
    }
}

#[test]
fn lora_factors_must_match_the_rank() {
    assert!(LowRank::new(&[1.0; 6], &[1.0; 4], 2, 1.0).is_some_and(|pair| [pair.inputs(), pair.outputs()] == [3, 2]));
    for (a, bt, rank) in [(6, 4, 0), (5, 4, 2), (6, 0, 2), (RANK_MAX + 1, RANK_MAX + 1, RANK_MAX + 1)] {
        assert!(LowRank::new(&vec![1.0; a], &vec![1.0; bt], rank, 1.0).is_none());
    }
    assert!(LowRank::split::<2>(&[1.0; 6], &[1.0; 6], 2, 1.0).is_none());
}
