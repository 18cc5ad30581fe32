//! Chooses the part of a matmul that idle peers compute. Pure.
//!
//! `division` predicts, for the engine and the planner alike. `tuner` keeps an engine's measurements.

pub use division::{Divisible, HelperPace};
pub use tuner::{Allotted, IdleHelper, ReplyArrival, ShareTuner, SharedTimes};
pub(crate) mod division;
pub(crate) mod tuner;

/// The most peers that help one engine. Each further one costs it a call, and saves less than the one before.
pub const HELPERS_MAX: usize = 3;
/// The rows of a matrix that form one piece. It is a whole group of a following matmul's int8 input.
pub const PIECE_ROWS: usize = 32;
