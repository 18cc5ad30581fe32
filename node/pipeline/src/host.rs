//! A stage's side of the protocol: the sessions of one slot, their leases, and the limits on them.
//!
//! A session accepts chunks, heartbeats and `Cancel` only from the node before it on its route, and `Renew`, `Confirm`
//! and `Close` only from its entry. Every session that started a job ends in one [`HostEffect::Release`].

mod job;
mod session;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Instant;

use coel_store::{NodeId, Slot};

use crate::message::{Body, Fault, Forward, Message, Open, RequestId};
use crate::route::Occupancy;
use crate::settings::{DRAFT_ROWS_MAX, Settings};
pub use job::{Job, Outcome, Resume, Run, SessionKey};
use session::Session;

/// The number of closed requests to remember. `Close` comes straight from the entry and may overtake `Open`.
const CLOSED_MAX: usize = 256;

/// The model and layers that a slot's engine runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Serving {
    /// Identifies the model.
    pub model: u64,
    /// The engine's layers.
    pub layers: Range<u16>,
    /// The model's number of layers.
    pub layers_total: u16,
    /// The values in a row.
    pub width: usize,
}

impl Serving {
    /// These layers of a model with `layers_total` layers and rows of `width` values.
    pub const fn new(model: u64, layers: Range<u16>, layers_total: u16, width: usize) -> Self {
        Self { model, layers, layers_total, width }
    }
}

/// An action for the driver of a [`Host`]. Effects must be executed in order.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "its fields are released")]
pub enum HostEffect {
    /// Sends a message to a stage or an entry, which may be on this node.
    Send {
        /// The receiver's node.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Runs a job and reports it to [`Host::finished`]. A new key opens an engine session.
    Start {
        /// The session.
        session: SessionKey,
        /// The job.
        job: Job,
    },
    /// Drops an engine session, and cancels its job.
    Release {
        /// The session.
        session: SessionKey,
    },
    /// Stops a stale job early, if possible. It is still reported to [`Host::finished`], with any result.
    Cancel {
        /// The session.
        session: SessionKey,
    },
    /// Lets accepted drafts enter the prefix cache before the session is released.
    Confirm {
        /// The session.
        session: SessionKey,
        /// The number of leading positions that are final.
        rows: usize,
    },
}

/// The stage of one slot.
#[derive(Debug)]
pub struct Host {
    pub(crate) slot: Slot,
    settings: Settings,
    serving: Option<Serving>,
    sessions: BTreeMap<RequestId, Session>,
    requests: BTreeMap<SessionKey, RequestId>,
    latest_key: u64,
    /// Closed requests, each with the attempt that its `Close` named, newest first.
    closed: VecDeque<(RequestId, u32)>,
}

impl Host {
    /// Creates a host that refuses every request until [`serve`](Self::serve) is called.
    pub fn new(slot: Slot, settings: Settings) -> Self {
        let sessions = BTreeMap::new();
        let requests = BTreeMap::new();
        Self { slot, settings, serving: None, sessions, requests, latest_key: 0, closed: VecDeque::new() }
    }

    /// Sets or removes the slot's engine, and ends all sessions.
    pub fn serve(&mut self, serving: Option<Serving>) -> Vec<HostEffect> {
        self.serving = serving;
        self.end_sessions(Some(Fault::NotServing), |_, _| true)
    }

    /// Handles a message for this slot.
    pub fn receive(&mut self, from: NodeId, message: Message, now: Instant) -> Vec<HostEffect> {
        let Message { request, attempt, body, .. } = message;
        let mut effects = Vec::new();
        let fits_queue = |bytes| self.queued_bytes() + bytes <= self.settings.queued_bytes_max;
        // Decode steps are small and few, so they are accepted even when prompt chunks have filled the queue.
        let is_step = |chunk: &Forward| chunk.tokens.len() <= chunk.verified.map_or(1, |_| DRAFT_ROWS_MAX);
        let has_space = matches!(&body, Body::Forward(chunk) if is_step(chunk)) || fits_queue(body.bytes());
        match (body, self.sessions.get_mut(&request)) {
            (Body::Open(open), _) => {
                if self.is_new_attempt(from, request, attempt, &open)
                    && let Err(fault) = self.open(request, attempt, open, has_space, now, &mut effects)
                {
                    effects.push(self.refusal(request, attempt, fault));
                }
            }
            (Body::Close, _) if from == request.entry => {
                self.closed.truncate(CLOSED_MAX - 1);
                self.closed.push_front((request, attempt));
                return self.end_sessions(None, |id, session| id == request && session.attempt <= attempt);
            }
            (Body::Renew, Some(session)) if from == request.entry => session.heard_at = now,
            (Body::Forward(_) | Body::Heartbeat { .. }, Some(session)) if attempt < session.attempt => {}
            (body, Some(session)) if attempt == session.attempt => match body {
                Body::Forward(chunk) if from == session.sender() => {
                    session.heard_at = now;
                    session.forward(chunk, has_space, &mut effects);
                }
                Body::Rows { number, offset, values, .. } if from == session.sender() => {
                    session.heard_at = now;
                    session.join_rows(number, offset as usize, &values, has_space, &mut effects);
                }
                Body::Heartbeat { sent } if from == session.sender() => {
                    session.heard_at = now;
                    session.heartbeat(sent, &mut effects);
                }
                Body::Cancel { next } if from == session.sender() => session.cancel(next, &mut effects),
                Body::Confirm { rows } if from == request.entry => {
                    effects.push(HostEffect::Confirm { session: session.key, rows: rows as usize });
                }
                _ => {}
            },
            // There is no session, or this attempt's `Open` never arrived.
            (Body::Forward(_) | Body::Heartbeat { .. }, _) => effects.push(self.refusal(request, attempt, Fault::Lost)),
            _ => {}
        }
        effects
    }

    fn refusal(&self, request: RequestId, attempt: u32, fault: Fault) -> HostEffect {
        let message = Message { request, attempt, device: self.slot.device, body: Body::Failed(fault) };
        HostEffect::Send { to: request.entry, message }
    }

    /// Whether `open` came along its route, for an attempt that is newer than any known one. Others get no reply.
    fn is_new_attempt(&self, from: NodeId, request: RequestId, attempt: u32, open: &Open) -> bool {
        let hop = open.held.len();
        let is_on_route = open.hops.get(hop).is_some_and(|own| own.slot == self.slot)
            && from == session::sender(request, &open.hops, hop);
        let is_stale = self.sessions.get(&request).is_some_and(|session| session.attempt >= attempt)
            || self.closed.iter().any(|&(id, closed)| id == request && closed >= attempt);
        is_on_route && !is_stale
    }

    fn open(
        &mut self,
        request: RequestId,
        attempt: u32,
        open: Open,
        has_space: bool,
        now: Instant,
        effects: &mut Vec<HostEffect>,
    ) -> Result<(), Fault> {
        let hop = open.held.len();
        let serving = self.serving.as_ref().ok_or(Fault::NotServing)?;
        session::check_open(&open, serving)?;
        if let Some(session) = self.sessions.get(&request) {
            session.check_reopen(&open)?;
        }
        let width = serving.width;
        if !open.standby {
            // A real request evicts the standby sessions that are priming this stage.
            effects.extend(
                self.end_sessions(Some(Fault::Busy), |_, session| session.is_standby && session.next().is_none()),
            );
        }
        let is_full = self.sessions.len() >= self.settings.sessions_max && !self.sessions.contains_key(&request);
        let would_be_primed = open.standby && hop + 1 == open.hops.len();
        let is_too_busy_to_prime = would_be_primed && self.load() > 0;
        if is_full || is_too_busy_to_prime || !has_space {
            return Err(Fault::Busy);
        }
        let session = self.sessions.entry(request).or_insert_with(|| {
            self.latest_key += 1;
            self.requests.insert(SessionKey(self.latest_key), request);
            Session::new(SessionKey(self.latest_key), request, &open, width, now)
        });
        session.heard_at = now;
        session.open(attempt, open, effects);
        Ok(())
    }

    /// Handles the result of a job. It is ignored if the session has been released.
    pub fn finished(&mut self, session: SessionKey, result: Result<Outcome, Fault>) -> Vec<HostEffect> {
        let mut effects = Vec::new();
        if let Some(session) = self.requests.get(&session).and_then(|request| self.sessions.get_mut(request)) {
            session.finished(result, &mut effects);
        }
        effects
    }

    /// The request that a session belongs to.
    pub fn request(&self, session: SessionKey) -> Option<RequestId> {
        self.requests.get(&session).copied()
    }

    /// Records how many positions a session's engine has computed. The entry learns it with the next heartbeat.
    pub fn note_progress(&mut self, session: SessionKey, position: usize) {
        if let Some(session) = self.requests.get(&session).and_then(|request| self.sessions.get_mut(request)) {
            session.position = position;
        }
    }

    /// The link to `node` broke or could not be opened. Attempts that send to it end.
    pub fn link_broken(&mut self, node: NodeId) -> Vec<HostEffect> {
        let mut effects = Vec::new();
        for (request, session) in &mut self.sessions {
            if session.next().map_or(request.entry, |next| next.node) == node {
                session.fail(Fault::Unreachable, &mut effects);
            }
        }
        effects
    }

    /// Gossip has declared `node` down. The sessions of its requests end.
    pub fn node_down(&mut self, node: NodeId) -> Vec<HostEffect> {
        self.end_sessions(None, |request, _| request.entry == node)
    }

    /// Ends the sessions whose leases have run out.
    pub fn tick(&mut self, now: Instant) -> Vec<HostEffect> {
        let lease = self.settings.lease;
        self.end_sessions(None, |_, session| now.saturating_duration_since(session.heard_at) >= lease)
    }

    /// Releases the sessions that `ends` selects. With a `fault`, their entries are told.
    fn end_sessions(&mut self, fault: Option<Fault>, ends: impl Fn(RequestId, &Session) -> bool) -> Vec<HostEffect> {
        let mut effects = Vec::new();
        for (_, mut session) in self.sessions.extract_if(.., |&request, session| ends(request, session)) {
            if let Some(fault) = &fault {
                session.fail(fault.clone(), &mut effects);
            }
            self.requests.remove(&session.key);
            effects.push(HostEffect::Release { session: session.key });
        }
        effects
    }

    /// The number of sessions, including standbys.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// The number of sessions that are not standbys.
    fn load(&self) -> usize {
        self.sessions.values().filter(|session| !session.is_standby).count()
    }

    /// The sessions and tokens of each entry node, without standbys.
    pub(crate) fn occupancy(&self) -> BTreeMap<NodeId, Occupancy> {
        let mut all = BTreeMap::<_, Occupancy>::new();
        for (request, session) in self.sessions.iter().filter(|(_, session)| !session.is_standby) {
            let taken = all.entry(request.entry).or_default();
            *taken = taken.with(session.opened_tokens);
        }
        all
    }

    /// The bytes of chunks that wait for the engine.
    pub fn queued_bytes(&self) -> usize {
        self.sessions.values().map(Session::waiting_bytes).sum()
    }
}
