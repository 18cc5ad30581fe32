//! Sums of expert outputs that stay on a device.

use super::RoutedOutputs;
use crate::DeviceRows;

/// The row and the gate weight with which an expert's output is added.
#[derive(Clone, Copy, Debug)]
pub struct RowWeight {
    pub row: u32,
    pub weight: f32,
    /// The exponent of the row's fixed-point step.
    pub step: i8,
}

/// Fixed-point sums of expert outputs in device memory, so that a layer's experts need not be there at the same time.
pub trait Summing {
    /// Zeroed sums for `[n, d]` values, in a layout of the device. `None` if it does not support the width.
    fn zeroed_sums(&self, dims: [usize; 2]) -> Option<DeviceRows>;

    /// Concatenates `parts` into an input that many expert calls can read without converting it again.
    fn joined_input(&self, parts: &[&DeviceRows]) -> DeviceRows;

    /// Adds `outputs`, which has a row for each of `terms`.
    fn add_terms(&self, sums: &DeviceRows, outputs: &DeviceRows, terms: &[RowWeight]);

    /// Downloads the sums, as multiples of each row's step.
    fn read_sums(&self, sums: &DeviceRows) -> Vec<f64>;

    /// Attaches `sums`, starting at `first_row`, to `outputs`. These then take no partial sums from the CPU.
    fn attach_sums(&self, outputs: &mut RoutedOutputs, sums: &DeviceRows, first_row: usize);
}
