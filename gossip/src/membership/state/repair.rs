//! Anti-entropy: heartbeats detect diverged records, and digests repair them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use libp2p::PeerId;
use rand::{Rng, RngExt};

use super::{State, is_ahead};
use crate::membership::message::{
    Advert, DELTA_BYTES_SOFT_MAX, DIGEST_ENTRIES_MAX, DIGEST_ENTRY_BYTES, Message, Part, Stamp, advert_bytes,
};
use crate::membership::record::Record;

/// Bandwidth budget of one node for digests and their replies.
const DIGEST_BYTES_PER_S: f64 = 1024.0;
/// Size of a whole exchange relative to its digest. The returned records are about as large as the digest.
const DIGEST_ROUND_FACTOR: f64 = 2.0;
const COMPARE_PERIOD: std::ops::Range<Duration> = Duration::from_millis(500)..Duration::from_secs(5);
/// Approximate number of members per bucket.
const PART_MEMBERS: usize = 16;

/// Minimum interval after a digest with this many entries.
fn compare_period(entries: usize) -> Duration {
    let bytes = DIGEST_ROUND_FACTOR * entries as f64 * DIGEST_ENTRY_BYTES as f64;
    Duration::from_secs_f64(bytes / DIGEST_BYTES_PER_S).clamp(COMPARE_PERIOD.start, COMPARE_PERIOD.end)
}

impl State {
    /// Marks the peer as linked, and syncs with it if it is an overlay neighbour.
    pub(super) fn link(&mut self, peer: PeerId, now: Instant) {
        if self.members.contains(&peer) {
            self.linked.insert(peer);
            if self.watch.beside.contains(&peer) {
                self.start_sync(peer, now);
            }
        }
    }

    /// Starts syncing with a new overlay neighbour: sends this node's record, then a digest or checksum of all records.
    pub(super) fn start_sync(&mut self, peer: PeerId, now: Instant) {
        self.send(peer, Message::Delta(vec![self.own_advert(now)]));
        let all = Part::default();
        if self.overlay.is_full() {
            let digest = self.digest(all);
            self.send(peer, Message::Digest(all, digest));
        } else {
            let summary = self.summary(all);
            self.send(peer, Message::Pulse { part: all, summary });
        }
    }

    /// Sends a heartbeat to each linked overlay neighbour, if due. The checksummed bucket rotates with each heartbeat
    /// and each link.
    pub(super) fn pulse(&mut self, now: Instant, rng: &mut impl Rng) {
        if now < self.pulse_at {
            return;
        }
        // Jitter keeps nodes that started together out of lockstep.
        self.pulse_at = now + self.policy.pulse.mul_f64(rng.random_range(0.9..1.0));
        let parts = (self.members.len() + 1) / PART_MEMBERS;
        let depth = (parts.max(1).ilog2() as u8).min(Part::DEPTH_MAX);
        let beside: Vec<PeerId> = self.linked.intersection(&self.watch.beside).copied().collect();
        // The loop advances the counter once per link, and this makes the total per round odd. The bucket count is a
        // power of two, so every link then sees every bucket.
        if beside.len().is_multiple_of(2) {
            self.pulses = self.pulses.wrapping_add(1);
        }
        for to in beside {
            self.pulses = self.pulses.wrapping_add(1);
            let index = (u32::from(self.pulses) & ((1 << depth) - 1)) as u8;
            let part = Part { depth, index };
            let summary = self.summary(part);
            self.send(to, Message::Pulse { part, summary });
        }
    }

    /// The known records in a bucket, including this node's.
    pub(super) fn known(&self, part: Part) -> impl Iterator<Item = (&PeerId, &Record)> {
        [(&self.me, &self.own)].into_iter().chain(&self.records).filter(move |(peer, _)| part.contains(peer))
    }

    pub(super) fn summary(&self, part: Part) -> u32 {
        self.known(part).fold(0, |sum, (peer, record)| sum ^ record.mark(peer))
    }

    fn digest(&self, part: Part) -> Vec<(PeerId, Stamp)> {
        self.known(part).map(|(peer, record)| (*peer, record.stamp())).take(DIGEST_ENTRIES_MAX).collect()
    }

    /// Handles a checksum mismatch by sending a digest, subject to the rate limit.
    pub(super) fn compare(&mut self, with: PeerId, part: Part, now: Instant) {
        let entries = self.members.iter().filter(|peer| part.contains(peer)).count();
        let has_copies = self.records.get(&with).is_some_and(|record| record.sighting.is_some());
        // Digests of all records (depth 0) and digests of one bucket have separate rate limits.
        let is_full_digest = part.depth == 0;
        let allowed_at = if is_full_digest { self.full_digest_at } else { self.bucket_digest_at };
        let is_early = now < allowed_at;
        // The digest reaches only one of the member's processes. The reflection reaches all of them.
        if has_copies || !is_early {
            self.reflect(with);
        }
        if is_early {
            return;
        }
        let next_at = now + compare_period(entries);
        if is_full_digest {
            self.full_digest_at = next_at;
        } else {
            self.bucket_digest_at = next_at;
        }
        let digest = self.digest(part);
        self.send(with, Message::Digest(part, digest));
    }

    /// Sends the records that are newer than in a member's digest, and asks for those that are newer there.
    pub(super) fn on_digest(&mut self, from: PeerId, part: Part, entries: &[(PeerId, Stamp)], now: Instant) {
        self.reflect(from);
        let theirs: BTreeMap<PeerId, Stamp> = entries.iter().copied().collect();
        let their_stamp = |peer: &PeerId| theirs.get(peer).copied().unwrap_or_default();
        let news = self.known(part).filter_map(|(peer, record)| record.newer_than(*peer, their_stamp(peer), now));
        let news = news.collect();
        self.send_delta(from, news);
        self.ask_for_missing(from, entries, now);
    }

    /// Sends the records that a member has asked for, as far as they are newer than its stamps.
    pub(super) fn send_wanted(&mut self, to: PeerId, entries: &[(PeerId, Stamp)], now: Instant) {
        let news = entries.iter().filter_map(|(peer, known)| self.any_record(peer)?.newer_than(*peer, *known, now));
        let news = news.collect();
        self.send_delta(to, news);
    }

    fn ask_for_missing(&mut self, from: PeerId, entries: &[(PeerId, Stamp)], now: Instant) {
        let mut wanted = Vec::new();
        for (peer, theirs) in entries {
            if *peer == self.me {
                self.on_own_stamp(*theirs, None, now);
            } else if self.members.contains(peer) {
                let ours = self.records.get(peer).map(Record::stamp).unwrap_or_default();
                if is_ahead(*theirs, ours) {
                    wanted.push((*peer, ours));
                }
            }
        }
        if !wanted.is_empty() {
            self.send(from, Message::Wanted(wanted));
        }
    }

    pub(super) fn send_delta(&mut self, to: PeerId, adverts: Vec<Advert>) {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        for advert in adverts {
            bytes += advert_bytes(&advert);
            chunk.push(advert);
            if bytes > DELTA_BYTES_SOFT_MAX {
                self.send(to, Message::Delta(std::mem::take(&mut chunk)));
                bytes = 0;
            }
        }
        if !chunk.is_empty() {
            self.send(to, Message::Delta(chunk));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_of_digests_grows_with_their_length_and_is_bounded() {
        assert_eq!(compare_period(0), Duration::from_millis(500));
        assert_eq!(compare_period(16), Duration::from_secs_f64(16.0 * 2.0 * 80.0 / 1024.0));
        assert_eq!(compare_period(512), Duration::from_secs(5));
    }
}
