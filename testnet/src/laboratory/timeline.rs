//! What happens to the nodes while they are asked.
//!
//! Owns the order of events, the share of the time in which each node runs, and the record of what the links carried. The invariant: an
//! event happens no earlier than its time, and events of one time happen in the order of the file. What the nodes are asked, it does not
//! know.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coel_node::control::Request;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::load::LoadDriver;
use super::scenario::{Action, Event, LinkTable, Scenario};
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{NodeSpec, Start};
use crate::faults::disk;
use crate::faults::fault;
use crate::faults::power_cut::Disk;
use crate::network::Links;
use crate::network::link::Shape;
use crate::network::switch::Traffic;

/// A slowed node runs for a part of each such slice: long for the system's clock, short for a person.
const SLICE: Duration = Duration::from_millis(20);
/// Where a node's data folder is kept that was saved.
const SAVED: &str = "saved";
/// An invite is used at once.
const INVITE_TTL_S: u64 = 600;
/// How long one may take.
const INVITE_LIMIT: Duration = Duration::from_secs(30);
/// How often the links' traffic is noted.
const SAMPLE: Duration = Duration::from_millis(250);

/// What the links were given to carry up to a moment.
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

/// What a run left behind.
#[derive(Debug, Default)]
pub struct Record {
    pub events: Vec<Happened>,
    pub samples: Vec<Sample>,
}

/// The machines of a scenario, and its hands on them.
pub struct Stage<'a> {
    pub scenario: &'a Scenario,
    pub mesh: &'a mut Mesh,
    pub links: &'a Links,
    /// Outside load during the next run.
    pub load: Option<LoadDriver>,
    /// Share of the time in which each node may run.
    speeds: Vec<f64>,
    suspended: Vec<bool>,
    /// What a disk loses by chance.
    rng: SmallRng,
}

impl<'a> Stage<'a> {
    /// Every node as the scenario has it in the beginning.
    pub fn new(scenario: &'a Scenario, mesh: &'a mut Mesh, links: &'a Links) -> Self {
        let speeds = scenario.nodes.iter().map(|node| node.speed.0).collect();
        let (suspended, rng) = (vec![false; scenario.nodes.len()], SmallRng::seed_from_u64(scenario.seed));
        Self { scenario, mesh, links, load: None, speeds, suspended, rng }
    }

    /// Has the events happen, from now on, until the last one has and the work is done. `is_over` is set once all events and all
    /// outside load are over.
    ///
    /// # Errors
    /// An event that could not happen.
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
        while !*is_over.borrow() || !work.is_finished() {
            let elapsed = begun.elapsed();
            while let Some(event) = events.next_if(|event| event.at.0 <= elapsed) {
                let what = self.happen(&event.action).await?;
                record.events.push(Happened { at_s: begun.elapsed().as_secs_f64(), what });
            }
            if let Some(load) = &mut self.load {
                record.events.extend(load.step(self.mesh, begun)?);
            }
            if events.peek().is_none() && self.load.as_ref().is_none_or(|load| load.is_finished(elapsed)) {
                is_over.send_replace(true);
            }
            if record.samples.last().is_none_or(|last| elapsed >= last.at + SAMPLE) {
                record.samples.push(Sample { at: elapsed, traffic: self.links.lock().traffic() });
            }
            let next = self.keep_pace(elapsed).min(if self.load.is_some() { LoadDriver::STEP } else { SAMPLE });
            let next = events.peek().map_or(next, |event| next.min(event.at.0.saturating_sub(elapsed)));
            tokio::time::sleep(next).await;
        }
        self.resume_all();
        record.samples.push(Sample { at: begun.elapsed(), traffic: self.links.lock().traffic() });
        Ok(record)
    }

    /// Suspends and resumes slowed nodes; returns for how long that is right.
    fn keep_pace(&mut self, elapsed: Duration) -> Duration {
        let mut next = Duration::MAX;
        for index in 0..self.speeds.len() {
            let (runs, until) = pace(self.speeds[index], elapsed);
            self.suspend(index, !runs);
            next = next.min(until);
        }
        next
    }

    fn resume_all(&mut self) {
        (0..self.suspended.len()).for_each(|index| self.suspend(index, false));
    }

    fn suspend(&mut self, index: usize, suspended: bool) {
        if self.suspended[index] != suspended {
            self.suspended[index] = suspended;
            let node = self.mesh.node(index);
            if suspended { node.suspend() } else { node.resume() }
        }
    }

    /// What each link is like now, by sender, then by receiver.
    pub fn shapes(&self) -> Vec<Shape> {
        let (mut switch, nodes) = (self.links.lock(), self.scenario.nodes.len());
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

    /// A power cut later on leaves a node's disk as it is now, or newer.
    fn settle(&self, name: &str) -> Result<()> {
        if self.scenario.loses_power(name) {
            Disk::of(self.mesh.nodes()[self.scenario.index(name)].folder())?.settle()?;
        }
        Ok(())
    }

    /// Does it, and says what was done.
    async fn happen(&mut self, action: &Action) -> Result<String> {
        let index = |name: &str| self.scenario.index(name);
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
                self.settle(name)?;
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
                self.settle(name)?;
                format!("{name} is killed, and its disk is restored")
            }
            Action::TruncateLog(name) => {
                let node = self.mesh.node(index(name));
                node.kill();
                let log = fault::largest_file(&node.data().join("log"))?;
                let log = log.with_context(|| format!("{name} has no log"))?;
                std::fs::File::options().write(true).open(&log)?.set_len(std::fs::metadata(&log)?.len() / 2)?;
                self.settle(name)?;
                format!("{name} is killed, and half of its log is gone")
            }
            Action::Join(name) => {
                let index = index(name);
                let host =
                    (0..self.scenario.nodes.len()).find(|other| *other != index && self.mesh.node(*other).is_running());
                let host = host.with_context(|| format!("{name} cannot join: no other node runs"))?;
                let request = Request::Invite { uses: 1, ttl_s: INVITE_TTL_S };
                // One that is suspended would not answer.
                self.resume_all();
                let invite = self.mesh.nodes()[host].ask::<String>(&request, |_, _, _| ());
                let invite = tokio::time::timeout(INVITE_LIMIT, invite).await;
                let invite = invite.with_context(|| format!("{name} cannot join: no node issued an invite"))??;
                self.suspended[index] = false;
                self.mesh.node(index).spawn(&Start::Join(invite))?;
                format!("{name} rejoins")
            }
            Action::CopyFolder(name) => {
                let original = &self.mesh.nodes()[index(name)];
                let (data, host) = (original.data(), original.host().cloned());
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
        })
    }
}

impl Drop for Stage<'_> {
    /// A run may end in the middle, and only nodes that run can stop in order.
    fn drop(&mut self) {
        self.resume_all();
    }
}

/// Whether a node that may run in this share of the time runs at this moment, and for how long that stays so.
fn pace(share: f64, elapsed: Duration) -> (bool, Duration) {
    if share <= 0.0 || share >= 1.0 {
        return (share > 0.0, Duration::MAX);
    }
    let into = Duration::from_nanos((elapsed.as_nanos() % SLICE.as_nanos()) as u64);
    let stops = SLICE.mul_f64(share);
    if into < stops { (true, stops - into) } else { (false, SLICE - into) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slowed_node_runs_for_its_share_of_each_slice() {
        let ms = Duration::from_millis;
        assert_eq!(pace(0.25, ms(40)), (true, ms(5)));
        assert_eq!(pace(0.25, ms(44)), (true, ms(1)));
        assert_eq!(pace(0.25, ms(45)), (false, ms(15)));
        assert_eq!(pace(1.0, ms(59)), (true, Duration::MAX));
        assert_eq!(pace(0.0, ms(40)), (false, Duration::MAX));
    }
}
