//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

pub use coel_common::internal::EngineTimes;

pub use crate::admission::{adopt_load, requeue};
pub use crate::budget::context::{kv_tokens_beside_cache, paging_kv_tokens};
pub use crate::budget::disk_rate::{
    DISK_BYTES_S, DiskRateOffer, STAGE_CHUNK_BYTES_MAX, can_measure_disk, paged_chunk_rows, paged_row_s,
};
pub use crate::budget::inputs::Int8Inputs;
pub use crate::budget::offer::AUTO_DISK_BYTES;
pub use crate::budget::space::{SpaceOffer, SpaceReading, ample_space_bytes, trunk_in_space};
pub use crate::budget::speed_report::OffloadSpeeds;
pub use crate::budget::trunk_sources::best_trunk;
pub use crate::cost::device::gpu_share;
pub use crate::cost::timed::{RecentTimes, pass_rows};
pub use crate::experts::loss::LossShares;
pub use crate::facts::inputs::{MembershipFacts, PlanFacts};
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
pub use crate::stages::SITE_S;
pub use crate::usage::users::EntryTokens;

/// The planner of vision towers and embedding models.
pub mod encoders {
    pub use crate::encoders::memory::{
        Accounts, Occupancy, Reserve, kept_bytes_max, set_aside, sufficient_budget, unpaged_bytes,
    };
    pub use crate::encoders::pace::{Lane, Pace};
    pub use crate::encoders::schedule::{Attempt, EncoderNode, Schedule, chunks};
}

use coel_common::trace::RouteTrace;
use coel_store::internal::ModelSnapshot;

use crate::RoutingBase;
use crate::budget::{Limits, ModelSizes};
use crate::models::paging::missing_memory;
use crate::proposal::machines::{Machine, Planned, plan_with_paging};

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

pub fn routing_base(state: &ModelSnapshot) -> Option<RoutingBase> {
    Some(RoutingBase::of(state.registered_id()?, state.record()))
}
