//! `--draft`: loads the draft model before any other, and subtracts its memory from the budget.

use std::path::Path;

use coel_api::service::ModelInfo;
use coel_model::internal::{DraftModel, DraftSetup, Yields, set_cpu_use};

use super::console::note;
use super::model_arg::model_dir;
use super::{Failure, interruptible};
use crate::base::system::run_blocking;
use crate::config::{NodeConfig, Settings, Size};
use crate::control::Scope;

/// The prefix of a node's warning about its draft model.
const FLAG: &str = "--draft";
const HOW_TO_RESET: &str = "To start without a draft model, leave it out and pass `--reset draft`";

/// Loads the model that `source` names, downloading it if necessary.
pub(super) fn open(source: &Path, setup: DraftSetup) -> Result<DraftModel, Failure> {
    let opened = model_dir(source).and_then(|dir| DraftModel::open(&dir, setup).map_err(Failure::new));
    let draft = opened.map_err(|failure| Failure { message: format!("{FLAG}: {}", failure.message), ..failure })?;
    if let Some((flag, bytes)) = setup.budget {
        note(format_args!(
            "The draft model takes {} of {flag}, which leaves {}.",
            Size(draft.bytes()),
            Size(bytes - draft.bytes())
        ));
    }
    Ok(draft)
}

/// Loads the draft model of `config`, and reduces the budgets by its size.
pub(super) async fn load(mut config: NodeConfig) -> Result<NodeConfig, Failure> {
    let Some(source) = config.draft_source.clone() else { return Ok(config) };
    set_cpu_use(config.threads, config.yields);
    let limits = &mut config.limits;
    let setup = DraftSetup {
        device: config.device,
        threads: config.threads,
        low_priority: config.yields != Yields::Never,
        budget: Some(limits.fixed_budget()),
    };
    let opened = interruptible(run_blocking(move || open(&source, setup))).await;
    let draft =
        opened.map_err(|failure| Failure { message: format!("{}\n{HOW_TO_RESET}", failure.message), ..failure })?;
    limits.memory_bytes -= draft.bytes();
    limits.vram_bytes = limits.vram_bytes.map(|bytes| bytes - draft.bytes());
    Ok(NodeConfig { draft: Some(draft), ..config })
}

/// Reports a draft model that is incompatible with `model`. This is an error only if the command's own `flags` include
/// `--draft`. A remembered draft model may be meant for another model.
pub(super) async fn check(data: &Path, model: &ModelInfo, flags: &Settings) -> Result<(), Failure> {
    let warnings = Scope::new(data, &model.id).status().await.map(|status| status.base.warnings).unwrap_or_default();
    if let Some(why) = warnings.iter().find(|warning| warning.starts_with(FLAG)) {
        if flags.has("draft") {
            return Err(Failure::usage(format!("{why}\n{HOW_TO_RESET}")));
        }
        note(format_args!("Warning: {why}."));
    }
    Ok(())
}
