//! `--draft`: loads the draft model before any other, and subtracts its memory from the budget.

use std::path::Path;

use coel_api::service::ModelInfo;
use coel_base::system::run_blocking;
use coel_model::serve::device_name::Device;
use coel_model::speculation::draft_model::{DraftModel, DraftSetup, VocabularyMismatch};
use coel_model::tools::local::LocalError;
use coel_placement::budget::Limits;
use coel_placement::size::Size;

use super::console::note;
use super::model_arg::model_dir;
use super::{Failure, interruptible};
use crate::config::{NodeConfig, Settings};
use crate::control::Scope;

const FLAG: &str = "--draft";
const HOW_TO_RESET: &str = "To start without a draft model, leave it out and pass `--reset draft`";

/// Loads the model that `source` names, downloading it if necessary.
fn read(source: &Path, setup: DraftSetup) -> Result<DraftModel, Failure> {
    let opened = model_dir(source).and_then(|dir| DraftModel::open(&dir, setup).map_err(Failure::new));
    opened.map_err(|failure| Failure { message: format!("{FLAG}: {}", failure.message), ..failure })
}

fn note_charge(bytes: u64, flag: &str, budget: u64) {
    note(format_args!("The draft model takes {} of {flag}, which leaves {}.", Size(bytes), Size(budget - bytes)));
}

/// Loads a local tool's draft model, and says how much of the budget is left.
pub(super) fn open(source: &Path, setup: DraftSetup) -> Result<DraftModel, Failure> {
    let draft = read(source, setup)?;
    if let Some((flag, budget)) = setup.budget {
        note_charge(draft.bytes(), flag, budget);
    }
    Ok(draft)
}

/// Restates a local tool's refusal for the whole budget, from which a draft model's `bytes` were subtracted.
pub(super) fn add_to_refusal(mut error: LocalError, bytes: u64, is_in_vram: bool) -> LocalError {
    let amounts = match (&mut error, is_in_vram) {
        (LocalError::DeviceTooSmall(short), true) => vec![&mut short.budget, &mut short.least, &mut short.buffers],
        (LocalError::TooSmall(short), false) => vec![&mut short.budget, &mut short.least, &mut short.rest],
        (LocalError::Slicing { budget, least }, false) => vec![budget, least],
        _ => Vec::new(),
    };
    for amount in amounts {
        *amount += bytes;
    }
    error
}

/// Where a draft model is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Cpu,
    Gpu,
    /// It moves to the CPU if its GPU fails. It does not wait for other models to free memory then, so its host memory
    /// is reserved from the start.
    GpuThenCpu,
}

/// `limits` less a draft model of `bytes`, which is below their fixed budget.
fn charge(limits: Limits, bytes: u64, place: Place) -> Limits {
    let vram_bytes = limits.vram_bytes.map(|vram| if place == Place::Cpu { vram } else { vram - bytes });
    let Some((vram, host)) = vram_bytes.zip(limits.offload_bytes) else {
        // Without offload, `memory_bytes` is also the budget on the CPU.
        return Limits { memory_bytes: limits.memory_bytes - bytes, vram_bytes, ..limits };
    };
    // Settings that a release accepted must still start a node, so a lack of host memory only causes a warning.
    let host = if place != Place::Gpu && bytes < host { host - bytes } else { host };
    Limits { memory_bytes: vram.saturating_add(host), vram_bytes, offload_bytes: Some(host), ..limits }
}

/// Loads the draft model of `config`, and reduces the budgets by its size.
pub(super) async fn load(config: NodeConfig) -> Result<NodeConfig, Failure> {
    let Some(source) = config.draft_source.clone() else { return Ok(config) };
    let whole = config.limits;
    let setup = DraftSetup {
        device: config.device,
        threads: config.engine.threads,
        yields: config.engine.yields,
        budget: Some(whole.fixed_budget()),
    };
    let opened = interruptible(run_blocking(move || read(&source, setup))).await;
    let draft =
        opened.map_err(|failure| Failure { message: format!("{}\n{HOW_TO_RESET}", failure.message), ..failure })?;
    let (draft_device, _) = draft.devices();
    let place = match (draft_device, config.device) {
        (Some(Device::Cpu), _) => Place::Cpu,
        (_, Device::Auto) => Place::GpuThenCpu,
        _ => Place::Gpu,
    };
    let bytes = draft.bytes();
    let limits = charge(whole, bytes, place);
    if place != Place::Cpu || whole.vram_bytes.is_none() {
        let (flag, budget) = whole.fixed_budget();
        note_charge(bytes, flag, budget);
    }
    match whole.offload_bytes {
        Some(host) if limits.offload_bytes != Some(host) => note_charge(bytes, "--memory", host),
        Some(_) if place != Place::Gpu => {
            note(format_args!("Warning: on the CPU, the draft model needs {}, which --memory lacks.", Size(bytes)));
        }
        _ => {}
    }
    Ok(NodeConfig { draft: Some(draft), limits, ..config })
}

/// Reports a draft model that is incompatible with `model`. This is an error only if the command's own `flags` include
/// `--draft`. A remembered draft model may be meant for another model.
pub(super) async fn check(data: &Path, model: &ModelInfo, flags: &Settings) -> Result<(), Failure> {
    let warnings = Scope::new(data, &model.id).status().await.map(|status| status.warnings).unwrap_or_default();
    if let Some(why) = warnings.iter().find(|warning| VocabularyMismatch::is_message(warning)) {
        if flags.has("draft") {
            return Err(Failure::usage(format!("{why}\n{HOW_TO_RESET}")));
        }
        note(format_args!("Warning: {why}."));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use coel_model::budget::fit::Needs;
    use coel_store::Bounds;

    use super::*;

    fn limits(memory_bytes: u64, vram_bytes: Option<u64>, offload_bytes: Option<u64>) -> Limits {
        let (kv, experts, trunk) = (Default::default(), Bounds::AUTO, Bounds::AUTO);
        Limits { memory_bytes, vram_bytes, offload_bytes, disk_bytes: None, kv_tokens: 16, kv, experts, trunk }
    }

    #[test]
    fn a_draft_model_is_charged_wherever_it_may_run() {
        let both = |vram: u64, host: u64| limits(vram + host, Some(vram), Some(host));
        for (place, vram, host) in [(Place::Cpu, 50, 20), (Place::Gpu, 40, 30), (Place::GpuThenCpu, 40, 20)] {
            assert_eq!(charge(both(50, 30), 10, place), both(vram, host));
            assert_eq!(charge(limits(50, Some(50), None), 10, place), limits(40, Some(vram), None));
            assert_eq!(charge(limits(50, None, None), 10, place), limits(40, None, None));
        }
        assert_eq!(charge(both(50, 10), 10, Place::Cpu), both(50, 10));
        assert_eq!(charge(both(50, 10), 10, Place::GpuThenCpu), both(40, 10));
    }

    #[test]
    fn the_amount_in_a_local_refusal_includes_the_draft_model() {
        let needs = Needs {
            process: 5,
            trunk: 100,
            embedding: 30,
            table: 30,
            device_trunk: 70,
            kv: 10,
            buffers: 5,
            experts: 200,
            expert: 8,
            experts_least: 4,
        };
        for bytes in [1, 50, 500] {
            let amount = |error: LocalError, is_in_vram: bool| match add_to_refusal(error, bytes, is_in_vram) {
                LocalError::TooSmall(short) => short.least,
                LocalError::DeviceTooSmall(short) => short.least,
                other => panic!("{other}"),
            };
            for left in 1..85 {
                let memory = amount(needs.fit(left).unwrap_err().into(), false);
                assert!(needs.fit(memory - bytes).is_ok() && needs.fit(memory - bytes - 1).is_err());
                let vram = amount(needs.fit_device(left).unwrap_err().into(), true);
                assert_eq!(needs.fit_device(vram - bytes), Ok(0));
            }
        }
    }
}
