//! Released planner inputs, and the deprecated names of release 4994005 that `coel-node` re-exports.

pub(crate) mod facts;
pub(crate) mod models;

use std::time::Instant;

use coel_store::Placement;

pub use crate::experts::obtainable::{explain_unobtainable as out_of_reach, obtainable as had};
use crate::facts::since::Since;
use crate::leader::unavailable::Unavailable;

#[doc(hidden)]
impl Since {
    #[deprecated(note = "renamed to `unavailable`")]
    pub fn away(&self, placed: Option<&Placement>, now: Instant) -> Unavailable {
        self.unavailable(placed, now)
    }
}
