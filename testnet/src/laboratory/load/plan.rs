//! Pairs a scenario's load events into episodes, and checks them. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use coel_placement::size::Size;

use crate::laboratory::scenario::{Action, Event, Scenario};
use crate::laboratory::values::{Share, Time, ValueError, deserialize_from_text};

/// More processes than this only slow down the testnet itself.
const PROCESSES_MAX: i64 = 64;
/// The end of an episode whose `end_load` event has not been added yet.
const NOT_ENDED: Duration = Duration::MAX;

/// The outside load of a scenario. The default is none.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoadPlan {
    /// Sorted by start time.
    pub episodes: Vec<Episode>,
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

impl LoadPlan {
    /// The plan of these load events, whose nodes `scenario` defines.
    pub(in crate::laboratory) fn new(mut events: Vec<Event>, scenario: &Scenario) -> Result<Self> {
        let mut plan = Self::default();
        events.sort_by_key(|event| event.at);
        events.into_iter().try_for_each(|event| plan.add(event, scenario))?;
        plan.check(scenario)?;
        Ok(plan)
    }

    fn add(&mut self, Event { at: Time(at), action }: Event, scenario: &Scenario) -> Result<()> {
        let (Action::CpuLoad { node: name, .. } | Action::MemoryLoad { node: name, .. } | Action::EndLoad(name)) =
            &action
        else {
            unreachable!("{action:?} is no load event");
        };
        let node = scenario.index(name);
        let table = &scenario.nodes[node];
        ensure!(table.run.is_none(), "events: {name} has a custom command; outside load is for nodes that run coel");
        let mut running = self.episodes.iter_mut().filter(|one| one.node == node && one.until == NOT_ENDED).peekable();
        let load = match action {
            Action::CpuLoad { processes, .. } => {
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
            Action::MemoryLoad { size, .. } => Load::Memory(size),
            _ => {
                ensure!(
                    running.peek().is_some(),
                    "events: end_load = \"{name}\" at {at:?}, but {name} has no load then; add an earlier cpu_load or memory_load"
                );
                running.for_each(|episode| episode.until = at);
                return Ok(());
            }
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
        ensure!(
            scenario.expect.restored.is_none() || !self.episodes.is_empty(),
            "expect: restored needs a cpu_load or memory_load event"
        );
        ensure!(
            scenario.expect.memory_returned.is_none()
                || (0..scenario.nodes.len()).any(|node| self.has_memory_load(node)),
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse(text: &str) -> Result<Scenario> {
        let nodes = "nodes = [{ name = 'a' }, { name = 'b', cores = [2, 3], shed = true }]";
        Scenario::parse(&format!("{nodes}\n{text}"), Path::new(""))
    }

    #[test]
    fn load_events_are_paired_and_other_events_stay() {
        let scenario = parse(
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
        assert_eq!(scenario.load.episodes, [episode(Load::Cpu(2), 1), episode(Load::Memory(Amount::Share(0.5)), 3)]);
        assert_eq!(Vec::from_iter(scenario.nodes.iter().map(|node| node.shed)), [false, true]);
        assert_eq!(scenario.expect.restored, Some(Time(seconds(60))));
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
        let error = Scenario::parse("nodes = [{ name = 'a', shed = 'yes' }]", Path::new("")).unwrap_err().to_string();
        assert!(error.contains("shed = 'yes'") && error.contains("boolean"), "{error}");
    }
}
