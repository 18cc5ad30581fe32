//! The fixed-point sums that stay on a GPU during a long chunk are exact.

use coel_kernels::routing::summing::RowWeight;

use crate::device::gpu;

const ROWS: usize = 4;
const WIDTH: usize = 512;

/// Row 2's step is so fine that both words of its sums are used. Row 3 has no terms.
const TERMS: [RowWeight; 4] = [
    RowWeight { row: 2, weight: 0.5, step: -20 },
    RowWeight { row: 0, weight: 1.0, step: 2 },
    RowWeight { row: 2, weight: -0.25, step: -20 },
    RowWeight { row: 1, weight: 0.75, step: -4 },
];

/// A row for each term, with values of both signs whose weighted terms are multiples of their row's step.
fn outputs() -> Vec<f32> {
    (0..TERMS.len() * WIDTH).map(|index| 4.0 * ((index % 101) as f32 - 50.0)).collect()
}

/// Adds each of `calls` to zeroed sums on the GPU, and downloads them. `None` without a GPU.
fn sums_on_gpu(calls: &[Vec<f32>]) -> Option<Vec<f64>> {
    let mut kernels = gpu()?;
    let calls = Vec::from_iter(calls.iter().map(|outputs| kernels.upload(outputs.clone(), WIDTH)));
    let summing = kernels.routing().unwrap().summing().unwrap();
    let sums = summing.zeroed_sums([ROWS, WIDTH]).unwrap();
    for outputs in &calls {
        summing.add_terms(&sums, outputs, &TERMS);
    }
    Some(summing.read_sums(&sums))
}

#[test]
fn terms_of_several_calls_add_up_exactly() {
    let Some(found) = sums_on_gpu(&[outputs(), outputs()]) else { return };
    let mut expected = vec![0.0; ROWS * WIDTH];
    for (term, output) in TERMS.iter().zip(outputs().as_chunks::<WIDTH>().0) {
        let step = 2_f64.powi(term.step.into());
        for (column, value) in output.iter().enumerate() {
            expected[term.row as usize * WIDTH + column] += 2.0 * f64::from(term.weight * value) / step;
        }
    }
    assert_eq!(found, expected);
}

#[test]
fn a_term_is_rounded_to_its_step_and_clamped() {
    let mut outputs = vec![0.0; TERMS.len() * WIDTH];
    // The second term has weight 1 and belongs to row 0, whose step is 4.
    outputs[WIDTH..][..4].copy_from_slice(&[5.0, 7.0, -7.0, 1e30]);
    let Some(found) = sums_on_gpu(&[outputs]) else { return };
    assert_eq!(found[..4], [1.0, 2.0, -2.0, 2_f64.powi(46)]);
}

#[test]
fn an_output_that_is_not_finite_leaves_a_nan_in_its_own_sum() {
    let mut broken = outputs();
    broken[7] = f32::NAN;
    broken[WIDTH + 9] = f32::INFINITY;
    let Some(found) = sums_on_gpu(&[broken, outputs()]) else { return };
    let nans = Vec::from_iter((0..found.len()).filter(|index| found[*index].is_nan()));
    assert_eq!(nans, [9, 2 * WIDTH + 7]);
}
