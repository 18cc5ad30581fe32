//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use coel_common::internal::EngineTimes;

pub use crate::admission::{adopt_load, requeue};
pub use crate::budget::context::{kv_tokens_beside_cache, paging_kv_tokens};
pub use crate::budget::disk_rate::{
    DISK_BYTES_S, DiskRateOffer, STAGE_CHUNK_BYTES_MAX, can_measure_disk, paged_chunk_rows, paged_row_s,
};
pub use crate::budget::offer::AUTO_DISK_BYTES;
pub use crate::budget::space::{SpaceOffer, SpaceReading, ample_space_bytes, trunk_in_space};
pub use crate::budget::speed_report::OffloadSpeeds;
pub use crate::budget::trunk_sources::best_trunk;
pub use crate::cost::device::gpu_share;
pub use crate::cost::timed::{RecentTimes, pass_rows};
pub use crate::experts::loss::LossShares;
pub use crate::facts::inputs::PlanFacts;
pub use crate::facts::sources::Sources;
pub use crate::facts::trunks::trunk_fits;
pub use crate::leader::SLOWED_BELOW;
pub use crate::leader::unavailable::unavailable;
pub use crate::models::contexts::{RecentContexts, mesh_context};
pub use crate::models::facts::ResidencyFacts;
pub use crate::models::local::{Cover, Prospect, Prospects};
pub use crate::models::outlook::{expected_kv_tokens, is_starved, obstacle};
pub use crate::models::paging::PagingForecast;
pub use crate::proposal::error::{DoesNotFit, ProposalError, SmallMachine};
pub use crate::proposal::machines::{MachineGpu, MachineSettings};

/// The planner of vision towers and embedding models.
pub mod encoders {
    pub use crate::encoders::memory::{
        Accounts, Occupancy, Reserve, kept_bytes_max, set_aside, sufficient_budget, unpaged_bytes,
    };
    pub use crate::encoders::pace::{Lane, Pace};
    pub use crate::encoders::schedule::{Attempt, EncoderNode, Schedule, chunks};
}

use std::time::Instant;

use coel_common::trace::RouteTrace;
use coel_store::internal::MeshState;
use coel_store::{ExpertId, Split, Update};

use crate::budget::{Limits, ModelSizes};
use crate::models::paging::missing_memory;
use crate::models::{ModelPlanner, Step};
use crate::proposal::machines::{Machine, Planned, plan_with_paging};
use crate::{Decisions, Effect, Leader, PipelinePlan, Proposal, RoutingBase, RoutingTracker, RoutingWindow};

// These are free functions, because methods on the released types would become part of the released API.

pub fn plan_model(leader: &mut Leader, facts: &PlanFacts, now: Instant) -> Decisions {
    leader.decide(facts, now)
}

/// Describes the stage planner's latest decision and its inputs, once.
pub fn take_explanation(leader: &mut Leader) -> Option<String> {
    leader.take_explanation()
}

pub fn stays_idle(leader: &mut Leader, facts: &PlanFacts, now: Instant) -> bool {
    leader.stays_idle(facts, now)
}

pub fn plan_members(leader: &mut Leader, facts: &PlanFacts, now: Instant) -> Vec<Effect> {
    leader.decide_membership(facts, now)
}

pub fn plan_residency(planner: &mut ModelPlanner, facts: &ResidencyFacts, now: Instant) -> Step {
    planner.decide(facts, now)
}

pub fn proposal(
    facts: &PlanFacts,
    trace: Option<&RouteTrace>,
    answers: Option<f64>,
    split: Option<Split>,
) -> Result<(Proposal, PipelinePlan), ProposalError> {
    Proposal::plan(facts, trace, answers, split)
}

/// Plans for hypothetical machines, as if they joined in list order.
///
/// # Errors
/// As for [`Proposal::for_machines_with_stages`].
pub fn plan_machines(
    model: &str,
    sizes: &ModelSizes,
    machines: &[Machine],
    trace: Option<&RouteTrace>,
    answers: f64,
    settings: &MachineSettings,
) -> Planned {
    let machines = &settings.without_scratch(machines);
    let limits = settings.usable_limits(machines);
    plan_with_paging(model, sizes, machines, trace, answers, settings, missing_memory(sizes, &limits, settings.split))
}

/// The context length that takes priority over precision on a device with these limits.
pub fn context_target(sizes: &ModelSizes, limits: &Limits, floor: usize) -> usize {
    sizes.context_in(limits.fixed_budget().1, limits.kv, floor).max(limits.kv_tokens)
}

pub fn routing_base(state: &MeshState) -> Option<RoutingBase> {
    Some(RoutingBase::of(state.default?, state.default_record()))
}

pub fn routing_update(
    tracker: &mut RoutingTracker,
    facts: &PlanFacts,
    windows: &[&RoutingWindow],
    now: Instant,
) -> Option<Update> {
    tracker.propose(facts, windows, now)
}

/// Whether the tracker's next decision may change with the passage of time alone.
pub fn is_routing_timed(tracker: &mut RoutingTracker, now: Instant) -> bool {
    tracker.is_timed(now)
}

/// The expert's position in the manifest.
pub fn expert_position(sizes: &ModelSizes, expert: ExpertId) -> Option<usize> {
    sizes.expert_position(expert)
}

/// Whether this node could serve a model from a file on its disk, while its peers download their parts.
pub fn can_serve_alone_in_place(facts: &ResidencyFacts, sizes: &ModelSizes) -> bool {
    facts.can_serve_alone_in_place(sizes)
}
