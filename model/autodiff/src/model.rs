//! The crate's interface. It checks every argument, since a stage gets them from a peer, and picks the backend.

use std::{
    collections::BTreeMap,
    ops::Range,
    panic::{self, AssertUnwindSafe},
    sync::Arc,
    thread,
};

use burn::backend::flex::{Flex, FlexDevice};
use coel_adapters::{LayerAdapter, check_shapes};
use coel_autodiff_cpu::Threads;
use coel_burn::{array::Array, layer::embed, platform::Plain};
use coel_kernels::fault::DeviceFault;
use coel_weights::{config::ModelSpec, layout};

use crate::{
    Batch, Error, Forward, Keep, Label, Loss, Part, Source, Tape, Target,
    batch::Layout,
    error::require,
    lookups::{check_token, input_width},
    passes::{Passes, Runner},
    primitives::{Fused, download},
    source::borrow,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    /// At most one thread for each core is used; 0 uses all cores.
    Cpu {
        threads: usize,
    },
    Cuda(usize),
}

impl Device {
    /// The number of threads that compute on the host.
    pub(crate) fn threads(self) -> usize {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        match self {
            Self::Cpu { threads: threads @ 1.. } => threads.min(cores),
            _ => cores,
        }
    }
}

/// A frozen model on one device. It can run any layer, the embedding and the head, provided that its [`Source`] has
/// them.
///
/// Activations are `[rows, residual_width]`, row-major. An adapter is a map from layers to their updates. It may lack
/// any layer or update, so an empty map is the base model. On the CPU, results do not depend on the number of threads,
/// on what is [kept](Keep), or on how the layers are divided into ranges.
pub struct Model {
    spec: ModelSpec,
    source: Source,
    passes: Box<dyn Passes>,
}

impl Model {
    /// Opens the device. Nothing is loaded.
    pub fn open(spec: &ModelSpec, device: Device, source: Source) -> Result<Self, Error> {
        require(can_train(spec), || {
            "cannot train a model with per-layer embeddings or shared keys and values, such as Gemma 4 E2B".to_owned()
        })?;
        let threads =
            Threads::new(device.threads()).map_err(|error| Error::Device(format!("cannot start threads: {error}")))?;
        let threads = Arc::new(threads);
        let passes: Box<dyn Passes> = match device {
            Device::Cpu { .. } => Box::new(Runner::new(spec, Fused::new(threads.clone()), threads)),
            #[cfg(not(feature = "gpu"))]
            Device::Cuda(index) => {
                let why = coel_gpu::hardware::CPU_ONLY;
                return Err(Error::Device(format!("cannot train on CUDA device {index}: {why}")));
            }
            #[cfg(feature = "gpu")]
            Device::Cuda(index) => {
                use coel_burn::cuda::Gpu;
                use coel_gpu::cuda;

                cuda::probe(index)
                    .map_err(|why| Error::Device(format!("cannot train on CUDA device {index}: {why}")))?;
                let gpu = guarded(|| Ok(cuda::with_kernel_cache(index, || Gpu::open(index))))?;
                Box::new(Runner::new(spec, crate::primitives::Generic(Arc::new(gpu)), threads))
            }
        };
        Ok(Self::with(spec, source, passes))
    }

    pub(crate) fn with(spec: &ModelSpec, source: Source, passes: Box<dyn Passes>) -> Self {
        Self { spec: spec.clone(), source, passes }
    }

    /// The first layer's input for `tokens`.
    pub fn embed(&mut self, tokens: &[u32]) -> Result<Vec<f32>, Error> {
        tokens.iter().try_for_each(|token| check_token(&self.spec, *token))?;
        let vocab = self.spec.vocab_size();
        let width = self.spec.hidden_size();
        borrow(&mut self.source, Part::Embedding, |tensors| {
            let table = tensors.weight(layout::EMBED, [vocab, width])?;
            let mut rows = vec![0.0; tokens.len() * width];
            tokens.iter().zip(rows.chunks_mut(width)).for_each(|(token, row)| table.widen_row(*token as usize, row));
            if rows.is_empty() {
                return Ok(rows);
            }
            let rows = Array::<Flex>::new(rows, [tokens.len(), width], &FlexDevice);
            Ok(download(&Plain(FlexDevice), embed(&self.spec, rows)))
        })
    }

    /// Computes `layers` for the rows of `batch`.
    ///
    /// In `input`, the rows are followed by the result of [`look_up`](crate::look_up) for each of the layers, which is
    /// empty in most families.
    pub fn forward(
        &mut self,
        layers: Range<usize>,
        batch: &Batch,
        input: Vec<f32>,
        adapter: &BTreeMap<usize, LayerAdapter>,
        keep: Keep,
    ) -> Result<Forward, Error> {
        self.check_layers(&layers, adapter)?;
        check_size("input", &input, batch.rows(), input_width(&self.spec, layers.clone()))?;
        let layout = Arc::new(Layout::new(batch)?);
        guarded(|| self.passes.forward(&mut self.source, layers, layout, input, adapter, keep))
    }

    /// Backpropagates `output_gradient` through `tape`. Adds the adapter's gradients to `gradients`, and returns the
    /// input gradient.
    ///
    /// `adapter` must be that of the forward pass. Updates that `gradients` lacks are created. The input's gradient is
    /// empty if the range starts the model, since the embedding is frozen. After an error, `gradients` may hold the
    /// sums of some layers.
    pub fn backward(
        &mut self,
        tape: Tape,
        output_gradient: Vec<f32>,
        adapter: &BTreeMap<usize, LayerAdapter>,
        gradients: &mut BTreeMap<usize, LayerAdapter>,
    ) -> Result<Vec<f32>, Error> {
        self.check_layers(&tape.layers, adapter)?;
        self.check_rows("gradient", &output_gradient, tape.layout.positions.len())?;
        // Give every update a sum of its own shape to accumulate into.
        for (layer, updates) in adapter.range(tape.layers.clone()) {
            let sums = gradients.entry(*layer).or_default();
            for (target, lora) in updates.pairs() {
                let Some(sum) = sums.get(target) else {
                    sums.insert(target, lora.zeros_like());
                    continue;
                };
                let fits = (sum.rank(), sum.shape()) == (lora.rank(), lora.shape());
                require(fits, || {
                    format!("the gradient of {target} in layer {layer} does not have the adapter's shape")
                })?;
            }
        }
        guarded(|| self.passes.backward(&mut self.source, tape, output_gradient, adapter, gradients))
    }

    /// The loss of each target, given the last layer's output. Several targets may name one row.
    pub fn loss(&mut self, hidden: &[f32], targets: &[Target<'_>], gradient: bool) -> Result<Loss, Error> {
        let rows = hidden.len() / self.width();
        self.check_rows("output", hidden, rows)?;
        for target in targets {
            require(target.row < rows, || format!("a target names row {}, but there are {rows} rows", target.row))?;
            match target.label {
                Label::Token(token) => check_token(&self.spec, token)?,
                Label::Hidden(row) => self.check_rows("label", row, 1)?,
            }
        }
        guarded(|| self.passes.loss(&mut self.source, hidden, targets, gradient))
    }

    fn width(&self) -> usize {
        self.spec.residual_width()
    }

    fn check_rows(&self, what: &str, values: &[f32], rows: usize) -> Result<(), Error> {
        check_size(what, values, rows, self.width())
    }

    /// Checks that the model has `layers`, and that the adapter's updates for them have the right shapes.
    fn check_layers(&self, layers: &Range<usize>, adapter: &BTreeMap<usize, LayerAdapter>) -> Result<(), Error> {
        let count = self.spec.layers().len();
        require(layers.start <= layers.end && layers.end <= count, || {
            format!("the model has layers 0..{count}, not {layers:?}")
        })?;
        require(layers.is_empty() || self.spec.can_cut_before(layers.start), || {
            format!("a stage cannot start at layer {}, which reuses an earlier layer's indexer", layers.start)
        })?;
        for (&layer, updates) in adapter.range(layers.clone()) {
            check_shapes(updates, &self.spec, layer).map_err(|error| Error::Invalid(error.to_string()))?;
        }
        Ok(())
    }
}

/// Whether all layers can be differentiated one at a time, from the residual stream alone.
pub(crate) fn can_train(spec: &ModelSpec) -> bool {
    spec.layers().iter().all(|layer| layer.per_layer.is_none() && layer.kv_from().is_none())
}

fn check_size(what: &str, values: &[f32], rows: usize, width: usize) -> Result<(), Error> {
    let found = values.len();
    require(rows.checked_mul(width) == Some(found), || {
        format!("the {what} has {found} values, not {rows} rows of {width}")
    })
}

/// Turns a device's fault, which unwinds, into an error.
fn guarded<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    panic::catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|payload| match payload.downcast::<DeviceFault>() {
        Ok(fault) => Err(Error::Device(match *fault {
            DeviceFault::Full { bytes } => format!(
                "the GPU is out of memory ({} MiB more needed); stop other programs that use it, or train with --device cpu",
                bytes.div_ceil(1 << 20)
            ),
            fault => fault.to_string(),
        })),
        Err(payload) => panic::resume_unwind(payload),
    })
}
