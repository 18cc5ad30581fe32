//! Merged adapters against their products computed in full.

use super::*;
use crate::testing::{self, assert_close, assert_refused, product};

const MEAN: MergeOptions = MergeOptions { rank: None, sum: false };
const SUM: MergeOptions = MergeOptions { rank: None, sum: true };

fn two() -> [Adapter; 2] {
    [testing::adapter(&testing::qwen(), 2, 2.0, 1), testing::adapter(&testing::qwen(), 3, 0.7, 2)]
}

fn update(adapter: &Adapter, target: Target) -> Vec<f64> {
    product(adapter.layers[&0].get(target).unwrap())
}

#[track_caller]
fn assert_combined(merged: &Merged, inputs: &[Adapter; 2], target: Target, [x, y]: [f64; 2]) {
    let expected = update(&inputs[0], target).into_iter().zip(update(&inputs[1], target)).map(|(a, b)| x * a + y * b);
    assert_close(&update(&merged.adapter, target), &expected.collect::<Vec<_>>());
}

#[test]
fn products_are_averaged_or_added() {
    let inputs = two();
    let mean = merge(&[(&inputs[0], 1.0), (&inputs[1], 3.0)], &MEAN).unwrap();
    let sum = merge(&[(&inputs[0], 1.0), (&inputs[1], -3.0)], &SUM).unwrap();
    for (target, _) in inputs[0].layers[&0].pairs() {
        assert_combined(&mean, &inputs, target, [0.25, 0.75]);
        assert_combined(&sum, &inputs, target, [1.0, -3.0]);
    }
    assert_eq!((mean.error, mean.adapter.rank()), (0.0, 5));
    assert_eq!(merge(&[(&inputs[0], 1.0), (&inputs[1], 0.0)], &MEAN).unwrap().adapter.layers, inputs[0].layers);
}

#[test]
fn a_missing_update_counts_as_zero() {
    let inputs = two();
    let mut without = inputs[0].clone();
    without.layers.remove(&0);
    assert_combined(&merge(&[(&without, 1.0), (&inputs[1], 1.0)], &MEAN).unwrap(), &inputs, Target::Key, [0.0, 0.5]);
}

#[test]
fn experts_are_weighted_by_their_share_of_tokens() {
    let mut inputs = two();
    inputs[0].metadata.expert_tokens.insert(0, vec![6, 4, 0]);
    let merged = |inputs: &[Adapter; 2]| merge(&[(&inputs[0], 1.0), (&inputs[1], 1.0)], &MEAN).unwrap();
    assert_combined(&merged(&inputs), &inputs, Target::ExpertDown(0), [0.5, 0.5]);

    inputs[1].metadata.expert_tokens.insert(0, vec![200, 100, 700]);
    let merged = merged(&inputs);
    assert_combined(&merged, &inputs, Target::ExpertDown(0), [0.75, 0.25]);
    assert_combined(&merged, &inputs, Target::ExpertGateUp(2), [0.0, 1.0]);
    assert_combined(&merged, &inputs, Target::Query, [0.5, 0.5]);
    assert_eq!(merged.adapter.metadata.expert_tokens[&0], [206, 104, 700]);
}

#[test]
fn truncation_keeps_the_largest_singular_values() {
    // A diagonal product with singular values 1, 4 and 2, factored so that the rows of A are not orthogonal.
    let row = |entries: &[(usize, f32)]| {
        let mut row = vec![0.0; 8];
        entries.iter().for_each(|(at, value)| row[*at] = *value);
        row
    };
    let a = [row(&[(0, 1.0)]), row(&[(0, 1.0), (1, 1.0)]), row(&[(0, 1.0), (2, 1.0)])].concat();
    let bt = [row(&[(0, 1.0), (1, -4.0), (2, -2.0)]), row(&[(1, 4.0)]), row(&[(2, 2.0)])].concat();
    let mut input = Adapter::new(&testing::qwen());
    input.layers.entry(0).or_default().insert(Target::Query, Lora::new(3, 1.0, a, bt).unwrap());

    let merged = merge(&[(&input, 1.0)], &MergeOptions { rank: Some(2), ..MEAN }).unwrap();
    let mut expected = [0.0; 64];
    (expected[9], expected[18]) = (4.0, 2.0);
    assert_close(&update(&merged.adapter, Target::Query), &expected);
    assert_close(&[merged.error], &[(1.0f64 / 21.0).sqrt()]);
}

#[test]
fn the_reported_error_is_the_true_one() {
    let [a, b] = two();
    let exact = merge(&[(&a, 1.0), (&b, 2.0)], &MEAN).unwrap().adapter;
    let all = |adapter: &Adapter| -> Vec<f64> {
        adapter.layers.values().flat_map(|layer| layer.pairs()).flat_map(|(_, lora)| product(lora)).collect()
    };
    let mut errors = Vec::new();
    for rank in 1..=5 {
        let merged = merge(&[(&a, 1.0), (&b, 2.0)], &MergeOptions { rank: Some(rank), ..MEAN }).unwrap();
        let (found, exact) = (all(&merged.adapter), all(&exact));
        let difference: f64 = found.iter().zip(&exact).map(|(a, b)| (a - b).powi(2)).sum();
        assert_close(&[merged.error], &[(difference / exact.iter().map(|value| value * value).sum::<f64>()).sqrt()]);
        assert_eq!(merged.adapter.rank(), rank);
        errors.push(merged.error);
    }
    assert!(errors.is_sorted_by(|a, b| a > b) && errors[4] == 0.0, "{errors:?}");
}

#[test]
fn linearly_dependent_factors_are_truncated_without_error() {
    let [a, _] = two();
    let merged = merge(&[(&a, 1.0), (&a, 2.0)], &MergeOptions { rank: Some(3), ..MEAN }).unwrap();
    assert_eq!(merged.adapter.rank(), 2);
    assert_close(&update(&merged.adapter, Target::Up), &update(&a, Target::Up));
}

#[test]
fn bad_input_is_refused() {
    let [a, b] = two();
    let other = testing::adapter(&testing::granite(), 2, 1.0, 3);
    assert_refused(merge(&[], &MEAN), "no adapters");
    assert_refused(merge(&[(&a, 1.0), (&other, 1.0)], &MEAN), "different models");
    assert_refused(merge(&[(&a, 1.0), (&b, -1.0)], &MEAN), "negative");
    assert_refused(merge(&[(&a, 0.0), (&b, 0.0)], &SUM), "all weights are zero");
    assert_refused(merge(&[(&a, f32::NAN)], &SUM), "NaN is not a valid weight");
    assert_refused(merge(&[(&a, 1.0)], &MergeOptions { rank: Some(0), ..MEAN }), "between 1 and 1024");
    assert_refused(merge(&vec![(&b, 1.0); 342], &MEAN), "the ranks add up to 1026");
}
