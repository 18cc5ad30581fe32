//! The optional instructions of a GPU's kernels.

use serde::{Deserialize, Serialize};

/// The optional instructions that kernels use. On a working device they change the speed, but no result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variant {
    pub tensor_cores: bool,
    pub subgroups: bool,
}

impl Variant {
    /// The variants that use fewer of these instructions, the fastest first.
    pub fn simpler(self) -> Vec<Self> {
        match (self.tensor_cores, self.subgroups) {
            (true, true) => {
                vec![Self { subgroups: false, ..self }, Self { tensor_cores: false, ..self }, Self::default()]
            }
            (false, false) => Vec::new(),
            _ => vec![Self::default()],
        }
    }

    /// Names the instructions of `full` that this variant lacks.
    pub fn lacks(self, full: Self) -> Option<&'static str> {
        match (full.tensor_cores && !self.tensor_cores, full.subgroups && !self.subgroups) {
            (true, true) => Some("tensor cores and subgroups"),
            (true, false) => Some("tensor cores"),
            (false, true) => Some("subgroups"),
            (false, false) => None,
        }
    }
}
