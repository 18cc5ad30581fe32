//! The send queue of one link. Decode steps overtake other requests' prompt chunks, but each request's messages stay in
//! order.

use std::collections::VecDeque;

use coel_pipeline::Message;

/// The largest message that may share a frame with others. A larger message gets a frame of its own. The limit is large
/// enough for a decode step of the widest model.
const SMALL_BYTES_MAX: usize = 132 << 10;
const FRAME_BYTES_MAX: usize = 256 << 10;
/// The queue's size limit, which guards against a peer that stops reading. The sessions' flow-control windows normally
/// keep it far smaller.
const BYTES_MAX: usize = 256 << 20;

#[derive(Default)]
pub(super) struct Outbox {
    queue: VecDeque<Message>,
    bytes: usize,
    /// Whether the oldest message must be sent next, so that small messages cannot starve a large one.
    is_oldest_due: bool,
}

impl Outbox {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a message, unless the queue is full.
    pub fn push(&mut self, message: Message) -> bool {
        let fits = self.bytes + message.bytes() <= BYTES_MAX;
        if fits {
            self.bytes += message.bytes();
            self.queue.push_back(message);
        }
        fits
    }

    /// The messages of the next frame: several small ones, or one large one. Empty if the queue is empty.
    pub fn take(&mut self) -> Vec<Message> {
        let is_large = |message: &Message| message.bytes() > SMALL_BYTES_MAX;
        let mut taken = Vec::new();
        let is_large_due = self.is_oldest_due && self.queue.front().is_some_and(is_large);
        if !is_large_due {
            // Rotate the queue once. If a message stays queued, so must the later messages of its request.
            let mut blocked = Vec::new();
            let mut bytes = 0;
            for _ in 0..self.queue.len() {
                let Some(message) = self.queue.pop_front() else { break };
                if is_large(&message) || bytes >= FRAME_BYTES_MAX || blocked.contains(&message.request) {
                    if !blocked.contains(&message.request) {
                        blocked.push(message.request);
                    }
                    self.queue.push_back(message);
                } else {
                    bytes += message.bytes();
                    taken.push(message);
                }
            }
        }
        self.is_oldest_due = !taken.is_empty() && !self.queue.is_empty();
        if taken.is_empty() {
            taken.extend(self.queue.pop_front());
        }
        self.bytes -= taken.iter().map(Message::bytes).sum::<usize>();
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use coel_pipeline::{Advance, Body, Candidate, Entry, EntryEffect, Settings, Topology};
    use coel_store::{NodeId, Slot};

    use super::*;

    /// A message of `request` with `values` row values. `label` is stored as its attempt number.
    fn chunk(request: u128, label: u32, values: usize) -> Message {
        let (mut entry, now) = (Entry::new(NodeId(1), Settings::default()), Instant::now());
        entry.update(Topology::new(0, 1, vec![Candidate::new(Slot::new(NodeId(2), 0), 0..1, 8)]), now);
        let id = entry.open(request, 0, 8, now);
        let sent = entry.advance(id, Advance::new(0, &[1], Vec::new()), now).pop();
        let Some(EntryEffect::Send { mut message, .. }) = sent else { panic!("{sent:?}") };
        let Body::Forward(forward) = &mut message.body else { panic!("{message:?}") };
        forward.rows = vec![0.0; values];
        message.attempt = label;
        message
    }

    fn labels(outbox: &mut Outbox) -> Vec<u32> {
        outbox.take().iter().map(|message| message.attempt).collect()
    }

    #[test]
    fn small_messages_overtake_other_requests_without_starving_them() {
        let (mut outbox, large) = (Outbox::default(), SMALL_BYTES_MAX);
        for (request, label, values) in [(1, 0, large), (1, 1, large), (1, 2, 1), (2, 3, 1), (3, 4, 1)] {
            assert!(outbox.push(chunk(request, label, values)));
        }
        assert_eq!(labels(&mut outbox), [3, 4]);
        outbox.push(chunk(2, 5, 1));
        assert_eq!([(); 5].map(|()| labels(&mut outbox)), [vec![0], vec![5], vec![1], vec![2], vec![]]);
        assert_eq!(outbox.bytes, 0);
    }

    #[test]
    fn a_full_queue_refuses_messages() {
        let mut outbox = Outbox::default();
        assert!(outbox.push(chunk(1, 0, BYTES_MAX / 8)));
        assert!(!outbox.push(chunk(1, 1, BYTES_MAX / 8)));
        assert_eq!([(); 2].map(|()| labels(&mut outbox)), [vec![0], vec![]]);
    }
}
