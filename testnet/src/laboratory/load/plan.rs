//! Parses the scenario keys for outside load and for the [`RoutePlan`]. Pure, apart from reading the file.
//!
//! [`Scenario`] is a released, exhaustive type, so it cannot gain fields. These keys are therefore removed from the
//! document first, and the rest is parsed as a `Scenario`, with its line numbers intact.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use coel_node::config::Size;
use coel_node::config::toml_file::Document;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue, Deserializer, Error};
use toml::{Spanned, Table};

use crate::laboratory::routes::RoutePlan;
use crate::laboratory::scenario::{self, EventError, Scenario};
use crate::laboratory::values::{Share, Time, ValueError, deserialize_from_text};

/// The actions of load events.
const ACTIONS: [&str; 3] = ["cpu_load", "memory_load", "end_load"];
/// More processes than this only slow down the testnet itself.
const PROCESSES_MAX: i64 = 64;
/// The end of an episode whose `end_load` event has not been added yet.
const NOT_ENDED: Duration = Duration::MAX;

/// The outside load of a scenario. The default is none.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoadPlan {
    /// The nodes that run with `--shed true`, by index.
    pub shedding: BTreeSet<usize>,
    /// Sorted by start time.
    pub episodes: Vec<Episode>,
    /// The deadline for a node to free memory for a memory load.
    pub memory_returned: Option<Time>,
    /// The deadline after a load for the former precision and replicas to be restored.
    pub restored: Option<Time>,
    pub routes: RoutePlan,
}

/// One load on one node, from its start to its end.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Episode {
    pub node: usize,
    pub load: Load,
    pub from: Duration,
    pub until: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Load {
    /// This many processes spin on the node's cores.
    Cpu(usize),
    /// A process needs this much of the node's memory budget.
    Memory(Amount),
}

impl Load {
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu(_) => "cpu",
            Self::Memory(_) => "memory",
        }
    }
}

/// Part of a memory budget.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Amount {
    Bytes(u64),
    Share(f64),
}

deserialize_from_text!(Amount);

impl TryFrom<String> for Amount {
    type Error = ValueError;

    fn try_from(text: String) -> Result<Self, ValueError> {
        let amount = if text.contains('%') {
            Self::Share(Share::try_from(text.clone())?.0)
        } else {
            Self::Bytes(Size::parse_limit(&text).map_err(ValueError::LoadSize)?.0)
        };
        let is_empty_for_any_budget = amount.bytes(u64::MAX) == 0;
        if is_empty_for_any_budget { Err(ValueError::EmptyLoad { text }) } else { Ok(amount) }
    }
}

impl Amount {
    pub fn bytes(self, budget_bytes: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Share(share) => (budget_bytes as f64 * share) as u64,
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "Table")]
struct Event {
    at: Time,
    action: Action,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
enum Action {
    #[serde(rename = "cpu_load")]
    Cpu { node: String, processes: Option<i64> },
    #[serde(rename = "memory_load")]
    Memory { node: String, size: Amount },
    #[serde(rename = "end_load")]
    End(String),
}

impl TryFrom<Table> for Event {
    type Error = EventError;

    fn try_from(table: Table) -> Result<Self, EventError> {
        scenario::timed_action(table).map(|(at, action)| Self { at, action })
    }
}

impl LoadPlan {
    /// Reads and checks a scenario file or a built-in scenario, including its outside load.
    pub fn read(path: &Path) -> Result<(Scenario, Self)> {
        let text = scenario::text_of(path)?;
        let folder = path.parent().unwrap_or(Path::new(""));
        Self::parse(&text, folder).with_context(|| format!("{} is not a valid scenario", path.display()))
    }

    pub fn parse(text: &str, folder: &Path) -> Result<(Scenario, Self)> {
        let mut plan = Self::default();
        let document = Document::new(text).map_err(anyhow::Error::msg)?;
        let (scenario, mut events) = plan.split(document.text()).map_err(|error| anyhow!(document.explain(&error)))?;
        let scenario = scenario.checked(folder)?;
        events.sort_by_key(|event| event.at);
        events.into_iter().try_for_each(|event| plan.add(event, &scenario))?;
        plan.check(&scenario)?;
        plan.routes.check(&scenario)?;
        Ok((scenario, plan))
    }

    /// Moves this plan's keys from the document into `self`. Returns the remaining scenario and the load events.
    fn split(&mut self, text: &str) -> Result<(Scenario, Vec<Event>), Error> {
        let mut document = DeTable::parse(text)?;
        let root = document.get_mut();
        self.routes.split = take_from(root, "split")?;
        if let Some(DeValue::Array(nodes)) = root.get_mut("nodes").map(Spanned::get_mut) {
            for (index, node) in nodes.iter_mut().enumerate() {
                if take(node, "shed")? == Some(true) {
                    self.shedding.insert(index);
                }
            }
        }
        if let Some(expect) = root.get_mut("expect") {
            self.memory_returned = take(expect, "memory_returned")?;
            self.restored = take(expect, "restored")?;
            self.routes.work = take(expect, "work")?.unwrap_or_default();
            self.routes.entry_only = take(expect, "entry_only")?.unwrap_or_default();
        }
        let mut events = Vec::new();
        if let Some(DeValue::Array(all)) = root.get_mut("events").map(Spanned::get_mut) {
            let is_load = |event: &Spanned<DeValue>| ACTIONS.iter().any(|key| event.get_ref().get(*key).is_some());
            for event in all.iter().filter(|event| is_load(event)) {
                // `take_from` parses a table's entry, so wrap the event in a table.
                let mut alone = DeTable::from_iter([(Spanned::new(event.span(), "event".into()), event.clone())]);
                events.extend(take_from::<Event>(&mut alone, "event")?);
            }
            *all = all.iter().filter(|event| !is_load(event)).cloned().collect();
        }
        Ok((Scenario::deserialize(Deserializer::from(document))?, events))
    }

    fn add(&mut self, Event { at: Time(at), action }: Event, scenario: &Scenario) -> Result<()> {
        let (Action::Cpu { node: name, .. } | Action::Memory { node: name, .. } | Action::End(name)) = &action;
        scenario.check_name("events", name)?;
        let node = scenario.index(name);
        let table = &scenario.nodes[node];
        ensure!(table.run.is_none(), "events: {name} has a custom command; outside load is for nodes that run coel");
        let mut running = self.episodes.iter_mut().filter(|one| one.node == node && one.until == NOT_ENDED).peekable();
        let load = match action {
            Action::End(_) => {
                ensure!(
                    running.peek().is_some(),
                    "events: end_load = \"{name}\" at {at:?}, but {name} has no load then; add an earlier cpu_load or memory_load"
                );
                running.for_each(|episode| episode.until = at);
                return Ok(());
            }
            Action::Cpu { processes, .. } => {
                ensure!(
                    !table.cores.is_empty(),
                    "events: cpu_load on {name} would slow down every node; pin {name} to cores, e.g. cores = [1]"
                );
                let processes = processes.unwrap_or(table.cores.len() as i64);
                ensure!(
                    (1..=PROCESSES_MAX).contains(&processes),
                    "events: cpu_load on {name} has processes = {processes}; expected 1 to {PROCESSES_MAX}"
                );
                Load::Cpu(processes as usize)
            }
            Action::Memory { size, .. } => Load::Memory(size),
        };
        let kind = load.name();
        ensure!(
            running.all(|episode| episode.load.name() != kind),
            "events: {name} already has a {kind}_load at {at:?}; add end_load = \"{name}\" before it"
        );
        self.episodes.push(Episode { node, load, from: at, until: NOT_ENDED });
        Ok(())
    }

    fn check(&self, scenario: &Scenario) -> Result<()> {
        if let Some(endless) = self.episodes.iter().find(|episode| episode.until == NOT_ENDED) {
            let name = &scenario.nodes[endless.node].name;
            let kind = endless.load.name();
            bail!("events: the {kind}_load on {name} never ends; add a later end_load = \"{name}\"");
        }
        if let Some(node) = self.shedding.iter().map(|index| &scenario.nodes[*index]).find(|node| node.run.is_some()) {
            bail!("nodes: {} has shed and run; shed applies only to nodes that run coel", node.name);
        }
        ensure!(
            self.restored.is_none() || !self.episodes.is_empty(),
            "expect: restored needs a cpu_load or memory_load event"
        );
        ensure!(
            self.memory_returned.is_none() || (0..scenario.nodes.len()).any(|node| self.has_memory_load(node)),
            "expect: memory_returned needs a memory_load event"
        );
        Ok(())
    }

    /// Whether the node has a memory load, and therefore needs an emulated machine.
    pub fn has_memory_load(&self, node: usize) -> bool {
        self.episodes.iter().any(|episode| episode.node == node && matches!(episode.load, Load::Memory(_)))
    }

    /// The nodes that have any load.
    pub fn loaded(&self) -> BTreeSet<usize> {
        self.episodes.iter().map(|episode| episode.node).collect()
    }
}

/// Removes a key from a table and parses its value.
fn take<T: DeserializeOwned>(table: &mut Spanned<DeValue>, key: &str) -> Result<Option<T>, Error> {
    let DeValue::Table(table) = table.get_mut() else { return Ok(None) };
    take_from(table, key)
}

fn take_from<T: DeserializeOwned>(table: &mut DeTable, key: &str) -> Result<Option<T>, Error> {
    let Some((name, value)) = table.remove_entry(key) else { return Ok(None) };
    // Only a table's deserializer adds the value's position to a conversion error.
    let alone = Spanned::new(value.span(), DeTable::from_iter([(name, value)]));
    Ok(BTreeMap::<String, T>::deserialize(Deserializer::from(alone))?.remove(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<(Scenario, LoadPlan)> {
        let nodes = "nodes = [{ name = 'a' }, { name = 'b', cores = [2, 3], shed = true }]";
        LoadPlan::parse(&format!("{nodes}\n{text}"), Path::new(""))
    }

    #[test]
    fn load_events_are_paired_and_other_events_stay() {
        let (scenario, plan) = parse(
            "events = [
                { at = '9s', end_load = 'b' },
                { at = '1s', cpu_load = { node = 'b' } },
                { at = '2s', kill = 'a' },
                { at = '3s', memory_load = { node = 'b', size = '50%' } },
            ]
            expect = { errors = 1, restored = '1m' }",
        )
        .unwrap();
        let seconds = Duration::from_secs;
        let episode = |load, from| Episode { node: 1, load, from: seconds(from), until: seconds(9) };
        assert_eq!(plan.episodes, [episode(Load::Cpu(2), 1), episode(Load::Memory(Amount::Share(0.5)), 3)]);
        assert_eq!((plan.shedding, plan.restored), ([1].into(), Some(Time(seconds(60)))));
        assert_eq!((scenario.events.len(), scenario.expect.errors), (1, 1));
    }

    #[test]
    fn a_bad_load_is_rejected_with_its_cause() {
        let ended = |load: &str| format!("events = [{{ at = '1s', {load} }}, {{ at = '2s', end_load = 'b' }}]");
        let cpu = "cpu_load = { node = 'b' }";
        for (text, expected) in [
            (ended("cpu_load = { node = 'c' }"), "no node \"c\""),
            (ended("cpu_load = { node = 'a' }"), "pin a to cores"),
            (ended("cpu_load = { node = 'b', processes = 0 }"), "processes = 0; expected 1 to 64"),
            (ended("cpu_load = { node = 'b', processes = -1 }"), "processes = -1"),
            (ended("cpu_load = { node = 'b', procs = 1 }"), "procs"),
            (ended("cpu_lod = { node = 'b' }"), "cpu_load"),
            (ended("memory_load = { node = 'b' }"), "size"),
            (ended("memory_load = { node = 'b', size = 'lots' }"), "e.g. 50%"),
            (ended("memory_load = { node = 'b', size = '150%' }"), "'150%'"),
            (ended("memory_load = { node = 'b', size = '0%' }"), "more than 0"),
            (ended(&format!("{cpu}, kill = 'a'")), "one thing"),
            (ended(&format!("{cpu} }}, {{ at = '1s', {cpu}")), "already has a cpu_load"),
            (ended("kill = 'a'"), "b has no load then"),
            (format!("events = [{{ at = '1s', {cpu} }}]"), "never ends"),
            ("expect.restored = 'soon'".into(), "line 2"),
            ("split = 'rows'".into(), "layers"),
            ("expect.entry_only = ['c']".into(), "no node \"c\""),
            ("expect.work = [{ node = 'a', from = '2s', until = '1s', used = true }]".into(), "not after"),
            ("expect.restored = '1m'".into(), "needs a cpu_load"),
            (ended(cpu) + "\nexpect.memory_returned = '1s'", "needs a memory_load"),
        ] {
            let error = format!("{:#}", parse(&text).unwrap_err());
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = LoadPlan::parse("nodes = [{ name = 'a', shed = 'yes' }]", Path::new("")).unwrap_err().to_string();
        assert!(error.contains("shed = 'yes'") && error.contains("boolean"), "{error}");
    }
}
