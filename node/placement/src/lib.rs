//! Decides which node holds which layers and experts, and at which precision. All of it is pure.
//!
//! The planner ([`plan`]) takes plain values and returns a complete table of replicas, or the reason why none exists.
//! The [`Leader`] decides when to plan, which part of a plan to propose next, and which members to wait for. It takes
//! [`PlanFacts`](facts::inputs::PlanFacts) and the time, and returns [`Effect`]s.
//!
//! Lossless plans come first: if every expert fits once at the checkpoint's precision, all are exact. Otherwise every
//! expert starts at the lowest accepted precision, hot experts get a second replica, and the remaining memory goes
//! where it saves the most expected loss per byte ([`experts::upgrade`]: popularity times measured sensitivity).
//! It pages experts from disk ([`experts::paging`]) only if the memory that it is given cannot hold each one once at the
//! lowest accepted precision.
//!
//! An exact plan is then optimized for speed: [`search::arrange`] moves experts to the homes whose tokens need them.
//! Other plans exclude nodes that would slow the rest down ([`search::region`]).
//!
//! All of that describes a mesh in which every node runs all layers. [`stages`] decides whether to split the model by
//! layers instead, and which device then runs which range. A dense model has no experts, so its placement is empty
//! either way.
//!
//! Outside load, meaning other programs' use of a node's memory or CPU, does not change that plan. Each node's
//! [`Governor`] detects sustained load, and [`search::shed`] derives a temporary plan for its duration.
//!
//! With several models, [`models`] decides which are loaded and their shares of each node. Each is then planned as
//! above.
//!
//! Invariants, checked by the tests over random meshes:
//! - a node never gets more expert bytes than fit its memory, or its disk if that is larger, nor a precision that it
//!   does not accept; no node pages if the mesh can avoid it;
//! - a replica that still fits stays where it is, because a move is a download, unless moving gains enough precision or
//!   speed; so the order in which nodes join matters little;
//! - every expert is held once before any is held twice, and hot experts are held twice before cold ones;
//! - no expert is taken from the only live node that serves it before another replica is ready ([`next_safe_step`]);
//! - with the same holders, a larger budget never gives a worse plan;
//! - the same input gives the same plan on every node.
//!
//! [`budget`] computes sizes in bytes, [`size`] formats and parses them, and [`ids`] converts between the ids of the
//! model and of the log.
//!
//! The crate does not know how replicas are transferred, how facts are gathered, or what an expert computes.

mod admission;
pub mod budget;
mod cost;
pub mod encoders;
mod experts;
mod facts;
pub mod ids;
mod leader;
pub mod models;
mod plan;
mod proposal;
mod routing;
mod search;
pub mod size;
mod stages;
mod usage;

pub use admission::{Admission, Counts, Duty, Residence, Ticket, Turn, adopt_load, requeue};
use budget::ModelSizes;
pub use budget::speed_report::{OffloadSpeeds, SpeedReport};
use coel_common::trace::RouteTrace;
pub use cost::device::gpu_share;
pub use cost::evidence::Evidence;
pub use cost::queueing::Load;
pub use cost::report::{HomeReport, WayReport};
pub use cost::speed::Speeds;
pub use cost::timed::{RecentTimes, pass_rows};
pub use cost::tradeoffs::Outlook;
pub use experts::assign::assign_precisions;
pub use experts::loss::{ExpectedLoss, LossShares};
pub use experts::planner::plan;
pub use facts::governor::{Allowance, Governor};
pub use facts::inputs::{Liveness, MemberFacts, MembershipFacts, ModelFacts, PlanFacts, Unplaceable};
pub use facts::sources::Sources;
pub use facts::trunks::trunk_fits;
pub use leader::flips::Flips;
pub use leader::unavailable::Absences;
pub use leader::{Decisions, Effect, Leader, LeaderReport, SLOWED_BELOW};
use models::paging::missing_memory;
pub use plan::{Candidate, Current, Plan};
pub use proposal::alternatives::{Alternative, Change};
pub use proposal::machines::{Machine, MachineGpu, MachineSettings};
use proposal::machines::{Planned, plan_with_paging};
pub use proposal::pipeline::{PipelinePlan, StagePlan};
pub use proposal::{JudgedBy, Proposal, Share};
pub use routing::{RoutingBase, RoutingTracker, RoutingWindow, routing_base};
pub use search::arrange::{arrange, submodel_plan};
pub use stages::SITE_S;
pub use usage::popularity::Popularity;
pub use usage::traffic::{RecentTraffic, Traffic};
pub use usage::users::EntryTokens;
pub use usage::written::Written;

#[cfg(test)]
mod tests;

/// Plans for hypothetical machines, as if they joined in list order.
///
/// # Errors
/// As for [`Proposal::for_machines`], or the model fits neither with nor without stages.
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
