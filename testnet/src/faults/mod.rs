//! Storage faults: corrupt weights, full disks and power cuts.

pub mod disk;
pub mod fault;
pub mod power_cut;
