//! Tests matmuls at every precision. All instruction sets, thread counts and batches are compared with single-threaded
//! portable code, which is in turn compared with sums in f64.

use coel_kernels::{
    Gated,
    cpu::{
        CpuKernels,
        activations::{Values, quantize},
    },
};
use coel_weights::{
    isa::Isa,
    slices::{BLOCK_ROWS, GROUP, NIBBLES, Precision, Sliced, Weight},
};
use proptest::prelude::*;

use crate::support::{bits, check_close, experts, linear, mixed, oracle, reference, rng, rows, weight};

#[test]
fn every_instruction_set_matches_portable() {
    let mut rng = rng(1);
    for precision in Precision::ALL {
        for (out, cols) in [(1, 32), (5, 96), (17, 160), (250, 1408), (64, 2048)] {
            let weight = weight(precision, out, cols, &mut rng);
            for n in [1, 2, 3, 5, 8, 15, 17] {
                let x = rows(n, cols, &mut rng);
                let expected = linear(&mut oracle(), &x, &weight);
                check_close(&expected, &reference(&x, &weight), 2e-6);
                for isa in Isa::available() {
                    let found = linear(&mut CpuKernels::new(isa, 1), &x, &weight);
                    assert!(bits(&found) == bits(&expected), "{} {precision} {out} x {cols}, {n} rows", isa.name());
                }
            }
        }
    }
}

/// Under an emulator the CPU model is known, so check the detection: an undetected instruction set would go untested.
#[test]
fn the_expected_instruction_set_is_found() {
    match std::env::var("COEL_REQUIRE_ISA") {
        Ok(name) => assert_eq!(Isa::best().name(), name),
        Err(_) => eprintln!("skipped: COEL_REQUIRE_ISA is not set"),
    }
}

#[test]
fn extreme_levels_and_all_constants_match_portable() {
    let constants: Vec<u8> = (0..=u16::MAX).flat_map(u16::to_le_bytes).collect();
    let x: Vec<f32> =
        [1.0, -1.0, 3.0, -3.0, 0.0, 5.0, -5.0, 7.0, -7.0].iter().flat_map(|value| [*value; GROUP]).collect();
    for nibbles in [[0; NIBBLES], [255; NIBBLES]] {
        let base: Vec<u8> = constants.chunks(2 * BLOCK_ROWS).flat_map(|of| [&nibbles, of].concat()).collect();
        for refine in [None, Some(nibbles.repeat((1 << 16) / BLOCK_ROWS).into())] {
            let weight = Weight::Sliced(Sliced::new(1 << 16, GROUP, base.clone().into(), refine).unwrap());
            for x in [&x[..GROUP], &x] {
                let expected = bits(&linear(&mut oracle(), x, &weight));
                for isa in Isa::available() {
                    assert!(bits(&linear(&mut CpuKernels::new(isa, 1), x, &weight)) == expected, "{}", isa.name());
                }
            }
        }
    }
}

#[test]
fn gathered_rows_are_not_reused_across_experts_or_calls() {
    let mut rng = rng(6);
    let plans = mixed(64, 96, &mut rng);
    let work = Vec::from_iter((0..plans.len()).map(|expert| (expert, Vec::from_iter((expert as u32..30).step_by(4)))));
    for threads in [1, 3] {
        let mut kernels = CpuKernels::new(Isa::best(), threads);
        for work in [&work[..1], &work] {
            let x = rows(30, 64, &mut rng);
            let alone: Vec<_> = work.iter().flat_map(|(of, rows)| rows.iter().map(|row| (*of, vec![*row]))).collect();
            assert!(experts(&mut kernels, &x, &plans, work) == experts(&mut oracle(), &x, &plans, &alone));
        }
    }
}

#[test]
fn results_are_batch_invariant() {
    let (d, width, most) = (96, 160, 65);
    let mut rng = rng(2);
    let plans = mixed(d, width, &mut rng);
    let x = rows(most, d, &mut rng);
    let row = |index: usize| &x[index * d..][..d];
    let weights: Vec<Weight> = Precision::ALL.map(|precision| weight(precision, 50, d, &mut rng)).into();
    let mut one = oracle();
    let alone: Vec<Vec<Vec<f32>>> = (0..most)
        .map(|index| {
            let work: Vec<_> = (0..plans.len()).map(|expert| (expert, vec![0])).collect();
            experts(&mut one, row(index), &plans, &work)
        })
        .collect();
    for isa in Isa::available() {
        let mut kernels = CpuKernels::new(isa, 2);
        for n in (1..=64).chain([most]) {
            let rows: Vec<u32> = (0..n as u32).collect();
            let work: Vec<_> = (0..plans.len()).map(|expert| (expert, rows.clone())).collect();
            let found = experts(&mut kernels, &x[..n * d], &plans, &work);
            for (slot, found) in found.iter().enumerate() {
                let (expert, index) = (slot / n, slot % n);
                assert!(bits(found) == bits(&alone[index][expert]), "{}: row {index} of {n}, {expert}", isa.name());
            }
            for weight in &weights {
                let all = linear(&mut kernels, &x[..n * d], weight);
                for (index, found) in all.chunks(50).enumerate() {
                    let expected = linear(&mut one, row(index), weight);
                    assert!(bits(found) == bits(&expected), "{}: row {index} of {n}", isa.name());
                }
            }
        }
    }
}

#[test]
fn large_batch_matches_single_rows() {
    let mut rng = rng(3);
    for precision in Precision::ALL {
        let weight = weight(precision, 40, 64, &mut rng);
        let x = rows(257, 64, &mut rng);
        for isa in Isa::available() {
            let all = linear(&mut CpuKernels::new(isa, 3), &x, &weight);
            for (x, found) in x.chunks(64).zip(all.chunks(40)) {
                assert!(bits(&linear(&mut oracle(), x, &weight)) == bits(found), "{} {precision}", isa.name());
            }
        }
    }
}

#[test]
fn experts_take_their_rows_in_the_order_given() {
    let mut rng = rng(4);
    // The hidden width is not a multiple of the group size, so `down` must be exact.
    let odd = Gated {
        gate: weight(Precision::Exact, 50, 64, &mut rng),
        up: weight(Precision::Q4, 50, 64, &mut rng),
        down: weight(Precision::Exact, 64, 50, &mut rng),
    };
    let mut plans = mixed(64, 96, &mut rng);
    plans.push(odd);
    let x = rows(9, 64, &mut rng);
    let work = [(5, vec![8, 0, 3]), (1, vec![]), (3, vec![4, 4]), (0, vec![7, 6, 5, 4, 3, 2]), (5, vec![1])];
    let found = experts(&mut CpuKernels::new(Isa::best(), 2), &x, &plans, &work);
    let mut expected = Vec::new();
    for (expert, rows) in &work {
        for row in rows {
            expected.extend(experts(&mut oracle(), &x, &plans, &[(*expert, vec![*row])]));
        }
    }
    assert_eq!(found.len(), 12);
    assert!(found == expected);
}

#[test]
fn feed_forward_matches_separate_matmuls() {
    let mut rng = rng(5);
    let (d, width) = (64, 96);
    let x = rows(3, d, &mut rng);
    let plans = mixed(d, width, &mut rng);
    for (index, expert) in plans.iter().enumerate() {
        let found = experts(&mut oracle(), &x, &plans, &[(index, vec![0, 1, 2])]).concat();
        let (gate, up) = (linear(&mut oracle(), &x, &expert.gate), linear(&mut oracle(), &x, &expert.up));
        let hidden: Vec<f32> = gate.iter().zip(&up).map(|(gate, up)| gate / (1.0 + (-gate).exp()) * up).collect();
        // The standard library's `exp` differs by a few ulps, which may round a value to the next int8 step.
        check_close(&found, &reference(&hidden, &expert.down), 2e-3);
    }
}

#[test]
fn nan_propagates_only_to_its_own_row() {
    let mut rng = rng(7);
    for precision in Precision::ALL {
        let weight = weight(precision, 20, 64, &mut rng);
        for isa in Isa::available() {
            let mut kernels = CpuKernels::new(isa, 1);
            let mut x = rows(3, 64, &mut rng);
            let clean = linear(&mut kernels, &x, &weight);
            for poison in [f32::NAN, -f32::NAN] {
                x[64 + 37] = poison;
                let found = linear(&mut kernels, &x, &weight);
                assert!(found[20..40].iter().all(|value| value.is_nan()), "{} {precision} {poison}", isa.name());
                assert!(bits(&found[..20]) == bits(&clean[..20]) && bits(&found[40..]) == bits(&clean[40..]));
            }
            x[64 + 37] = f32::NEG_INFINITY;
            let found = linear(&mut kernels, &x, &weight);
            assert!(found[20..40].iter().all(|value| !value.is_finite()), "{} {precision}", isa.name());
            // Magnitudes at the ends of the f32 range must not give NaN.
            let ends: Vec<f32> = (0..64).map(|index| [1e-45, 1e-38, 0.0, -0.0][index % 4]).collect();
            assert!(linear(&mut kernels, &ends, &weight).iter().all(|value| value.abs() < 1e-30));
            let ends: Vec<f32> = (0..64).map(|index| if index < 32 { 1e35 } else { 1e-45 }).collect();
            assert!(linear(&mut kernels, &ends, &weight).iter().all(|value| value.is_finite()));
        }
    }
}

fn group() -> impl Strategy<Value = [f32; GROUP]> {
    let value = prop_oneof![8 => -5.0f32..5.0, 1 => Just(0.0), 1 => -1e-30f32..1e-30];
    (proptest::array::uniform32(value), -20i32..20).prop_map(|(values, power)| values.map(|v| v * 2f32.powi(power)))
}

proptest! {
    #[test]
    fn int8_quantization_rounds_to_nearest(x in group()) {
        let mut first = None;
        for isa in Isa::available() {
            let mut values = Values::default();
            let scale = quantize(isa, &x, &mut values);
            let most = x.iter().fold(0.0f32, |most, x| most.max(x.abs()));
            for (x, value) in x.iter().zip(values.0) {
                let error = (f64::from(*x) - f64::from(value) * f64::from(scale.step)).abs();
                prop_assert!(error <= 0.50001 * f64::from(scale.step) + 1e-35, "{x} is {value} of {}", scale.step);
            }
            prop_assert!(most < 1e-35 || values.0.iter().any(|value| value.abs() == 127));
            let sum: i32 = values.0.iter().map(|value| i32::from(*value)).sum();
            prop_assert_eq!(scale.sum.to_bits(), (scale.step * sum as f32).to_bits());
            let found = (values.0, scale.step.to_bits());
            prop_assert_eq!(&found, first.get_or_insert(found), "{}", isa.name());
        }
    }
}

/// The other tests compare with portable code on the same processor. This hash from x86 also pins the results on ARM.
#[test]
fn every_architecture_has_the_same_bits() {
    let mut rng = rng(21);
    let (plans, x) = (mixed(96, 160, &mut rng), rows(9, 96, &mut rng));
    let work: Vec<_> = (0..plans.len()).map(|expert| (expert, (0..9).collect())).collect();
    let outputs = experts(&mut CpuKernels::default(), &x, &plans, &work).concat();
    let hash =
        bits(&outputs).into_iter().fold(0u64, |hash, bits| (hash ^ u64::from(bits)).wrapping_mul(0x100_0000_01B3));
    assert_eq!(hash, 3892992069843850595);
}
