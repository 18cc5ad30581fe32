//! Helpers for comparing the CPU kernels with their definitions in f64.

use coel_kernels::cpu::CpuKernels;
use coel_weights::isa::Isa;

pub fn wide(values: &[f32]) -> Vec<f64> {
    values.iter().copied().map(f64::from).collect()
}

pub fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

pub fn sigmoid(x: f64) -> f64 {
    1.0 / (1.0 + (-x).exp())
}

#[track_caller]
pub fn check_near(found: &[f32], expected: &[f64]) {
    assert_eq!(found.len(), expected.len());
    let size = expected.iter().fold(0.0, |most, value| value.abs().max(most));
    for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
        assert!((f64::from(*found) - expected).abs() <= 2e-5 * size, "value {index}: {found}, expected {expected}");
    }
}

/// Kernels for every instruction set, each with a different thread count.
pub fn all_kernels() -> impl Iterator<Item = CpuKernels> {
    Isa::available().into_iter().zip(2..).map(|(isa, threads)| CpuKernels::new(isa, threads))
}
