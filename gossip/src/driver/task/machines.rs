//! Feeds the membership state and the failure detector, and acts on their outputs.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use coel_os::sync::lock;
use libp2p::PeerId;

use super::Driver;
use crate::membership::liveness::{self, Liveness};
use crate::membership::message::Message;
use crate::membership::state;

impl Driver {
    /// Writes `message` back on each of the member's inbound streams. Returns whether there are any.
    fn reflect(&mut self, to: &PeerId, message: &Message) -> bool {
        let Some(streams) = self.reflections.get_mut(to) else { return false };
        streams.retain(|stream| !stream.is_closed());
        for stream in &*streams {
            // Dropped if the queue is full.
            let _ = stream.try_send(message.clone());
        }
        !streams.is_empty()
    }

    pub(super) fn feed_state(&mut self, input: state::Input) {
        let outputs = self.state.handle(input, Instant::now(), &mut self.rng);
        *lock(&self.endpoint.update_counts) = self.state.update_counts();
        for output in outputs {
            self.on_state_output(output);
        }
    }

    fn on_state_output(&mut self, output: state::Output) {
        match output {
            state::Output::Send { to, message } => self.send_gossip(to, message),
            state::Output::Reflect { to, message } => {
                self.reflect(&to, &message);
            }
            state::Output::Neighbours(neighbours) => self.set_neighbours(neighbours),
            state::Output::Restarted(peer) => self.on_restarted(peer),
            state::Output::Alternates(peer) => {
                self.urgent = true;
                tracing::warn!(
                    %peer,
                    "two processes run with the identity of one member: its data folder was copied. The later one stops by itself"
                );
            }
            state::Output::Confirmed => self.endpoint.confirm(),
            state::Output::Duplicate(earlier) => self.endpoint.set_duplicate(earlier.started_ms),
            state::Output::Changed(_) => self.on_news(),
            state::Output::Left(peer) => {
                tracing::info!(%peer, "a member announced its shutdown");
                self.feed_detector(liveness::Input::Left(peer));
            }
        }
    }

    /// Sends on the neighbour's writer, or else back on the member's own streams.
    fn send_gossip(&mut self, to: PeerId, message: Message) {
        if let Some(writer) = self.writers.get(&to) {
            writer.send(message);
        } else if !self.reflect(&to, &message) {
            self.feed_state(state::Input::Unlinked(to));
        }
    }

    fn on_restarted(&mut self, peer: PeerId) {
        self.paths.restarted(&peer);
        self.detector.restarted(peer, Instant::now());
        self.probe_connections(peer);
        // The peer is reachable again, so redial without waiting for the backoff.
        self.feed_detector(liveness::Input::AddressLearned(peer));
    }

    pub(super) fn feed_detector(&mut self, input: liveness::Input) {
        self.feed_detector_at(input, Instant::now());
    }

    pub(super) fn feed_detector_at(&mut self, input: liveness::Input, at: Instant) {
        // A dial can fail immediately, which is another input for the detector.
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for output in self.detector.handle(input, at, &mut self.rng) {
                match output {
                    liveness::Output::Dial { peer, attempt } => inputs.extend(self.dial_member(peer, attempt)),
                    liveness::Output::Ask(peer) => self.ask_for_sign_of_life(peer),
                    liveness::Output::Close(peer) => self.cut(peer),
                    liveness::Output::Changed(peer, liveness) => self.on_verdict(peer, liveness),
                }
            }
        }
    }

    fn ask_for_sign_of_life(&mut self, peer: PeerId) {
        if let Some(writer) = self.writers.get(&peer) {
            writer.send(Message::Ask);
        }
        self.probe_connections(peer);
        // A TCP connection would already have reported a dead process.
        if let Some(remote) = self.connections.latest(&peer)
            && !self.connections.has_tcp(&peer)
        {
            self.check_port(peer, remote, Duration::ZERO);
        }
    }

    /// Passes the failure detector's verdict to the membership state.
    fn on_verdict(&mut self, peer: PeerId, liveness: Liveness) {
        let before = self.state.liveness(&peer);
        self.feed_state(state::Input::Noticed(peer, liveness));
        let after = self.state.liveness(&peer);
        // In a large mesh, most verdicts only confirm what gossip has reported.
        if after == before {
            return;
        }
        match after {
            Liveness::Up => tracing::info!(%peer, "a member is up"),
            Liveness::Suspect => tracing::debug!(%peer, "a member is suspect"),
            Liveness::Down => tracing::info!(%peer, "a member is down"),
        }
        self.urgent = true;
    }
}
