//! The trained expert predictor: which experts the coming layers and the next token will need.
//!
//! The prior needs no training: it is the target layer's own router, applied to the current hidden state. Small linear
//! models correct that prior. They learn online, from the rows that the engine computes anyway, so a node needs no
//! training step. Predictions decide only which experts are read, evicted and promoted, and are never part of a result.
//!
//! | module | job |
//! |---|---|
//! | `linear` | an online linear regression, and the scaling of its inputs |
//! | `ahead` | predicts a later layer's experts for the same token |
//! | `next_token` | predicts the same layer's experts for the next token |
//! | `network` | these models for every layer of an engine |
//! | `file` | the stored format |
//! | `handle` | the state shared between an engine's handles and its compute thread |

use std::{fmt, str::FromStr};

mod ahead;
mod file;
mod handle;
mod linear;
mod network;
mod next_token;

pub use self::{ahead::Horizon, file::PredictorError};
pub(crate) use self::{
    ahead::{Guess, Recall, Source},
    handle::{Offload, PredictorHandle},
    network::{Network, Shape},
    next_token::Run,
};

/// Which predictor an engine uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PredictorMode {
    /// Uses the trained predictor if experts are read from disk and it needs only a small part of the disk cache.
    /// Otherwise uses lookahead.
    #[default]
    Auto,
    /// The trained predictor wherever experts are offloaded, if it fits the memory budget.
    Trained,
    /// The next layer's attention and router, without training.
    Lookahead,
    Off,
}

/// The error from parsing an unknown [`PredictorMode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a predictor; expected auto, trained, lookahead or off")]
pub struct UnknownMode(String);

impl PredictorMode {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Trained => "trained",
            Self::Lookahead => "lookahead",
            Self::Off => "off",
        }
    }
}

impl fmt::Display for PredictorMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for PredictorMode {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        let modes = [Self::Auto, Self::Trained, Self::Lookahead, Self::Off];
        modes
            .into_iter()
            .find(|mode| mode.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| UnknownMode(text.to_owned()))
    }
}

#[cfg(test)]
mod tests;
