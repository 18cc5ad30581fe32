//! Deprecated names of release 4994005, re-exported by `coel-node`.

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
