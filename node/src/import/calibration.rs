//! Measures a model's experts and wire precisions on the built-in text, holding one expert at a time.

use std::sync::Arc;

use coel_base::memory::{MemoryLedger, MemoryUse};
use coel_model::text::tokenizer::TokenizerError;
use coel_model::tools::popularity::{CALIBRATION_NAME, CALIBRATION_TEXT};
use coel_model::tools::survey::{self, Calibration, Survey, SurveySource};
use coel_os::process::trim_heap;
use coel_placement::budget::ModelSizes;
use coel_placement::ids::to_store;
use coel_store::{BlobEntry, Blobs, Loss, Manifest, Model, ModelDetails, ModelId, PartEntry, Slices};
use coel_transfer::exact::{sealed_tensors, verify_table};
use coel_weights::error::LoadError;
use coel_weights::layout::ExpertId;
use coel_weights::layout::tables::table_layer;
use coel_weights::memory::{Buffer, WeightBytes};
use coel_weights::parts::PartKind;
use coel_weights::slices::{PartBlobs, Precision};
use coel_weights::tensors::Tensors;

use super::workspace::{WorkError, Workspace};
use super::{Registration, reuse};
use crate::catalog::progress::{Phase, Unit};
use crate::catalog::registry::ModelMeta;

pub(super) const STEP: &Phase = &Phase::counting("calibrating", Unit::Layers);
// The planner and the calibration must use the same reference error, since the planner scales losses relative to it.
const _: () = assert!(survey::noise::REFERENCE_ERROR == coel_store::REFERENCE_ERROR);

/// All-zero popularity counts for an uncalibrated model. Their shape still gives the number of experts in each layer.
pub(super) fn unmeasured(meta: &ModelMeta) -> Vec<Vec<u32>> {
    let spec = meta.spec();
    (0..spec.num_hidden_layers())
        .map(|layer| vec![0; if spec.is_sparse(layer) { spec.num_experts() } else { 0 }])
        .collect()
}

/// The parts of a model that a calibration needs. It does not keep the tokenizer in memory.
pub(super) struct Input {
    id: ModelId,
    manifest: Arc<Manifest>,
    sizes: Arc<ModelSizes>,
    /// Empty for a dense model, which is not run.
    tokens: Vec<u32>,
}

impl Input {
    /// This may build the tokenizer's tables, which requests wait for, so it must not run at a low priority.
    pub fn of(meta: &ModelMeta) -> Result<Self, TokenizerError> {
        let is_dense = meta.sizes.is_dense();
        let tokens = if is_dense { Vec::new() } else { meta.text.tokenizer.encode(CALIBRATION_TEXT, true)? };
        Ok(Self { id: meta.id, manifest: meta.manifest.clone(), sizes: meta.sizes.clone(), tokens })
    }

    /// An estimate of the memory that [`calibrate`] allocates.
    pub fn memory_bytes(&self) -> u64 {
        crate::catalog::calibration::memory_bytes(&self.sizes, self.tokens.len())
    }
}

/// Calibrates the model, and returns the measured fields of its registration.
pub(super) fn calibrate(
    workspace: &mut dyn Workspace,
    input: &Input,
    ledger: &MemoryLedger,
    threads: usize,
) -> Result<Registration, WorkError> {
    reuse::kept_or(input.id, || {
        let _charge = (!input.sizes.is_dense()).then(|| ledger.charge(MemoryUse::Calibration, input.memory_bytes()));
        let Calibration { survey: found, wire, lossy, gate_energy, .. } = measure(workspace, input, threads)?;
        let (popularity, sensitivity) = measurements(&found);
        let mut details = ModelDetails::default();
        if !input.sizes.is_dense() {
            details.wire_kl = wire.to_map();
            details.wire_kl.extend(lossy.to_map());
        }
        details.gate_energy = finite_or_zero(&gate_energy);
        Ok((Model { popularity, sensitivity, popularity_text: CALIBRATION_NAME.into(), ..Model::default() }, details))
    })
}

fn measure(workspace: &mut dyn Workspace, input: &Input, threads: usize) -> Result<Calibration, WorkError> {
    let mut experts = Experts { workspace, manifest: &input.manifest, present: None };
    let mut trunk = Vec::new();
    // Calibration does not run a dense model, so its trunk is not needed.
    let parts = input.manifest.trunk.iter().filter(|_| !input.sizes.is_dense());
    for part in parts.clone() {
        // Reports that no layer is done yet. The result is ignored, because `pause` below returns a cancellation.
        experts.go_on(0, input.sizes.spec().num_hidden_layers());
        let kind = PartKind::Trunk { name: part.name.clone() };
        let exact = &part.slices.exact;
        experts.workspace.pause()?;
        experts.workspace.obtain(&kind, exact)?;
        let blobs = experts.workspace.blobs();
        verify(blobs, part)?;
        trunk.push(sealed_tensors(blobs, exact, &kind.to_string()).map_err(|error| WorkError::Map(Box::new(error)))?);
    }
    let trunk = Tensors::merge(trunk).map_err(|error| WorkError::Load(Box::new(error)))?;
    let measured = Calibration::measure(input.sizes.spec().clone(), &trunk, &input.tokens, threads, &mut experts);
    experts.workspace.pause()?;
    // Verify the trunk again, because its files may have changed during a pause.
    for part in parts {
        verify(experts.workspace.blobs(), part)?;
    }
    measured.map_err(|error| WorkError::Survey(Box::new(error)))
}

/// Verifies a trunk part. An n-gram table can be 100 GB, and calibration reads only a few of its rows. Those are
/// verified as they are read, so the table is rehashed only if its file has changed.
fn verify(blobs: &Blobs, PartEntry { name, slices }: &PartEntry) -> Result<(), WorkError> {
    let verified = match table_layer(name) {
        Some(_) => verify_table(blobs, &slices.exact),
        None => blobs.verify(&slices.exact),
    };
    verified.map_err(|error| WorkError::of_part(&PartKind::Trunk { name: name.clone() }, error))
}

struct Experts<'a> {
    workspace: &'a mut dyn Workspace,
    manifest: &'a Manifest,
    /// The exact weights of the expert that is being measured.
    present: Option<(ExpertId, Tensors)>,
}

impl Experts<'_> {
    fn read(&self, entry: &BlobEntry) -> Result<WeightBytes, WorkError> {
        let read = self.workspace.blobs().read_verified_into(entry, Buffer::new);
        Ok(WeightBytes::from(read?))
    }

    /// An expert's exact weights. They stay in memory until another expert's are read.
    fn exact(&mut self, id: ExpertId, entry: &BlobEntry) -> Result<Tensors, LoadError> {
        if let Some((_, tensors)) = self.present.as_ref().filter(|(present, _)| *present == id) {
            return Ok(tensors.clone());
        }
        // Free the previous expert before reading this one.
        self.present = None;
        let file = format!("expert {id}");
        let failed = |why: WorkError| LoadError::Io { file: file.clone(), source: std::io::Error::other(why) };
        self.workspace.pause().map_err(failed)?;
        let loan = self.workspace.obtain(&PartKind::Expert(id), entry).map_err(failed)?;
        if loan.is_some() {
            // Return the download's freed buffers to the system, or they would stay in per-thread arenas.
            trim_heap();
        }
        let tensors = Tensors::parse(self.read(entry).map_err(failed)?, &file)?;
        self.present = Some((id, tensors.clone()));
        Ok(tensors)
    }

    /// The slices that `precision` needs. `None` if they cannot be read from this disk.
    fn stored(&self, slices: &Slices, precision: Precision) -> Option<PartBlobs> {
        let main = self.read(slices.base.as_ref()?).ok()?;
        let refine = match &slices.refine {
            Some(entry) if precision == Precision::Q8 => Some(self.read(entry).ok()?),
            _ => None,
        };
        Some(PartBlobs { main, refine })
    }
}

impl SurveySource for Experts<'_> {
    fn expert(&mut self, id: ExpertId, precision: Precision) -> Result<Option<Tensors>, LoadError> {
        let Some(slices) = self.manifest.experts.get(&to_store(id)) else { return Ok(None) };
        match precision {
            Precision::Exact => self.exact(id, &slices.exact).map(Some),
            _ if slices.base.is_none() => Ok(None),
            _ => match self.stored(slices, precision) {
                Some(blobs) => Tensors::parse_part(blobs, &format!("{precision} of {id}")).map(Some),
                None => self.exact(id, &slices.exact)?.sliced(precision).map(Some),
            },
        }
    }

    fn go_on(&mut self, done: usize, total: usize) -> bool {
        trim_heap();
        self.workspace.report(STEP, done as u64, total as u64);
        self.workspace.pause().is_ok()
    }

    fn pause(&mut self) {
        // Ignore a cancellation here. It is detected again before the next expert is read.
        let _ = self.workspace.pause();
    }

    fn is_foreground(&self) -> bool {
        self.workspace.is_urgent()
    }
}

/// The routed row counts and losses of a calibration, both `[layers][experts]`, in the log's format.
pub fn measurements(found: &Survey) -> (Vec<Vec<u32>>, Vec<Vec<Loss>>) {
    (counts(found), losses(found))
}

fn counts(found: &Survey) -> Vec<Vec<u32>> {
    found.counts.iter().map(|layer| layer.iter().map(|&rows| saturate(rows)).collect()).collect()
}

fn losses(found: &Survey) -> Vec<Vec<Loss>> {
    found.losses.iter().map(|layer| layer.iter().copied().map(loss).collect()).collect()
}

fn loss(measured: Option<survey::Loss>) -> Loss {
    // The planner uses the layer's mean for an unmeasured expert.
    measured.map_or(Loss::default(), |loss| Loss { q4: loss.q4, q8: loss.q8 })
}

/// Zeroes values that overflowed, which must not fail the import.
fn finite_or_zero(energy: &[Vec<f32>]) -> Vec<Vec<f32>> {
    let finite = |&energy: &f32| if energy.is_finite() { energy } else { 0.0 };
    energy.iter().map(|layer| layer.iter().map(finite).collect()).collect()
}

fn saturate(rows: u64) -> u32 {
    u32::try_from(rows).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::time::Instant;

    use super::*;

    /// Whether preparing the calibration of the checkpoint in `folder` builds its tokenizer's tables.
    fn builds_tables(folder: &str) -> bool {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
        let names = ["config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];
        let files = BTreeMap::from(names.map(|name| (name.to_owned(), std::fs::read(folder.join(name)).unwrap())));
        let manifest = Manifest {
            format: coel_store::MANIFEST_FORMAT,
            architecture: String::new(),
            files: Vec::new(),
            trunk: Vec::new(),
            experts: BTreeMap::new(),
        };
        let meta = ModelMeta::build(ModelId([1; 32]), manifest, 0, &files, None).unwrap();
        Input::of(&meta).unwrap();
        meta.text.tokenizer.idle_since(Instant::now()).is_some()
    }

    #[test]
    fn only_a_model_with_experts_builds_its_tokenizer_for_a_calibration() {
        assert!(builds_tables("../model/fixture"));
        assert!(!builds_tables("../model/tests/vision/qwen3-vl"));
    }

    #[test]
    fn gate_energy_that_overflowed_is_registered_as_zero() {
        assert_eq!(finite_or_zero(&[vec![f32::NAN, 0.5], vec![f32::INFINITY, 2.0]]), [[0.0, 0.5], [0.0, 2.0]]);
    }
}
