//! The scenario file: its TOML schema, defaults and validation.
//!
//! Invariant: a validated [`Scenario`] refers only to nodes that it defines, so lookups by name cannot fail. Its
//! load events are in [`Scenario::load`], and not among its `events`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use coel_node::config::{size, spelling, toml_file};
use coel_placement::size::{Rate, Size};
use coel_store::Split;
use coel_weights::input::{path, text};
use serde::{Deserialize, Deserializer};
use toml::Table;

use super::load::{Amount, LoadPlan};
use super::routes::{self, Work};
use super::values::{Memory, Share, Time};
use crate::checkpoint::bundled::SCENARIOS;
use crate::network::link::Shape;

/// With more nodes, a run would mostly measure the OS scheduler of the one real machine.
const NODES_MAX: usize = 32;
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

/// Settings for a set of links. Omitted settings stay unchanged.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkTable {
    /// Only the links between these two, both ways.
    pub between: Option<[String; 2]>,
    /// Only the links from this node.
    pub from: Option<String>,
    /// Only the links to this node.
    pub to: Option<String>,
    /// The bandwidth limit.
    #[serde(default, deserialize_with = "rate")]
    pub rate: Option<Rate>,
    /// The one-way delay.
    pub delay: Option<Time>,
    /// The maximum random extra delay.
    pub jitter: Option<Time>,
    /// The packet loss rate.
    pub loss: Option<Share>,
    /// The longest queueing delay before a packet is dropped.
    pub queue: Option<Time>,
}

/// A timed action.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "Table")]
pub struct Event {
    /// Time since the first request of the disturbed run.
    pub at: Time,
    pub action: Action,
}

/// A fault or other change.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Action {
    /// The node's process is killed.
    Kill(String),
    /// The node is stopped gracefully.
    Stop(String),
    /// A node that was killed or stopped starts again.
    Start(String),
    /// The node is throttled to this fraction of the time. At `0%` it is suspended and keeps its connections.
    Speed { node: String, share: Share },
    /// These nodes are partitioned from the rest. An empty list heals the partition.
    CutOff(Vec<String>),
    /// Some links change.
    Links(LinkTable),
    /// One bit of the weights on the node's disk flips.
    FlipBit(String),
    /// The node's machine loses power, so unsynced writes may be lost.
    PowerCut(String),
    /// The node's data folder is backed up.
    SaveDisk(String),
    /// The node is killed, and its data folder is restored from the last backup.
    PutBackDisk(String),
    /// The node is killed, and its Raft log is truncated to half its size.
    TruncateLog(String),
    /// The node rejoins with an invite from another node.
    Join(String),
    /// The node's data folder is copied, and a second process is started on the copy.
    CopyFolder(String),
    /// The node's disk is full.
    FillDisk(String),
    /// The node's disk has free space again.
    FreeDisk(String),
    /// Processes start to spin on the node's cores; by default, one for each core.
    CpuLoad { node: String, processes: Option<i64> },
    /// A process takes this much of the node's memory budget.
    MemoryLoad { node: String, size: Amount },
    /// All loads on the node end.
    EndLoad(String),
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
    /// The nodes that get requests, in turn; all if empty.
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
    /// every node's log.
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

fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Rate>, D::Error> {
    spelling::optional(deserializer, str::parse)
}

fn tokens<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    spelling::parsed(deserializer, |text| spelling::tokens(text).map(|tokens| tokens as usize))
}

/// A list of core numbers, or of ranges in `taskset`'s syntax.
fn cores<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<usize>, D::Error> {
    let ranges = spelling::list(deserializer, |text| {
        let ranges = spelling::ranges(text)?;
        if ranges.iter().all(|range| *range.end() < CORES_MAX) {
            Ok(ranges)
        } else {
            Err(format!("cores are numbered from 0 to at most {}", CORES_MAX - 1))
        }
    })?;
    Ok(ranges.into_iter().flatten().flatten().map(|core| core as usize).collect())
}

/// Resolves a path in a scenario file against `folder`. The path may contain Windows backslashes, some of which TOML
/// has parsed as escapes such as `\t`.
fn resolve(folder: &Path, written: &str) -> Result<PathBuf> {
    let escapes =
        [('\\', "/"), ('\t', "/t"), ('\n', "/n"), ('\r', "/r"), ('\x08', "/b"), ('\x0c', "/f"), ('\x1b', "/e")];
    let with_slashes =
        escapes.into_iter().fold(written.to_owned(), |path, (escape, meant)| path.replace(escape, meant));
    for spelled in [written, with_slashes.as_str()] {
        let candidate = folder.join(spelled);
        if candidate.exists() {
            return Ok(candidate);
        }
    }
    Ok(folder.join(path::clean(&with_slashes).with_context(|| format!("'{written}'"))?))
}

/// A malformed event.
#[derive(Debug, thiserror::Error)]
pub enum EventError {
    #[error("an event needs a time, e.g. at = \"5s\"")]
    NoTime,
    #[error("at: {}", error.message())]
    Time { error: toml::de::Error },
    #[error("an event does one thing, such as kill = \"NAME\", but this one has {found}")]
    NotOneAction { found: String },
    #[error("{}", error.message())]
    UnknownAction { error: toml::de::Error },
    #[error("{key}: {}", error.message())]
    Action { key: String, error: toml::de::Error },
}

impl TryFrom<Table> for Event {
    type Error = EventError;

    fn try_from(mut table: Table) -> Result<Self, EventError> {
        let at = table.remove("at").ok_or(EventError::NoTime)?;
        let at = at.try_into().map_err(|error| EventError::Time { error })?;
        if table.len() != 1 {
            let found: Vec<_> = table.keys().map(String::as_str).collect();
            let found = if found.is_empty() { "nothing".into() } else { found.join(" and ") };
            return Err(EventError::NotOneAction { found });
        }
        let key = table.keys().next().cloned().unwrap_or_default();
        // serde reports an unknown variant only in its message.
        let action = Action::deserialize(table).map_err(|error| {
            if error.message().starts_with("unknown variant") {
                EventError::UnknownAction { error }
            } else {
                EventError::Action { key, error }
            }
        })?;
        Ok(Self { at, action })
    }
}

/// The built-in scenario that has no file.
pub(super) const HOUSEHOLD: &str = "household";

/// The text of a scenario file, or of the built-in scenario of that name if there is no such file.
fn text_of(path: &Path) -> Result<String> {
    match SCENARIOS.iter().find(|(name, _)| path == Path::new(name) && !path.is_file()) {
        Some((_, text)) => Ok((*text).to_owned()),
        None => text::read_at_most(path, toml_file::BYTES_MAX).with_context(|| {
            let names: Vec<_> = SCENARIOS.iter().map(|(name, _)| *name).chain([HOUSEHOLD]).collect();
            format!("cannot read {} (built-in scenarios: {})", path.display(), names.join(", "))
        }),
    }
}

impl LinkTable {
    /// Whether this table applies to the link from one node to another.
    pub fn covers(&self, from: &str, to: &str) -> bool {
        let allows = |wanted: &Option<String>, name: &str| wanted.as_ref().is_none_or(|wanted| wanted == name);
        let has_both_ends =
            |names: &[String; 2]| names.iter().any(|name| name == from) && names.iter().any(|name| name == to);
        allows(&self.from, from) && allows(&self.to, to) && self.between.as_ref().is_none_or(has_both_ends)
    }

    /// `shape` with this table's settings applied.
    pub fn over(&self, shape: Shape) -> Shape {
        let set_or = |time: Option<Time>, unchanged| time.map_or(unchanged, |time| time.0);
        Shape {
            bytes_per_s: self.rate.map_or(shape.bytes_per_s, |rate| rate.0 as f64),
            delay: set_or(self.delay, shape.delay),
            jitter: set_or(self.jitter, shape.jitter),
            loss: self.loss.map_or(shape.loss, |loss| loss.0),
            queue: set_or(self.queue, shape.queue),
        }
    }

    /// Describes the affected links and the changes.
    pub fn describe(&self) -> String {
        let ends = match (&self.between, &self.from, &self.to) {
            (Some([a, b]), ..) => format!("between {a} and {b}"),
            (None, Some(from), Some(to)) => format!("from {from} to {to}"),
            (None, Some(from), None) => format!("from {from}"),
            (None, None, Some(to)) => format!("to {to}"),
            (None, None, None) => "everywhere".into(),
        };
        let times = [("delay", self.delay), ("jitter", self.jitter), ("queue", self.queue)];
        let times = times.into_iter().filter_map(|(name, time)| Some(format!("{name} {:?}", time?.0)));
        let rate = self.rate.map(|rate| format!("{} Mbit/s", rate.0 as f64 * 8e-6));
        let loss = self.loss.map(|loss| format!("loss {} %", loss.0 * 100.0));
        let changes: Vec<_> = rate.into_iter().chain(times).chain(loss).collect();
        format!("{ends}: {}", changes.join(", "))
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.between.iter().flatten().chain(&self.from).chain(&self.to)
    }
}

impl Action {
    /// Whether this action replaces the node's data folder.
    fn replaces_disk_of(&self, name: &str) -> bool {
        matches!(self, Self::PowerCut(node) | Self::PutBackDisk(node) if node == name)
    }

    fn is_load(&self) -> bool {
        matches!(self, Self::CpuLoad { .. } | Self::MemoryLoad { .. } | Self::EndLoad(_))
    }

    /// The nodes that this action names.
    fn names(&self) -> Vec<&String> {
        match self {
            Self::Kill(node) | Self::Stop(node) | Self::Start(node) | Self::Speed { node, .. } => vec![node],
            Self::FlipBit(node) | Self::FillDisk(node) | Self::FreeDisk(node) | Self::PowerCut(node) => vec![node],
            Self::SaveDisk(node) | Self::PutBackDisk(node) | Self::TruncateLog(node) => vec![node],
            Self::Join(node) | Self::CopyFolder(node) => vec![node],
            Self::CpuLoad { node, .. } | Self::MemoryLoad { node, .. } | Self::EndLoad(node) => vec![node],
            Self::CutOff(nodes) => nodes.iter().collect(),
            Self::Links(table) => table.names().collect(),
        }
    }
}

impl Scenario {
    /// Reads and validates a scenario file, or the built-in scenario of that name if there is no such file.
    ///
    /// # Errors
    /// The file is missing or invalid. The error names the field, its value and a fix.
    pub fn read(path: &Path) -> Result<Self> {
        let text = text_of(path)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, folder).with_context(|| format!("{} is not a valid scenario", path.display()))
    }

    /// Parses and validates a scenario whose paths are relative to `folder`.
    pub(super) fn parse(text: &str, folder: &Path) -> Result<Self> {
        let document = toml_file::Document::new(text).map_err(anyhow::Error::msg)?;
        let mut scenario: Self = document.deserialize().map_err(anyhow::Error::msg)?;
        scenario.check()?;
        scenario.resolve_paths(folder)?;
        let load_events = scenario.events.extract_if(.., |event| event.action.is_load()).collect();
        scenario.load = LoadPlan::new(load_events, &scenario)?;
        routes::check(&scenario)?;
        Ok(scenario)
    }

    fn resolve_paths(&mut self, folder: &Path) -> Result<()> {
        self.model =
            self.model.take().map(|model| resolve(folder, &model.to_string_lossy()).context("model")).transpose()?;
        let Workload { domains, shift_to, .. } = &mut self.workload;
        for domain in domains.iter_mut().chain(shift_to) {
            let is_file = domain.contains('.');
            if is_file {
                *domain = resolve(folder, domain).context("workload")?.display().to_string();
            }
        }
        Ok(())
    }

    /// Checks that `field` names a node.
    pub(super) fn check_name(&self, field: &str, name: &str) -> Result<()> {
        let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        ensure!(names.contains(&name), "{field}: there is no node \"{name}\"; the nodes are {}", names.join(", "));
        Ok(())
    }

    /// The index of a node.
    pub fn index(&self, name: &str) -> usize {
        self.nodes.iter().position(|node| node.name == name).expect("names were checked")
    }

    /// Whether any event cuts this node's power.
    pub fn loses_power(&self, name: &str) -> bool {
        self.events.iter().any(|event| matches!(&event.action, Action::PowerCut(node) if node == name))
    }

    fn check(&self) -> Result<()> {
        let names: Vec<_> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        ensure!(
            (1..=NODES_MAX).contains(&names.len()),
            "nodes: there are {}; a scenario has 1 to {NODES_MAX}",
            names.len()
        );
        for (index, name) in names.iter().enumerate() {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-';
            ensure!(
                !name.is_empty() && name.chars().all(is_plain),
                "nodes: name = \"{name}\": write letters, digits and '-'"
            );
            ensure!(!names[..index].contains(name), "nodes: name = \"{name}\" is used twice; names must be unique");
        }
        let known = |field: &str, name: &String| self.check_name(field, name);
        self.links.iter().flat_map(LinkTable::names).try_for_each(|name| known("links", name))?;
        self.events.iter().flat_map(|event| event.action.names()).try_for_each(|name| known("events", name))?;
        self.workload.ask.iter().try_for_each(|name| known("workload.ask", name))?;
        self.check_nodes()?;
        self.check_disk_events()?;
        self.check_workload()
    }

    fn check_nodes(&self) -> Result<()> {
        if let Some(first) = self.nodes.first().filter(|first| first.behind_nat) {
            bail!(
                "nodes: {:?} is behind a NAT, and the others could not join it; begin with a node that is not",
                first.name
            );
        }
        let with_command = self.nodes.iter().filter(|node| node.run.is_some()).count();
        if with_command != 0 && with_command != self.nodes.len() {
            bail!(
                "nodes: {with_command} of {} have run; either every node runs coel, or each has a command",
                self.nodes.len()
            );
        }
        let emulated = self.nodes.iter().filter(|node| node.compute.is_some()).count();
        if emulated != 0 && emulated != self.nodes.len() {
            bail!(
                "nodes: {emulated} of {} have compute; replies are comparable only where all or none have",
                self.nodes.len()
            );
        }
        let speeds = self.nodes.iter().filter_map(|node| Some((&node.name, node.compute?)));
        for (name, Compute { gb_s, gflop_s }) in speeds {
            let is_speed = |speed| (0.001..=1e6).contains(&speed);
            ensure!(
                is_speed(gb_s) && is_speed(gflop_s),
                "nodes: {name} has compute = {{ gb_s = {gb_s}, gflop_s = {gflop_s} }}; write numbers from 0.001 to 1000000"
            );
        }
        if let Some(node) = self.nodes.iter().find(|node| node.compute.is_some() && node.device.is_some()) {
            bail!("nodes: {} has device and compute; the device is emulated, so leave one out", node.name);
        }
        if let Some(node) = self.nodes.iter().find(|node| node.shed && node.run.is_some()) {
            bail!("nodes: {} has shed and run; shed applies only to nodes that run coel", node.name);
        }
        if let Some(node) = self.nodes.iter().find(|node| node.api.is_some() && node.run.is_none()) {
            bail!("nodes: {} has api but no run; api applies only to nodes with a custom command", node.name);
        }
        Ok(())
    }

    /// Checks that the events on disks suit the nodes' disks.
    fn check_disk_events(&self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.disk.is_some()) {
            if self.events.iter().any(|event| event.action.replaces_disk_of(&node.name)) {
                bail!(
                    "events: {} has a disk of its own, whose content cannot be replaced; leave `disk` out, or power_cut and put_back_disk",
                    node.name
                );
            }
        }
        self.check_restores()?;
        for event in &self.events {
            if let Action::FillDisk(name) | Action::FreeDisk(name) = &event.action
                && self.nodes[self.index(name)].disk.is_none()
            {
                bail!(
                    "events: {name} has no disk of its own that could be filled; give it one, e.g. disk = \"256MiB\""
                );
            }
        }
        Ok(())
    }

    /// Checks that every restore follows a backup.
    fn check_restores(&self) -> Result<()> {
        for event in &self.events {
            let Action::PutBackDisk(name) = &event.action else { continue };
            let is_backup = |other: &&Event| matches!(&other.action, Action::SaveDisk(node) if node == name);
            ensure!(
                self.events.iter().filter(is_backup).any(|backup| backup.at <= event.at),
                "events: the disk of {name} is restored, but was not saved before; add an earlier save_disk = \
                 \"{name}\""
            );
        }
        Ok(())
    }

    fn check_workload(&self) -> Result<()> {
        let Workload { requests, concurrency, arrivals_per_s, domains, writes_per_s, .. } = &self.workload;
        ensure!(
            writes_per_s.is_none_or(|rate| rate.is_finite() && rate > 0.0),
            "workload: writes_per_s = {} is not a valid rate; expected a number above 0",
            writes_per_s.unwrap_or_default()
        );
        ensure!(
            writes_per_s.is_none() || self.nodes.iter().all(|node| node.run.is_none()),
            "workload: writes_per_s is for nodes that run coel; leave it out"
        );
        if let (Some(concurrency), Some(arrivals)) = (concurrency, arrivals_per_s) {
            bail!(
                "workload: concurrency = {concurrency} and arrivals_per_s = {arrivals} exclude each other; leave one out"
            );
        }
        ensure!(*concurrency != Some(0), "workload: concurrency = 0 sends no requests; expected 1 or more");
        ensure!(
            arrivals_per_s.is_none_or(|rate| rate.is_finite() && rate > 0.0),
            "workload: arrivals_per_s = {} is not a valid rate; expected a number above 0",
            arrivals_per_s.unwrap_or_default()
        );
        ensure!(
            *requests == 0 || !domains.is_empty(),
            "workload: domains = [] has no prompts; name one, e.g. \"chat\""
        );
        let all_run_unemulated_coel = self.nodes.iter().all(|node| node.compute.is_none() && node.run.is_none());
        ensure!(
            self.expect.remote_rounds.is_none() || all_run_unemulated_coel,
            "expect: remote_rounds needs nodes that run coel and compute; leave it out"
        );
        for index in self.asked() {
            let node = &self.nodes[index];
            if node.run.is_some() && node.api.is_none() {
                bail!("workload: {} is asked, but has no api; give it one, or name others with ask", node.name);
            }
        }
        Ok(())
    }

    /// The nodes that get requests, in order.
    pub fn asked(&self) -> Vec<usize> {
        let Workload { ask, requests, .. } = &self.workload;
        if *requests == 0 {
            Vec::new()
        } else if ask.is_empty() {
            (0..self.nodes.len()).collect()
        } else {
            ask.iter().map(|name| self.index(name)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use super::*;

    fn parse(text: &str) -> Result<Scenario> {
        Scenario::parse(text, Path::new("there"))
    }

    const TWO: &str = "nodes = [{ name = 'a' }, { name = 'b' }]\n";

    #[test]
    fn a_minimal_scenario_uses_defaults() {
        let scenario = parse(TWO).unwrap();
        assert_eq!((scenario.asked(), scenario.workload.requests, scenario.expect.errors), (vec![0, 1], 12, 0));
        assert_eq!(scenario.nodes[0].memory, Memory::Experts(Share(0.7)));
    }

    #[test]
    fn values_parse_with_units() {
        let scenario = parse(
            "model = 'model'
            nodes = [{ name = 'a', memory = '12GiB' }, { name = 'b', speed = '50%' }]
            links = [{ rate = '8Mbit/s', delay = '1.5ms' }, { from = 'a', loss = '2%' }]
            events = [{ at = '5s', kill = 'a' }, { at = '1m', cut_off = [] }, { at = '6s', links = { rate = '1MB/s' } }]
            workload.domains = ['chat', 'notes.txt']",
        )
        .unwrap();
        assert_eq!(scenario.nodes[0].memory, Memory::Bytes(Size(12 << 30)));
        assert_eq!(scenario.model, Some("there/model".into()));
        assert_eq!(scenario.workload.domains, ["chat", "there/notes.txt"]);
        assert_matches!(&scenario.events[0].action, Action::Kill(name) if name == "a");
        let shape = |from, to| {
            let covering = scenario.links.iter().filter(|table| table.covers(from, to));
            covering.fold(Shape::default(), |shape, table| table.over(shape))
        };
        let slow = Shape { bytes_per_s: 1e6, delay: Duration::from_micros(1500), ..Shape::default() };
        assert_eq!((shape("a", "b"), shape("b", "a")), (Shape { loss: 0.02, ..slow }, slow));
        let described = [0, 1].map(|index: usize| scenario.links[index].describe());
        assert_eq!(described, ["everywhere: 8 Mbit/s, delay 1.5ms", "from a: loss 2 %"]);
    }

    #[test]
    fn a_scenario_from_windows_is_read() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(folder.path().join("models/tiny")).unwrap();
        let text = r#"model = "models\tiny"
            nodes = [{ name = “a”, memory = "1,5G", disk = 8e9, cores = "0-2,5", speed = "12,5 %" }]
            links = [{ rate = "100 Mbps", delay = "0,5 ms" }]
            workload = { domains = ["data\prompts.txt"], max_tokens = "1k" }"#;
        let utf16 = format!("\u{feff}{}", text.replace('\n', "\r\n"))
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>();
        std::fs::write(folder.path().join("s.toml"), utf16).unwrap();
        let Scenario { model, nodes, links, workload, .. } = Scenario::read(&folder.path().join("s.toml")).unwrap();
        assert_eq!(model, Some(folder.path().join("models/tiny")));
        assert_eq!(
            (Path::new(&workload.domains[0]), workload.max_tokens),
            (&*folder.path().join("data/prompts.txt"), 1024)
        );
        assert_eq!((nodes[0].memory, nodes[0].disk), (Memory::Bytes(Size(3 << 29)), Some(Size(8_000_000_000))));
        assert_eq!((&nodes[0].cores[..], nodes[0].speed), (&[0, 1, 2, 5][..], Share(0.125)));
        assert_eq!(links[0].describe(), "everywhere: 100 Mbit/s, delay 500µs");
    }

    #[test]
    fn bundled_scenarios_are_valid() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let files = std::fs::read_dir(&folder).unwrap().map(|file| file.unwrap().path());
        let files: Vec<_> =
            files.filter(|file| file.extension().is_some_and(|extension| extension == "toml")).collect();
        assert!(files.len() > 3);
        files.iter().for_each(|file| assert!(!Scenario::read(file).unwrap().about.is_empty(), "{}", file.display()));
        let manual = std::fs::read_to_string(folder.join("README.md")).unwrap();
        let examples: Vec<_> = manual.split("```toml").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
        assert_eq!(examples.len(), 4);
        examples.into_iter().for_each(|example| drop(parse(example).unwrap()));
    }

    #[test]
    fn built_in_scenarios_are_found_by_name() {
        assert!(Scenario::read(Path::new("slow-wifi")).unwrap().about.contains("Wi-Fi"));
        let error = Scenario::read(Path::new("slow-wife")).unwrap_err().to_string();
        assert!(error.contains("cannot read slow-wife") && error.contains("slow-wifi"), "{error}");
    }

    #[test]
    fn link_tables_select_links_by_their_endpoints() {
        let table = |text: &str| toml::from_str::<LinkTable>(text).unwrap();
        let covered = |text| {
            let table = table(text);
            [("a", "b"), ("b", "a"), ("b", "c")].map(|(from, to)| table.covers(from, to))
        };
        assert_eq!(covered(""), [true, true, true]);
        assert_eq!(covered("between = ['a', 'b']"), [true, true, false]);
        assert_eq!(covered("from = 'b'"), [false, true, true]);
        assert_eq!(covered("from = 'b'\nto = 'c'"), [false, false, true]);
    }

    #[test]
    fn errors_suggest_a_fix() {
        let mistakes: [(&str, &[&str]); 27] = [
            ("[[workload]]", &["line 2", "single brackets"]),
            ("[[events]]\nat = '1s'\nkill = 7", &["line 2", "kill: expected text in quotes, not `7`"]),
            ("[[events]]\nat = '1s'\ncpu_load = { node = 'a', processes = 1.5 }", &["line 2", "cpu_load", "1.5"]),
            ("links = [{ delay = 20 }]", &["line 2", "'20'", "20ms"]),
            ("links = [{ loss = 0.5 }]", &["'0.5'", "12.5%"]),
            ("links = [{ between = ['a'] }]", &["a list of two names"]),
            ("workload = 3", &["a table of keys"]),
            ("workload.requests = -1", &["requests = -1", "a whole number of 0 or more"]),
            ("events = [{ at = '1s', kill = 1 }]", &["kill = 1", "text in quotes"]),
            ("sed = 1", &["sed", "seed"]),
            ("links = [{ delay = 'soon' }]", &["delay", "'soon'", "20ms"]),
            ("links = [{ loss = '200%' }]", &["loss", "'200%'", "100%"]),
            ("links = [{ rate = 'fast' }]", &["rate", "'fast'", "100Mbit/s"]),
            ("links = [{ from = 'c' }]", &["links", "\"c\"", "a, b"]),
            ("events = [{ kill = 'a' }]", &["a time", "at = "]),
            ("events = [{ at = 'noon', kill = 'a' }]", &["at", "'noon'", "20ms"]),
            ("events = [{ at = '1s' }]", &["one thing", "nothing"]),
            ("events = [{ at = '1s', kill = 'a', stop = 'b' }]", &["one thing", "kill and stop"]),
            ("events = [{ at = '1s', kil = 'a' }]", &["kil", "kill"]),
            ("events = [{ at = '1s', kill = 'c' }]", &["events", "\"c\"", "a, b"]),
            ("events = [{ at = '1s', fill_disk = 'a' }]", &["a has no disk", "disk ="]),
            ("events = [{ at = '1s', put_back_disk = 'a' }]", &["of a is restored", "save_disk = \"a\""]),
            ("workload.writes_per_s = 0.0", &["writes_per_s = 0", "above 0"]),
            ("workload.ask = ['c']", &["workload.ask", "\"c\"", "a, b"]),
            ("workload.domains = []", &["domains", "chat"]),
            ("workload = { concurrency = 2, arrivals_per_s = 1.5 }", &["concurrency = 2", "arrivals_per_s = 1.5"]),
            ("workload.arrivals_per_s = -1.0", &["arrivals_per_s = -1", "above 0"]),
        ];
        for (text, parts) in mistakes {
            let error = format!("{:#}", parse(&format!("{TWO}{text}")).unwrap_err());
            for part in parts {
                assert!(error.contains(part), "{text}: no {part:?} in {error}");
            }
        }
    }

    #[test]
    fn invalid_node_lists_are_refused() {
        for (nodes, named) in [
            ("", "1 to 32"),
            ("{ name = 'a b' }", "letters"),
            ("{ name = 'a' }, { name = 'a' }", "twice"),
            ("{ name = 'a', memory = 'much' }", "70%"),
            ("{ name = 'a', run = 'true' }, { name = 'b' }", "1 of 2"),
            ("{ name = 'a', run = 'true' }", "a is asked"),
            ("{ name = 'a', compute = { gb_s = 1, gflop_s = 0 } }", "gflop_s = 0 }; write numbers from 0.001"),
            ("{ name = 'a', compute = { gb_s = 1, gflop_s = 1 } }, { name = 'b' }", "1 of 2 have compute"),
            ("{ name = 'a', device = 'cpu', compute = { gb_s = 1, gflop_s = 1 } }", "device and compute"),
            ("{ name = 'a', api = 'http://127.0.0.1:8080' }", "no run"),
        ] {
            let error = format!("{:#}", parse(&format!("nodes = [{nodes}]")).unwrap_err());
            assert!(error.contains(named), "{nodes}: {error}");
        }
        let emulated = "nodes = [{ name = 'a', compute = { gb_s = 1, gflop_s = 1 } }]\nexpect.remote_rounds = 1.1";
        assert!(parse(emulated).unwrap_err().to_string().contains("leave it out"));
    }
}
