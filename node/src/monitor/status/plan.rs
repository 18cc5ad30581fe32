//! The type of a running mesh's plan.

use coel_placement::{PipelinePlan, Proposal};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::PlacementDetails;
use crate::monitor::idle::IdleMember;

/// The document of `coel plan --json` for a running mesh.
#[derive(Debug, Serialize, Deserialize)]
#[serde(try_from = "Value")]
pub struct PlanDocument {
    #[serde(flatten)]
    pub proposal: Proposal,
    #[serde(flatten)]
    pub details: PlacementDetails,
    /// Stages and routes.
    pub pipeline: PipelinePlan,
    /// The members that the plan leaves out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub idle_members: Vec<IdleMember>,
}

/// `#[serde(flatten)]` cannot read maps with integer keys, such as the hosts of an expert.
impl TryFrom<Value> for PlanDocument {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> Result<Self, Self::Error> {
        Ok(Self {
            proposal: Proposal::deserialize(&json)?,
            details: PlacementDetails::deserialize(&json)?,
            pipeline: PipelinePlan::deserialize(&json["pipeline"])?,
            idle_members: Option::<Vec<IdleMember>>::deserialize(&json["idle_members"])?.unwrap_or_default(),
        })
    }
}
