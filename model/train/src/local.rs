//! A model folder on this machine as a pipeline of one stage.

use std::{
    path::Path,
    sync::{Arc, atomic::AtomicBool},
};

use coel_autodiff::{Device, Memory, Part, lent_bytes};
use coel_model::{system, text::model::TextModel};
use coel_weights::{config::ModelSpec, folder::ModelFolder, slices::Precision, tensors::Tensors};

use crate::{Base, Error, Pipeline, Run, Worker, error::mebibytes, pipeline::ROWS_PREFERRED};

/// Margin for thread stacks, code that is not paged in yet, and allocator overhead, which the estimates omit.
const RESERVE_BYTES: u64 = 32 << 20;
/// Added to the amount in a refusal, because the process's resident size differs from run to run.
const VARIATION_BYTES: u64 = 4 << 20;
/// Bytes of each trunk tensor that identify a model's weights.
const SAMPLE_BYTES: usize = 256;

/// A checkpoint or a folder of slices. Its weights are mapped, and only one layer of them is resident at a time.
pub struct LocalModel {
    pub spec: ModelSpec,
    pub text: TextModel,
    /// Changes with the configuration, the tokenizer, the precision or the weights, but not with the path.
    pub id: String,
    tensors: Tensors,
}

impl LocalModel {
    /// `precision` defaults to the highest that the folder has.
    pub fn open(dir: &Path, precision: Option<Precision>) -> Result<Self, Error> {
        let folder = ModelFolder::open(dir)?;
        let precision = match (&folder, precision) {
            (ModelFolder::Checkpoint(_), None | Some(Precision::Exact)) => Precision::Exact,
            (ModelFolder::Checkpoint(_), Some(precision)) => {
                return Err(Error::Invalid(format!(
                    "--precision {precision} needs a folder of slices; make one with `coel model slice`"
                )));
            }
            (ModelFolder::Sliced(_), precision) => precision.unwrap_or(Precision::Q8),
        };
        let spec = folder.spec().clone();
        let trunk = folder.trunk(precision)?;
        folder.verify(precision, precision)?;
        let mut id = blake3::Hasher::new();
        id.update(precision.name().as_bytes());
        let files = folder.read_files()?;
        for (_, contents) in &files {
            id.update(contents);
        }
        for (_, view) in trunk.iter() {
            id.update(&view.bytes.as_slice()[..view.bytes.len().min(SAMPLE_BYTES)]);
        }
        let mut parts = vec![trunk];
        for expert in spec.experts() {
            parts.push(folder.expert(expert, precision)?);
        }
        let tensors = Tensors::merge(parts)?;
        tensors.release();
        let text = TextModel::load(&spec, &files.into_iter().collect())?;
        Ok(Self { spec, text, id: id.finalize().to_string(), tensors })
    }

    /// `memory` bounds the whole process, including its current resident memory. It defaults to half of the machine's
    /// RAM.
    pub fn pipeline(
        &self,
        run: &Run,
        device: Device,
        memory: Option<u64>,
        stop: Arc<AtomicBool>,
    ) -> Result<Pipeline, Error> {
        self.pipeline_beside(system::resident_bytes(), run, device, memory, stop)
    }

    /// [`Self::pipeline`] in a process that already holds `resident_bytes`.
    pub(crate) fn pipeline_beside(
        &self,
        resident_bytes: u64,
        run: &Run,
        device: Device,
        memory: Option<u64>,
        stop: Arc<AtomicBool>,
    ) -> Result<Pipeline, Error> {
        let spec = &self.spec;
        let layers = 0..self.spec.layers().len();
        let bytes = |part: Part| self.tensors.select(part.tensors(spec).iter().map(String::as_str)).data_bytes();
        let layer_bytes = layers.clone().map(|layer| lent_bytes(spec, bytes(Part::Layer(layer))));
        let largest_part = layer_bytes.fold(bytes(Part::Head), u64::max);
        let estimate = Memory::estimate(spec, device, ROWS_PREFERRED, 1, 1);
        let fixed = resident_bytes + RESERVE_BYTES + largest_part + estimate.head + run.scratch_bytes();
        let memory = memory.unwrap_or_else(|| system::memory_bytes() / 2);
        let enough = (fixed + VARIATION_BYTES).saturating_add(run.worker_bytes_max(device));
        let Some(left) = memory.checked_sub(fixed) else {
            return Err(Error::Invalid(format!(
                "not enough memory to train this model in {}; raise --memory to {}",
                mebibytes(memory),
                mebibytes(enough)
            )));
        };
        let mut worker = Worker::new(spec, layers, coel_autodiff::source(spec, self.tensors.clone()), device, left)?;
        worker.sufficient_bytes = Some(enough);
        let base = Base::new(spec.clone(), self.text.clone(), self.tensors.clone())?;
        let mut pipeline = Pipeline::new(base, vec![Box::new(worker)], device, stop)?;
        pipeline.sufficient_bytes = Some(enough);
        Ok(pipeline)
    }

    #[cfg(test)]
    pub(crate) fn tensors(&self) -> &Tensors {
        &self.tensors
    }
}
