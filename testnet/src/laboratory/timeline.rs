//! Plays a scenario's events, throttles slowed nodes and samples link traffic, independently of the workload.
//!
//! Invariant: an event never happens before its time, and simultaneous events happen in file order.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::load::LoadDriver;
use super::membership::Membership;
use super::readmission;
use super::scenario::{Action, Event, LinkTable, Scenario};
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start};
use crate::faults::disk;
use crate::faults::fault;
use crate::faults::power_cut::Disk;
use crate::network::Links;
use crate::network::link::Shape;
use crate::network::switch::Traffic;
use coel_node::control::ControlRequest;

/// The duty cycle period of a throttled node: long relative to the OS timer's resolution, but too short for a user to
/// notice.
const DUTY_PERIOD: Duration = Duration::from_millis(20);
/// The folder for the backup of a node's data folder.
const SAVED: &str = "saved";
/// An invite's time to live. It is ample, since the invite is used at once.
const INVITE_TTL_S: u64 = 600;
/// Timeout for issuing an invite.
const INVITE_LIMIT: Duration = Duration::from_secs(30);
/// The polling interval while an event waits for its node's previous join or departure.
const CHANGE_POLL: Duration = Duration::from_millis(100);
/// The sampling interval of link traffic.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Cumulative link traffic at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    pub at: Duration,
    /// By sender, then by receiver.
    pub traffic: Vec<Traffic>,
}

/// An event that has happened.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Happened {
    pub at_s: f64,
    pub what: String,
}

/// The events and traffic samples of a run.
#[derive(Debug, Default)]
pub struct Record {
    pub events: Vec<Happened>,
    pub samples: Vec<Sample>,
}

/// Controls the machines and links of a running scenario.
pub struct Stage<'a> {
    pub scenario: &'a Scenario,
    pub mesh: &'a mut Mesh,
    pub links: &'a Links,
    /// Outside load during the next run.
    pub load: Option<LoadDriver>,
    pub membership: Membership,
    /// The fraction of the time that each node may run.
    speeds: Vec<f64>,
    suspended: Vec<bool>,
    /// Decides which unsynced writes a power cut loses.
    rng: SmallRng,
}

impl<'a> Stage<'a> {
    /// Starts with each node at its configured speed.
    pub fn new(scenario: &'a Scenario, mesh: &'a mut Mesh, links: &'a Links) -> Self {
        let speeds = scenario.nodes.iter().map(|node| node.speed.0).collect();
        let suspended = vec![false; scenario.nodes.len()];
        let rng = SmallRng::seed_from_u64(scenario.seed);
        Self { scenario, mesh, links, load: None, membership: Membership::new(scenario), speeds, suspended, rng }
    }

    /// Plays the events, timed from now, until they and `work` have finished. `is_over` is set once all events, joins,
    /// departures and outside load are over.
    ///
    /// # Errors
    /// If an event cannot be applied.
    pub async fn play<T>(
        &mut self,
        events: &[Event],
        work: &JoinHandle<T>,
        is_over: &watch::Sender<bool>,
    ) -> Result<Record> {
        let begun = Instant::now();
        let mut events: Vec<_> = events.iter().collect();
        events.sort_by_key(|event| event.at);
        let mut events = events.into_iter().peekable();
        let mut record = Record::default();
        let mut actions_so_far = Vec::new();
        // A wait for a readmission, join or departure postpones all later events, so that they keep their spacing.
        let mut delay = Duration::ZERO;
        while !*is_over.borrow() || !work.is_finished() {
            let elapsed = begun.elapsed();
            record.events.extend(self.ended_changes(begun));
            while let Some(event) = events.next_if(|event| event.at.0 + delay <= elapsed) {
                actions_so_far.push(&event.action);
                if let Some(name) = readmission::awaited(&actions_so_far) {
                    // A suspended node would not respond.
                    self.resume_all();
                    // No node has joined or left by now.
                    readmission::wait(self.mesh, self.scenario.initial_nodes(), self.scenario.index(name)).await?;
                    delay = begun.elapsed().saturating_sub(event.at.0);
                }
                if let Action::Join(name) | Action::Leave(name) = &event.action {
                    let index = self.scenario.index(name);
                    while self.membership.is_changing(index) {
                        self.resume_all();
                        tokio::time::sleep(CHANGE_POLL).await;
                        record.events.extend(self.ended_changes(begun));
                        delay = begun.elapsed().saturating_sub(event.at.0);
                    }
                }
                let what = self.apply(&event.action).await?;
                record.events.push(Happened { at_s: begun.elapsed().as_secs_f64(), what });
            }
            if let Some(load) = &mut self.load {
                record.events.extend(load.step(self.mesh, begun)?);
            }
            let has_load_ended = self.load.as_ref().is_none_or(|load| load.is_finished(elapsed));
            if events.peek().is_none() && has_load_ended && self.membership.is_steady() {
                is_over.send_replace(true);
            }
            let is_sample_due = record.samples.last().is_none_or(|last| elapsed >= last.at + SAMPLE_INTERVAL);
            if is_sample_due {
                record.samples.push(Sample { at: elapsed, traffic: self.links.lock().traffic() });
            }
            let poll_period = if self.load.is_some() { LoadDriver::STEP } else { SAMPLE_INTERVAL };
            let mut pause = self.keep_pace(elapsed).min(poll_period);
            if let Some(event) = events.peek() {
                let until_due = (event.at.0 + delay).saturating_sub(elapsed);
                pause = pause.min(until_due);
            }
            tokio::time::sleep(pause).await;
        }
        self.resume_all();
        record.samples.push(Sample { at: begun.elapsed(), traffic: self.links.lock().traffic() });
        Ok(record)
    }

    /// The joins and departures that have ended since the last call. The run started at `begun`.
    fn ended_changes(&mut self, begun: Instant) -> Vec<Happened> {
        let at_s = begun.elapsed().as_secs_f64();
        self.membership.step(self.mesh).into_iter().map(|what| Happened { at_s, what }).collect()
    }

    /// Suspends and resumes throttled nodes. Returns the time until the next change.
    fn keep_pace(&mut self, elapsed: Duration) -> Duration {
        let mut next = Duration::MAX;
        for index in 0..self.speeds.len() {
            let (runs, until) = pace(self.speeds[index], elapsed);
            self.set_suspended(index, !runs);
            next = next.min(until);
        }
        next
    }

    fn resume_all(&mut self) {
        (0..self.suspended.len()).for_each(|index| self.set_suspended(index, false));
    }

    fn set_suspended(&mut self, index: usize, suspended: bool) {
        if self.suspended[index] != suspended {
            self.suspended[index] = suspended;
            let node = self.mesh.node(index);
            if suspended { node.suspend() } else { node.resume() }
        }
    }

    /// The current shape of each link: by sender, then by receiver.
    pub fn shapes(&self) -> Vec<Shape> {
        let mut switch = self.links.lock();
        let nodes = self.scenario.nodes.len();
        (0..nodes * nodes).map(|link| switch.link(link / nodes, link % nodes).shape()).collect()
    }

    /// Changes the links that this table covers.
    pub fn reshape(&self, table: &LinkTable) {
        let mut switch = self.links.lock();
        for (from, sender) in self.scenario.nodes.iter().enumerate() {
            for (to, receiver) in self.scenario.nodes.iter().enumerate() {
                if from != to && table.covers(&sender.name, &receiver.name) {
                    let link = switch.link(from, to);
                    link.reshape(table.over(link.shape()));
                }
            }
        }
    }

    /// Marks the node's disk contents as durable, so that a later power cut loses only newer writes.
    fn make_durable(&self, name: &str) -> Result<()> {
        if self.scenario.loses_power(name) {
            Disk::of(self.mesh.nodes()[self.scenario.index(name)].folder())?.settle()?;
        }
        Ok(())
    }

    /// Starts a node with an invite from the first other member that runs, and is neither joining nor leaving.
    async fn join(&mut self, name: &str) -> Result<String> {
        let index = self.scenario.index(name);
        let inviter = (0..self.scenario.nodes.len()).find(|&other| {
            let is_steady_member = self.membership.includes(other) && !self.membership.is_changing(other);
            other != index && is_steady_member && self.mesh.node(other).is_running()
        });
        let inviter = inviter.with_context(|| format!("{name} cannot join: no other node can invite it"))?;
        let request = ControlRequest::Invite { uses: 1, ttl_s: INVITE_TTL_S };
        // A suspended node would not respond.
        self.resume_all();
        let invite = self.mesh.nodes()[inviter].ask::<String>(request);
        let invite = tokio::time::timeout(INVITE_LIMIT, invite).await;
        let invite = invite.with_context(|| format!("{name} cannot join: no node issued an invite"))??;
        self.mesh.node(index).spawn(&Start::Join(invite))?;
        if self.membership.includes(index) {
            return Ok(format!("{name} rejoins"));
        }
        self.membership.follow_join(self.mesh, index);
        Ok(format!("{name} begins to join"))
    }

    /// Applies an action and returns its description.
    async fn apply(&mut self, action: &Action) -> Result<String> {
        let scenario = self.scenario;
        let index = |name: &str| scenario.index(name);
        if let Some(name) = action.ended_node() {
            self.membership.abandon(index(name));
        }
        Ok(match action {
            Action::Kill(name) => {
                self.mesh.node(index(name)).kill();
                format!("{name} is killed")
            }
            Action::Stop(name) => {
                self.mesh.node(index(name)).terminate();
                format!("{name} is asked to stop")
            }
            Action::Start(name) => {
                let index = index(name);
                self.suspended[index] = false;
                self.mesh.node(index).spawn(&Start::Again)?;
                format!("{name} starts")
            }
            Action::Speed { node, share } => {
                let index = index(node);
                self.speeds[index] = share.0;
                format!("{node} is limited to {} % CPU time", share.0 * 100.0)
            }
            Action::CutOff(names) => {
                let machines: Vec<_> = names.iter().map(|name| index(name)).collect();
                self.links.lock().cut_off(&machines);
                match names.as_slice() {
                    [] => "the partition heals".into(),
                    names => format!("partitioned: {}", names.join(", ")),
                }
            }
            Action::Links(table) => {
                self.reshape(table);
                table.describe()
            }
            Action::FlipBit(name) => {
                let node = &self.mesh.nodes()[index(name)];
                let blob = fault::largest_file(&node.data().join("blobs"))?;
                let blob = blob.with_context(|| {
                    format!("{name} keeps no weights in its data folder, so no bit of them can flip")
                })?;
                fault::flip_bit(&blob, std::fs::metadata(&blob)?.len() / 2)?;
                self.make_durable(name)?;
                format!("a bit flips on {name}'s disk")
            }
            Action::PowerCut(name) => {
                let node = self.mesh.node(index(name));
                node.kill();
                Disk::of(node.folder())?.cut(&mut self.rng).with_context(|| format!("the disk of {name}"))?;
                format!("{name} loses power")
            }
            Action::SaveDisk(name) => {
                let node = &self.mesh.nodes()[index(name)];
                let saved = node.folder().join(SAVED);
                let _ = std::fs::remove_dir_all(&saved);
                disk::copy_folder(&node.data(), &saved)?;
                format!("{name}'s disk is saved")
            }
            Action::PutBackDisk(name) => {
                let node = self.mesh.node(index(name));
                node.kill();
                std::fs::remove_dir_all(node.data())?;
                disk::copy_folder(&node.folder().join(SAVED), &node.data())?;
                self.make_durable(name)?;
                format!("{name} is killed, and its disk is restored")
            }
            Action::TruncateLog(name) => {
                let node = self.mesh.node(index(name));
                node.kill();
                let log = fault::largest_file(&node.data().join("log"))?;
                let log = log.with_context(|| format!("{name} has no log"))?;
                std::fs::File::options().write(true).open(&log)?.set_len(std::fs::metadata(&log)?.len() / 2)?;
                self.make_durable(name)?;
                format!("{name} is killed, and half of its log is gone")
            }
            Action::Join(name) => self.join(name).await?,
            Action::Leave(name) => {
                let index = index(name);
                self.membership.begin_leave(self.mesh, index);
                format!("{name} begins to leave")
            }
            Action::CopyFolder(name) => {
                let original = &self.mesh.nodes()[index(name)];
                let data = original.data();
                let host = original.host().cloned();
                let spec = NodeSpec { name: format!("{name}-copy"), env: Vec::new(), ..original.spec().clone() };
                let copy = self.mesh.add(spec)?;
                disk::copy_folder(&data, &copy.data())?;
                copy.place_beside(host);
                copy.spawn(&Start::Again)?;
                format!("a copy of {name} starts")
            }
            Action::FillDisk(name) => {
                disk::fill(&self.mesh.nodes()[index(name)].data())?;
                format!("{name}'s disk is full")
            }
            Action::FreeDisk(name) => {
                disk::free(&self.mesh.nodes()[index(name)].data())?;
                format!("{name}'s disk has free space")
            }
            Action::CpuLoad { .. } | Action::MemoryLoad { .. } | Action::EndLoad(_) => {
                unreachable!("a validated scenario has its load events in `load`")
            }
        })
    }
}

impl Drop for Stage<'_> {
    /// Resumes all nodes, because a run may end early and a suspended node cannot shut down gracefully.
    fn drop(&mut self) {
        self.resume_all();
    }
}

/// Whether a node throttled to `share` is running at this moment, and the time until that changes.
fn pace(share: f64, elapsed: Duration) -> (bool, Duration) {
    if share <= 0.0 || share >= 1.0 {
        return (share > 0.0, Duration::MAX);
    }
    let into_period = Duration::from_nanos((elapsed.as_nanos() % DUTY_PERIOD.as_nanos()) as u64);
    let run_time = DUTY_PERIOD.mul_f64(share);
    if into_period < run_time { (true, run_time - into_period) } else { (false, DUTY_PERIOD - into_period) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_throttled_node_runs_for_its_share_of_each_period() {
        let ms = Duration::from_millis;
        assert_eq!(pace(0.25, ms(40)), (true, ms(5)));
        assert_eq!(pace(0.25, ms(44)), (true, ms(1)));
        assert_eq!(pace(0.25, ms(45)), (false, ms(15)));
        assert_eq!(pace(1.0, ms(59)), (true, Duration::MAX));
        assert_eq!(pace(0.0, ms(40)), (false, Duration::MAX));
    }
}
