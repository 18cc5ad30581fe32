//! The reasons that the leader has no layout to roll out.

use coel_store::Rounded;

use crate::facts::inputs::{ModelFacts, PlanFacts};
use crate::stages::NoChain;

/// The planner has found no layout, or its choice cannot be deployed.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoLayout {
    #[error(
        "the model stays split by layers, because no member has the whole trunk at the precision that a node would \
         need; import the model again, or limit that node's --trunk"
    )]
    TrunkUnobtainable,
    #[error(
        "the model stays split by layers, because --split experts needs a node that holds the whole trunk; raise \
         --memory on a node{}, or use --split auto",
        by_amount(*.missing_bytes)
    )]
    TrunkTooLarge { missing_bytes: u64 },
    #[error(transparent)]
    NoChain(NoChain),
}

impl NoLayout {
    /// The refusal of `--split experts`, with an amount that holds the trunk under any member's settings.
    pub(super) fn trunk_too_large(facts: &PlanFacts, model: &ModelFacts) -> Self {
        let missing = facts.stage_offers.iter().filter_map(|(node, stages)| {
            let offer = facts.members.get(node)?.offer.as_ref()?;
            let kv = offer.kv.unwrap_or_default();
            let needed = model.sizes.fixed_bytes_with(offer.kv_tokens as usize, kv, stages.trunk.lowest());
            let missing = needed.saturating_sub(stages.devices.first()?.fixed_bytes_max);
            Some(missing * stages.devices.len() as u64)
        });
        Self::TrunkTooLarge { missing_bytes: missing.max().unwrap_or(0) }
    }

    /// The problem that status shows. A lack of memory or disk space comes with further remedies.
    pub(super) fn problem(&self, facts: &PlanFacts, model: &ModelFacts) -> String {
        match self {
            Self::NoChain(_) => facts.explain(model, self.to_string()),
            Self::TrunkUnobtainable | Self::TrunkTooLarge { .. } => self.to_string(),
        }
    }
}

fn by_amount(bytes: u64) -> String {
    if bytes == 0 { String::new() } else { format!(" by {}", Rounded::Up(bytes)) }
}
