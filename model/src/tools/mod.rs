//! Single-machine tools: generation, evaluation, benchmarks, calibration, synthetic models, export and gate bias
//! fitting.

pub mod assembly;
pub mod bench;
pub mod eval;
pub mod gate_bias;
pub mod generate;
pub mod local;
pub mod popularity;
pub mod predictor;
pub mod report;
pub mod survey;
pub mod synth;
pub mod text_file;
pub mod trace;
