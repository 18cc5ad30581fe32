//! Tests on-device routing, and the download of its results.

use coel_kernels::{
    Gated,
    routing::{Router, Scoring},
};
use coel_weights::{matrix::DType, slices::Precision};

use crate::{
    device::gpu,
    kernels::{check, distance, exact},
    support::{experts, rng, rows, weight},
};

#[test]
fn the_selection_bias_chooses_groups_and_experts_but_not_weights() {
    let Some(mut kernels) = gpu() else { return };
    // Three groups of three experts. The selection bias makes every selection score negative.
    let scores: [[f32; 9]; 3] = [
        // The first group has the best expert but a low sum. The bias lifts the second group above the third.
        [0.9, 0.1, 0.1, 0.6, 0.1, 0.2, 0.6, 0.5, 0.5],
        [0.1, 0.8, 0.7, 0.1, 0.1, 0.1, 0.6, 0.6, 0.6],
        // Ties go to the lower group, and to the lower expert.
        [0.5, 0.5, 0.5, 0.1, 0.1, 0.1, 0.5, 0.5, 0.5],
    ];
    let expected = [[3, 5], [1, 2], [0, 1]];
    let mut selection_bias = vec![-2.0; 9];
    selection_bias[5] += 0.4;
    // The router's matrix is the identity, and its logit bias is 1.
    let logits = scores.as_flattened().iter().map(|score| (score / (1.0 - score)).ln() - 1.0);
    let identity: Vec<f32> = (0..81).map(|index| f32::from(index % 10 == 0)).collect();
    let (x, matrix) = (kernels.upload(logits.collect(), 9), kernels.matrix(exact(&identity, DType::F32, 9)));
    let biases = [vec![1.0; 9], selection_bias].map(|values| kernels.vector(values));
    let mut scoring = Scoring::default();
    [scoring.logit_bias, scoring.selection_bias] = biases.each_ref().map(Some);
    (scoring.sigmoid, scoring.groups, scoring.scale, scoring.ungated_shared) = (true, 3, 2.5, true);
    let router = Router { matrix: &matrix, shared_gate: None, top_k: 2, norm_topk_prob: true, finer_bits: 22 };
    let routes = kernels.routing().unwrap().scored_route(&x, &x, router, scoring).unwrap();
    let words = kernels.download(routes.words.clone());
    for (row, (scores, expected)) in scores.iter().zip(expected).enumerate() {
        for ((expert, weight), wanted) in routes.row(&words, row).0.zip(expected) {
            let share = scores[wanted] / (scores[expected[0]] + scores[expected[1]]);
            assert!(
                usize::from(expert) == wanted && (weight - 2.5 * share).abs() < 1e-5,
                "row {row}: {expert} by {weight}"
            );
        }
        // The weights come after all rows' expert ids. A row's last weight is the shared expert's.
        assert_eq!(words[9 + 3 * row + 2], 1.0);
    }
}

#[test]
fn expert_scales_change_only_weights_and_a_step_can_follow_the_mean_square() {
    let Some(mut kernels) = gpu() else { return };
    let x = kernels.upload([1.0, 0.0, 1.0].repeat(3), 3);
    // Mean squares just above 2^10 and 2^-4, and zero.
    let sizes = kernels.upload(vec![64.0, 0.0, 0.001, 0.25, -0.25, 0.3, 0.0, 0.0, 0.0], 3);
    let identity: Vec<f32> = (0..9).map(|index| f32::from(index % 4 == 0)).collect();
    let (matrix, scales) = (kernels.matrix(exact(&identity, DType::F32, 3)), kernels.vector(vec![2.0, 99.0, 3.0]));
    let mut scoring = Scoring::default();
    (scoring.expert_scales, scoring.square_step_min) = (Some(&scales), Some(-40));
    let router = Router { matrix: &matrix, shared_gate: None, top_k: 2, norm_topk_prob: true, finer_bits: 28 };
    let routes = kernels.routing().unwrap().scored_route(&x, &sizes, router, scoring).unwrap();
    let words = kernels.download(routes.words.clone());
    for (row, expected) in [10 - 28, -4 - 28, -40].into_iter().enumerate() {
        let (chosen, step) = routes.row(&words, row);
        let chosen = Vec::from_iter(chosen.map(|(expert, weight)| (expert, (1e4 * weight).round())));
        assert_eq!((chosen, step), (vec![(0, 1e4), (2, 1.5e4)], expected));
    }
}

#[test]
fn a_row_is_normed_and_scored_at_once_with_the_bits_of_both_operations() {
    let Some(mut kernels) = gpu() else { return };
    let mut rng = rng(38);
    // The wide row has a partial second piece, and the last cube of the router is half empty.
    for (width, dtype) in [(2880, DType::F32), (96, DType::BF16)] {
        let [router, gate] =
            [5, 1].map(|outputs| kernels.matrix(exact(&rows(outputs, width, &mut rng), dtype, outputs)));
        let [norm, bias] = [width, 5].map(|count| kernels.vector(rows(1, count, &mut rng)));
        let [a, b] = [(); 2].map(|()| kernels.upload(rows(1, width, &mut rng), width));
        let reads_int8 = kernels.matrix(weight(Precision::Q8, 3, width, &mut rng));
        let matrices = [(&router, Some(&bias)), (&gate, None)];
        let scored = kernels.routing().unwrap().norm_and_score([&a, &b], &norm, 1e-6, &matrices).unwrap();
        let apart = kernels.add_norm(&a, b, &norm, 1e-6);
        let logits = kernels.linears(&apart[1], &matrices);
        let [found, expected] = [(scored.rows, scored.logits), (apart, logits)].map(|(rows, logits)| {
            let product = kernels.linear(&rows[1], &reads_int8, None);
            Vec::from_iter(rows.into_iter().chain(logits).chain([product]).flat_map(|rows| kernels.download(rows)))
        });
        check(&found, &expected, &format!("{width} columns"));
    }
}

#[test]
fn sqrt_softplus_weights_top_k_or_given_experts() {
    let Some(mut kernels) = gpu() else { return };
    let logits = [1.0f32, 4.0, 3.0, 2.0].map(|score| (score * score).exp_m1().ln());
    // Two residual streams, with mean exponents of 3 and -1.
    let residual = kernels.upload([1.0, 64.0, 0.25, 1.0].map(|value| [value; 4]).concat(), 8);
    let identity: Vec<f32> = (0..16).map(|index| f32::from(index % 5 == 0)).collect();
    let (x, matrix) = (kernels.upload(logits.repeat(2), 4), kernels.matrix(exact(&identity, DType::F32, 4)));
    let bias = kernels.vector(vec![2.5, 0.0, 0.0, 0.0]);
    let router = Router { matrix: &matrix, shared_gate: None, top_k: 2, norm_topk_prob: true, finer_bits: 22 };
    for (chosen, expected) in
        [(None, [[(0, 2e3), (1, 8e3)]; 2]), (Some(&[3, 2, 0, 2][..]), [[(2, 6e3), (3, 4e3)], [(0, 2.5e3), (2, 7.5e3)]])]
    {
        let mut scoring = Scoring::default();
        (scoring.sqrt_softplus, scoring.selection_bias, scoring.chosen) = (true, Some(&bias), chosen);
        let routes = kernels.routing().unwrap().scored_route(&x, &residual, router, scoring).unwrap();
        let words = kernels.download(routes.words.clone());
        for (row, exponent) in [3, -1].into_iter().enumerate() {
            let (found, step) = routes.row(&words, row);
            let found = Vec::from_iter(found.map(|(expert, weight)| (expert, (1e4 * weight).round())));
            assert_eq!((found, step), (expected[row].into(), exponent - 22));
        }
    }
}

#[test]
fn many_buffers_are_joined_and_read_in_their_order() {
    let Some(mut kernels) = gpu() else { return };
    // Two buffers are too large to be joined for a read. Joining the other ten takes two launches.
    let (counts, mut numbers) = ([1, 7000, 2, 100, 1, 5, 6000, 3, 90, 1, 4, 2], (0..).map(|number: u32| number as f32));
    let values = counts.map(|rows: usize| Vec::from_iter(numbers.by_ref().take(3 * rows)));
    let parts = values.clone().map(|values| kernels.upload(values, 3));
    let device = kernels.routing().unwrap();
    let before = device.counts();
    assert!(device.read(&parts.each_ref())().iter().map(|read| read.to_vec()).eq(values.clone()));
    assert_eq!((device.counts() - before).launches, 2);
    let all = device.concat(&parts.each_ref()).unwrap();
    assert!(all.dims()[1] == 3 && kernels.download(all) == values.concat());
}

#[test]
fn normed_sum_adds_the_chosen_experts_without_a_residual() {
    let Some(mut kernels) = gpu() else { return };
    let (n, d, eps, rng) = (3, 64, 1e-6, &mut rng(31));
    let x = rows(n, d, rng);
    let mut random = |outputs| weight(Precision::Exact, outputs, d, rng);
    let blocks = [(); 4].map(|()| Gated { gate: random(d), up: random(d), down: random(d) });
    let held = blocks.clone().map(|block| kernels.expert(block));
    // The last entry is the shared expert.
    let held = Vec::from_iter(held.iter().map(Some).chain([None]));
    let (input, matrix, norm) = (kernels.upload(x.clone(), d), kernels.matrix(random(4)), kernels.vector(vec![1.0; d]));
    let router = Router { matrix: &matrix, shared_gate: None, top_k: 2, norm_topk_prob: true, finer_bits: 22 };
    let device = kernels.routing().unwrap();
    let routes = device.route(&input, &input, router).unwrap();
    let outputs = device.routed_experts(0, &input, &routes, &held);
    let found = device.normed_sum(&outputs, None, &norm, eps).unwrap();
    let plain = device.sum(&outputs, None).unwrap();

    let (words, mut sums) = (kernels.download(routes.words.clone()), vec![0.0f32; n * d]);
    for (row, sums) in sums.chunks_mut(d).enumerate() {
        for (expert, share) in routes.row(&words, row).0 {
            let output = experts(&mut *kernels, &x, &blocks, &[(expert.into(), vec![row as u32])]).concat();
            sums.iter_mut().zip(output).for_each(|(sum, value)| *sum += share * value);
        }
    }
    assert!(distance(&kernels.download(plain), &sums) < 1e-5);
    let sums = kernels.upload(sums, d);
    let expected = kernels.rms_norm(&sums, &norm, eps);
    assert!(distance(&kernels.download(found), &kernels.download(expected)) < 1e-5);
}
