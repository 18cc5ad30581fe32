//! The state machine for one layer's expert call.
//!
//! [`LayerCall`] tracks the pending (row, expert) pairs and the attempts in flight. It decides on hosts, deadlines,
//! failover, when to give up, and which nodes the error names. A driver passes each event to [`LayerCall::handle`] as a
//! [`CallInput`] and executes the resulting [`CallEffect`]s. Time, randomness and the home's [`HostTable`] are
//! arguments, so every failure can be replayed.
//!
//! If a host fails, times out or no longer holds an expert, its pairs are reassigned to other replicas at once. If no
//! replica is left, the failed hosts are retried after a pause (a *second chance*), since only the connection may have
//! broken. Experts are stateless, so failover loses nothing, and replicas of equal precision give identical bits on the
//! same tuned kernels. A call never waits for a host that is down, because that would stall a whole batch. Its error
//! says whether the request may wait instead ([`CallError::Unavailable`]).
//!
//! Invariants:
//! - a started call finishes exactly once, and has no effects after that;
//! - until then, every pair is either computed, part of exactly one attempt, or waiting for a retry;
//! - the first outcome of an attempt ends it, and later ones are ignored;
//! - the [`HostTable`] counts exactly the rows of open attempts as in flight.
//!
//! This module knows nothing of transports or sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coel_common::codec::RowFormat;
use coel_common::rounding::{WireMode, WirePrecision};
use coel_common::sums::ExpertSums;
use coel_gossip::Frame;
use coel_model::lossy::Reduction;
use coel_model::nn::expert_call::ExpertCall;
use coel_model::serve::expert_source::{ExpertOutputs, Share};
use coel_placement::budget::inputs::Int8Inputs;
use coel_store::{ExpertId, ModelId, NodeId, NodeLabels, Precision};
use rand::Rng;

use crate::auto::CallSize;
use crate::class::precisions;
use crate::dispatch::{Assignment, DispatchContext, Exclusions, LayerReplicas, MissingExperts, Pair, assign};
use crate::hosts::{Answered, HostTable};
use crate::wire::{Call, CallRequests, ReplyHeader, WireError, decode_reply_with, encode_call_with, model_tag};

/// The number of times that failed hosts are retried when no other replica is left.
pub(crate) const SECOND_CHANCES: u32 = 2;
/// The delay before each such retry.
pub(crate) const SECOND_CHANCE_AFTER: Duration = Duration::from_millis(200);

/// Identifies one attempt to compute some of a call's pairs on one node. Never reused within a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AttemptId(u32);

/// Identifies one retry timer. Never reused within a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChanceId(u32);

/// An event that the driver reports to a [`LayerCall`].
#[derive(Debug, Clone, PartialEq)]
pub enum CallInput {
    /// The call begins.
    Start,
    /// A host replied.
    Reply { attempt: AttemptId, frame: Frame },
    /// A host could not be reached, or the connection broke.
    Failed { attempt: AttemptId, reason: String },
    /// A host has not replied within the attempt's deadline.
    DeadlineReached { attempt: AttemptId },
    /// The local engine has finished, with one sum for each row of [`CallEffect::Compute`].
    Computed { attempt: AttemptId, sums: Result<ExpertSums, LocalError> },
    /// The retry timer has fired.
    SecondChanceDue { chance: ChanceId },
    /// Membership, liveness, the placement or the locally held experts changed.
    MeshChanged(LayerReplicas),
    /// The outputs are no longer wanted.
    Cancelled,
}

/// An action for the driver, which must report one outcome for each attempt.
#[derive(Debug, Clone, PartialEq)]
pub enum CallEffect {
    /// Send the frame to the host, and report [`CallInput::Reply`], [`CallInput::Failed`], or
    /// [`CallInput::DeadlineReached`] once `deadline` has passed.
    Send { attempt: AttemptId, host: NodeId, frame: Frame, deadline: Duration },
    /// Compute on the local engine, and report [`CallInput::Computed`].
    Compute { attempt: AttemptId, experts: ExpertCall },
    /// Report [`CallInput::SecondChanceDue`] once `after` has passed.
    ArmSecondChance { chance: ChanceId, after: Duration },
    /// Log and count a host's failure. Its pairs go to other replicas.
    Report { host: NodeId, failure: HostFailure },
    /// The call has ended, with the outputs of all pairs or an error.
    Finish(Result<ExpertOutputs, CallError>),
}

/// A failure of the local engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalError {
    /// The engine dropped the expert with this index after the replicas were listed. Another replica can compute it.
    NotHeld(u16),
    /// A failure that ends the call without failover.
    Engine(String),
}

/// A failure of one attempt on a remote host. Another host may succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostFailure {
    /// The deadline passed.
    #[error("did not respond within {0:?}")]
    Late(Duration),
    /// The host could not be reached, or the connection broke.
    #[error("is unreachable: {0}")]
    Transport(String),
    /// The host's reply is malformed or does not match the call.
    #[error("sent an invalid reply: {0}")]
    InvalidReply(#[from] WireError),
    /// The reply contradicts the call: `NotHeld` names none of the requested experts, or `RowsWanted` answers a call
    /// whose rows were already unquantized.
    #[error(
        "sent an invalid reply: it names only experts that it was not asked for, or asks for rows that it already has"
    )]
    Unasked,
    /// The host refused the call.
    #[error("refused the call: {0}")]
    Refused(String),
    /// The host does not hold some of the experts at the moment. It gets no cooldown, and is still called for its other
    /// experts.
    #[error("no longer holds some of the experts")]
    NotHeld,
}

impl HostFailure {
    /// Whether the failure is transient, so that a retry on the same host may succeed.
    fn is_passing(&self) -> bool {
        match self {
            Self::Late(_) | Self::Transport(_) | Self::NotHeld => true,
            Self::InvalidReply(_) | Self::Unasked | Self::Refused(_) => false,
        }
    }
}

/// Why a layer could not be computed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Some experts have no available host, and waiting is unlikely to help: at least one of them is placed on no node,
    /// or only on nodes that failed permanently.
    #[error("{}", self.describe(&NodeLabels::default()))]
    Missing { missing: MissingExperts, failures: Vec<(NodeId, HostFailure)> },
    /// Some experts have no available host, but each is placed on a node that may recover or become ready. Retryable.
    #[error("{}", self.describe(&NodeLabels::default()))]
    Unavailable { missing: MissingExperts, failures: Vec<(NodeId, HostFailure)> },
    /// The local engine failed.
    #[error("this node's engine: {0}")]
    Engine(String),
    /// The outputs were no longer wanted.
    #[error("the call was cancelled")]
    Cancelled,
}

impl CallError {
    /// The error message, with node names in place of ids.
    pub(crate) fn describe(&self, labels: &NodeLabels) -> String {
        let (Self::Missing { missing, failures } | Self::Unavailable { missing, failures }) = self else {
            return self.to_string();
        };
        let each: Vec<_> = failures.iter().map(|(node, failure)| format!("{} {failure}", labels.of(*node))).collect();
        let missing = missing.describe(labels);
        if each.is_empty() { missing } else { format!("{missing} ({})", each.join("; ")) }
    }
}

/// An attempt in flight.
#[derive(Debug)]
struct Attempt {
    assignment: Assignment,
    /// The call as sent, without its rows.
    asked: Call,
    requests: CallRequests,
    /// Payload bytes sent.
    bytes: usize,
    sent_at: Instant,
    deadline: Duration,
    /// This home's rows that were already in flight at the host when the attempt began.
    rows_ahead: usize,
}

/// The links on which rounded rows use difference coding.
#[derive(Debug, Default)]
struct DifferenceCoding {
    on_any_link: bool,
    on_slow_link: bool,
}

/// The state of one layer's expert call.
#[derive(Debug)]
pub struct LayerCall {
    call: ExpertCall,
    model: ModelId,
    replicas: LayerReplicas,
    started: bool,
    finished: bool,
    attempts: BTreeMap<AttemptId, Attempt>,
    next_attempt: u32,
    /// Hosts that were asked and have not failed.
    contacted: BTreeSet<NodeId>,
    excluded: Exclusions,
    /// The failures so far, without duplicates.
    failures: Vec<(NodeId, HostFailure)>,
    /// Pairs that no available node can compute. They wait for a retry.
    stranded: Vec<Pair>,
    retries_left: u32,
    /// The running retry timer.
    chance: Option<ChanceId>,
    /// The wire precision of rows and sums.
    wire: WireMode,
    /// The lossy precisions at which attempts were made since the driver last asked.
    rounded: Vec<WirePrecision>,
    requests: CallRequests,
    differences: DifferenceCoding,
    /// Hosts that have asked for unquantized rows, although `int8_inputs` says that they need none.
    float_hosts: BTreeSet<NodeId>,
    int8_inputs: Int8Inputs,
    /// See [`Self::set_unwatched_since`].
    unwatched_since: Option<Instant>,
    calls_together: usize,
    sums: ExpertSums,
    shares: Vec<Share>,
}

/// The context for handling one input, and the effects that it has produced.
struct Turn<'a, R> {
    hosts: &'a mut HostTable,
    now: Instant,
    rng: &'a mut R,
    effects: Vec<CallEffect>,
}

impl LayerCall {
    /// Creates a call that has not started. `replicas` must cover the call's experts.
    pub fn new(model: ModelId, call: ExpertCall, replicas: LayerReplicas) -> Self {
        Self {
            sums: ExpertSums::new(call.steps.clone(), call.hidden),
            wire: WireMode::EXACT,
            rounded: Vec::new(),
            requests: CallRequests::default(),
            differences: DifferenceCoding::default(),
            float_hosts: BTreeSet::new(),
            int8_inputs: Int8Inputs::OF_SLICES,
            unwatched_since: None,
            calls_together: 1,
            call,
            model,
            replicas,
            started: false,
            finished: false,
            attempts: BTreeMap::new(),
            next_attempt: 0,
            contacted: BTreeSet::new(),
            excluded: Exclusions::default(),
            failures: Vec::new(),
            stranded: Vec::new(),
            retries_left: SECOND_CHANCES,
            chance: None,
            shares: Vec::new(),
        }
    }

    /// The lossy precisions of the attempts that were made since the last call.
    pub(crate) fn take_rounded(&mut self) -> Vec<WirePrecision> {
        std::mem::take(&mut self.rounded)
    }

    /// Sets the wire precision of rows and outputs. Call it before [`CallInput::Start`].
    pub fn rounded(self, wire: WireMode) -> Self {
        Self { wire, ..self }
    }

    /// Sets the requests that the rows belong to. `reductions` is `[on any link, on a slow link]`. Call it before
    /// [`CallInput::Start`].
    pub(crate) fn with_requests(self, requests: CallRequests, reductions: [Reduction; 2]) -> Self {
        let [on_any_link, on_slow_link] = reductions.map(Reduction::sends_differences);
        Self { requests, differences: DifferenceCoding { on_any_link, on_slow_link }, ..self }
    }

    /// Sets the precisions whose hosts get quantized rows. Call it before [`CallInput::Start`].
    pub(crate) fn with_int8_inputs(self, int8_inputs: Int8Inputs) -> Self {
        Self { int8_inputs, ..self }
    }

    /// Notes that the driver has been busy since this time, so that the next reply may have arrived at any time after
    /// it. That delay does not count against the host or its link.
    pub(crate) fn set_unwatched_since(&mut self, since: Option<Instant>) {
        self.unwatched_since = since;
    }

    /// Sets the number of calls that start together, including this one. Call it before [`CallInput::Start`].
    pub(crate) fn one_of(self, calls_together: usize) -> Self {
        Self { calls_together, ..self }
    }

    /// The requests that the rows of an open attempt belong to.
    pub(crate) fn requests_of(&self, attempt: AttemptId) -> Option<&CallRequests> {
        self.attempts.get(&attempt).map(|attempt| &attempt.requests)
    }

    /// Handles one event and returns its effects. `hosts` is shared by all calls of this home.
    pub fn handle(
        &mut self,
        input: CallInput,
        hosts: &mut HostTable,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<CallEffect> {
        let mut turn = Turn { hosts, now, rng, effects: Vec::new() };
        if self.finished {
            return turn.effects;
        }
        match input {
            CallInput::Start => {
                if !self.started {
                    self.started = true;
                    turn.hosts.age(turn.now);
                    self.place(pairs_of(&self.call), &mut turn);
                }
            }
            CallInput::Reply { attempt, frame } => {
                if let Some(attempt) = self.end_remote(attempt, &mut turn) {
                    self.on_reply(attempt, &frame, &mut turn);
                }
            }
            CallInput::Failed { attempt, reason } => {
                if let Some(attempt) = self.end_remote(attempt, &mut turn) {
                    self.on_failure(attempt.assignment, HostFailure::Transport(reason), &mut turn);
                }
            }
            CallInput::DeadlineReached { attempt } => {
                if let Some(attempt) = self.end_remote(attempt, &mut turn) {
                    self.on_failure(attempt.assignment, HostFailure::Late(attempt.deadline), &mut turn);
                }
            }
            CallInput::Computed { attempt, sums } => {
                if let Some(attempt) = self.end_local(attempt) {
                    self.on_computed(attempt.assignment, sums, &mut turn);
                }
            }
            CallInput::SecondChanceDue { chance } => {
                if self.chance == Some(chance) {
                    self.chance = None;
                    self.excluded.clear();
                    self.place_stranded(&mut turn);
                }
            }
            CallInput::MeshChanged(replicas) => {
                self.replicas = replicas;
                self.place_stranded(&mut turn);
            }
            CallInput::Cancelled => self.finish(Err(CallError::Cancelled), &mut turn),
        }
        let has_pending_pairs = !self.attempts.is_empty() || !self.stranded.is_empty();
        if self.started && !self.finished && !has_pending_pairs {
            let sums = std::mem::take(&mut self.sums);
            let shares = std::mem::take(&mut self.shares);
            self.finish(Ok(ExpertOutputs { sums, shares }), &mut turn);
        }
        turn.effects
    }

    /// Assigns the pairs to hosts and launches the attempts. Pairs without an available host wait for a retry. If no
    /// retry is possible, the call fails.
    fn place(&mut self, pairs: Vec<Pair>, turn: &mut Turn<'_, impl Rng>) {
        match self.assign(&pairs, turn) {
            Ok(assignments) => assignments.into_iter().for_each(|assignment| self.launch(assignment, turn)),
            Err(missing) => {
                let will_retry = self.chance.is_some() || self.schedule_retry(turn);
                if !will_retry {
                    let error = self.missing_error(missing);
                    return self.finish(Err(error), turn);
                }
                // The pairs of the missing experts wait for the retry. The others start now.
                let layer = self.call.layer;
                let is_missing = |pair: &Pair| missing.experts.contains_key(&ExpertId { layer, index: pair.expert });
                let (lost, rest): (Vec<_>, Vec<_>) = pairs.into_iter().partition(is_missing);
                self.stranded.extend(lost);
                let assignments = self.assign(&rest, turn).unwrap_or_default();
                assignments.into_iter().for_each(|assignment| self.launch(assignment, turn));
            }
        }
    }

    /// The error for a call whose `missing` experts have no host left.
    fn missing_error(&mut self, missing: MissingExperts) -> CallError {
        let failures = std::mem::take(&mut self.failures);
        let fails_permanently = |node| failures.iter().any(|(failed, why)| *failed == node && !why.is_passing());
        let may_recover = |expert: &ExpertId| self.replicas.placed(expert.index).any(|node| !fails_permanently(node));
        if missing.experts.keys().all(may_recover) {
            CallError::Unavailable { missing, failures }
        } else {
            CallError::Missing { missing, failures }
        }
    }

    /// Tries again to place the stranded pairs. If none is left, forgets the retry timer, so that it has no effect.
    fn place_stranded(&mut self, turn: &mut Turn<'_, impl Rng>) {
        let stranded = std::mem::take(&mut self.stranded);
        if !stranded.is_empty() {
            self.place(stranded, turn);
        }
        if self.stranded.is_empty() {
            self.chance = None;
        }
    }

    fn assign(&self, pairs: &[Pair], turn: &mut Turn<'_, impl Rng>) -> Result<Vec<Assignment>, MissingExperts> {
        let context = DispatchContext {
            replicas: &self.replicas,
            excluded: &self.excluded,
            contacted: &self.contacted,
            hosts: turn.hosts,
            now: turn.now,
        };
        assign(pairs, context, turn.rng)
    }

    /// Starts the timer after which excluded hosts are retried. Returns `false` if none is excluded or no retry is
    /// left.
    fn schedule_retry(&mut self, turn: &mut Turn<'_, impl Rng>) -> bool {
        if self.retries_left == 0 || self.excluded.is_empty() {
            return false;
        }
        let chance = ChanceId(self.retries_left);
        self.retries_left -= 1;
        self.chance = Some(chance);
        turn.effects.push(CallEffect::ArmSecondChance { chance, after: SECOND_CHANCE_AFTER });
        true
    }

    fn launch(&mut self, assignment: Assignment, turn: &mut Turn<'_, impl Rng>) {
        let host = assignment.host;
        let pair_count = assignment.pairs.len();
        let attempt = AttemptId(self.next_attempt);
        self.next_attempt += 1;
        let is_here = host == self.replicas.home;
        let is_sliced = !is_here && self.reads_int8(&assignment) && !turn.hosts.wants_rows(host, turn.now);
        let rows = assignment.rows();
        let precision = match self.wire {
            WireMode::Fixed(precision) => precision,
            _ if is_here => WirePrecision::Exact,
            auto => {
                let size = CallSize { values: rows.len() * self.call.hidden, pairs: pair_count, is_sliced };
                turn.hosts.times(host).choose(auto.coarsest(), size)
            }
        };
        if precision != WirePrecision::Exact {
            self.rounded.push(precision);
        }
        let experts = self.part(&assignment, &rows, precision);
        let (format, sums) = precision.formats(&experts.rows, experts.hidden, is_sliced);
        let is_rounded = !is_here && format == RowFormat::Rounded;
        let differences = is_rounded && self.uses_differences(host, turn.hosts);
        let requests = self.requests.part(&rows, differences);
        let mut asked = Call { model: model_tag(self.model), format, sums, experts };
        let mut deadline = Duration::ZERO;
        let mut rows_ahead = 0;
        let mut bytes = 0;
        // Both branches take the rows' values out of `asked`, so the attempt does not hold them while it waits.
        if is_here {
            let rows = std::mem::take(&mut asked.experts.rows);
            turn.effects.push(CallEffect::Compute { attempt, experts: ExpertCall { rows, ..asked.experts.clone() } });
        } else {
            deadline =
                turn.hosts.deadline(host, self.replicas.round_trip(host), pair_count, self.has_spares(&assignment));
            deadline = deadline.max(turn.hosts.backlog_deadline(host, pair_count, self.calls_together));
            rows_ahead = turn.hosts.rows_in_flight(host);
            turn.hosts.sent(host, pair_count);
            self.contacted.insert(host);
            let frame = encode_call_with(&asked, &requests);
            asked.experts.rows = Vec::new();
            bytes = frame.payload.len();
            turn.effects.push(CallEffect::Send { attempt, host, frame, deadline });
        }
        let sent_at = turn.now;
        self.attempts.insert(attempt, Attempt { assignment, asked, requests, bytes, sent_at, deadline, rows_ahead });
    }

    /// Whether rounded rows for `host` use difference coding.
    fn uses_differences(&self, host: NodeId, hosts: &mut HostTable) -> bool {
        if hosts.times(host).wants_differences() { self.differences.on_slow_link } else { self.differences.on_any_link }
    }

    /// The part of the call for one host: its `rows`, rounded to `precision`, each with only the routes assigned to
    /// that host.
    fn part(&self, assignment: &Assignment, rows: &[u16], precision: WirePrecision) -> ExpertCall {
        let ExpertCall { layer, hidden, .. } = self.call;
        let routes = Vec::with_capacity(rows.len());
        let steps = Vec::with_capacity(rows.len());
        let mut part = ExpertCall { layer, hidden, rows: Vec::with_capacity(rows.len() * hidden), routes, steps };
        for (index, &row) in rows.iter().enumerate() {
            let routes = &self.call.routes[usize::from(row)];
            let mut step = self.call.steps[usize::from(row)];
            part.rows.extend_from_slice(self.call.row(row.into()));
            precision.round(&mut part.rows[index * hidden..], routes, &mut step);
            part.routes.push(routes.iter().filter(|route| assignment.has(row, route.expert)).copied().collect());
            part.steps.push(step);
        }
        part
    }

    /// Whether the host rounds the input of all experts of the assignment to int8.
    fn reads_int8(&self, assignment: &Assignment) -> bool {
        let host = assignment.host;
        let precision =
            |expert| self.replicas.of(expert).find(|(node, _)| *node == host).map(|(_, precision)| precision);
        let reads_int8 = |expert| precision(expert).is_some_and(|precision| self.int8_inputs.at(precision));
        !self.float_hosts.contains(&host) && assignment.pairs.iter().all(|pair| reads_int8(pair.expert))
    }

    /// Whether other live nodes could compute every pair of the assignment.
    fn has_spares(&self, assignment: &Assignment) -> bool {
        assignment.pairs.iter().all(|pair| {
            self.replicas.of(pair.expert).any(|(node, _)| {
                let absent = self.excluded.absent.contains(&(node, pair.expert));
                node != assignment.host && !absent && self.replicas.is_live(node)
            })
        })
    }

    /// Closes a remote attempt, if it is still open.
    fn end_remote(&mut self, id: AttemptId, turn: &mut Turn<'_, impl Rng>) -> Option<Attempt> {
        if self.attempts.get(&id)?.assignment.host == self.replicas.home {
            return None;
        }
        let attempt = self.attempts.remove(&id)?;
        turn.hosts.settled(attempt.assignment.host, attempt.assignment.pairs.len());
        Some(attempt)
    }

    /// Closes a local attempt, if it is still open.
    fn end_local(&mut self, id: AttemptId) -> Option<Attempt> {
        if self.attempts.get(&id)?.assignment.host != self.replicas.home {
            return None;
        }
        self.attempts.remove(&id)
    }

    fn on_reply(&mut self, attempt: Attempt, frame: &Frame, turn: &mut Turn<'_, impl Rng>) {
        let Attempt { assignment, asked, requests, bytes, sent_at, rows_ahead, .. } = attempt;
        let host = assignment.host;
        let (header, sums) = match decode_reply_with(frame, &asked, &requests) {
            Ok(reply) => reply,
            Err(error) => return self.on_failure(assignment, error.into(), turn),
        };
        match header {
            ReplyHeader::Done { class, took_us } => {
                let rows = asked.experts.steps.len();
                let pairs = assignment.pairs.len();
                let bytes = bytes + frame.payload.len();
                let round_trip = self.replicas.round_trip(host);
                let at_host = Duration::from_micros(took_us.into());
                let host_and_latency = at_host.saturating_add(round_trip.unwrap_or_default());
                let [earliest, latest] = [self.unwatched_since.unwrap_or(turn.now), turn.now]
                    .map(|arrival| arrival.saturating_duration_since(sent_at));
                let took = host_and_latency.max(earliest).min(latest);
                turn.hosts.times(host).note(pairs, bytes, took, at_host);
                turn.hosts.count(host, took, at_host);
                turn.hosts.answered(host, Answered { rows: pairs, rows_ahead, took, round_trip });
                turn.hosts.travelled(host, rows, bytes, took.saturating_sub(host_and_latency), turn.now);
                let class = turn.hosts.intern_class(host, &class);
                self.accept(&assignment, &sums.unwrap_or_default(), Some(class.as_ref().into()));
            }
            ReplyHeader::RowsWanted if asked.format == RowFormat::Quantized => {
                self.float_hosts.insert(host);
                turn.hosts.wanted_rows(host, turn.now);
                self.place(assignment.pairs, turn);
            }
            ReplyHeader::RowsWanted => self.on_failure(assignment, HostFailure::Unasked, turn),
            ReplyHeader::NotHeld(experts) => {
                // If the reply names no requested expert, nothing would be excluded and the call would loop forever.
                let layer = self.call.layer;
                let was_asked = |expert: &ExpertId| {
                    expert.layer == layer && assignment.pairs.iter().any(|pair| pair.expert == expert.index)
                };
                let absent: Vec<_> = experts.into_iter().filter(was_asked).map(|expert| expert.index).collect();
                if absent.is_empty() {
                    return self.on_failure(assignment, HostFailure::Unasked, turn);
                }
                self.on_not_held(assignment, absent, turn);
            }
            ReplyHeader::Refused(reason) => self.on_failure(assignment, HostFailure::Refused(reason), turn),
        }
    }

    fn on_computed(
        &mut self,
        assignment: Assignment,
        sums: Result<ExpertSums, LocalError>,
        turn: &mut Turn<'_, impl Rng>,
    ) {
        match sums {
            Ok(sums) if sums.added() == assignment.pairs.len() && sums.rows() == assignment.rows().len() => {
                self.accept(&assignment, &sums, None);
            }
            Ok(sums) => {
                let added = sums.added();
                let asked = assignment.pairs.len();
                let why = format!("{added} expert outputs in {} sums; {asked} were asked for", sums.rows());
                self.finish(Err(CallError::Engine(why)), turn);
            }
            Err(LocalError::NotHeld(expert)) if assignment.pairs.iter().any(|pair| pair.expert == expert) => {
                self.on_not_held(assignment, vec![expert], turn);
            }
            Err(LocalError::NotHeld(expert)) => {
                let why = format!("it reported expert {expert} as not held, which was not requested");
                self.finish(Err(CallError::Engine(why)), turn);
            }
            Err(LocalError::Engine(why)) => self.finish(Err(CallError::Engine(why)), turn),
        }
    }

    /// Accumulates the sums of an assignment's rows. `elsewhere` is the host's kernel class, or `None` for the local
    /// engine.
    fn accept(&mut self, assignment: &Assignment, sums: &ExpertSums, elsewhere: Option<String>) {
        self.sums.join(assignment.rows().into_iter().map(usize::from), sums);
        let slots = assignment.pairs.iter().map(|pair| pair.slot).collect();
        let is_fallback =
            elsewhere.as_ref().is_some_and(|class| precisions(class) != self.usual_precisions(assignment));
        self.shares.push(Share { host: assignment.host.0, elsewhere, is_fallback, slots });
    }

    /// The precisions at which the pairs' experts are computed if nothing fails.
    fn usual_precisions(&self, assignment: &Assignment) -> BTreeSet<Precision> {
        let experts = assignment.pairs.iter().map(|pair| pair.expert);
        experts.filter_map(|expert| self.replicas.usual_precision(expert)).collect()
    }

    /// Reassigns the pairs after a host reported that it does not hold `experts`, which happens while its view of the
    /// placement differs from this node's. The host is excluded only for those experts.
    fn on_not_held(&mut self, assignment: Assignment, experts: Vec<u16>, turn: &mut Turn<'_, impl Rng>) {
        let host = assignment.host;
        self.excluded.absent.extend(experts.into_iter().map(|expert| (host, expert)));
        self.report(host, HostFailure::NotHeld, turn);
        self.place(assignment.pairs, turn);
    }

    fn on_failure(&mut self, assignment: Assignment, failure: HostFailure, turn: &mut Turn<'_, impl Rng>) {
        let host = assignment.host;
        turn.hosts.failed(host, turn.now);
        self.excluded.failed.insert(host);
        self.contacted.remove(&host);
        self.report(host, failure, turn);
        self.place(assignment.pairs, turn);
    }

    fn report(&mut self, host: NodeId, failure: HostFailure, turn: &mut Turn<'_, impl Rng>) {
        turn.effects.push(CallEffect::Report { host, failure: failure.clone() });
        let failure = (host, failure);
        // A retried host may fail in the same way again.
        if !self.failures.contains(&failure) {
            self.failures.push(failure);
        }
    }

    fn finish(&mut self, outcome: Result<ExpertOutputs, CallError>, turn: &mut Turn<'_, impl Rng>) {
        self.finished = true;
        for attempt in std::mem::take(&mut self.attempts).into_values() {
            if attempt.assignment.host != self.replicas.home {
                turn.hosts.settled(attempt.assignment.host, attempt.assignment.pairs.len());
            }
        }
        turn.effects.push(CallEffect::Finish(outcome));
    }
}

/// The call's pairs in route order, which is the order in which the decoder expects the outputs.
fn pairs_of(call: &ExpertCall) -> Vec<Pair> {
    let rows = call.routes.iter().zip(0..);
    let pairs = rows.flat_map(|(routes, row)| routes.iter().map(move |route| (row, route.expert)));
    pairs.zip(0..).map(|((row, expert), slot)| Pair { row, expert, slot }).collect()
}

#[cfg(test)]
mod tests;
