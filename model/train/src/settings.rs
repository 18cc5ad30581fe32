//! The settings that determine a run's result.

use std::str::FromStr;

use coel_adapters::RANK_MAX;
use serde::Serialize;

/// The settings that determine a run's result. Each is named like its flag of `coel train`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct Settings {
    /// Overrides `epochs`.
    pub steps: Option<usize>,
    /// `None` derives it from the number of examples.
    pub epochs: Option<usize>,
    /// New examples in a step.
    pub batch_size: usize,
    pub rank: usize,
    /// `None` is twice the rank.
    pub alpha: Option<f32>,
    /// The peak learning rate of A.
    pub learning_rate: f64,
    /// The ratio of B's learning rate to A's, as in LoRA+.
    pub b_rate_factor: f64,
    pub weight_decay: f64,
    /// The maximum gradient norm; 0 turns clipping off.
    pub clip: f64,
    /// The most-used experts of each layer are trained, until they cover this percentage of its gate weight.
    pub expert_share: u8,
    /// The weight of the KL divergence from the base model on general text.
    pub kl_weight: f64,
    /// The weight of the next-token loss on that text, the first time that a passage is used.
    pub lm_weight: f64,
    /// Replayed examples from earlier runs in each step, as a percentage of `batch_size`.
    pub replay: u8,
    /// Percent of the data that is held out if no validation data is given.
    pub validation_share: u8,
    /// The most tokens in an example. The model's context limits it too.
    pub max_length: usize,
    pub overlong: Overlong,
    /// Whether prompt and completion strings become a user and an assistant message.
    pub chat: bool,
    pub no_shuffle: bool,
    pub seed: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            steps: None,
            epochs: None,
            batch_size: 8,
            rank: 8,
            alpha: None,
            learning_rate: 2e-4,
            b_rate_factor: 4.0,
            weight_decay: 0.0,
            clip: 1.0,
            expert_share: 50,
            kl_weight: 2.0,
            lm_weight: 0.5,
            replay: 25,
            validation_share: 10,
            max_length: 2048,
            overlong: Overlong::Refuse,
            chat: false,
            no_shuffle: false,
            seed: 0,
        }
    }
}

impl Settings {
    /// Checks that every value is in its range. The message names the flag.
    pub fn validate(&self) -> Result<(), String> {
        let counts = [
            ("steps", self.steps.unwrap_or(1), 1, 100_000_000),
            ("epochs", self.epochs.unwrap_or(1), 1, 100_000),
            ("batch-size", self.batch_size, 1, 65_536),
            ("rank", self.rank, 1, RANK_MAX),
            ("expert-share", self.expert_share.into(), 0, 100),
            ("replay", self.replay.into(), 0, 100),
            ("validation-share", self.validation_share.into(), 1, 50),
            ("max-length", self.max_length, 8, 1 << 20),
        ];
        for (flag, value, min, max) in counts {
            if !(min..=max).contains(&value) {
                return Err(format!("--{flag} must be between {min} and {max}, not {value}"));
            }
        }
        for (flag, value, may_be_zero) in [
            ("alpha", self.alpha().into(), false),
            ("learning-rate", self.learning_rate, false),
            ("b-rate-factor", self.b_rate_factor, false),
            ("weight-decay", self.weight_decay, true),
            ("clip", self.clip, true),
            ("kl-weight", self.kl_weight, true),
            ("lm-weight", self.lm_weight, true),
        ] {
            let is_in_range = if may_be_zero { value >= 0.0 } else { value > 0.0 };
            if !value.is_finite() || !is_in_range {
                let range = if may_be_zero { "0 or more" } else { "above 0" };
                return Err(format!("--{flag} must be a finite number, {range}, not {value}"));
            }
        }
        Ok(())
    }

    pub(crate) fn alpha(&self) -> f32 {
        self.alpha.unwrap_or(2.0 * self.rank as f32)
    }
}

/// The policy for a chat or a completion with more tokens than allowed. Plain text is split instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Overlong {
    Refuse,
    Skip,
    /// Keeps the beginning.
    Truncate,
}

impl FromStr for Overlong {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "refuse" => Ok(Self::Refuse),
            "skip" => Ok(Self::Skip),
            "truncate" => Ok(Self::Truncate),
            _ => Err("expected refuse, skip or truncate".into()),
        }
    }
}
