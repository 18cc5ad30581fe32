//! `coel model inspect`: prints a model's shape, its size at each precision, and how much of it fits a memory budget.

use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use coel_base::text::stdout;
use coel_common::footprint::Footprint;
use coel_common::inventory::{FormBytes, Inventory};
use coel_placement::budget::{Fit, ModelSizes};
use coel_placement::size::Size;
use coel_weights::folder::ModelFolder;
use coel_weights::layout::tables::table_layer;
use coel_weights::parts::parts;
use coel_weights::slices::Precision;
use serde::Serialize;

use super::model_arg::open_headers;
use super::{Failure, Output, block_on, print};
use crate::config::KV_TOKENS;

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
        let spec = folder.spec();
        let inventory = Inventory::of(folder);
        let kv_tokens = self.kv_tokens;
        let budget = self.memory.map(|Size(memory_bytes)| {
            let fits = ModelSizes::of_folder(folder).fits(memory_bytes, kv_tokens);
            Budget { memory_bytes, kv_tokens, fits }
        });
        let inspection = Inspection {
            architecture: folder.spec().family().name(),
            vocab_size: spec.vocab_size(),
            hidden_size: spec.hidden_size(),
            num_hidden_layers: spec.num_hidden_layers(),
            sparse_layers: spec.sparse_layers().count(),
            num_experts: spec.num_experts(),
            num_experts_per_tok: spec.num_experts_per_tok(),
            moe_intermediate_size: spec.moe_intermediate_size(),
            max_position_embeddings: spec.max_position_embeddings(),
            dtype: spec.dtype().to_string(),
            source_type: folder.spec().quantization().map(str::to_owned),
            state_bytes_per_sequence: Footprint::of(folder.spec()).slot_bytes(),
            table_bytes: table_bytes(folder),
            inventory,
            budget,
        };
        if self.output.json { print::json(&inspection) } else { inspection.print() }
    }
}

/// The total size of the n-gram tables, or `None` if the model has none.
fn table_bytes(folder: &ModelFolder) -> Option<u64> {
    let sizes: Vec<_> = match folder {
        ModelFolder::Checkpoint(checkpoint) => {
            parts(checkpoint).iter().map(|part| (part.kind.to_string(), part.data_bytes())).collect()
        }
        ModelFolder::Sliced(sliced) => sliced.parts().map(|(kind, bytes)| (kind.to_string(), bytes.base)).collect(),
    };
    let tables = sizes.into_iter().filter(|(name, _)| table_layer(name).is_some());
    tables.map(|(_, bytes)| bytes).reduce(u64::saturating_add)
}

impl Inspection {
    fn print(&self) -> Result<(), Failure> {
        let mut out = stdout();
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
        match &self.budget {
            Some(budget) if is_dense => budget.print_dense(&mut out),
            Some(budget) => budget.print_experts(&mut out, inventory.experts_total),
            None => Ok(()),
        }
    }
}

impl Budget {
    /// Prints whether a dense model fits, at each precision.
    fn print_dense(&self, out: &mut impl Write) -> Result<(), Failure> {
        let memory = Size(self.memory_bytes);
        let tokens = self.kv_tokens;
        writeln!(out, "In {memory}, with a KV cache of {tokens} tokens that all requests share:")?;
        let rows = self.fits.iter().map(|fit| {
            let fits = if fit.fixed_bytes <= self.memory_bytes { "yes" } else { "no" };
            vec![fit.trunk.to_string(), Size(fit.fixed_bytes).to_string(), fits.into()]
        });
        Ok(writeln!(out, "{}", print::table(&["precision", "trunk, cache and buffers", "fits"], 1, rows))?)
    }

    /// Prints how many experts fit, at each precision of the trunk and the experts.
    fn print_experts(&self, out: &mut impl Write, experts_total: usize) -> Result<(), Failure> {
        writeln!(
            out,
            "In {}, beside a KV cache of {} tokens that all requests share, this many of the {} experts fit:",
            Size(self.memory_bytes),
            self.kv_tokens,
            experts_total
        )?;
        let count = |experts: &Option<usize>| match experts {
            Some(experts) if *experts == experts_total => "all".to_owned(),
            Some(experts) => experts.to_string(),
            None => "-".to_owned(),
        };
        let rows = self.fits.iter().map(|fit| {
            let fixed = format!("{} ({})", fit.trunk, Size(fit.fixed_bytes));
            std::iter::once(fixed).chain(fit.experts.iter().map(count)).collect()
        });
        let header = ["trunk, cache and buffers", "experts at q4", "at q8", "exact"];
        writeln!(out, "{}", print::table(&header, 1, rows))?;
        let least = self.fits.iter().map(|fit| fit.fixed_bytes).min();
        if let Some(least) = least
            && least > self.memory_bytes
        {
            writeln!(out, "nothing fits: trunk, cache and buffers alone take at least {}", Size(least))?;
        }
        Ok(())
    }
}
