//! The self-checks of a report: those of the measured model, and those of all synthetic models and block types.

use serde::Serialize;

use crate::{
    nn::forward::trial::Comparison,
    serve::{
        device::{Device, probe},
        drivers,
        engine::EngineError,
        self_check::verdicts::Store,
        setup::ExecutorKind,
    },
};

#[derive(Debug, Default, Serialize)]
pub(super) struct Checks {
    self_check: Vec<Checked>,
    faults: Vec<Fault>,
}

#[derive(Debug, Serialize)]
struct Checked {
    device: String,
    model: String,
    #[serde(flatten)]
    comparison: Comparison,
}

#[derive(Debug, PartialEq, Serialize)]
struct Fault {
    device: String,
    model: String,
    /// Whether simpler kernels passed.
    usable: bool,
    reason: String,
}

/// Deletes the cached verdicts on the GPUs that `asked` may select.
pub(super) fn forget(asked: Device) {
    let all = if asked == Device::Auto { drivers::gpus() } else { Vec::new() };
    for (device, _) in all {
        Store::of(device).forget();
    }
    if asked.gpu().is_some() {
        Store::of(asked).forget();
    }
}

impl Checks {
    /// Completes the checks of the `tried` devices, and collects their results.
    pub(super) fn run(tried: Vec<Device>, executor: ExecutorKind) -> Self {
        let mut checks = Self::default();
        for gpu in tried.into_iter().filter(|device| device.gpu().is_some()) {
            // A GPU without any verdict cannot be opened, or hangs.
            if Store::of(gpu).fresh().is_empty() {
                continue;
            }
            // A failed check leaves a verdict, and the others still run.
            let abort_reason = probe::examine_fully(gpu, executor).find_map(|checked| match checked {
                Ok(()) | Err(EngineError::Device(_)) => None,
                Err(EngineError::Start(why)) => Some(why),
                Err(error) => Some(error.to_string()),
            });
            let device = || gpu.to_string();
            for verdict in Store::of(gpu).fresh() {
                let checked = |comparison| Checked { device: device(), model: verdict.model.clone(), comparison };
                checks.self_check.extend(verdict.comparisons.into_iter().map(checked));
                let fault =
                    Fault { device: device(), model: verdict.model, usable: verdict.is_usable, reason: verdict.text };
                if !fault.reason.is_empty() && !checks.faults.contains(&fault) {
                    checks.faults.push(fault);
                }
            }
            let fault =
                |reason| Fault { device: device(), model: "the remaining checks".into(), usable: false, reason };
            checks.faults.extend(abort_reason.map(fault));
        }
        checks
    }

    /// The first fault of `device` that simpler kernels do not avoid.
    pub(super) fn failure(&self, device: Device) -> Option<String> {
        let fault = self.faults.iter().find(|fault| !fault.usable && fault.device == device.to_string())?;
        Some(format!("{device} cannot run {}: {}", fault.model, fault.reason))
    }

    /// A line for each model, with the comparison that is closest to failing, and a line for each fault.
    pub(super) fn lines(&self) -> Vec<String> {
        let models = self.self_check.chunk_by(|a, b| (&a.device, &a.model) == (&b.device, &b.model));
        let models = models.filter_map(|all| {
            let share = |it: &Checked| it.comparison.error / it.comparison.tolerance.max(f32::MIN_POSITIVE);
            let passed = Vec::from_iter(all.iter().filter(|it| it.comparison.passed()));
            let Checked { device, model, comparison } = passed.iter().max_by(|a, b| share(a).total_cmp(&share(b)))?;
            let Comparison { case, error, tolerance } = comparison;
            let counts = format!("{} of {}", passed.len(), all.len());
            Some(format!(
                "{counts} passed on {device}: {model}; closest: {case}, error {error:.1e}, tolerance {tolerance:.0e}"
            ))
        });
        let faults = self.faults.iter().map(|Fault { device, model, usable, reason }| {
            if *usable {
                format!("{device} runs {model} {reason}")
            } else {
                format!("FAILED on {device}: {model}: {reason}")
            }
        });
        let lines = Vec::from_iter(models.chain(faults));
        if lines.is_empty() { vec!["no GPU completed it".into()] } else { lines }
    }
}
