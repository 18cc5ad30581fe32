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
pub(super) struct Update {
    payload: Payload,
    /// A recipient to skip: the member itself, unless the update reports it as suspect or down.
    skip: Option<PeerId>,
}

enum Payload {
    Load(News),
    Record(Box<Advert>),
}

impl State {
    /// Sends the updates to all linked neighbours and followers except `from`.
    pub(super) fn send_updates(&mut self, updates: &[Update], from: Option<PeerId>) {
        let recipients = self.linked.iter().copied().filter(|to| self.watch.is_subscribed(to) && from != Some(*to));
        for to in recipients.collect::<Vec<_>>() {
            let mut loads = Vec::new();
            let mut adverts = Vec::new();
            for update in updates.iter().filter(|update| update.skip != Some(to)) {
                match &update.payload {
                    Payload::Load(news) => loads.push(*news),
                    Payload::Record(advert) => adverts.push(Advert::clone(advert)),
                }
            }
            self.send_delta(to, adverts);
            if !loads.is_empty() {
                self.send(to, Message::News(loads));
            }
        }
    }

    pub(super) fn push(&mut self, advert: Advert) {
        self.send_updates(&[Update::record(advert)], None);
    }

    pub(super) fn push_load(&mut self, origin: PeerId, now: Instant) {
        let update = self.load(origin, now);
        self.send_updates(update.as_slice(), None);
    }

    /// A member's status update. The member itself receives it only if it is reported suspect or down.
    pub(super) fn load(&self, origin: PeerId, now: Instant) -> Option<Update> {
        let record = self.any_record(&origin)?;
        let payload = match &record.status {
            Some(status) => Payload::Load(News {
                member: tag(&origin),
                process: record.incarnation.mark() as u16,
                version: status.version as u16,
                status: status.value,
                liveness: record.liveness,
                age: news::steps(now.saturating_duration_since(status.at)),
            }),
            None => Payload::Record(Box::new(Advert { facts: None, ..record.advert(origin, now) })),
        };
        Some(Update { payload, skip: (record.liveness == Liveness::Up).then_some(origin) })
    }
}

impl Update {
    /// An update that carries a member's advert.
    pub fn record(advert: Advert) -> Update {
        Update { skip: Some(advert.origin), payload: Payload::Record(advert.into()) }
    }
}
