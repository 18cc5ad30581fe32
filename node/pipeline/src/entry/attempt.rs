//! One attempt on one route: opens it, streams chunks within the window, and detects lost messages and timeouts.
//!
//! An attempt never recovers. Its owner decides what follows a [`Break`].

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_common::rounding::WirePrecision;
use coel_store::{NodeId, Slot};

use super::chunks::Chunks;
use super::{Context, EntryEffect};
use crate::message::{Body, Fault, Forward, Joining, Message, Open, RequestId, Tally};
use crate::rounding::Packing;
use crate::route::Hop;
use crate::settings::window;
use crate::tokens::Tokens;

/// Why an attempt ended, and at which hop.
#[derive(Debug)]
pub(super) enum Break {
    /// The stage reported a fault, or its replies had a gap.
    Fault(usize, Fault),
    /// The link between this stage and the entry broke.
    Link(usize),
    /// For this long, heartbeats reached only the stages before this one.
    Silent(usize, Duration),
    /// The stage is no longer usable.
    Gone(usize),
}

/// The progress that a reply reports.
#[derive(Debug)]
pub(super) enum Progress {
    Opened(Tally),
    /// Every stage holds the positions before `end`.
    Done {
        end: usize,
        answer: Vec<u8>,
        tally: Tally,
    },
}

/// The tokens that the stages must compute.
#[derive(Clone, Copy)]
pub(super) struct Goal<'a> {
    pub tokens: &'a Tokens,
    pub end: usize,
    /// The query, and the number of positions before `end` that must be in its chunk.
    pub query: Option<(&'a [u8], usize)>,
    pub verified: Option<usize>,
}

#[derive(Debug)]
pub(super) struct Attempt {
    request: RequestId,
    number: u32,
    pub hops: Vec<Hop>,
    /// The number of tokens that `Open` carried.
    offered: usize,
    /// For each stage, the positions that it holds or has been sent. Empty until that is known.
    pub held: Vec<usize>,
    joining: Joining,
    /// As in [`Tally::inputs`].
    inputs: Vec<WirePrecision>,
    chunks: Option<Chunks>,
    /// The position that each stage last reported from within a chunk.
    progress: Vec<usize>,
    /// The counts of numbered messages sent, starting with `Open`, and of those answered or cancelled.
    sent: u32,
    received: u32,
    /// The positions of the chunks that are not acknowledged.
    in_flight: VecDeque<Range<usize>>,
    /// The time of the latest reply that shows that the whole route works.
    heard_at: Instant,
    heartbeat_at: Instant,
    /// The time of each stage's latest reply to a heartbeat.
    alive_at: Vec<Instant>,
}

impl Attempt {
    pub fn open(request: RequestId, number: u32, open: Open, cx: &mut Context<'_>) -> Self {
        let hops = open.hops.clone();
        let offered = open.tokens.len();
        let now = cx.now;
        // A prefix cache holds only whole pages, so a shorter prompt need not wait for `Opened`, unless that
        // has the precisions of its rows.
        let is_short = offered < cx.settings.page_tokens && !open.standby;
        let held =
            if is_short && open.quality.coarsest() == WirePrecision::Exact { vec![0; hops.len()] } else { Vec::new() };
        let attempt = Self {
            request,
            number,
            alive_at: vec![now; hops.len()],
            progress: vec![0; hops.len()],
            hops,
            offered,
            held,
            joining: Joining::default(),
            inputs: Vec::new(),
            chunks: None,
            sent: 1,
            received: 0,
            in_flight: VecDeque::new(),
            heard_at: now,
            heartbeat_at: now,
        };
        attempt.send(Body::Open(open), cx);
        attempt
    }

    fn send(&self, body: Body, cx: &mut Context<'_>) {
        cx.send(self.hops[0].slot, self.request, self.number, body);
    }

    pub fn is_opened(&self) -> bool {
        self.received > 0
    }

    pub fn has_streamed(&self) -> bool {
        self.sent > 1
    }

    /// The positions that every stage holds or has been sent.
    pub fn held_by_all(&self) -> usize {
        self.held.iter().copied().min().unwrap_or(0)
    }

    /// The positions that the stages have computed or found in their caches, on average. `None` until that is known.
    pub fn position(&self) -> Option<usize> {
        let sent_end = self.held_by_all();
        let acknowledged = self.in_flight.front().map_or(sent_end, |chunk| chunk.start);
        if self.held.is_empty() {
            return None;
        }
        let total: usize = self.progress.iter().map(|position| acknowledged.max(sent_end.min(*position))).sum();
        Some(total / self.hops.len())
    }

    /// Prepares for a goal whose tokens differ from `position` on.
    pub fn rewind(&mut self, position: usize) {
        self.held.iter_mut().for_each(|held| *held = position.min(*held));
        self.chunks = None;
        self.progress.fill(0);
    }

    /// Cancels all chunks in flight, unless the stages still need one of them to reach `position`. Returns whether they
    /// were cancelled.
    pub fn cancel(&mut self, position: usize, cx: &mut Context<'_>) -> bool {
        let are_stale = self.is_opened() && self.in_flight.iter().all(|chunk| chunk.start >= position);
        if are_stale {
            self.in_flight.clear();
            self.received = self.sent;
            self.send(Body::Cancel { next: self.sent }, cx);
        }
        are_stale
    }

    /// Sends the chunks that the window allows. Returns the number of replayed positions, which are those before
    /// `seen`.
    pub fn stream(&mut self, goal: Goal<'_>, seen: usize, cx: &mut Context<'_>) -> usize {
        let mut replayed = 0;
        let stages = self.hops.iter().filter_map(|hop| cx.router.topology.usable(hop));
        let load = stages.map(|stage| cx.router.load(stage)).fold(1, usize::max);
        while !self.held.is_empty() && self.held_by_all() < goal.end {
            let position = self.held_by_all();
            let plan =
                || Chunks::plan(&cx.router.topology, &self.hops, &self.held, goal.end, self.joining, cx.settings);
            let chunks = self.chunks.get_or_insert_with(plan);
            let rows = chunks.rows(position..goal.end, load);
            let query_start = goal.end - goal.query.map_or(0, |(_, rows)| rows);
            // A window of drafts shares no chunk with replayed positions, so that stages schedule it as a decode step.
            let is_last = position >= query_start || (position + rows >= goal.end && goal.verified.is_none());
            let end = if is_last {
                goal.end
            } else {
                query_start.min(goal.tokens.images().chunk_end(position, position + rows))
            };
            let verified = goal.verified.filter(|&verified| is_last || verified <= end);
            let rows_in_flight = self.in_flight.iter().map(Range::len).sum();
            let has_room = chunks.has_room(end - position, rows_in_flight, load);
            if self.in_flight.len() >= window(self.hops.len(), verified.is_some()) || !has_room {
                break;
            }
            let chunk = Forward {
                number: self.sent,
                position: position as u32,
                digest: goal.tokens.digest(position).expect("the position is before the goal"),
                tokens: goal.tokens.as_slice()[position..end].to_vec(),
                skips: self.held.iter().map(|&held| (held.min(end) - position) as u16).collect(),
                rows: Vec::new(),
                packing: Packing::default(),
                message_rows: chunks.message_rows(),
                lineage: 0,
                provenance: Vec::new(),
                verified: verified.map(|verified| verified as u32),
                query: if is_last { goal.query.map(|(query, _)| query.to_vec()) } else { None },
                tally: Tally { inputs: self.inputs.clone(), ..Tally::default() },
            };
            self.send(Body::Forward(chunk), cx);
            self.sent += 1;
            self.in_flight.push_back(position..end);
            self.held.iter_mut().for_each(|held| *held = end.max(*held));
            replayed += seen.min(end).saturating_sub(position);
        }
        replayed
    }

    pub fn receive(&mut self, from: NodeId, message: Message, now: Instant) -> Result<Option<Progress>, Break> {
        let sender = self.hops.iter().position(|hop| hop.slot == Slot::new(from, message.device));
        let Some(hop) = sender else { return Ok(None) };
        if message.attempt != self.number {
            return Ok(None);
        }
        let is_last = hop + 1 == self.hops.len();
        let lost = Err(Break::Fault(hop, Fault::Lost));
        let progress = match message.body {
            Body::Failed(fault) => return Err(Break::Fault(hop, fault)),
            // The last stage has sent more replies than have arrived.
            Body::Alive { sent } if is_last && sent > self.received => return lost,
            Body::Alive { sent } => {
                self.alive_at[hop] = now;
                // A stage that is still working on `Open` does not forward heartbeats, so its reply has to do.
                let is_still_opening = sent == 0 && !self.is_opened();
                if is_last || is_still_opening {
                    self.heard_at = now;
                }
                return Ok(None);
            }
            Body::Progress { position } => {
                self.progress[hop] = position as usize;
                return Ok(None);
            }
            Body::Opened { held, tally } if is_last && !self.is_opened() => {
                if held.len() != self.hops.len() || held.iter().any(|&held| held as usize > self.offered) {
                    return Err(Break::Fault(hop, Fault::Internal("it claims tokens that it was not sent".into())));
                }
                if self.held.is_empty() {
                    self.held = held.into_iter().map(|held| held as usize).collect();
                }
                self.joining = tally.joining;
                self.inputs.clone_from(&tally.inputs);
                Progress::Opened(tally)
            }
            Body::Done(done) if is_last && done.number >= self.received => {
                let is_next = self.is_opened() && done.number == self.received;
                let Some(chunk) = self.in_flight.pop_front() else { return lost };
                if !is_next {
                    return lost;
                }
                Progress::Done { end: chunk.end, answer: done.answer, tally: done.tally }
            }
            _ => return Ok(None),
        };
        self.received += 1;
        self.heard_at = now;
        self.heartbeat_at = now;
        Ok(Some(progress))
    }

    /// Only the first and last stages need a link to the entry. The failure of a middle stage is reported by its
    /// predecessor.
    pub fn link_broken(&self, node: NodeId) -> Result<(), Break> {
        let hop = [0, self.hops.len() - 1].into_iter().find(|&hop| self.hops[hop].slot.node == node);
        match hop {
            Some(hop) => Err(Break::Link(hop)),
            None => Ok(()),
        }
    }

    pub fn tick(&mut self, silence: Duration, cx: &mut Context<'_>) -> Result<(), Break> {
        if let Some(hop) = self.hops.iter().position(|hop| cx.router.topology.usable(hop).is_none()) {
            return Err(Break::Gone(hop));
        }
        let since = |at: Instant| cx.now.saturating_duration_since(at);
        // If no heartbeat was sent recently, this node itself was stalled, and the route is not to blame.
        if since(self.heartbeat_at) >= silence {
            self.heard_at = cx.now;
        }
        if since(self.heard_at) >= silence {
            let last_alive = self.alive_at.iter().rposition(|&at| since(at) < silence / 2);
            let first_silent = last_alive.map_or(0, |hop| hop + 1);
            return Err(Break::Silent(first_silent.min(self.hops.len() - 1), silence));
        }
        if since(self.heartbeat_at) >= cx.settings.heartbeat {
            self.heartbeat_at = cx.now;
            self.send(Body::Heartbeat { sent: self.sent }, cx);
        }
        Ok(())
    }

    pub fn close(self, cx: &mut Context<'_>) {
        for hop in &self.hops {
            cx.send(hop.slot, self.request, self.number, Body::Close);
        }
    }
}

impl Context<'_> {
    pub(super) fn send(&mut self, to: Slot, request: RequestId, attempt: u32, body: Body) {
        let message = Message { request, attempt, device: to.device, body };
        self.effects.push(EntryEffect::Send { to: to.node, message });
    }
}
