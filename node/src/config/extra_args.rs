//! The flags and `coel.toml` keys that are not part of the public Rust API.

use clap::Args;
use coel_model::lossy::{Fuse, Prune};
use coel_model::nn::wire_costs::KlBudget;
use coel_model::offload::trained::PredictorMode;
use coel_model::serve::setup::ExecutorKind;
use coel_store::Split;
use serde::Deserialize;

use super::{PRECISION, RESOURCES, Size, keys, size};

/// Flags of `coel up` and `coel join` that are not in [`NodeArgs`](super::NodeArgs), whose fields are public API and cannot grow.
#[derive(Debug, Clone, Default, Args, Deserialize)]
#[serde(default)]
pub(super) struct ExtraArgs {
    /// Give up experts while other programs need this machine's memory or CPU [default: true].
    ///
    /// Set it to false on a dedicated server. The node still reports its load, and peers still prefer idle replicas.
    #[arg(long, env = "COEL_SHED", value_name = "BOOL", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::boolean")]
    pub shed: Option<bool>,
    /// Implementation that computes the model: `tuned` (coel's kernels) or `burn` (burn's tensor operations) [default: tuned].
    #[arg(long, env = "COEL_EXECUTOR", value_name = "EXECUTOR", help_heading = RESOURCES)]
    pub executor: Option<ExecutorKind>,
    /// How the mesh divides the model among nodes: `layers` (pipeline stages), `experts`, or `auto` for the faster one [default: auto].
    ///
    /// This is a setting of the whole mesh. It lasts until a node starts with another value.
    #[arg(long, env = "COEL_SPLIT", value_name = "auto|experts|layers", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::keyword")]
    pub split: Option<Split>,
    /// Keep the KV cache of an idle replica of each stage warm during long requests, for a shorter pause on failover [default: true].
    ///
    /// It applies to the requests that this node takes, and uses the replica's compute, KV cache and link.
    #[arg(long, env = "COEL_STANDBY", value_name = "BOOL", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::boolean")]
    pub standby: Option<bool>,
    /// How offloaded experts are predicted: `auto`, `trained`, `lookahead` or `off` [default: lookahead].
    ///
    /// `auto` uses the trained predictor while experts are paged from disk. It learns from this node's traffic, and is kept as
    /// coel.predictor in the data folder. To start from `coel predictor train`, put its file there.
    #[arg(long, env = "COEL_PREDICTOR", value_name = "PREDICTOR", help_heading = RESOURCES)]
    #[serde(deserialize_with = "keys::keyword")]
    pub predictor: Option<PredictorMode>,
    /// Token fusion in expert calls: `off`, `auto`, or a similarity from 0.5 to 1 [default: off; auto with `--wire auto`].
    ///
    /// A prompt row takes the expert outputs of an earlier row that is at least this similar, which changes the output. With
    /// `--wire int4` to `int8`, the other rows are sent as differences from earlier ones, which does not. `1` only sends
    /// differences. `auto` uses what the model's calibration shows to be a gain, on slow links. `coel eval --fuse` reports the cost.
    #[arg(long, env = "COEL_FUSE", value_name = "SIMILARITY", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub fuse: Option<Fuse>,
    /// Token pruning in expert calls: `off`, `auto`, or an effect such as 0.02 [default: off; auto with `--wire auto`].
    ///
    /// A prompt row skips its remote experts if their routing weight, times the share of the layers that remain, is below this.
    /// That changes the output. The first and last prompt tokens are never pruned. `coel eval --prune` reports the cost.
    #[arg(long, env = "COEL_PRUNE", value_name = "EFFECT", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::keyword")]
    pub prune: Option<Prune>,
    /// Avoid slow expert hosts within this KL divergence, e.g. 0.01: faster, but lossy [default: 0, off].
    ///
    /// The node fits a gate bias to its own recent requests and to the latency and load of each host, and repeats that as they
    /// change. It applies to a node that runs all layers and calls remote experts.
    #[arg(long, env = "COEL_GATE_KL", value_name = "NUMBER", help_heading = PRECISION)]
    #[serde(deserialize_with = "keys::from_text")]
    pub gate_kl: Option<KlBudget>,
    /// Memory that `coel train` may use on this node, in addition to --memory; 0 refuses training [default: half of the free memory].
    #[arg(long, env = "COEL_TRAIN_MEMORY", value_name = "SIZE", value_parser = Size::parse_limit, help_heading = RESOURCES)]
    #[serde(deserialize_with = "size")]
    pub train_memory: Option<Size>,
}

impl ExtraArgs {
    /// Its keys in `coel.toml`.
    pub const KEYS: [&str; 9] =
        ["fuse", "gate_kl", "prune", "predictor", "shed", "executor", "split", "standby", "train_memory"];

    /// These values where they are given, `below` where they are not.
    pub fn over(self, below: Self) -> Self {
        Self {
            shed: self.shed.or(below.shed),
            executor: self.executor.or(below.executor),
            split: self.split.or(below.split),
            standby: self.standby.or(below.standby),
            predictor: self.predictor.or(below.predictor),
            fuse: self.fuse.or(below.fuse),
            prune: self.prune.or(below.prune),
            gate_kl: self.gate_kl.or(below.gate_kl),
            train_memory: self.train_memory.or(below.train_memory),
        }
    }
}
