//! Admission control for one model on one node: which requests may run, when hosting starts and stops, and when a drain
//! is complete.
//!
//! The driver passes in the log's state ([`Admission::follow`]) and the requests that [arrive](Admission::arrive),
//! [start](Admission::start) and [leave](Admission::leave), and carries out the resulting [`Duty`].
//!
//! Invariants:
//! - a drain is reported only when no request runs, and none starts afterwards unless the drain is cancelled;
//! - hosting never stops under a running request, even if the log has unloaded the model without this node's report;
//! - a request that waited for a load is served by that load, even if a drain begins right after it. The exception is a
//!   load that cannot finish.

use std::collections::BTreeMap;

use coel_store::{NodeId, Resident};

/// A model's load state in the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Residence {
    /// Not loaded, or no longer registered.
    #[default]
    Unloaded,
    /// Loaded or loading. Each load has a unique number.
    Loaded { load: u64 },
    /// To be unloaded once every live node has reported that its requests have ended.
    Draining { load: u64, drain: u64, is_reported: bool },
}

impl Residence {
    /// The load state as seen by `node`, from the model's residency entry in the log.
    pub fn of(resident: Option<&Resident>, node: NodeId) -> Self {
        match resident {
            None => Self::Unloaded,
            Some(&Resident { load, drain: None, .. }) => Self::Loaded { load },
            Some(Resident { load, drain: Some(drain), .. }) => {
                Self::Draining { load: *load, drain: drain.number, is_reported: drain.drained.contains(&node) }
            }
        }
    }

    /// The number of the load, unless the model is unloaded.
    pub fn load(self) -> Option<u64> {
        match self {
            Self::Unloaded => None,
            Self::Loaded { load } | Self::Draining { load, .. } => Some(load),
        }
    }
}

/// Identifies a request from its arrival until it leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// The state of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// Waiting for the next load.
    Queued,
    /// Waiting for the current load to finish. Blocks a drain.
    Admitted,
    /// Using the model.
    Running,
}

/// The driver's next action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Start hosting, and call [`Admission::hosting_started`].
    Start { load: u64 },
    /// Stop hosting. Call [`Admission::hosting_stopped`] once its memory is free.
    Stop,
    /// Report to the log that this node has drained the model. Remains due until the log shows the report.
    ReportDrained { drain: u64 },
}

/// Counters of a node's own requests for a model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests that wait for a load.
    pub waiting: u32,
    /// Requests that use the model.
    pub running: u32,
    /// Requests started since the node started.
    pub requests_total: u64,
    /// Times that hosting has started since the node started.
    pub loads_total: u64,
}

/// The requests for one model on one node, and the state of its hosting.
#[derive(Debug, Clone, Default)]
pub struct Admission {
    residence: Residence,
    /// The number of the load being hosted.
    hosted: Option<u64>,
    /// Whether hosting has been told to stop.
    is_stopping: bool,
    requests: BTreeMap<Ticket, Turn>,
    latest_ticket: u64,
    requests_total: u64,
    loads_total: u64,
}

impl Admission {
    /// Records the model's current state in the log.
    pub fn follow(&mut self, residence: Residence) {
        let is_new_load = self.residence.load() != residence.load();
        self.residence = residence;
        let turn = match residence {
            Residence::Loaded { .. } => Turn::Admitted,
            // Requests that were admitted before the drain stay admitted, and later ones stay queued.
            Residence::Draining { .. } if !is_new_load => return,
            // This node first sees the load when it is already draining. It still serves those who waited for it.
            Residence::Draining { is_reported: false, .. } => Turn::Admitted,
            Residence::Draining { .. } | Residence::Unloaded => Turn::Queued,
        };
        self.requests.values_mut().filter(|it| **it != Turn::Running).for_each(|it| *it = turn);
    }

    /// The state last passed to [`Self::follow`].
    pub fn residence(&self) -> Residence {
        self.residence
    }

    /// Adds a request. The caller bounds their number.
    pub fn arrive(&mut self) -> Ticket {
        let turn = if matches!(self.residence, Residence::Loaded { .. }) { Turn::Admitted } else { Turn::Queued };
        self.add(turn)
    }

    /// Adds a request in the same state as `ticket`, for an additional completion of the same prompt.
    pub fn fork(&mut self, ticket: Ticket) -> Option<Ticket> {
        self.turn(ticket).map(|turn| self.add(turn))
    }

    fn add(&mut self, turn: Turn) -> Ticket {
        self.latest_ticket += 1;
        self.requests.insert(Ticket(self.latest_ticket), turn);
        Ticket(self.latest_ticket)
    }

    /// The request's state, or `None` once it has left.
    pub fn turn(&self, ticket: Ticket) -> Option<Turn> {
        self.requests.get(&ticket).copied()
    }

    /// Whether hosting runs for the current load.
    pub fn is_hosting(&self) -> bool {
        !self.is_stopping && self.hosted.is_some() && self.hosted == self.residence.load()
    }

    /// The load for which hosting runs or is still stopping.
    pub fn hosted(&self) -> Option<u64> {
        self.hosted
    }

    /// Starts a request if it is admitted and the model is hosted here. Call it once the model is ready.
    pub fn start(&mut self, ticket: Ticket) -> bool {
        let is_hosting = self.is_hosting();
        let Some(turn) = self.requests.get_mut(&ticket) else { return false };
        if *turn == Turn::Admitted && is_hosting {
            *turn = Turn::Running;
            self.requests_total += 1;
        }
        *turn == Turn::Running
    }

    /// Removes a request that has ended, failed or been cancelled.
    pub fn leave(&mut self, ticket: Ticket) {
        self.requests.remove(&ticket);
    }

    /// The driver's next action, if any.
    pub fn duty(&self) -> Option<Duty> {
        let any = |turn| self.requests.values().any(|it| *it == turn);
        if self.is_stopping {
            return None;
        }
        if self.hosted.is_none() {
            return self.residence.load().map(|load| Duty::Start { load });
        }
        if any(Turn::Running) {
            return None;
        }
        if !self.is_hosting() {
            // The hosted load has been unloaded, or replaced by a newer one.
            return Some(Duty::Stop);
        }
        match self.residence {
            Residence::Draining { drain, is_reported: false, .. } if !any(Turn::Admitted) => {
                Some(Duty::ReportDrained { drain })
            }
            _ => None,
        }
    }

    /// The driver has carried out [`Duty::Start`].
    pub fn hosting_started(&mut self, load: u64) {
        self.hosted = Some(load);
        self.loads_total += 1;
    }

    /// The driver has begun [`Duty::Stop`]. No request starts until hosting has stopped and started again.
    pub fn hosting_stopping(&mut self) {
        self.is_stopping = true;
    }

    /// The driver has carried out [`Duty::Stop`].
    pub fn hosting_stopped(&mut self) {
        self.hosted = None;
        self.is_stopping = false;
    }

    /// This node's requests.
    pub fn counts(&self) -> Counts {
        let running = self.requests.values().filter(|turn| **turn == Turn::Running).count() as u32;
        let requests_total = self.requests_total;
        let loads_total = self.loads_total;
        Counts { waiting: self.requests.len() as u32 - running, running, requests_total, loads_total }
    }

    /// The waiting and running requests to report to the planner. Requests that still run on an unloaded model may need
    /// its other nodes, so they count as waiting, which triggers a load.
    pub fn activity(&self) -> (u32, u32) {
        let Counts { waiting, running, .. } = self.counts();
        if self.residence == Residence::Unloaded { (waiting + running, 0) } else { (waiting, running) }
    }
}

/// Marks the running hosting as belonging to the log's current load, so that it is not restarted.
pub fn adopt_load(admission: &mut Admission) {
    if admission.hosted.is_some() && !admission.is_stopping {
        admission.hosted = admission.residence.load().or(admission.hosted);
    }
}

/// Requeues requests that wait for a load which cannot finish, so that the drain can proceed.
pub fn requeue(admission: &mut Admission) {
    if matches!(admission.residence, Residence::Draining { .. }) {
        admission.requests.values_mut().filter(|turn| **turn == Turn::Admitted).for_each(|turn| *turn = Turn::Queued);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Residence = Residence::Loaded { load: 1 };

    fn draining(load: u64, drain: u64, is_reported: bool) -> Residence {
        Residence::Draining { load, drain, is_reported }
    }

    /// Applies the log's state, and starts hosting if that is due.
    fn follow(admission: &mut Admission, residence: Residence) {
        admission.follow(residence);
        if let Some(Duty::Start { load }) = admission.duty() {
            admission.hosting_started(load);
        }
    }

    /// A loaded model with one running request.
    fn busy() -> (Admission, Ticket) {
        let mut admission = Admission::default();
        follow(&mut admission, FIRST);
        let ticket = admission.arrive();
        assert!(admission.start(ticket));
        (admission, ticket)
    }

    #[test]
    fn a_drain_waits_for_running_requests_and_queues_new_ones_until_it_is_cancelled() {
        let (mut admission, running) = busy();
        admission.follow(draining(1, 7, false));
        let (late, second) = (admission.arrive(), admission.fork(running).unwrap());
        admission.leave(running);
        assert!(!admission.start(late) && admission.duty().is_none());
        admission.leave(second);
        assert_eq!(admission.duty(), Some(Duty::ReportDrained { drain: 7 }));
        // The report may be in flight.
        admission.follow(draining(1, 7, false));
        assert!(!admission.start(late));
        admission.follow(draining(1, 7, true));
        assert!(!admission.start(late) && admission.duty().is_none());
        admission.follow(FIRST);
        assert!(admission.start(late));
    }

    #[test]
    fn a_request_is_served_by_the_load_that_it_waited_for() {
        let mut admission = Admission::default();
        let waiting = admission.arrive();
        assert!(!admission.start(waiting) && admission.duty().is_none());
        follow(&mut admission, draining(1, 2, false));
        assert_eq!(admission.duty(), None);
        assert!(admission.start(waiting));
    }

    #[test]
    fn an_unload_without_this_nodes_report_waits_for_its_running_requests() {
        let (mut admission, running) = busy();
        let admitted = admission.arrive();
        admission.follow(Residence::Unloaded);
        assert_eq!((admission.turn(admitted), admission.duty()), (Some(Turn::Queued), None));
        assert_eq!(admission.activity(), (2, 0));
        admission.follow(Residence::Loaded { load: 2 });
        assert!(!admission.start(admitted), "the engines are those of the first load");
        admission.leave(running);
        assert_eq!(admission.duty(), Some(Duty::Stop));
        admission.hosting_stopping();
        assert!(!admission.start(admitted) && admission.duty().is_none() && admission.hosted() == Some(1));
        admission.hosting_stopped();
        assert_eq!(admission.duty(), Some(Duty::Start { load: 2 }));
        admission.hosting_started(2);
        assert!(admission.start(admitted));
        assert_eq!(admission.counts(), Counts { waiting: 0, running: 1, requests_total: 2, loads_total: 2 });
    }

    #[test]
    fn node_restarted_after_its_drain_report_hosts_but_admits_no_requests() {
        let mut admission = Admission::default();
        let waiting = admission.arrive();
        follow(&mut admission, draining(1, 2, true));
        assert!(admission.is_hosting() && !admission.start(waiting));
    }

    #[test]
    fn a_cancelled_request_does_not_hold_up_a_drain() {
        let mut admission = Admission::default();
        follow(&mut admission, FIRST);
        let admitted = admission.arrive();
        admission.follow(draining(1, 2, false));
        assert_eq!(admission.duty(), None);
        admission.leave(admitted);
        assert_eq!(admission.duty(), Some(Duty::ReportDrained { drain: 2 }));
    }
}
