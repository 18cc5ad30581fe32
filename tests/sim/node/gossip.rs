//! A simulated process's gossip and failure detector.

use std::collections::BTreeSet;
use std::time::Duration;

use coel_gossip::membership::liveness::{self, Detector, Thresholds};
use coel_gossip::membership::message::Message;
use coel_gossip::membership::process;
use coel_gossip::membership::state::{self, State as Gossip};
use coel_gossip::{PeerId, Policy, Status};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::mpsc;

use super::{Members, Node, Setup};
use crate::checker::trace;
use crate::network::Event;

const TICK: Duration = Duration::from_millis(250);

/// Drives gossip and the failure detector.
pub(super) async fn drive(setup: Setup, node: Node, mut inbox: mpsc::UnboundedReceiver<Event>, members: Members) {
    let Setup { simulation, network, identity, process, clock, faults, .. } = setup;
    let me = identity.peer_id();
    let port = node.port.clone();
    let mut rng = StdRng::seed_from_u64(simulation.random());
    let started = process::Process { started_ms: clock.now_ms(), nonce: process.0 };
    let mut gossip = Gossip::new(identity, started, Policy::default(), simulation.now());
    let mut detector = Detector::new(Thresholds::default(), simulation.now());
    let mut watched = None;
    let mut tick = simulation.sleep(TICK);
    let mut told: Vec<state::Output> =
        gossip.handle(state::Input::SetStatus(Status::from_bits(0xffff)), simulation.now(), &mut rng);
    loop {
        let now = simulation.now();
        let mut noticed = Vec::new();
        let known = members.lock().unwrap().clone();
        let wanted = known.map(|known| known.into_iter().filter(|peer| *peer != me).collect::<BTreeSet<PeerId>>());
        if wanted != watched
            && let Some(wanted) = wanted
        {
            watched = Some(wanted.clone());
            told.extend(gossip.handle(state::Input::SetMembers(wanted), now, &mut rng));
        }
        let event = tokio::select! {
            biased;
            event = inbox.recv() => event,
            () = &mut tick => None,
        };
        let now = simulation.now();
        match event {
            Some(Event::Connected(peer)) => {
                noticed.extend(detector.handle(liveness::Input::Connected(peer), now, &mut rng));
                told.extend(gossip.handle(state::Input::Linked(peer), now, &mut rng));
            }
            Some(Event::Lost(peer)) => {
                noticed.extend(detector.handle(liveness::Input::ConnectionLost(peer), now, &mut rng));
                told.extend(gossip.handle(state::Input::Unlinked(peer), now, &mut rng));
            }
            Some(Event::Refused(peer)) => {
                noticed.extend(detector.handle(liveness::Input::DialFailed { peer, refused: true }, now, &mut rng));
            }
            Some(Event::Unanswered(peer)) => {
                noticed.extend(detector.handle(liveness::Input::DialFailed { peer, refused: false }, now, &mut rng));
            }
            Some(Event::Message(peer, message)) => {
                noticed.extend(detector.handle(liveness::Input::Heard(peer), now, &mut rng));
                if message == Message::Ask {
                    network.send(&port, peer, |from| Event::Message(from, Message::Answer));
                }
                told.extend(gossip.handle(state::Input::Received(peer, message), now, &mut rng));
            }
            None => {
                if let Some(log) = node.log() {
                    let (status, allowance) = *node.perceived.lock().unwrap();
                    told.extend(gossip.handle(state::Input::SetStatus(status), now, &mut rng));
                    let facts = (log.node_id(), log.progress(), allowance, node.models.advert());
                    let facts = coel_store::cbor::to_vec(&facts).expect("plain data").into();
                    told.extend(gossip.handle(state::Input::SetFacts(facts, true), now, &mut rng));
                }
                noticed.extend(detector.handle(liveness::Input::Tick, now, &mut rng));
                told.extend(gossip.handle(state::Input::Tick, now, &mut rng));
                tick = simulation.sleep(TICK);
            }
        }
        let mut changed = false;
        while !(noticed.is_empty() && told.is_empty()) {
            for output in std::mem::take(&mut noticed) {
                match output {
                    liveness::Output::Dial { peer, .. } => network.dial(&port, peer),
                    liveness::Output::Ask(peer) => network.send(&port, peer, |from| Event::Message(from, Message::Ask)),
                    liveness::Output::Close(peer) => network.close(&port, peer),
                    liveness::Output::Changed(peer, liveness) => {
                        told.extend(gossip.handle(state::Input::Noticed(peer, liveness), now, &mut rng));
                        node.liveness.lock().unwrap().insert(peer, liveness);
                        changed = true;
                    }
                }
            }
            for output in std::mem::take(&mut told) {
                match output {
                    state::Output::Send { to, message } => {
                        network.send(&port, to, |from| Event::Message(from, message.clone()));
                    }
                    state::Output::Changed(peer) => {
                        let facts = gossip.record(&peer).and_then(|record| record.facts.as_ref());
                        let said = facts.and_then(|facts| coel_store::cbor::from_slice(&facts.value, 4000).ok());
                        let Some((id, progress, allowance, advert)) = said else { continue };
                        if let Some(advert) = advert {
                            node.models.hear(id, advert, now);
                        }
                        node.allowances.lock().unwrap().insert(id, allowance);
                        if let (Some(log), false) = (node.log(), faults.ignores_progress) {
                            log.heard(id, progress);
                        }
                    }
                    state::Output::Reflect { to, message } => {
                        network.reflect(&port, to, |from| Event::Message(from, message.clone()));
                    }
                    state::Output::Confirmed => port.confirmed.close(),
                    state::Output::Duplicate(_) if faults.ignores_duplicates => port.confirmed.close(),
                    state::Output::Duplicate(_) => {
                        trace(&format!(
                            "{:?} machine {} stops: another process has its identity",
                            simulation.elapsed(),
                            port.machine.0
                        ));
                        network.detach(port.process);
                        simulation.kill(port.process);
                    }
                    state::Output::Neighbours(neighbours) => {
                        let neighbours = neighbours.into_iter().map(|peer| (peer, false)).collect();
                        noticed.extend(detector.handle(liveness::Input::Neighbours(neighbours), now, &mut rng));
                    }
                    state::Output::Left(_) | state::Output::Alternates(_) | state::Output::Restarted(_) => {}
                }
            }
        }
        if changed {
            node.changed.send_replace(());
        }
    }
}
