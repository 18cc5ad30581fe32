//! Starts and ends a scenario's outside load on time, and records how the mesh reacts.
//!
//! Dropping the driver kills the competing processes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coel_node::mesh::now_ms;
use coel_node::monitor::status::{MoveStatus, StatusDocument};
use coel_placement::size::Size;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::machine::Machine;
use super::plan::{Episode, Load, LoadPlan};
use super::programs;
use super::trace::{self, Observation, Trace};
use crate::cluster::mesh::Mesh;
use crate::laboratory::scenario::Scenario;
use crate::laboratory::timeline::Happened;
use crate::laboratory::values::Time;
use crate::system::process::{Process, describe};

/// Capacity of the status queue between steps: a few statuses from each node of a large mesh.
const QUEUED_MAX: usize = 128;
/// Extra run time after the mesh has recovered, so that the plot shows it.
const TAIL_S: f64 = 3.0;

enum Phase {
    Pending,
    Running(Vec<Process>),
    Ended,
}

/// The outside load of one run.
pub struct LoadDriver {
    plan: LoadPlan,
    /// `expect.restored`.
    restore_limit: Option<Time>,
    names: Vec<String>,
    /// One for each episode.
    phases: Vec<Phase>,
    machines: BTreeMap<usize, Machine>,
    /// Polled statuses, each with its arrival time and its node's index.
    statuses: mpsc::Receiver<(Instant, usize, StatusDocument)>,
    _pollers: JoinSet<()>,
    /// Placement moves that are already in the trace, or that happened before the run.
    known_moves: BTreeSet<(u64, u64, String)>,
    trace: Trace,
}

impl LoadDriver {
    /// The longest time between two calls of [`Self::step`].
    pub const STEP: Duration = Duration::from_millis(100);

    /// Sizes the emulated machines from the nodes' current memory use, and starts polling the nodes.
    pub async fn new(scenario: &Scenario, mesh: &Mesh) -> Result<Self> {
        let plan = &scenario.load;
        let names: Vec<_> = mesh.nodes().iter().map(|node| node.name().to_owned()).collect();
        let mut machines = BTreeMap::new();
        for (index, node) in mesh.nodes().iter().enumerate().filter(|(index, _)| plan.has_memory_load(*index)) {
            let rss_bytes = node.rss_bytes().with_context(|| format!("{} has exited", node.name()))?;
            let machine = Machine::fitting(rss_bytes, node.status().await?.own.memory_bytes, node.spec().memory_bytes);
            machine.write(node.folder())?;
            machines.insert(index, machine);
        }
        let loaded = plan.loaded();
        // The node whose view of the mesh is the baseline: a permanent one without load, if there is any.
        let witness = scenario.permanent_nodes().find(|node| !loaded.contains(node)).unwrap_or(0);
        let status = mesh.nodes()[witness].status().await?;
        let trace = Trace {
            witness,
            baseline: Observation::new(0.0, witness, &status, &names).holdings,
            rss_bytes: loaded.into_iter().map(|node| (node, Vec::new())).collect(),
            machine_bytes: machines.iter().map(|(&node, machine)| (node, machine.total_bytes)).collect(),
            ..Trace::default()
        };
        let (sender, statuses) = mpsc::channel(QUEUED_MAX);
        let pollers =
            mesh.nodes().iter().enumerate().map(|(index, node)| trace::poll(index, node.data(), sender.clone()));
        Ok(Self {
            plan: plan.clone(),
            restore_limit: scenario.expect.restored,
            names,
            phases: plan.episodes.iter().map(|_| Phase::Pending).collect(),
            machines,
            statuses,
            _pollers: pollers.collect(),
            known_moves: status.planning.moves.iter().map(key).collect(),
            trace,
        })
    }

    /// Rejects a memory load that is larger than its node's budget, which depends on the model.
    pub fn check_sizes(plan: &LoadPlan, mesh: &Mesh) -> Result<()> {
        for episode in &plan.episodes {
            let Load::Memory(amount) = episode.load else { continue };
            let node = &mesh.nodes()[episode.node];
            let name = node.name();
            let budget = node.spec().memory_bytes;
            let bytes = amount.bytes(budget);
            ensure!(
                bytes <= budget,
                "events: a memory_load of {} exceeds {name}'s budget of {}",
                Size(bytes),
                Size(budget)
            );
        }
        Ok(())
    }

    /// Records new observations, and starts or ends the loads that are due. The run started at `begun`.
    pub fn step(&mut self, mesh: &Mesh, begun: Instant) -> Result<Vec<Happened>> {
        self.observe(mesh, begun);
        let elapsed = begun.elapsed();
        let mut happened = Vec::new();
        for index in 0..self.phases.len() {
            let episode = self.plan.episodes[index];
            let name = self.names[episode.node].clone();
            let kind = episode.load.name();
            let what = match &mut self.phases[index] {
                Phase::Pending if episode.from <= elapsed => self.start(index, episode, mesh)?,
                Phase::Running(_) if episode.until <= elapsed => {
                    self.phases[index] = Phase::Ended;
                    if matches!(episode.load, Load::Memory(_)) {
                        self.set_competitor(episode.node, None, mesh)?;
                    }
                    format!("the {kind} load on {name} ends")
                }
                // A load's processes must not exit before the load ends.
                Phase::Running(processes) => match processes.iter_mut().find_map(Process::ended) {
                    Some(status) => bail!("the {kind} load on {name} {}", describe(status)),
                    None => continue,
                },
                Phase::Pending | Phase::Ended => continue,
            };
            happened.push(Happened { at_s: elapsed.as_secs_f64(), what });
        }
        Ok(happened)
    }

    fn start(&mut self, index: usize, episode: Episode, mesh: &Mesh) -> Result<String> {
        let node = &mesh.nodes()[episode.node];
        let name = node.name();
        let log = node.folder().join("load.log");
        match episode.load {
            Load::Cpu(count) => {
                let processes = (0..count).map(|_| programs::spin(mesh.launcher(), &node.spec().cores, &log));
                self.phases[index] = Phase::Running(processes.collect::<Result<_>>()?);
                Ok(format!("{count} busy {} on {name}", if count == 1 { "process starts" } else { "processes start" }))
            }
            Load::Memory(amount) => {
                let machine = self.machines[&episode.node];
                let needed = amount.bytes(node.spec().memory_bytes);
                // The program fills the machine's spare memory first, and only then cuts into the node's budget.
                let bytes = machine.spare_bytes + needed;
                let process = programs::occupy(mesh.launcher(), bytes, &log)?;
                self.set_competitor(episode.node, Some(process.pid()), mesh)?;
                self.phases[index] = Phase::Running(vec![process]);
                self.trace.rss_targets.insert(index, machine.total_bytes.saturating_sub(bytes));
                Ok(format!("a program needs {} of {name}'s budget", Size(needed)))
            }
        }
    }

    fn set_competitor(&self, node: usize, competitor: Option<u32>, mesh: &Mesh) -> Result<()> {
        Machine { competitor, ..self.machines[&node] }.write(mesh.nodes()[node].folder())
    }

    fn observe(&mut self, mesh: &Mesh, begun: Instant) {
        let now_s = begun.elapsed().as_secs_f64();
        let now_ms = now_ms();
        for (node, samples) in &mut self.trace.rss_bytes {
            samples.extend(mesh.nodes()[*node].rss_bytes().map(|bytes| (now_s, bytes)));
        }
        while let Ok((at, observer, status)) = self.statuses.try_recv() {
            let at_s = at.saturating_duration_since(begun).as_secs_f64();
            self.trace.observations.push(Observation::new(at_s, observer, &status, &self.names));
            for moved in &status.planning.moves {
                let is_new = self.known_moves.insert(key(moved));
                if !is_new {
                    continue;
                }
                // A move has a wall-clock time, so its age converts it to the run's time.
                let age_s = now_ms.saturating_sub(moved.at_ms) as f64 / 1e3;
                let moved_s = now_s - age_s;
                self.trace.moves.push(Happened { at_s: moved_s.max(0.0), what: moved.text.clone() });
            }
        }
    }

    /// Whether every load has ended and, if the scenario expects a recovery, that recovery has happened or timed out.
    pub fn is_finished(&self, elapsed: Duration) -> bool {
        if !self.phases.iter().all(|phase| matches!(phase, Phase::Ended)) {
            return false;
        }
        let Some(limit) = self.restore_limit else { return true };
        let ended = self.plan.episodes.iter().map(|episode| episode.until).max().unwrap_or_default();
        let restored_s = self.trace.restored_s(ended.as_secs_f64(), f64::INFINITY);
        let wait_s = restored_s.unwrap_or(limit.0.as_secs_f64()) + TAIL_S;
        elapsed.saturating_sub(ended).as_secs_f64() > wait_s
    }

    pub fn into_trace(self) -> Trace {
        self.trace
    }
}

/// Identifies a placement move. The move's text is no stable key, because it changes when a node leaves.
fn key(one: &MoveStatus) -> (u64, u64, String) {
    (one.epoch, one.node.0, one.cause.clone())
}
