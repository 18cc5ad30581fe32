//! Commands on model directories that run no inference (inspect, slice, synth), and the resolution of model arguments.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use coel_cloud::{Location, LocationError};
use coel_model::budget::footprint::Footprint;
use coel_model::budget::inventory::{FormBytes, Inventory};
use coel_model::tools::synth::SynthSpec;
use coel_model::weights::checkpoint::folder_of;
use coel_model::weights::folder::ModelFolder;
use coel_model::weights::input::{path, target};
use coel_model::weights::internal::table_layer;
use coel_model::weights::parts::parts;
use coel_model::weights::slices::Precision;
use coel_model::weights::slicing::slice_checkpoint;
use serde::Serialize;

use super::print::{self, Progress};
use super::{Failure, Output, block_on, console, paths};
use crate::budget::{Fit, ModelSizes};
use crate::catalog::cloud::standalone;
use crate::config::{KV_TOKENS, Size};

/// The remote checkpoint that a model argument names; `None` for a path.
fn remote(model: &Path) -> Result<Option<Location>, Failure> {
    let Some(text) = model.to_str().filter(|_| !paths::is_local(model)) else { return Ok(None) };
    match text.parse::<Location>() {
        Ok(location) => Ok(Some(location).filter(|location| location.folder().is_none())),
        Err(LocationError::Unknown(_)) if !text.contains("://") => Ok(None),
        Err(error) => Err(Failure::usage(error)),
    }
}

/// The directory or GGUF file of a model argument: the path itself, Ollama's file, or a copy in a cache, which is downloaded if
/// necessary.
pub fn model_dir(model: &Path) -> Result<PathBuf, Failure> {
    if let Some(found) = paths::in_ollama(model)? {
        return Ok(found.file);
    }
    let mut dir = folder_of(model).to_owned();
    let Some(location) = remote(model)? else { return Ok(dir) };
    if !location.is_on_hub() && location.gguf().is_none() {
        return Err(Failure::usage(format!(
            "{location}: give a folder or a Hub name, or the address of a GGUF file; `coel model pull` reads other sources"
        )));
    }
    let mut progress = Progress::new();
    block_on(async {
        dir = standalone::download(&location, |done, total| progress.set("downloading, bytes", done, total)).await?;
        Ok(())
    })?;
    if let Some(file) = dir.file_name().filter(|_| (location.gguf().is_none() || location.is_ladder()) && dir.is_file())
    {
        console::note(format_args!("Using {}; {}:TAG chooses another quantization.", file.display(), location.name()));
    }
    Ok(dir)
}

/// Opens a model argument for its configuration and sizes. Of a remote checkpoint only the headers are read.
pub async fn open_headers(model: &Path) -> Result<ModelFolder, Failure> {
    let model = &path::clean(model).map_err(|error| Failure::usage(format!("{}: {error}", model.display())))?;
    let model = &paths::in_ollama(model)?.map_or_else(|| model.clone(), |found| found.file);
    Ok(match remote(model)? {
        Some(location) => ModelFolder::Checkpoint(standalone::headers(&location).await?.headers().clone()),
        None => ModelFolder::open(model)?,
    })
}

/// Refuses a dense model in `dir` for `what`, a command or flag that works on experts.
pub fn require_experts(dir: &Path, what: &str) -> Result<(), Failure> {
    match ModelFolder::open(dir)?.config().sparse_layers().next() {
        Some(_) => Ok(()),
        None => Err(Failure::usage(format!("{what} needs a model with experts, and {} is dense", dir.display()))),
    }
}

/// `coel model inspect`.
#[derive(Debug, Args)]
pub struct Inspect {
    /// A checkpoint or slice directory, a GGUF file, a Hub name (ORG/NAME[:TAG]), or a URL as for `model pull`. Only headers are downloaded.
    #[arg(value_name = "MODEL")]
    dir: PathBuf,
    /// Also show how many experts fit this memory budget at each precision.
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// KV cache of that node, in tokens.
    #[arg(long, value_name = "N", default_value_t = KV_TOKENS)]
    kv_tokens: usize,
    #[command(flatten)]
    output: Output,
}

/// The output of `coel model inspect`.
#[derive(Debug, Serialize)]
struct Inspection {
    architecture: &'static str,
    vocab_size: usize,
    hidden_size: usize,
    num_hidden_layers: usize,
    sparse_layers: usize,
    num_experts: usize,
    num_experts_per_tok: usize,
    moe_intermediate_size: usize,
    max_position_embeddings: usize,
    dtype: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    source_type: Option<String>,
    /// One slot of recurrent state; 0 without recurrent layers.
    state_bytes_per_sequence: u64,
    /// N-gram tables, which stay on disk and are not counted in the trunk.
    #[serde(skip_serializing_if = "Option::is_none")]
    table_bytes: Option<u64>,
    #[serde(flatten)]
    inventory: Inventory,
    #[serde(skip_serializing_if = "Option::is_none")]
    budget: Option<Budget>,
}

#[derive(Debug, Serialize)]
struct Budget {
    memory_bytes: u64,
    kv_tokens: usize,
    /// One row per precision of the trunk; experts at q4, q8 and exact.
    fits: Vec<Fit>,
}

impl Inspect {
    /// Prints the model's shape and sizes.
    pub fn run(self) -> Result<(), Failure> {
        block_on(async { self.inspect(&open_headers(&self.dir).await?) })
    }

    fn inspect(&self, folder: &ModelFolder) -> Result<(), Failure> {
        let config = folder.config();
        let inventory = Inventory::of(folder);
        let kv_tokens = self.kv_tokens;
        let budget = self.memory.map(|Size(memory_bytes)| {
            let fits = ModelSizes::of_folder(folder).fits(memory_bytes, kv_tokens);
            Budget { memory_bytes, kv_tokens, fits }
        });
        let inspection = Inspection {
            architecture: folder.spec().family().name(),
            vocab_size: config.vocab_size,
            hidden_size: config.hidden_size,
            num_hidden_layers: config.num_hidden_layers,
            sparse_layers: config.sparse_layers().count(),
            num_experts: config.num_experts,
            num_experts_per_tok: config.num_experts_per_tok,
            moe_intermediate_size: config.moe_intermediate_size,
            max_position_embeddings: config.max_position_embeddings,
            dtype: config.dtype.to_string(),
            source_type: folder.spec().quantization().map(str::to_owned),
            state_bytes_per_sequence: Footprint::of_spec(folder.spec()).slot_bytes(),
            table_bytes: table_bytes(folder),
            inventory,
            budget,
        };
        match self.output.json {
            true => print::json(&inspection),
            false => inspection.print(),
        }
    }
}

fn table_bytes(folder: &ModelFolder) -> Option<u64> {
    let sizes: Vec<_> = match folder {
        ModelFolder::Checkpoint(checkpoint) => {
            parts(checkpoint).iter().map(|part| (part.kind.to_string(), part.data_bytes())).collect()
        }
        ModelFolder::Sliced(sliced) => sliced.parts().map(|(kind, bytes)| (kind.to_string(), bytes.base)).collect(),
    };
    sizes.into_iter().filter_map(|(name, bytes)| table_layer(&name).map(|_| bytes)).reduce(u64::saturating_add)
}

impl Inspection {
    fn print(&self) -> Result<(), Failure> {
        let mut out = console::stdout();
        let inventory = &self.inventory;
        writeln!(out, "architecture  {} ({})", self.architecture, self.source_type.as_ref().unwrap_or(&self.dtype))?;
        let is_dense = self.sparse_layers == 0;
        if is_dense {
            writeln!(out, "layers        {}, dense", self.num_hidden_layers)?;
        } else {
            writeln!(
                out,
                "experts       {} in {} of {} layers, {} per token",
                inventory.experts_total, self.sparse_layers, self.num_hidden_layers, self.num_experts_per_tok
            )?;
        }
        writeln!(
            out,
            "KV cache      {} per token, context {}",
            Size(inventory.kv_bytes_per_token),
            self.max_position_embeddings
        )?;
        if self.state_bytes_per_sequence > 0 {
            writeln!(
                out,
                "state         {} per slot, 3 slots for each concurrent request",
                Size(self.state_bytes_per_sequence)
            )?;
        }
        if let Some(bytes) = self.table_bytes {
            writeln!(out, "n-gram table  {}, read from disk", Size(bytes))?;
        }
        let size = |bytes: Option<u64>| bytes.map_or("-".to_owned(), |bytes| Size(bytes).to_string());
        let row = |name: &str, bytes: &FormBytes| {
            let forms = [bytes.base, bytes.refine, bytes.at(Precision::Q8), Some(bytes.exact)];
            std::iter::once(name.to_owned()).chain(forms.map(size)).collect()
        };
        let exact = if inventory.has_exact { "exact" } else { "exact (not here)" };
        let mut rows = vec![row("trunk", &inventory.trunk)];
        if !is_dense {
            rows.extend([row("experts", &inventory.experts), row("one expert", &inventory.expert)]);
        }
        writeln!(out, "{}", print::table(&["bytes", "base (q4)", "refine", "q8", exact], 1, rows))?;
        let Some(budget) = &self.budget else {
            return Ok(());
        };
        if is_dense {
            let (memory, tokens) = (Size(budget.memory_bytes), budget.kv_tokens);
            writeln!(out, "In {memory}, with a KV cache of {tokens} tokens:")?;
            let rows = budget.fits.iter().map(|fit| {
                let fits = if fit.fixed_bytes <= budget.memory_bytes { "yes" } else { "no" };
                vec![fit.trunk.to_string(), Size(fit.fixed_bytes).to_string(), fits.into()]
            });
            return Ok(writeln!(out, "{}", print::table(&["precision", "trunk, cache and buffers", "fits"], 1, rows))?);
        }
        writeln!(
            out,
            "In {}, beside a KV cache of {} tokens, this many of the {} experts fit:",
            Size(budget.memory_bytes),
            budget.kv_tokens,
            inventory.experts_total
        )?;
        let count = |experts: &Option<usize>| match experts {
            Some(experts) if *experts == inventory.experts_total => "all".to_owned(),
            Some(experts) => experts.to_string(),
            None => "-".to_owned(),
        };
        let rows = budget.fits.iter().map(|fit| {
            let fixed = format!("{} ({})", fit.trunk, Size(fit.fixed_bytes));
            std::iter::once(fixed).chain(fit.experts.iter().map(count)).collect()
        });
        let header = ["trunk, cache and buffers", "experts at q4", "at q8", "exact"];
        writeln!(out, "{}", print::table(&header, 1, rows))?;
        let least = budget.fits.iter().map(|fit| fit.fixed_bytes).min().filter(|least| *least > budget.memory_bytes);
        if let Some(least) = least {
            writeln!(out, "nothing fits: trunk, cache and buffers alone take at least {}", Size(least))?;
        }
        Ok(())
    }
}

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
        Ok(slice_checkpoint(&dir, &self.out, |done, total| progress.set("slicing, bytes of weights", done, total))?)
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
        let show = |done, total| progress.set("making weights, bytes", done, total);
        match self.slices {
            true => spec.write_sliced(&self.out, show)?,
            false => spec.write(&self.out, show)?,
        }
        Ok(())
    }
}
