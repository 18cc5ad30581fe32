//! Where experts go, and how exactly each is held there: the leader's decisions, all pure.
//!
//! Owns two things. The planner ([`plan`]) decides which node holds which expert at which precision. Its input is plain values; its
//! output is a complete table of replicas, or the reason why there is none. The [`Leader`] decides when to plan, what of a plan to
//! propose next, and which members to wait for. It takes [`MeshFacts`] and the time, and returns [`Effect`]s.
//!
//! Lossless first: while every expert fits once as in the checkpoint, everything is exact. Only below that are experts held at
//! fewer bits: each at the fewest accepted, the hot ones twice, and the remaining room goes where it saves the most expected loss per
//! byte ([`experts::upgrade`]: popularity times measured sensitivity). Disks come last ([`experts::paging`]): only where the memories do not
//! hold every expert once at the fewest bits accepted.
//!
//! Where everything is exact, speed is left to gain: [`search::arrange`] moves experts to the homes whose tokens need them. Elsewhere a node that
//! others would wait for is left out ([`search::region`]).
//!
//! All of that describes a mesh in which every node runs all layers. [`stages`] decides whether to split the model by layers
//! instead, and which device then runs which range. A dense model has no experts, so its placement is empty either way.
//!
//! Outside load does not change that plan. Each node's [`Governor`] decides when load has lasted, and [`search::shed`] derives the plan to
//! follow until it ends.
//!
//! With several models, [`models`] decides which are loaded and their shares of each node. Each is then planned as above.
//!
//! Invariants, checked by the tests over random meshes:
//! - a node never gets more expert bytes than its memory leaves, or its disk if that is more, nor a precision that it does not
//!   accept; no node gets more than its memory leaves where the mesh can do without;
//! - a placed replica that still fits is not moved (a move is a download), unless moving makes answers more exact, or faster, by a share
//!   that is worth it; so the order in which nodes join matters little;
//! - every expert is held once before any is held twice, and hot experts are held twice before cold ones;
//! - no expert is taken from the only live node that serves it before another replica is ready ([`next_safe_step`]);
//! - with the same holders, a larger budget never gives a worse plan;
//! - the same input gives the same plan on every node.
//!
//! [`budget`] counts bytes, and [`size`] writes them as people do; [`ids`] converts between the ids of the model and of the log.
//!
//! It does not know how replicas get to their nodes, how facts are gathered, or what an expert computes.

mod admission;
pub mod budget;
#[doc(hidden)]
pub mod compat;
mod cost;
mod experts;
mod facts;
pub mod ids;
#[doc(hidden)]
pub mod internal;
mod leader;
pub mod models;
mod plan;
mod proposal;
mod routing;
mod search;
pub mod size;
mod stages;
mod usage;

pub use admission::{Admission, Counts, Duty, Residence, Ticket, Turn};
pub use budget::speed_report::SpeedReport;
pub use compat::facts::{MeshContext, MeshFacts, can_hold, can_spare, model_to_serve};
pub use cost::evidence::Evidence;
pub use cost::queueing::Load;
pub use cost::report::{HomeReport, WayReport};
pub use cost::speed::Speeds;
pub use cost::tradeoffs::Outlook;
pub use experts::assign::assign_precisions;
pub use experts::loss::ExpectedLoss;
pub use experts::planner::{Shortfall, plan};
pub use experts::safe_step::next_safe_step;
pub use facts::governor::{Allowance, Governor};
pub use facts::inputs::{Liveness, MemberFacts, ModelFacts, Unplaceable};
pub use facts::since::Since;
pub use leader::flips::Flips;
pub use leader::unavailable::{Unavailable, restore_coverage};
pub use leader::{Decisions, Effect, Leader, LeaderReport};
pub use plan::{Candidate, Current, Plan};
pub use proposal::alternatives::{Alternative, Change};
pub use proposal::machines::Machine;
pub use proposal::pipeline::{PipelinePlan, RoutePlan, StagePlan};
pub use proposal::{HomeProposal, JudgedBy, Proposal, Share};
pub use routing::{RoutingBase, RoutingTracker, RoutingWindow};
pub use search::arrange::{arrange, submodel_plan};
pub use usage::popularity::Popularity;
pub use usage::traffic::{RecentTraffic, Traffic};
pub use usage::written::Written;

#[cfg(test)]
mod tests;
