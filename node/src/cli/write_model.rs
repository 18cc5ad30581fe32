//! `coel model slice` and `coel model synth`, which write a new model directory.

use std::path::PathBuf;

use clap::Args;
use coel_model::tools::synth::SynthSpec;
use coel_weights::input::{path, target};
use coel_weights::slicing::slice_checkpoint;

use super::Failure;
use super::model_arg::model_dir;
use super::print::Progress;
use crate::catalog::progress::Phase;

/// `coel model slice`.
#[derive(Debug, Args)]
pub struct Slice {
    /// A checkpoint directory, a GGUF file, or a Hub name (ORG/NAME[:TAG]).
    #[arg(value_name = "MODEL")]
    dir: PathBuf,
    /// The directory to write; must not hold another model. If it has these slices already, corrupt ones are replaced.
    out: PathBuf,
}

impl Slice {
    /// Writes the slices, with progress on stderr.
    pub fn run(self) -> Result<(), Failure> {
        target::check_folder(&self.out)?;
        let dir = model_dir(&self.dir)?;
        let mut progress = Progress::new();
        Ok(slice_checkpoint(&dir, &self.out, |done, total| progress.set(&Phase::new("slicing"), done, total))?)
    }
}

/// `coel model synth`.
#[derive(Debug, Args)]
pub struct Synth {
    /// The shape: `qwen1.5-moe-a2.7b`, or a directory with a config.json.
    #[arg(long, value_name = "SHAPE")]
    like: String,
    /// Number of layers [default: the shape's].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    layers: Option<u16>,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Write slices instead of a checkpoint.
    #[arg(long)]
    slices: bool,
    /// The directory to write; must not be a model yet.
    out: PathBuf,
}

impl Synth {
    /// Writes the model, with progress on stderr.
    pub fn run(self) -> Result<(), Failure> {
        target::check_folder(&self.out)?;
        let like = path::clean(&self.like).map_err(|error| Failure::usage(format!("--like {}: {error}", self.like)))?;
        let spec = SynthSpec::new(&like.to_string_lossy(), self.layers.map(usize::from), self.seed)?;
        let mut progress = Progress::new();
        let show = |done, total| progress.set(&Phase::bytes("making weights"), done, total);
        if self.slices {
            spec.write_sliced(&self.out, show)?;
        } else {
            spec.write(&self.out, show)?;
        }
        Ok(())
    }
}
