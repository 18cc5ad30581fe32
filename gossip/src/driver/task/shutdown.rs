//! Graceful shutdown: sends a goodbye and closes the remaining connections.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use libp2p::PeerId;
use libp2p::core::transport::ListenerId;
use tokio::sync::mpsc;

use super::Driver;
use crate::driver::neighbours;
use crate::membership::state;

/// Timeout for sending goodbyes, and again for closing connections.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(500);

impl Driver {
    /// Says goodbye, with the `last_facts` that the handle has set, and closes everything.
    pub(super) async fn stop(
        mut self,
        last_facts: Option<(Bytes, bool)>,
        listeners: Vec<ListenerId>,
        neighbours: &mut mpsc::Receiver<neighbours::Event>,
    ) {
        // A duplicate sends no goodbye, because the node lives on in the other process.
        if self.endpoint.duplicate().is_none() {
            if let Some((facts, urgent)) = last_facts {
                self.feed_state(state::Input::SetFacts(facts, urgent));
            }
            self.say_goodbye(neighbours).await;
        }
        // Links are cut first, so that nothing is pending once the node counts as stopped.
        self.connections.peers().for_each(|peer| self.cut_link(peer));
        self.close(listeners).await;
        self.endpoint.stopped.cancel();
    }

    /// Sends a goodbye to every neighbour and waits, up to a timeout, for each to acknowledge it by disconnecting.
    async fn say_goodbye(&mut self, neighbours: &mut mpsc::Receiver<neighbours::Event>) {
        neighbours.close();
        let last = self.state.last_messages(Instant::now());
        // The open stream is fastest, but a writer may have no stream or a full queue, so new streams are used too.
        for writer in self.writers.values() {
            last.iter().for_each(|message| writer.send(message.clone()));
        }
        let mut recipients: BTreeSet<PeerId> = self.writers.keys().copied().collect();
        for (peer, streams) in &self.reflections {
            if streams.iter().any(|stream| !stream.is_closed()) {
                recipients.insert(*peer);
            }
        }
        let sending = join_all(recipients.iter().map(|&peer| neighbours::keep_sending(&self.endpoint, peer, &last)));
        let swarm = &mut self.swarm;
        let all_disconnected = async {
            while recipients.iter().any(|peer| swarm.is_connected(peer)) {
                swarm.select_next_some().await;
            }
        };
        let finished = async {
            tokio::select! {
                _ = sending => {}
                () = all_disconnected => {}
            }
        };
        // A peer that does not receive the goodbye in time sees a crash.
        let _ = tokio::time::timeout(GOODBYE_TIMEOUT, finished).await;
    }

    /// Closes every connection, so that peers notice at once. Listeners go first, because an inbound attempt during
    /// shutdown would keep the port bound for seconds.
    async fn close(&mut self, listeners: Vec<ListenerId>) {
        for listener in listeners {
            self.swarm.remove_listener(listener);
        }
        for peer in self.swarm.connected_peers().copied().collect::<Vec<_>>() {
            let _ = self.swarm.disconnect_peer_id(peer); // fails only if already disconnected
        }
        let closing = async {
            while self.swarm.connected_peers().next().is_some() {
                self.swarm.select_next_some().await;
            }
        };
        let _ = tokio::time::timeout(GOODBYE_TIMEOUT, closing).await;
    }
}
