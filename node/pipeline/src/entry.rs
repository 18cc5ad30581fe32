//! The entry node's side of the protocol: all of its requests, and the router that they share.
//!
//! Every advance ends in exactly one [`EntryEffect::Finished`], in order, unless it is abandoned or its request is
//! closed first.

mod attempt;
mod chunks;
mod client;
mod moves;
mod router;
mod standby;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_common::rounding::WireMode;
use coel_store::{NodeId, Slot};

use crate::images::Images;
use crate::message::{AdapterVersion, CacheOwner, Message, RequestId, Tally};
use crate::route::{NoRoute, Occupancy, Route, Topology};
use crate::settings::Settings;
use client::Client;
#[cfg(test)]
pub(crate) use moves::MOVES_MAX;
use router::{Needs, Router};

/// Tokens to compute, and a query on the result.
#[derive(Clone, Debug)]
pub struct Advance<'a> {
    /// The position of the first token. The request's existing tokens from there on are dropped.
    pub position: usize,
    /// Never empty.
    pub tokens: &'a [u32],
    /// Opaque bytes for the last stage to answer.
    pub query: Vec<u8>,
    /// The number of trailing tokens whose output the query needs; at most [`CHUNK_ROWS_MAX`](crate::CHUNK_ROWS_MAX).
    pub rows_wanted: usize,
    /// With speculation, the number of leading tokens that are final; the rest are drafts. `None` means that all are
    /// final.
    pub verified: Option<usize>,
}

impl<'a> Advance<'a> {
    /// An advance whose query is about its last token.
    pub fn new(position: usize, tokens: &'a [u32], query: Vec<u8>) -> Self {
        Self { position, tokens, query, rows_wanted: 1, verified: None }
    }
}

/// The result of an advance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The last stage's answer to the query.
    pub answer: Vec<u8>,
    /// The work that it took, replays included.
    pub tally: Tally,
    /// Number of tokens that every stage had in its prefix cache. It is 0 except in a request's first advance.
    pub cached_tokens: usize,
    /// The route that answered.
    pub route: Arc<Route>,
    /// The request's [failovers](EntryStats::failovers) so far.
    pub failovers: u32,
}

/// Why an advance has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// No route worked in time.
    #[error("timed out after {} s: {why}", waited.as_secs())]
    Unavailable {
        /// The time that the request waited.
        waited: Duration,
        /// The layers and nodes that are missing, or the failure that ended the last attempt.
        why: String,
    },
    /// Some experts are not placed on any node.
    #[error("{0}")]
    ExpertsMissing(String),
    /// No route has a large enough KV cache.
    #[error("the request does not fit: the KV cache of its stages holds {limit} tokens")]
    TooLong {
        /// The tokens that fit.
        limit: usize,
    },
    /// The mesh now serves another model.
    #[error("the mesh no longer serves this model")]
    ModelChanged,
    /// A stage failed and no route avoids it, or the advance was invalid.
    #[error("{0}")]
    Internal(String),
    /// The stages cannot verify drafts, or have no space for them. The request can continue without drafts.
    #[error("the stages refused the drafted tokens")]
    DraftsRefused,
}

/// An action for the driver of an [`Entry`]. Effects must be executed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum EntryEffect {
    /// Sends a message to a stage, which may be on this node.
    Send {
        /// The stage's node.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Hands the result of an advance to its caller.
    Finished {
        /// The request.
        request: RequestId,
        /// The result.
        result: Result<Reply, Failure>,
    },
    /// Logs that a request must retry or wait.
    Interrupted {
        /// The request.
        request: RequestId,
        /// The stage and its failure.
        cause: String,
    },
    /// A request would finish much sooner on another route. The caller may close and reopen it to move it there.
    Outdone {
        /// The request.
        request: RequestId,
    },
}

/// Counts since the entry was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryStats {
    /// Attempts that failed.
    pub retries: u64,
    /// Times that a request continued on another route, or after a stage or link had failed.
    pub failovers: u64,
    /// Positions that were sent again because some stage lacked them.
    pub positions_replayed: u64,
    /// Positions that standbys computed.
    pub positions_primed: u64,
}

/// The shared state that a request may use while it handles one event.
struct Context<'a> {
    now: Instant,
    settings: &'a Settings,
    router: &'a mut Router,
    stats: &'a mut EntryStats,
    effects: Vec<EntryEffect>,
}

/// The requests that one node has received.
#[derive(Debug)]
pub struct Entry {
    node: NodeId,
    settings: Settings,
    router: Router,
    stats: EntryStats,
    clients: BTreeMap<RequestId, Client>,
}

impl Entry {
    /// An entry that knows of no stage until it is [updated](Self::update).
    pub fn new(node: NodeId, settings: Settings) -> Self {
        let router = Router::new(node, settings.page_tokens, settings.avoid);
        Self { node, settings, router, stats: EntryStats::default(), clients: BTreeMap::new() }
    }

    fn collect_effects(
        &mut self,
        now: Instant,
        handle: impl FnOnce(&mut BTreeMap<RequestId, Client>, &mut Context<'_>),
    ) -> Vec<EntryEffect> {
        let Self { settings, router, stats, clients, .. } = self;
        let mut cx = Context { now, settings, router, stats, effects: Vec::new() };
        handle(clients, &mut cx);
        cx.effects
    }

    /// The route that a new request would take.
    pub fn route(&self, now: Instant) -> Result<Route, NoRoute> {
        let chain = self.router.choose(&Needs::default(), now);
        chain.map(|chain| Route::through(&chain)).ok_or_else(|| self.router.topology.no_route())
    }

    /// Replaces the topology. Requests leave stages that are no longer usable, and waiting ones are retried.
    pub fn update(&mut self, topology: Topology, now: Instant) -> Vec<EntryEffect> {
        let improved = self.router.update(topology);
        self.review(&improved, now)
    }

    /// Ticks every request, and reports those that should move. `improved` lists the stages that have just got better.
    fn review(&mut self, improved: &[Slot], now: Instant) -> Vec<EntryEffect> {
        self.router.expire(now);
        self.collect_effects(now, |clients, cx| {
            for (&request, client) in clients {
                client.tick(cx);
                if client.is_outdone(improved, cx.router, now) {
                    cx.effects.push(EntryEffect::Outdone { request });
                }
            }
        })
    }

    /// Records how many tokens of a new request these stages have cached, before it is [placed](Self::place).
    pub fn note_held(&mut self, request: RequestId, held: BTreeMap<Slot, usize>) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.held = held;
        }
    }

    /// Makes a new request take these stages if they are idle, whatever their predicted speed.
    pub fn prefer(&mut self, request: RequestId, slots: Vec<Slot>) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.preferred = slots;
        }
    }

    /// Forbids the stages and standbys of a new request to cache it on disk.
    pub fn keep_off_disk(&mut self, request: RequestId) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.keep_off_disk();
        }
    }

    /// Makes the stages and standbys of a new request share its prefix only with requests of the same `owner`.
    pub fn set_owner(&mut self, request: RequestId, owner: Option<CacheOwner>) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.set_owner(owner);
        }
    }

    /// Lets the stages of a new request round the rows between them.
    pub fn set_quality(&mut self, request: RequestId, quality: WireMode) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.set_quality(quality);
        }
    }

    /// Lets the stages of a request shrink their KV pools below its capacity. Call it before the first advance.
    pub fn set_open_ended(&mut self, request: RequestId) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.set_open_ended();
        }
    }

    /// Gives a new request its images, before it is [placed](Self::place).
    pub fn set_images(&mut self, request: RequestId, images: Arc<Images>) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.set_images(images);
        }
    }

    /// The positions of a request that every stage has computed or found in its cache. `None` until that is known.
    pub fn position(&self, request: RequestId) -> Option<usize> {
        self.clients.get(&request)?.position()
    }

    /// Chooses the route of a new request before its first advance, and counts the request as load there. From then on it
    /// may be [outdone](crate::EntryEffect::Outdone). Nothing is sent, so if the route is on this node, the caller may run
    /// it directly. `moves` is the number of times that the caller has already reopened it for being outdone.
    pub fn place(&mut self, request: RequestId, tokens: &[u32], moves: u32, now: Instant) -> Option<Route> {
        self.clients.get_mut(&request)?.place(tokens, moves, &mut self.router, now)
    }

    /// Records how far the caller has got with a prefill of a [placed](Self::place) request that it runs itself.
    pub fn note_position(&mut self, request: RequestId, position: usize) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.local_position = position;
        }
    }

    /// Records that the caller has itself computed `tokens` of a [placed](Self::place) request, from `position` on.
    pub fn note_computed(&mut self, request: RequestId, position: usize, tokens: &[u32]) {
        if let Some(client) = self.clients.get_mut(&request) {
            client.note_computed(position, tokens);
        }
    }

    /// The load that this entry's requests put on a stage.
    pub(crate) fn occupancy(&self, slot: Slot) -> Occupancy {
        self.router.occupancy(slot)
    }

    /// Begins a request of at most `capacity` tokens. For `nonce`, see [`RequestId`]. Nothing is sent before its first
    /// advance.
    pub fn open(&mut self, nonce: u128, model: u64, capacity: usize, now: Instant) -> RequestId {
        self.open_adapted(nonce, model, None, capacity, now)
    }

    /// Like [`open`](Self::open), for a request that all stages compute with `adapter`.
    pub fn open_adapted(
        &mut self,
        nonce: u128,
        model: u64,
        adapter: Option<AdapterVersion>,
        capacity: usize,
        now: Instant,
    ) -> RequestId {
        let id = RequestId::new(self.node, nonce);
        self.clients.insert(id, Client::new(id, model, adapter, capacity, now));
        id
    }

    /// Computes tokens of a request. Earlier advances that have not finished are abandoned, unless this one
    /// [speculates](Advance::verified) and starts at their end. If one advance fails, all unfinished ones fail too.
    pub fn advance(&mut self, request: RequestId, advance: Advance<'_>, now: Instant) -> Vec<EntryEffect> {
        self.collect_effects(now, |clients, cx| match clients.get_mut(&request) {
            Some(client) => client.advance(advance, cx),
            None => {
                let result = Err(Failure::Internal(format!("request {request} is not open")));
                cx.effects.push(EntryEffect::Finished { request, result });
            }
        })
    }

    /// Tells the stages that the first `rows` positions are final. Each advance also reports this, so the call is only
    /// needed before closing.
    pub fn confirm(&mut self, request: RequestId, rows: usize, now: Instant) -> Vec<EntryEffect> {
        self.collect_effects(now, |clients, cx| {
            if let Some(client) = clients.get(&request) {
                client.confirm(rows, cx);
            }
        })
    }

    /// Ends a request, and its sessions on all stages.
    pub fn close(&mut self, request: RequestId, now: Instant) -> Vec<EntryEffect> {
        self.collect_effects(now, |clients, cx| {
            if let Some(client) = clients.remove(&request) {
                client.close(cx);
            }
        })
    }

    /// Handles a message that [is for the entry](Message::is_for_entry).
    pub fn receive(&mut self, from: NodeId, message: Message, now: Instant) -> Vec<EntryEffect> {
        self.collect_effects(now, |clients, cx| {
            let id = message.request;
            // A standby is primed under the twin of its request's id, so an unknown id may be such a twin.
            let id = if clients.contains_key(&id) { id } else { standby::twin(id) };
            if let Some(client) = clients.get_mut(&id) {
                client.receive(from, message, cx);
            }
        })
    }

    /// The link to `node` broke or could not be opened, so messages may have been lost.
    pub fn link_broken(&mut self, node: NodeId, now: Instant) -> Vec<EntryEffect> {
        self.collect_effects(now, |clients, cx| clients.values_mut().for_each(|client| client.link_broken(node, cx)))
    }

    /// Sends heartbeats, detects timeouts, retries, and primes standbys. Call it several times per heartbeat interval
    /// while there are requests.
    pub fn tick(&mut self, now: Instant) -> Vec<EntryEffect> {
        self.review(&[], now)
    }

    /// The number of open requests.
    pub fn requests(&self) -> usize {
        self.clients.len()
    }

    /// The number of requests that wait for a route or for experts.
    pub fn waiting(&self) -> usize {
        self.clients.values().filter(|client| client.is_waiting()).count()
    }

    /// The counts since the entry was created.
    pub fn stats(&self) -> EntryStats {
        self.stats
    }
}
