//! Items that are public only for coel's other crates. They are unsupported, and may change in any release.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use coel_store::{NodeId, Slot};

pub use crate::images::{Images, Span};
pub use crate::message::Reuse;
pub use crate::route::Occupancy;
pub use crate::wire::annex::{ANNEXES_MAX, read_annex, write_annex};
use crate::{Entry, Host, RequestId, Route, SessionKey, Topology};

/// Chooses the route of a new request before its first advance, and counts the request as load there. From then on it
/// may be [outdone](crate::EntryEffect::Outdone). Nothing is sent, so if the route is on this node, the caller may run
/// it directly. `moves` is the number of times that the caller has already reopened it for being outdone.
pub fn place(entry: &mut Entry, request: RequestId, tokens: &[u32], moves: u32, now: Instant) -> Option<Route> {
    entry.place(request, tokens, moves, now)
}

/// Records how far the caller has got with a prefill of a [placed](place) request that it runs itself.
pub fn note_position(entry: &mut Entry, request: RequestId, position: usize) {
    entry.note_position(request, position);
}

/// Records how many tokens of a new request these stages have cached, before it is [placed](place).
pub fn note_held(entry: &mut Entry, request: RequestId, held: BTreeMap<Slot, usize>) {
    entry.note_held(request, held);
}

/// Forbids the stages and standbys of a new request to cache it on disk.
pub fn keep_off_disk(entry: &mut Entry, request: RequestId) {
    entry.keep_off_disk(request);
}

/// Lets the stages of a request shrink their KV pools below its capacity. Call it before the first advance.
pub fn set_open_ended(entry: &mut Entry, request: RequestId) {
    entry.set_open_ended(request);
}

/// Whether the stage's KV pool may shrink below the capacity of `job`.
pub fn is_open_ended(job: &crate::Resume) -> bool {
    job.is_open_ended
}

/// Gives a new request its images, before it is [placed](place).
pub fn set_images(entry: &mut Entry, request: RequestId, images: Arc<Images>) {
    entry.set_images(request, images);
}

/// The positions of a request that every stage has computed or found in its cache. `None` until that is known.
pub fn position(entry: &Entry, request: RequestId) -> Option<usize> {
    entry.position(request)
}

/// Records that the caller has itself computed `tokens` of a [placed](place) request, from `position` on.
pub fn note_computed(entry: &mut Entry, request: RequestId, position: usize, tokens: &[u32]) {
    entry.note_computed(request, position, tokens);
}

/// Records how many positions a session's engine has computed. The entry learns it with the next heartbeat.
pub fn note_progress(host: &mut Host, session: SessionKey, position: usize) {
    host.note_progress(session, position);
}

/// The load that each entry node's requests put on `host`. `entry` is on the same node.
pub fn occupancy(host: &Host, entry: &Entry) -> BTreeMap<NodeId, Occupancy> {
    let mut all = host.occupancy();
    all.insert(host.slot.node, entry.occupancy(host.slot));
    all.retain(|_, taken| taken.sessions > 0);
    all
}

/// The largest context, in tokens, that any route supports.
pub fn context(topology: &Topology) -> Option<usize> {
    topology.context()
}

/// Makes a new request take these stages if they are idle, whatever their predicted speed.
pub fn prefer(entry: &mut Entry, request: RequestId, slots: Vec<Slot>) {
    entry.prefer(request, slots);
}
