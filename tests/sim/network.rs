//! The simulated network: connection set-up, delayed, lost and reordered messages, and one-way or two-way partitions.
//!
//! A machine accepts dials while a process runs on it. A killed process resets its connections, while a cut link drops
//! messages silently. As between real processes, messages need an established connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_gossip::PeerId;
use coel_gossip::membership::message::Message;
use coel_store::simulation::{Process, Simulation};
use coel_store::{Log, NodeId, Peer, Transport, Unreachable};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::clock::WallClock;
use crate::model::Held;

/// The time after which a dial or a call over a cut link fails.
const CUT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that a call waits for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Concurrent messages take turns on a limited link in pieces of this size, as QUIC streams do.
const BURST_BYTES: usize = 12_000;

/// The speed of every link.
#[derive(Clone, Debug)]
pub struct Link {
    /// One-way delay.
    pub delay: std::ops::Range<Duration>,
    /// Each machine's upload rate, shared by all of its log's requests.
    pub bits_per_s: Option<u64>,
}

/// A machine on which a process may run. It keeps its place in the network across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine(pub usize);

/// A network event delivered to a process.
pub enum Event {
    Connected(PeerId),
    Lost(PeerId),
    Refused(PeerId),
    Unanswered(PeerId),
    Message(PeerId, Message),
}

/// A running process's endpoint in the network.
#[derive(Clone)]
pub struct Port {
    pub machine: Machine,
    pub process: Process,
    pub peer: PeerId,
    pub clock: WallClock,
    pub events: mpsc::UnboundedSender<Event>,
    /// Its log, once open.
    pub log: Arc<Mutex<Option<Log>>>,
    /// The experts that it holds.
    pub held: Arc<Mutex<Held>>,
    /// Closed once gossip has confirmed that no other process has this identity. A semaphore wakes waiters in order,
    /// unlike a `watch`.
    pub confirmed: Arc<Semaphore>,
}

impl Port {
    async fn is_confirmed(&self) {
        let _ = self.confirmed.acquire().await;
    }
}

#[derive(Default)]
struct State {
    ports: BTreeMap<Process, Port>,
    /// Each connection is listed in both directions.
    connections: BTreeSet<(Process, Process)>,
    cut: BTreeSet<(Machine, Machine)>,
    /// The last machine of each peer.
    homes: BTreeMap<PeerId, Machine>,
    /// The message loss rate, per thousand.
    lost_permille: u64,
    /// Calls without a connection fail at once, instead of waiting for one.
    refuses: bool,
    /// The time until which each machine's uplink is busy.
    busy_until: BTreeMap<Machine, Duration>,
}

/// The network; cloning the handle is cheap.
#[derive(Clone)]
pub struct Network {
    pub simulation: Simulation,
    state: Arc<Mutex<State>>,
    link: Link,
}

impl Network {
    pub fn new(simulation: &Simulation, link: Link) -> Self {
        Self { simulation: simulation.clone(), state: Arc::default(), link }
    }

    fn with<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.state.lock().unwrap())
    }

    /// A random one-way latency.
    fn latency(&self) -> Duration {
        let width = (self.link.delay.end - self.link.delay.start).as_nanos() as u64;
        self.link.delay.start + Duration::from_nanos(self.simulation.random() % width.max(1))
    }

    /// Waits until a machine's uplink has sent `bytes`.
    async fn upload(&self, from: Machine, bytes: usize) {
        let Some(bits_per_s) = self.link.bits_per_s else { return };
        for sent in (0..bytes).step_by(BURST_BYTES) {
            let bits = 8 * (bytes - sent).min(BURST_BYTES) as u64;
            let now = self.simulation.elapsed();
            let done = self.with(|state| {
                let until = state.busy_until.entry(from).or_default();
                *until = now.max(*until) + Duration::from_micros(bits * 1_000_000 / bits_per_s);
                *until
            });
            self.simulation.sleep(done - now).await;
        }
    }

    pub fn set_loss(&self, permille: u64) {
        self.with(|state| state.lost_permille = permille);
    }

    /// Makes calls without a connection fail at once from now on.
    pub fn refuse(&self) {
        self.with(|state| state.refuses = true);
    }

    /// Cuts the link from one machine to another, in that direction only.
    pub fn cut(&self, from: Machine, to: Machine) {
        self.with(|state| state.cut.insert((from, to)));
    }

    pub fn heal_all(&self) {
        self.with(|state| {
            state.cut.clear();
            state.lost_permille = 0;
        });
    }

    pub fn attach(&self, port: Port) {
        self.with(|state| {
            state.homes.insert(port.peer, port.machine);
            state.ports.insert(port.process, port);
        });
    }

    /// Whether a process is attached.
    pub fn has(&self, process: Process) -> bool {
        self.with(|state| state.ports.contains_key(&process))
    }

    /// Removes a process. Its connected peers are notified, unless the link is cut.
    pub fn detach(&self, process: Process) {
        let (port, others) = self.with(|state| {
            let port = state.ports.remove(&process);
            let others: Vec<Process> =
                state.connections.iter().filter(|(a, _)| *a == process).map(|(_, b)| *b).collect();
            (port, others)
        });
        let Some(port) = port else { return };
        for other in others {
            self.disconnect(&port, other);
        }
    }

    fn disconnect(&self, port: &Port, other: Process) {
        let target = self.with(|state| {
            state.connections.remove(&(port.process, other));
            state.connections.remove(&(other, port.process));
            state.ports.get(&other).cloned().filter(|target| !state.cut.contains(&(port.machine, target.machine)))
        });
        if let Some(target) = target {
            let peer = port.peer;
            self.later(move |_| drop(target.events.send(Event::Lost(peer))));
        }
    }

    /// Runs `act` after one message latency.
    fn later(&self, act: impl FnOnce(&Network) + Send + 'static) {
        let (network, latency) = (self.clone(), self.latency());
        self.simulation.spawn_in(Process::default(), async move {
            network.simulation.sleep(latency).await;
            act(&network);
        });
    }

    fn is_cut(&self, from: Machine, to: Machine) -> bool {
        self.with(|state| state.cut.contains(&(from, to)))
    }

    /// The processes with a peer id. There are several if a data folder was copied.
    fn of_peer(&self, peer: PeerId) -> Vec<Port> {
        self.with(|state| state.ports.values().filter(|port| port.peer == peer).cloned().collect())
    }

    /// Dials a peer. The caller receives the outcome as an event.
    pub fn dial(&self, from: &Port, peer: PeerId) {
        let found: Vec<Port> = self.of_peer(peer).into_iter().filter(|port| port.process != from.process).collect();
        let pick = (!found.is_empty()).then(|| found[(self.simulation.random() % found.len() as u64) as usize].clone());
        let (network, from) = (self.clone(), from.clone());
        let home = self.with(|state| state.homes.get(&peer).copied());
        let to = pick.as_ref().map(|target| target.machine).or(home);
        let cut = to.is_none_or(|to| self.is_cut(from.machine, to) || self.is_cut(to, from.machine));
        let latency = if cut { CUT_TIMEOUT } else { self.latency() * 2 };
        self.simulation.spawn_in(from.process, async move {
            network.simulation.sleep(latency).await;
            let event = match pick {
                _ if cut => Event::Unanswered(peer),
                Some(target) if network.connect(&from, &target) => Event::Connected(peer),
                _ => Event::Refused(peer),
            };
            let _ = from.events.send(event);
        });
    }

    /// Connects two processes, if both still run.
    fn connect(&self, from: &Port, target: &Port) -> bool {
        let both = self.with(|state| {
            let both = state.ports.contains_key(&from.process) && state.ports.contains_key(&target.process);
            if both {
                state.connections.extend([(from.process, target.process), (target.process, from.process)]);
            }
            both
        });
        if both {
            let _ = target.events.send(Event::Connected(from.peer));
        }
        both
    }

    /// Closes the connections to a peer.
    pub fn close(&self, from: &Port, peer: PeerId) {
        for target in self.connected(from, peer) {
            self.disconnect(from, target.process);
        }
    }

    fn connected(&self, from: &Port, peer: PeerId) -> Vec<Port> {
        self.with(|state| {
            let others = state.connections.iter().filter(|(a, _)| *a == from.process).map(|(_, b)| b);
            others.filter_map(|other| state.ports.get(other)).filter(|port| port.peer == peer).cloned().collect()
        })
    }

    /// Whether a message in this direction arrives.
    fn passes(&self, from: &Port, to: &Port) -> bool {
        let lost = self.with(|state| state.lost_permille);
        !self.is_cut(from.machine, to.machine) && (lost == 0 || self.simulation.random() % 1000 >= lost)
    }

    /// Sends an event to a connected peer, or to a random one of its processes if its data folder was copied.
    pub fn send(&self, from: &Port, peer: PeerId, event: impl FnOnce(PeerId) -> Event) {
        let mut connected = self.connected(from, peer);
        if !connected.is_empty() {
            let pick = if connected.len() > 1 { self.simulation.random() as usize % connected.len() } else { 0 };
            self.deliver(from, connected.swap_remove(pick), event(from.peer));
        }
    }

    /// Like [`Self::send`], but reaches every connected process with that peer id.
    pub fn reflect(&self, from: &Port, peer: PeerId, event: impl Fn(PeerId) -> Event) {
        for target in self.connected(from, peer) {
            self.deliver(from, target, event(from.peer));
        }
    }

    fn deliver(&self, from: &Port, target: Port, event: Event) {
        if self.passes(from, &target) {
            self.later(move |_| drop(target.events.send(event)));
        }
    }

    /// Makes an RPC that `serve` handles in a connected peer's process. It fails if there is no connection or it
    /// breaks, and after a long timeout if a message is lost.
    pub fn ask<T: Send + 'static>(
        &self,
        from: &Port,
        peer: PeerId,
        serve: impl FnOnce(Port) -> BoxFuture<'static, Option<T>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, String>> {
        let (network, from) = (self.clone(), from.clone());
        async move {
            let until = network.simulation.elapsed() + CONNECT_TIMEOUT;
            let target = loop {
                let mut connected = network.connected(&from, peer);
                if !connected.is_empty() {
                    let pick = network.simulation.random() % connected.len() as u64;
                    break connected.swap_remove(pick as usize);
                }
                if network.simulation.elapsed() > until || network.with(|state| state.refuses) {
                    return Err("no connection".into());
                }
                network.simulation.sleep(Duration::from_millis(100)).await;
            };
            if !network.passes(&from, &target) {
                network.simulation.sleep(CUT_TIMEOUT).await;
                return Err("no answer".into());
            }
            network.simulation.sleep(network.latency()).await;
            let (done, wait) = oneshot::channel();
            let there = target.clone();
            network.simulation.spawn_in(target.process, async move {
                there.is_confirmed().await;
                let _ = done.send(serve(there).await);
            });
            let answer = wait.await;
            if !network.passes(&target, &from) {
                network.simulation.sleep(CUT_TIMEOUT).await;
                return Err("the answer was lost".into());
            }
            network.simulation.sleep(network.latency()).await;
            match answer {
                Ok(Some(answer)) => Ok(answer),
                _ => Err("the connection broke".into()),
            }
        }
        .boxed()
    }
}

/// The log's transport in one process.
pub struct LogTransport {
    pub network: Network,
    pub port: Port,
    /// The number of calls rejected with `OtherMesh`.
    pub refusals: Arc<AtomicU64>,
    /// Planted bug: this node answers calls in place of unreachable peers, so that they appear alive.
    pub fakes_responses: bool,
    /// Planted bug: the leader treats every forwarded command as its own.
    pub skips_author_check: bool,
    /// Planted bug: every pre-vote is granted.
    pub skips_pre_vote: bool,
    /// Planted bug: every log comparison returns `Same`.
    pub skips_log_comparison: bool,
    /// Planted bug: peers that are not running appear to grant votes and accept entries.
    pub counts_absent_voters: bool,
}

/// The reply that grants a pre-vote or a vote, or accepts an append.
fn consent(rpc: &[u8]) -> Option<Vec<u8>> {
    let find = |what: &[u8]| rpc.windows(what.len()).position(|bytes| bytes == what);
    let reply = if find(b"PreVote").is_some() {
        b"\xa1\x67PreVote\xf5".to_vec()
    } else if find(b"\xa1\x64Vote").is_some() {
        let vote = &rpc[find(b"\x64vote")?..];
        [b"\xa1\x64Vote\xa3\x6cvote_granted\xf5".as_slice(), vote].concat()
    } else {
        find(b"\xa1\x61A").map(|_| b"\xa1\x66Append\x67Success".to_vec())?
    };
    Some([&rpc[..1], &reply].concat())
}

impl Transport for LogTransport {
    fn call(&self, to: Peer, _: NodeId, rpc: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        let Some(peer) = coel_node::util::ids::peer_id(&to) else {
            return async { Err(Unreachable("no peer".into())) }.boxed();
        };
        let names = |what: &[u8]| rpc.windows(what.len()).any(|bytes| bytes == what);
        let is_forged = (self.skips_pre_vote && names(b"PreVote"))
            || (self.counts_absent_voters && self.network.of_peer(peer).is_empty());
        if is_forged && let Some(granted) = consent(&rpc) {
            return async { Ok(granted) }.boxed();
        }
        if self.skips_log_comparison && names(b"Compare") {
            let same = [&rpc[..1], b"\xa1\x68Compared\x64Same"].concat();
            return async { Ok(same) }.boxed();
        }
        let from = coel_node::util::ids::peer_key(self.port.peer);
        let request = rpc.clone();
        let forgets = self.skips_author_check && (names(b"Propose") || names(b"Update"));
        let asked = self.network.ask(&self.port, peer, move |there: Port| {
            let log = there.log.lock().unwrap().clone();
            let from = if forgets { coel_node::util::ids::peer_key(there.peer) } else { from };
            async move { Some(log?.handle(from, rpc).await) }.boxed()
        });
        let (port, network, refusals) = (self.port.clone(), self.network.clone(), self.refusals.clone());
        let lies = self.fakes_responses.then(|| self.port.clone());
        async move {
            port.is_confirmed().await;
            network.upload(port.machine, request.len()).await;
            let answer = match &lies {
                Some(_) => {
                    let timeout = Box::pin(network.simulation.sleep(Duration::from_millis(500)));
                    let silence = timeout.map(|()| Err("silence".into()));
                    futures::future::select(asked, silence).await.factor_first().0
                }
                None => asked.await,
            };
            if answer.as_ref().is_ok_and(|answer| answer.windows(9).any(|bytes| bytes == b"OtherMesh")) {
                refusals.fetch_add(1, Ordering::Relaxed);
            }
            match (answer, lies) {
                // Planted bug: answer from this node's own log. Even a refusal makes the peer look alive.
                (Err(why), Some(own)) => {
                    let log = own.log.lock().unwrap().clone();
                    let log = log.ok_or(Unreachable(why))?;
                    Ok(log.handle(coel_node::util::ids::peer_key(own.peer), request).await)
                }
                (answer, _) => answer.map_err(Unreachable),
            }
        }
        .boxed()
    }
}
