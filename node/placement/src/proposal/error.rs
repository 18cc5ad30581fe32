//! The reasons that a dry run of the planner has no result.

use crate::stages::NoChain;

/// The reason that there is no [`Proposal`](super::Proposal).
#[derive(Debug, thiserror::Error)]
pub enum ProposalError {
    #[error("no model is registered, or this node does not know it yet")]
    NoModel,
    /// A later attempt may succeed.
    #[error("not every member has reported its budgets yet; try again in a moment")]
    NoBudgets,
    #[error(
        "the trace is for another model: its layers or experts differ; record one for this model with `coel model \
         trace`"
    )]
    ForeignTrace,
    /// The message has a line for each machine.
    #[error("{}", lines(.0))]
    TooSmall(Vec<SmallMachine>),
    #[error(transparent)]
    DoesNotFit(DoesNotFit),
}

/// A machine that cannot hold the trunk.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {explanation}")]
pub struct SmallMachine {
    pub(super) name: String,
    /// From [`ModelSizes::explain`](crate::budget::ModelSizes::explain).
    pub(super) explanation: String,
}

/// The model fits neither with nor without stages.
#[derive(Debug, thiserror::Error)]
#[error("{cause}{remedy}")]
pub struct DoesNotFit {
    pub(super) cause: NoChain,
    /// Advice for a quantized model. Empty for other models.
    pub(super) remedy: String,
}

fn lines(machines: &[SmallMachine]) -> String {
    Vec::from_iter(machines.iter().map(SmallMachine::to_string)).join("\n")
}
