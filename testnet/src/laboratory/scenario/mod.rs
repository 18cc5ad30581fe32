//! A scenario's TOML schema and defaults.
//!
//! Invariant: a validated [`Scenario`] refers only to nodes that it defines, so lookups by name cannot fail. Its
//! load events are in [`Scenario::load`], and not among its `events`. Its late nodes follow all others.

mod checks;
mod events;
mod file;
mod links;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use coel_node::config::{size, spelling};
use coel_placement::size::Size;
use coel_store::Split;
use serde::{Deserialize, Deserializer};

pub use self::events::{Action, Event};
pub use self::links::LinkTable;
use super::load::LoadPlan;
use super::routes::Work;
use super::values::{Memory, Share, Time};

/// The built-in scenario that has no file.
pub(super) const HOUSEHOLD: &str = "household";
/// The size of the kernel's default CPU set.
const CORES_MAX: u64 = 1024;

/// A scenario file.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// A one-sentence description.
    #[serde(default)]
    pub about: String,
    /// Checkpoint folder; the bundled model by default.
    pub model: Option<PathBuf>,
    /// Seeds all randomness.
    #[serde(default)]
    pub seed: u64,
    /// How the nodes divide the model, unless `--split` is given.
    pub split: Option<Split>,
    /// The machines. The first creates the mesh and imports the model.
    pub nodes: Vec<NodeTable>,
    /// Link settings. If two tables cover a link, the later one wins.
    #[serde(default)]
    pub links: Vec<LinkTable>,
    /// Faults and other changes during the disturbed run.
    #[serde(default)]
    pub events: Vec<Event>,
    #[serde(default)]
    pub workload: Workload,
    #[serde(default)]
    pub expect: Expect,
    /// The outside load, paired from the file's load events.
    #[serde(skip)]
    pub load: LoadPlan,
}

/// One machine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeTable {
    pub name: String,
    /// Keeps it out of the mesh until its `join` event.
    #[serde(default)]
    pub late: bool,
    /// Its `--memory`.
    #[serde(default)]
    pub memory: Memory,
    /// Its `--device`.
    pub device: Option<String>,
    /// Its `--quality`.
    pub quality: Option<String>,
    /// Runs it with `--shed true`.
    #[serde(default)]
    pub shed: bool,
    /// Gives it a separate disk of this size, which an event can fill.
    #[serde(default, deserialize_with = "size")]
    pub disk: Option<Size>,
    /// The cores that it may use; all if empty.
    #[serde(default, deserialize_with = "cores")]
    pub cores: Vec<usize>,
    /// The fraction of the time that it may run.
    #[serde(default)]
    pub speed: Share,
    /// Puts it behind its own NAT, which blocks inbound connections. Not allowed for the first node.
    #[serde(default)]
    pub behind_nat: bool,
    /// Emulates the timing of a machine of this speed, with almost no real compute.
    pub compute: Option<Compute>,
    /// A shell command to run instead of coel. `{NAME}` expands to a node's address.
    pub run: Option<String>,
    /// The local URL of that command's OpenAI API, such as `http://127.0.0.1:8080`.
    pub api: Option<String>,
}

/// The speed of an emulated machine.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Compute {
    /// Memory bandwidth in GB/s.
    pub gb_s: f64,
    /// Compute in GFLOP/s.
    pub gflop_s: f64,
}

/// The requests sent to the nodes.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workload {
    /// Prompt sources, used in turn: `chat`, `code`, `encyclopedia`, `plays`, `speeches`, a text file to continue, or a
    /// `.jsonl` file with a `question` on each line.
    pub domains: Vec<String>,
    /// The sources for the second half of the requests, if they differ.
    pub shift_to: Vec<String>,
    /// The number of requests.
    pub requests: usize,
    /// The nodes that get requests, in turn. If empty, all that neither join late nor leave.
    pub ask: Vec<String>,
    /// Concurrent requests [default: 1, unless `arrivals_per_s` is given].
    pub concurrency: Option<usize>,
    /// The mean rate of open-loop Poisson arrivals.
    pub arrivals_per_s: Option<f64>,
    /// The length of a prompt taken from a text.
    pub prompt_words: usize,
    /// The reply length limit.
    #[serde(deserialize_with = "tokens")]
    pub max_tokens: usize,
    /// The rate of log writes during the events, sent to the nodes in turn. Every acknowledged write must end up in
    /// every member's log.
    pub writes_per_s: Option<f64>,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            domains: vec!["chat".into()],
            shift_to: Vec::new(),
            requests: 12,
            ask: Vec::new(),
            concurrency: None,
            arrivals_per_s: None,
            prompt_words: 48,
            max_tokens: 64,
            writes_per_s: None,
        }
    }
}

/// The conditions for the scenario to pass.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expect {
    /// The most requests that may fail.
    pub errors: usize,
    /// Every reply must equal that of the undisturbed run.
    pub same_answers: bool,
    /// The limit on the 95th percentile of time to first token.
    pub first_token: Option<Time>,
    /// The minimum median decode speed.
    pub tokens_per_s: Option<f64>,
    /// The limit on the gap between two chunks of a reply.
    pub pause: Option<Time>,
    /// The limit on the final placement's remote rounds for the second half of the requests, as a multiple of the best
    /// placement's.
    pub remote_rounds: Option<f64>,
    /// The deadline for a node to free memory for a memory load.
    pub memory_returned: Option<Time>,
    /// The deadline after a load for the former precision and replicas to be restored.
    pub restored: Option<Time>,
    /// The intervals in which a node must or must not compute.
    pub work: Vec<Work>,
    /// Nodes that hold no trunk before and after the disturbed run.
    pub entry_only: Vec<String>,
}

impl Default for Expect {
    fn default() -> Self {
        Self {
            errors: 0,
            same_answers: true,
            first_token: None,
            tokens_per_s: None,
            pause: None,
            remote_rounds: None,
            memory_returned: None,
            restored: None,
            work: Vec::new(),
            entry_only: Vec::new(),
        }
    }
}

fn tokens<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    spelling::parsed(deserializer, |text| spelling::tokens(text).map(|tokens| tokens as usize))
}

/// A list of core numbers, or of ranges in `taskset`'s syntax.
fn cores<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<usize>, D::Error> {
    let ranges = spelling::list(deserializer, |text| {
        let ranges = spelling::ranges(text).map_err(|error| error.to_string())?;
        if ranges.iter().all(|range| *range.end() < CORES_MAX) {
            Ok(ranges)
        } else {
            Err(format!("cores are numbered from 0 to at most {}", CORES_MAX - 1))
        }
    })?;
    Ok(ranges.into_iter().flatten().flatten().map(|core| core as usize).collect())
}

impl Scenario {
    /// The index of a node.
    pub fn index(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| node.name == name).expect("names were checked")
    }

    /// Whether any event cuts this node's power.
    pub fn loses_power(&self, name: &str) -> bool {
        self.events.iter().any(|event| matches!(&event.action, Action::PowerCut(node) if node == name))
    }

    /// The number of nodes that form the mesh before the first run. They are the first of `nodes`.
    pub fn initial_nodes(&self) -> usize {
        self.nodes.iter().take_while(|node| !node.late).count()
    }

    /// The indices of the nodes that neither join late nor leave.
    pub fn permanent_nodes(&self) -> impl Iterator<Item = usize> {
        (0..self.initial_nodes()).filter(move |index| !self.leaves(&self.nodes[*index].name))
    }

    /// Whether any node joins late or leaves.
    pub fn changes_members(&self) -> bool {
        self.permanent_nodes().count() < self.nodes.len()
    }

    fn leaves(&self, name: &str) -> bool {
        self.events.iter().any(|event| matches!(&event.action, Action::Leave(node) if node == name))
    }

    /// The nodes that get requests, in order.
    pub fn asked(&self) -> Vec<usize> {
        let Workload { ask, requests, .. } = &self.workload;
        if *requests == 0 {
            Vec::new()
        } else if ask.is_empty() {
            self.permanent_nodes().collect()
        } else {
            ask.iter().map(|name| self.index(name)).collect()
        }
    }
}
