//! The GGUF files of a precision ladder, each a *rung*, divided into the parts that a mesh places.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coel_cloud::Quantization;
use coel_placement::budget::ModelSizes;
use coel_store::Precision;
use coel_weights::folder::ModelFolder;
use coel_weights::gguf::{is_model_name, shard_names};
use coel_weights::parts::{PartKind, part_kinds};
use coel_weights::slices::Precision::Exact;
use coel_weights::tensors::Tensors;

/// The index of a rung for each part.
pub(super) type Mix = Vec<usize>;

pub(super) struct Files {
    /// Smallest first.
    pub rungs: Vec<Rung>,
    pub parts: Vec<PartKind>,
    /// The number of weights.
    weights: usize,
}

pub(super) struct Rung {
    pub tag: String,
    pub path: PathBuf,
    pub file_bytes: u64,
    pub sizes: ModelSizes,
    /// The tensors of each part.
    pub parts: Vec<Tensors>,
}

impl Files {
    pub fn open(dir: &Path) -> Result<Self> {
        let mut rungs = Vec::new();
        for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
            if let Some(name) = entry?.file_name().to_str().filter(|name| is_model_name(name)) {
                rungs.push(Rung::open(dir, name).with_context(|| format!("cannot use {name} as a rung"))?);
            }
        }
        ensure!((2..=3).contains(&rungs.len()), "{} must have 2 or 3 GGUF files, not {}", dir.display(), rungs.len());
        rungs.sort_by_key(|rung| rung.file_bytes);
        let (parts, tensors): (Vec<_>, Vec<_>) = part_kinds(rungs[0].sizes.spec()).into_iter().unzip();
        ensure!(rungs.iter().all(|rung| rung.parts.len() == parts.len()), "the files are not of one model");
        let weights = tensors.iter().flatten().map(|tensor| tensor.shape.iter().product::<usize>()).sum();
        Ok(Self { rungs, parts, weights })
    }

    /// The index of the rung that a precision stands for.
    pub fn rung_at(&self, precision: Precision) -> usize {
        (precision as usize).min(self.rungs.len() - 1)
    }

    /// The mix that takes every part from one rung.
    pub fn only(&self, rung: usize) -> Mix {
        vec![rung; self.parts.len()]
    }

    /// The total size of the tensors of the given `(part, rung)` pairs.
    pub fn range_bytes(&self, ranges: impl IntoIterator<Item = (usize, usize)>) -> u64 {
        ranges.into_iter().map(|(part, rung)| self.rungs[rung].parts[part].data_bytes()).sum()
    }

    pub fn bytes(&self, mix: &[usize]) -> u64 {
        self.range_bytes(mix.iter().copied().enumerate())
    }

    pub fn bits_per_weight(&self, mix: &[usize]) -> f64 {
        8.0 * self.bytes(mix) as f64 / self.weights as f64
    }

    /// Counts a mix's parts by rung, for example `trunk 26 Q8_0; experts 700 Q2_K, 68 Q4_K_M`.
    pub fn describe(&self, mix: &[usize]) -> String {
        let counts_of = |is_expert: bool| {
            let chosen =
                self.parts.iter().zip(mix).filter(|(kind, _)| matches!(kind, PartKind::Expert(_)) == is_expert);
            let counts = self.rungs.iter().enumerate().filter_map(|(index, rung)| {
                let count = chosen.clone().filter(|(_, at)| **at == index).count();
                (count > 0).then(|| format!("{count} {}", rung.tag))
            });
            counts.collect::<Vec<_>>().join(", ")
        };
        format!("trunk {}; experts {}", counts_of(false), counts_of(true))
    }
}

impl Rung {
    fn open(dir: &Path, name: &str) -> Result<Self> {
        ensure!(shard_names(name).len() == 1, "this benchmark takes no split files");
        let path = dir.join(name);
        let tag = Quantization::tag_of(name).context("its name has no type such as Q4_K_M")?;
        let folder = ModelFolder::open(&path)?;
        let sizes = ModelSizes::of_folder(&folder);
        let trunk = folder.trunk(Exact)?;
        ensure!(!sizes.is_dense(), "this benchmark moves experts, and the model has none");
        let parts = part_kinds(folder.spec()).into_iter().map(|(kind, tensors)| match kind {
            PartKind::Trunk { .. } => Ok(trunk.select(tensors.iter().map(|tensor| tensor.name.as_str()))),
            PartKind::Expert(id) => folder.expert(id, Exact),
        });
        let parts = parts.collect::<Result<_, _>>()?;
        Ok(Self { tag: tag.into(), file_bytes: path.metadata()?.len(), path, sizes, parts })
    }

    /// The memory that one node needs to serve this file.
    pub fn memory_bytes(&self, kv_tokens: usize) -> u64 {
        self.sizes.fixed_bytes(kv_tokens, Precision::Exact) + self.sizes.experts_bytes(Precision::Exact)
    }
}
