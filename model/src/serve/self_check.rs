//! Checks a GPU against the CPU on the weights that it loads, before it may serve them.
//!
//! A trunk and each format of experts get a [`Verdict`], from [trials](trial) or from the cache. Kernels that fail are
//! tried again without their optional instructions. Only the check of a trunk turns f16 attention on or off, so the
//! kernel class never changes while rows are cached.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Instant,
};

use coel_kernels::{DynKernels, Gated, fault::DeviceFault, kv::KvPrecision, variant::Variant};
use coel_weights::{
    config::{Mixer, ModelSpec},
    slices::{Weight, is_on_disk},
    tensors::Tensors,
};

use self::verdicts::{Store, Verdict};
use super::{
    device_name::{Device, DeviceError},
    drivers::open_kernels,
    error::EngineError,
    setup::ExecutorKind,
    watchdog::panic_message,
};
use crate::nn::{
    forward::trial::{self, Both, Comparison, Findings},
    trunk::Trunk,
};

mod copies;
pub mod verdicts;

/// The bytes of each tensor that tell models of one shape apart.
const SAMPLE_BYTES: usize = 256;

/// Runs the trial with the given index. `None` after the last one.
type Trials<'a> = dyn Fn(Both<'_>, usize) -> Option<Findings> + 'a;

/// Lists the variants to try after one has failed.
type Fallbacks = fn(Variant) -> Vec<Variant>;

/// The self-check of one set of kernels on one model.
pub(crate) struct SelfCheck {
    device: Device,
    executor: ExecutorKind,
    threads: usize,
    /// The model's name in verdicts.
    model: String,
    /// Hashes of the model's configuration, and of its latest trunk.
    identity: [blake3::Hash; 2],
    /// The formats of the experts that have passed.
    experts: BTreeSet<String>,
    /// The instructions that the kernels go without, and why.
    simpler: Option<String>,
    has_invalid_weights: bool,
}

fn variant(kernels: &mut dyn DynKernels) -> Variant {
    kernels.routing().map(|routing| routing.variant()).unwrap_or_default()
}

fn set_variant(kernels: &mut dyn DynKernels, variant: Variant) {
    if let Some(routing) = kernels.routing() {
        routing.set_variant(variant);
    }
}

/// Moves attention to tensor cores if they suit any layer of the model, so that all its stages have one class.
fn offer_f16_attention(kernels: &mut dyn DynKernels, spec: &ModelSpec, kv: KvPrecision) {
    let Some(routing) = kernels.routing() else { return };
    for layer in spec.layers() {
        if let Mixer::Attention(attention) = &layer.mixer {
            routing.offer_f16_attention(attention.head_dim, kv);
        }
    }
}

/// Says which instructions `kernels` go without, if any.
fn lacking(kernels: &mut dyn DynKernels, why: &str) -> Option<String> {
    let routing = kernels.routing()?;
    Some(format!("without {}, because {why}", routing.variant().lacks(routing.offered_variant())?))
}

/// The types and shapes of an expert's tensors.
fn expert_format(tensors: &Tensors) -> String {
    tensors.iter().map(|(name, _)| trial::stored_form(tensors, name)).collect()
}

impl SelfCheck {
    /// The CPU computes with `threads` threads.
    pub(crate) fn new(device: Device, executor: ExecutorKind, threads: usize, spec: &ModelSpec) -> Self {
        let model = format!("{:?} with {} layers", spec.family(), spec.layers().len());
        let identity = [blake3::hash(format!("{executor} {spec:?}").as_bytes()); 2];
        Self {
            device,
            executor,
            threads,
            model,
            identity,
            experts: BTreeSet::new(),
            simpler: None,
            has_invalid_weights: false,
        }
    }

    pub(crate) fn named(self, model: String) -> Self {
        Self { model, ..self }
    }

    pub(crate) fn simpler(&self) -> Option<String> {
        self.simpler.clone()
    }

    /// Whether the CPU, too, has computed non-finite values.
    pub(crate) fn has_invalid_weights(&self) -> bool {
        self.has_invalid_weights
    }

    /// Checks each kind of layer in `trunk`, which `kernels` loaded from `tensors`. Calls `progress` before each.
    pub(crate) fn trunk(
        &mut self,
        kernels: &mut dyn DynKernels,
        trunk: &Trunk,
        tensors: &Tensors,
        kv: KvPrecision,
        progress: &dyn Fn(),
    ) -> Result<(), EngineError> {
        self.identify(tensors);
        offer_f16_attention(kernels, &trunk.spec, kv);
        let layers = trial::representatives(&trunk.spec, trunk.range(), tensors);
        self.decide(kernels, kv.name(), tensors, Variant::simpler_in_any_class, &|both, index| {
            progress();
            if let Some(layer) = layers.get(index) {
                return Some(trial::layer(both, trunk, tensors, *layer, kv));
            }
            // Two more trials follow those of the layers.
            match index - layers.len() {
                0 => Some(trial::adapter(both, trunk.spec.hidden_size())),
                1 => Some(trial::sums(both)),
                _ => None,
            }
        })
    }

    /// Whether an expert of the format of `tensors` has passed.
    pub(crate) fn knows_expert(&self, tensors: &Tensors) -> bool {
        self.experts.contains(&expert_format(tensors))
    }

    /// Checks the expert whose `weights` come from `tensors`. The verdict holds for all experts of its format.
    pub(crate) fn expert(
        &mut self,
        kernels: &mut dyn DynKernels,
        weights: &Gated<Weight>,
        tensors: &Tensors,
    ) -> Result<(), EngineError> {
        let format = expert_format(tensors);
        let was_invalid = self.has_invalid_weights;
        self.decide(kernels, &format, tensors, Variant::simpler, &|both, index| {
            (index == 0).then(|| trial::expert(both, weights))
        })?;
        // An invalid expert proves nothing, so the next one is checked too.
        let is_newly_invalid = !was_invalid && self.has_invalid_weights;
        if !is_newly_invalid {
            self.experts.insert(format);
        }
        Ok(())
    }

    /// Ties later verdicts to the weights in `tensors`.
    fn identify(&mut self, tensors: &Tensors) {
        let mut hasher = blake3::Hasher::new();
        for (name, view) in tensors.iter().filter(|(name, _)| !is_on_disk(name)) {
            hasher.update(name.as_bytes()).update(trial::stored_form(tensors, name).as_bytes());
            hasher.update(&view.bytes.as_slice()[..view.bytes.len().min(SAMPLE_BYTES)]);
        }
        self.identity[1] = hasher.finalize();
    }

    fn key(&self, part: &str, variant: Variant) -> blake3::Hash {
        blake3::hash(format!("{:?} {part} {variant:?}", self.identity).as_bytes())
    }

    /// Finds the verdict on `part` of the model, and switches `kernels` to the variant that passed.
    fn decide(
        &mut self,
        kernels: &mut dyn DynKernels,
        part: &str,
        tensors: &Tensors,
        fallbacks: Fallbacks,
        trials: &Trials<'_>,
    ) -> Result<(), EngineError> {
        let device = self.device;
        let store = Store::of(self.device);
        let key = self.key(part, variant(kernels));
        let (verdict, note) = match store.get(key).filter(|verdict| verdict.is_final) {
            Some(verdict) => (verdict, "; this verdict is cached until `coel restart` or `coel bench --report` runs"),
            None => {
                let started = Instant::now();
                let verdict = self.judge(kernels, fallbacks, trials)?;
                // A file that was truncated meanwhile says nothing about the device.
                tensors.intact()?;
                tracing::debug!(%device, took = ?started.elapsed(), ?verdict, "ran the self-check");
                store.put(key, &verdict);
                (verdict, "")
            }
        };
        set_variant(kernels, verdict.variant);
        if !verdict.is_usable {
            return Err(DeviceError::Missing { device, missing: verdict.text + note }.into());
        }
        self.has_invalid_weights |= verdict.has_invalid_weights;
        if !verdict.text.is_empty() && self.simpler.as_ref() != Some(&verdict.text) {
            tracing::warn!("{device} runs {} {}", self.model, verdict.text);
            self.simpler = Some(verdict.text);
        }
        Ok(())
    }

    /// Runs the trials on the current variant of `kernels`, and then on simpler ones until one passes.
    fn judge(
        &self,
        kernels: &mut dyn DynKernels,
        fallbacks: Fallbacks,
        trials: &Trials<'_>,
    ) -> Result<Verdict, EngineError> {
        let mut cpu = open_kernels(Device::Cpu, self.executor, self.threads)
            .map_err(|error| EngineError::Start(error.to_string()))?;
        let usual = variant(kernels);
        let text = self.simpler().or_else(|| lacking(kernels, "a test matmul failed")).unwrap_or_default();
        let model = self.model.clone();
        let comparisons = Vec::new();
        let mut verdict = Verdict {
            model,
            is_usable: true,
            text,
            variant: usual,
            is_final: true,
            has_invalid_weights: false,
            comparisons,
        };
        let Some(failure) = attempt([kernels, &mut *cpu], trials, &mut verdict)? else { return Ok(verdict) };
        for simpler in fallbacks(usual) {
            // The first wait may still report the failed work. On a lost device, every wait fails.
            let is_lost = (0..2).all(|_| catch_unwind(AssertUnwindSafe(|| kernels.wait())).is_err());
            if is_lost {
                break;
            }
            set_variant(kernels, simpler);
            let text = lacking(kernels, &failure).unwrap_or_default();
            let mut retried = Verdict { text, variant: simpler, ..verdict.clone() };
            // Of the first attempt, keep only the comparisons that explain its failure.
            retried.comparisons.retain(|comparison| !comparison.passed());
            let outcome = attempt([kernels, &mut *cpu], trials, &mut retried);
            set_variant(kernels, usual);
            if outcome?.is_none() {
                return Ok(retried);
            }
            verdict.is_final &= retried.is_final;
        }
        Ok(Verdict { is_usable: false, text: format!("the self-check failed: {failure}"), ..verdict })
    }
}

/// Runs `trials` until one fails, adds their comparisons to `verdict`, and returns the failure.
fn attempt(
    [kernels, cpu]: Both<'_>,
    trials: &Trials<'_>,
    verdict: &mut Verdict,
) -> Result<Option<String>, DeviceFault> {
    let run = || {
        let mut index = 0;
        while let Some(findings) = trials([&mut *kernels, &mut *cpu], index) {
            if let Some(routing) = kernels.routing() {
                routing.release_memory();
            }
            let Findings { comparisons, is_complete, has_invalid_weights } = findings;
            let failure = comparisons.iter().find_map(Comparison::failure);
            if !is_complete && failure.is_none() {
                tracing::warn!(
                    "part of the self-check is skipped, because the CPU cannot compute with the weights either"
                );
                verdict.is_final = false;
                verdict.has_invalid_weights |= has_invalid_weights;
            }
            verdict.comparisons.extend(comparisons);
            if failure.is_some() {
                return failure;
            }
            index += 1;
        }
        None
    };
    catch_unwind(AssertUnwindSafe(run)).or_else(|cause| {
        // A driver's error may be temporary, unlike a wrong result.
        verdict.is_final = false;
        match cause.downcast_ref() {
            Some(full @ DeviceFault::Full { .. }) => Err(full.clone()),
            Some(DeviceFault::Failed(why)) => Ok(Some(format!("the GPU failed ({why})"))),
            None => Ok(Some(panic_message(&*cause))),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coel_weights::checkpoint::Checkpoint;

    use super::*;

    #[test]
    fn the_key_of_a_verdict_changes_with_the_model() {
        let families = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families");
        let open = |family: &str| Checkpoint::open(&families.join(family)).unwrap();
        let key = |family: &str, tensors: &Tensors| {
            let mut check = SelfCheck::new(Device::Cuda(0), ExecutorKind::Tuned, 1, open(family).spec());
            check.identify(tensors);
            check.key("f16", Variant::default())
        };
        let trunk = open("mixtral").trunk();
        let zeroed = trunk.moved::<()>(|_, bytes| Ok(vec![0u8; bytes.len()].into())).unwrap();
        let first = key("mixtral", &trunk);
        assert_eq!(key("mixtral", &open("mixtral").trunk()), first);
        assert_ne!(key("gpt-oss", &trunk), first, "another configuration");
        assert_ne!(key("mixtral", &zeroed), first, "other weights of the same shapes");
    }
}
