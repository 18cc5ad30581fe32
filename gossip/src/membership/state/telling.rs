//! Pushes updates to overlay neighbours.
//!
//! The updates from one message are forwarded as one message, or a few large ones, because the neighbours' queues are
//! short.

use std::time::Instant;

use libp2p::PeerId;

use super::State;
use crate::membership::hash::tag;
use crate::membership::liveness::Liveness;
use crate::membership::message::{Advert, Message};
use crate::membership::news::{self, News};

/// An update about one member, ready to send.
pub(super) struct Word {
    what: What,
    /// A recipient to skip: the member itself, unless the update suspects it.
    unaware: Option<PeerId>,
}

enum What {
    Load(News),
    Record(Box<Advert>),
}

impl State {
    /// Sends the updates to all linked neighbours and followers except `from`.
    pub(super) fn tell(&mut self, words: &[Word], from: Option<PeerId>) {
        let told = self.linked.iter().copied().filter(|to| self.watch.is_told(to) && from != Some(*to));
        for to in told.collect::<Vec<_>>() {
            let (mut loads, mut adverts) = (Vec::new(), Vec::new());
            for word in words.iter().filter(|word| word.unaware != Some(to)) {
                match &word.what {
                    What::Load(news) => loads.push(*news),
                    What::Record(advert) => adverts.push(Advert::clone(advert)),
                }
            }
            self.send_delta(to, adverts);
            if !loads.is_empty() {
                self.send(to, Message::News(loads));
            }
        }
    }

    pub(super) fn push(&mut self, advert: Advert) {
        self.tell(&[Word::record(advert)], None);
    }

    pub(super) fn push_load(&mut self, origin: PeerId, now: Instant) {
        let word = self.load(origin, now);
        self.tell(word.as_slice(), None);
    }

    /// A member's status update. The member itself receives it only if it is reported suspect or down.
    pub(super) fn load(&self, origin: PeerId, now: Instant) -> Option<Word> {
        let record = if origin == self.me { &self.own } else { self.records.get(&origin)? };
        let what = match &record.status {
            Some(status) => What::Load(News {
                member: tag(&origin),
                process: record.incarnation.mark() as u16,
                version: status.version as u16,
                status: status.value,
                liveness: record.liveness,
                age: news::steps(now.saturating_duration_since(status.at)),
            }),
            None => What::Record(Box::new(Advert { facts: None, ..record.advert(origin, now) })),
        };
        Some(Word { what, unaware: (record.liveness == Liveness::Up).then_some(origin) })
    }
}

impl Word {
    /// An update that carries a member's advert.
    pub fn record(advert: Advert) -> Word {
        Word { unaware: Some(advert.origin), what: What::Record(advert.into()) }
    }
}
