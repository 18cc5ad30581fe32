//! Admits requests to a model, or queues them until it is loaded.
//!
//! Each model has one [`Admission`], shared by its requests and its supervisor.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_api::service::ServiceError;
use coel_api::service::submitted::RequestError;
use coel_base::system::run_blocking;
use coel_placement::models::outlook::is_starved;
use coel_placement::{Admission, Duty, Residence, Ticket, Turn, adopt_load, requeue};
use coel_store::{ModelId, NodeId, Resident, Wish};
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::waiting::{Cause, Observed, WaitTimers};
use crate::deployment::readiness::ModelReadiness;
use crate::mesh::local::LOCAL_NUMBERS;
use crate::mesh::view::progress::WorkStatus;
use crate::mesh::{ModelMember, ModelView};
use crate::util::lifecycle::Lifecycle;

/// The interval at which a waiting request polls conditions that have no notification.
const POLL: Duration = Duration::from_millis(250);
/// The time for which the planner's verdict on whether the model fits is cached. Computing it can take 100 ms.
const VERDICT_AGE_MAX: Duration = Duration::from_secs(1);

/// Admits the requests for one model. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct Admitter(Arc<Inner>);

struct Inner {
    readiness: ModelReadiness,
    lifecycle: Lifecycle,
    /// Subscribers are notified when [`State::watched`] changes.
    state: watch::Sender<State>,
    verdict: Mutex<Option<Verdict>>,
}

/// The planner's cached verdict on whether the model can be loaded.
struct Verdict {
    at: Instant,
    /// Why the model cannot be loaded. `None` if it can.
    refusal: Option<String>,
}

impl Verdict {
    fn is_fresh(&self) -> bool {
        // A refusal expires sooner, because another model may just have been unpinned.
        let age_max = if self.refusal.is_some() { POLL } else { VERDICT_AGE_MAX };
        self.at.elapsed() <= age_max
    }
}

#[derive(Default)]
pub(super) struct State {
    pub admission: Admission,
    /// The model was removed. This stays set even if the model is registered again.
    pub is_retired: bool,
    pub is_removing: bool,
    /// The sequence number of the model's load, if the model was ready at the last check.
    ready_load: Option<u64>,
}

/// The part of [`State`] whose changes wake its subscribers.
#[derive(PartialEq)]
struct Watched {
    residence: Residence,
    duty: Option<Duty>,
    hosted: Option<u64>,
    is_ready: bool,
    is_retired: bool,
    is_removing: bool,
}

impl State {
    pub fn is_ready(&self) -> bool {
        self.ready_load.is_some() && self.ready_load == self.admission.residence().load() && self.admission.is_hosting()
    }

    fn watched(&self) -> Watched {
        Watched {
            residence: self.admission.residence(),
            duty: self.admission.duty(),
            hosted: self.admission.hosted(),
            is_ready: self.is_ready(),
            is_retired: self.is_retired,
            is_removing: self.is_removing,
        }
    }

    /// Starts a new request if the model serves now.
    fn enter(&mut self) -> Option<Ticket> {
        let ticket = self.admission.arrive();
        if self.is_ready() && !self.is_removing && self.admission.start(ticket) {
            return Some(ticket);
        }
        self.admission.leave(ticket);
        None
    }
}

/// Keeps a model loaded until it is dropped.
pub(crate) struct Hold {
    admitter: Admitter,
    ticket: Option<Ticket>,
}

impl Hold {
    /// A hold for another completion of the same request.
    pub fn fork(&self) -> Self {
        let ticket = self.ticket.and_then(|ticket| self.admitter.with(|state| state.admission.fork(ticket)));
        Self { admitter: self.admitter.clone(), ticket }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.admitter.with(|state| state.admission.leave(ticket));
        }
    }
}

impl Admitter {
    pub fn new(readiness: ModelReadiness, lifecycle: Lifecycle) -> Self {
        Self(Arc::new(Inner { readiness, lifecycle, state: watch::Sender::default(), verdict: Mutex::default() }))
    }

    fn view(&self) -> &ModelView {
        &self.0.readiness.view
    }

    /// Reads or changes the state, after bringing it up to date with the log. Advertises any change in the request
    /// counts to the planner.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut result = None;
        self.0.state.send_if_modified(|state| {
            let watched_before = state.watched();
            let activity_before = state.admission.activity();
            let was_ready = state.is_ready();
            self.follow_log(state);
            result = Some(change(state));
            let activity = state.admission.activity();
            let is_ready = state.is_ready();
            let has_changed = activity != activity_before || is_ready != was_ready;
            if has_changed && !state.is_retired {
                let (waiting, running) = activity;
                self.view().offer().set_activity(waiting, running, is_ready && !self.is_store_only());
            }
            state.watched() != watched_before
        });
        result.expect("the closure has run")
    }

    fn follow_log(&self, state: &mut State) {
        let model = self.view().id();
        let agreed = self.view().mesh();
        let resident = agreed.resident(model).filter(|_| !state.is_retired);
        state.admission.follow(Residence::of(resident.as_ref(), self.view().node()));
        let highest_load = state.admission.hosted().max(state.admission.residence().load());
        let is_local_load = highest_load.is_some_and(|load| load >= LOCAL_NUMBERS);
        if is_local_load {
            adopt_load(&mut state.admission);
        }
        state.is_removing =
            state.is_retired || !agreed.models.contains_key(&model) || agreed.record(model).wish == Some(Wish::Remove);
    }

    pub(super) fn changes(&self) -> watch::Receiver<State> {
        self.0.state.subscribe()
    }

    pub(super) fn retire(&self) {
        self.with(|state| {
            state.is_retired = true;
            state.is_removing = true;
            state.admission.follow(Residence::Unloaded);
        });
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(super) fn is_store_only(&self) -> bool {
        self.view().offer().get().store_only
    }

    /// Checks whether the model's current load is ready for requests on this node or, for a store-only node, on any
    /// member.
    pub(super) fn check_ready(&self) -> bool {
        let load = self.with(|state| state.admission.residence().load().filter(|_| state.admission.is_hosting()));
        let serves = || {
            if self.is_store_only() {
                self.view().members_of(self.view().id()).values().any(|it| it.is_ready)
            } else {
                self.0.readiness.of_loaded().ready
            }
        };
        let ready_load = if load.is_some() && serves() { load } else { None };
        self.with(|state| {
            state.ready_load = ready_load;
            state.is_ready()
        })
    }

    /// Holds the model, unless a request would have to wait for it.
    pub fn try_hold(&self) -> Option<Hold> {
        if self.is_store_only() || !self.check_ready() {
            return None;
        }
        self.with(State::enter).map(|ticket| Hold { admitter: self.clone(), ticket: Some(ticket) })
    }

    /// Holds the model for a request on this node, after waiting for it if necessary.
    pub async fn hold(&self) -> Result<Hold, RequestError> {
        match self.try_hold() {
            Some(hold) => Ok(hold),
            None if self.is_store_only() => Err(RequestError::NotReady(self.0.readiness.now())),
            None => self.wait().await,
        }
    }

    /// Waits until the model is ready, and holds it. The wait counts as demand, which makes the planner load the model.
    pub async fn wait(&self) -> Result<Hold, RequestError> {
        let model = self.view().id();
        if self.view().mesh().is_embedder(model) {
            let name = self.view().mesh().record(model).registration.name.clone();
            let message = format!("'{name}' is an embedding model or a reranker, and does not generate text");
            return Err(ServiceError::Invalid { param: Some("model"), message }.into());
        }
        let gone_error = self.gone_error().into();
        let arrived = self.with(|state| if state.is_removing { None } else { Some(state.admission.arrive()) });
        let Some(ticket) = arrived else { return Err(gone_error) };
        let hold = Hold { admitter: self.clone(), ticket: Some(ticket) };
        let mut changes = self.changes();
        let mut timers = WaitTimers::default();
        loop {
            changes.mark_unchanged();
            self.check_ready();
            let (turn, is_removing) = self.with(|state| {
                if state.is_ready() {
                    state.admission.start(ticket);
                }
                (state.admission.turn(ticket).unwrap_or(Turn::Queued), state.is_removing)
            });
            match turn {
                Turn::Running => return Ok(hold),
                // Fail at once if the model is being removed, so that the removal does not wait for a useless load.
                _ if is_removing => return Err(gone_error),
                _ => {}
            }
            if turn == Turn::Admitted && self.view().resident().is_some_and(|resident| resident.drain.is_some()) {
                let facts = self.view().residency_inputs();
                if run_blocking(move || is_starved(&facts, model)).await {
                    self.with(|state| requeue(&mut state.admission));
                }
            }
            let observed = Observed { unloadable: self.why_not_loadable().await, ..self.observe(turn) };
            timers.check(observed, Instant::now())?;
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(POLL) => {}
                () = self.0.lifecycle.stopping().cancelled() => {
                    return Err(ServiceError::NotReady("this node is stopping; ask another one".into()).into());
                }
            }
        }
    }

    /// Awaits `waiting`, but fails as soon as the model is removed or replaced and this node can no longer serve it.
    pub async fn unless_gone<T>(&self, waiting: impl Future<Output = T>) -> Result<T, ServiceError> {
        let mut changes = self.changes();
        let gone = async { changes.wait_for(|state| state.is_removing && !state.is_ready()).await.is_ok() };
        tokio::select! {
            biased;
            done = waiting => Ok(done),
            true = gone => Err(self.gone_error()),
        }
    }

    /// The error for a request whose model is removed or replaced.
    fn gone_error(&self) -> ServiceError {
        let model = self.view().id();
        let state = self.view().mesh();
        if let Some(new) = state.successor(model) {
            let name = &state.record(new).registration.name;
            return ServiceError::NotReady(format!("the model '{name}' has been replaced by a new version; try again"));
        }
        let asked = state.registration(model).map_or_else(|| model.to_string(), |it| it.name.clone());
        let others = state.registrations().filter(|(id, _)| *id != model);
        ServiceError::UnknownModel { asked, known: others.map(|(_, other)| other.name.clone()).collect() }
    }

    /// The input of a waiting request's timers: the progress of the load, and anything that blocks it.
    fn observe(&self, turn: Turn) -> Observed {
        let view = self.view();
        let readiness = self.0.readiness.of_loaded();
        let members = view.members_of(view.id());
        let needs_quorum = !view.fork(|fork| fork.can_load(view.id()));
        let no_quorum = view.quorum_lost().filter(|_| needs_quorum);
        let is_member_down = !view.down().is_empty();
        if turn == Turn::Queued {
            let state = self.view().mesh();
            // Count a drain as progress only while its members still have requests. A member that cannot write to the
            // log never reports that it has drained, so the wait could otherwise last forever.
            let has_requests = |(model, resident): (&ModelId, &Resident)| {
                let Some(drain) = &resident.drain else { return false };
                let mut awaited = view.members_of(*model).into_iter().filter(|(node, _)| !drain.drained.contains(node));
                awaited.any(|(_, it)| it.requests_running > 0 || it.requests_waiting > 0)
            };
            return Observed {
                progress: state.revision,
                is_behind_requests: state.residency().iter().any(has_requests),
                blocked: no_quorum.map(|why| Cause::Elsewhere(format!("the model cannot be loaded now: {why}"))),
                is_refusal_final: !is_member_down,
                ..Observed::default()
            };
        }
        let labels = view.mesh().labels();
        let problem_of =
            |(&node, it): (&NodeId, &ModelMember)| Some(format!("{}: {}", labels.of(node), it.problem.as_ref()?));
        let peer_problem = members.iter().find_map(problem_of);
        // The load is blocked if every member with unfinished work reports a problem. That does not apply while a
        // member is down, because the leader can still replan without it.
        let incomplete = members.iter().filter(|(_, it)| it.bytes_held < it.bytes_assigned && !is_member_down);
        let problems_if_all_fail: Option<Vec<String>> = incomplete.map(problem_of).collect();
        let blocking_problem = problems_if_all_fail.and_then(|mut problems| problems.pop());
        // Without a quorum, only this node's own loading can still make progress.
        let is_starting = self.0.readiness.loaded.model().is_none() && view.offer().trunk().is_some();
        let is_loading =
            is_starting || view.offer().basis().is_none() || readiness.bytes_held < readiness.bytes_assigned;
        let is_stuck = no_quorum.is_some() && (!is_loading || readiness.problem.is_some());
        // Ignore the leader's problem while a node waits for memory: the leader then plans without that node, and may
        // find the others too small.
        let waits_for_memory = self.0.readiness.waits_for_memory();
        let leader_problem = || self.0.readiness.leader_report().problem.filter(|_| !waits_for_memory);
        let problem = readiness.problem.clone().or(peer_problem).or_else(leader_problem);
        // A load that keeps failing restarts repeatedly, which must not count as progress.
        let work_progress =
            if problem.is_none() { WorkStatus::advance(&view.work(), &view.id().to_string()) } else { 0 };
        let bytes_held = members.values().map(|member| member.bytes_held).fold(readiness.bytes_held, u64::wrapping_add);
        Observed {
            is_behind_requests: problem.is_none() && waits_for_memory,
            blocked: is_stuck.then(|| Cause::Own(readiness.clone())).or(blocking_problem.map(Cause::Elsewhere)),
            is_troubled: problem.is_some() || no_quorum.is_some() || is_member_down,
            status: match problem {
                Some(problem) if readiness.problem.is_none() => Cause::Elsewhere(problem),
                _ => Cause::Own(readiness),
            },
            progress: bytes_held.wrapping_add(work_progress),
            ..Observed::default()
        }
    }

    async fn why_not_loadable(&self) -> Option<String> {
        let mut verdict = self.0.verdict.lock().await;
        if !verdict.as_ref().is_some_and(Verdict::is_fresh) {
            let view = self.view().clone();
            let at = Instant::now();
            let refusal = run_blocking(move || view.why_not_loadable()).await;
            *verdict = Some(Verdict { at, refusal });
        }
        verdict.as_ref().and_then(|verdict| verdict.refusal.clone())
    }
}
