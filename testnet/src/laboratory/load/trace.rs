//! Records the nodes' statuses during a scenario with outside load.
//!
//! Each node is polled by its own task, so a starved node does not delay the observations of the others.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coel_node::control::{ControlRequest, Scope};
use coel_node::monitor::status::{Counts, StatusDocument};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::laboratory::timeline::Happened;

/// The status polling interval, and so the time resolution of the figures. Faster polling would itself load the nodes.
pub const POLL: Duration = Duration::from_millis(500);
/// The fraction of the baseline replica count that counts as restored, since the planner may fill spare memory
/// differently.
const REPLICAS_SHARE: f64 = 0.98;

/// One node's view of the mesh at one time.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observation {
    pub at_s: f64,
    pub observer: usize,
    /// By the scenario's node index.
    pub members: BTreeMap<usize, Member>,
    pub holdings: Holdings,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Member {
    /// Experts that it serves.
    pub experts: usize,
    pub memory_headroom: Option<f64>,
    pub compute_headroom: Option<f64>,
}

/// A summary of the experts that the mesh serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Holdings {
    /// Experts by the precision of their best replica.
    pub best: Counts,
    pub replicas: usize,
    pub replicas_min: usize,
}

impl Holdings {
    /// Whether precision and replicas are as good as `before`.
    pub fn covers(&self, before: &Self) -> bool {
        self.best.exact >= before.best.exact
            && self.best.exact + self.best.q8 >= before.best.exact + before.best.q8
            && self.replicas_min >= before.replicas_min
            && self.replicas as f64 >= REPLICAS_SHARE * before.replicas as f64
    }
}

/// Everything recorded during a run, in seconds since its start.
#[derive(Debug, Default)]
pub struct Trace {
    pub observations: Vec<Observation>,
    /// The node whose observations represent the mesh.
    pub witness: usize,
    /// The holdings before any load.
    pub baseline: Holdings,
    /// Resident memory of each loaded node.
    pub rss_bytes: BTreeMap<usize, Vec<(f64, u64)>>,
    /// For each episode with memory load, the resident memory at which the node and the load fit the machine.
    pub rss_targets: BTreeMap<usize, u64>,
    /// The size of each emulated machine.
    pub machine_bytes: BTreeMap<usize, u64>,
    pub moves: Vec<Happened>,
}

impl Trace {
    pub fn by(&self, observer: usize) -> impl DoubleEndedIterator<Item = &Observation> + Clone {
        self.observations.iter().filter(move |seen| seen.observer == observer)
    }

    /// The time from `from_s` until the mesh was back at its baseline and stayed there up to `until_s`.
    pub fn restored_s(&self, from_s: f64, until_s: f64) -> Option<f64> {
        let period = self.by(self.witness).filter(|seen| (from_s..until_s).contains(&seen.at_s));
        // Walk back from the end for as long as the mesh is at its baseline.
        let earliest = period.rev().take_while(|seen| seen.holdings.covers(&self.baseline)).last()?;
        Some(earliest.at_s - from_s)
    }
}

impl Observation {
    pub fn new(at_s: f64, observer: usize, status: &StatusDocument, names: &[String]) -> Self {
        let members = status.nodes.iter().filter_map(|node| {
            let Counts { q4, q8, exact } = node.precisions;
            let memory_headroom = node.memory_headroom;
            let compute_headroom = node.compute_headroom;
            let index = names.iter().position(|name| *name == node.name)?;
            Some((index, Member { experts: q4 + q8 + exact, memory_headroom, compute_headroom }))
        });
        let served = status.placement.values().map(|replicas| replicas.iter().filter_map(|replica| replica.serves));
        let holdings = Holdings {
            best: Counts::of(served.clone().filter_map(Iterator::max)),
            replicas: served.flatten().count(),
            replicas_min: status.replicas_min,
        };
        Self { at_s, observer, members: members.collect(), holdings }
    }
}

/// Sends the status of the node on `data` with its arrival time, until the receiver is dropped.
pub async fn poll(observer: usize, data: PathBuf, statuses: mpsc::Sender<(Instant, usize, StatusDocument)>) {
    let mut period = tokio::time::interval(POLL);
    period.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !statuses.is_closed() {
        period.tick().await;
        // Other events may have stopped the node.
        if let Ok(status) = Scope::from(data.as_path()).ask(ControlRequest::Status).await {
            let _ = statuses.send((Instant::now(), observer, status)).await;
        }
    }
}
