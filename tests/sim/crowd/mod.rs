//! Large meshes in virtual time: what they send, how many connections they keep, and how they take stalls and failures.
//!
//! The log, gossip, the failure detector, the choice of voters, the cadence of adverts and the rules for dialling back
//! and for spare and stale connections are the product's. libp2p's pings and idle timeout are modelled, and nothing
//! takes CPU time. `COEL_SIZES` selects the sizes of the slow test.

mod member;
mod network;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use coel_gossip::{Identity, PeerId};
use coel_node::util::ids::peer_key;
use coel_placement::{Effect, Leader};
use coel_store::simulation::{self, Process, SimulatedDisk, Simulation};
use coel_store::{Command, Log, MemberInfo, NodeId, Outcome, Timing, TokenHash, Transport, voters_among};
use member::Member;
use network::{Inbox, LogTransport, Network};

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(100);
const LEADER_PERIOD: Duration = Duration::from_millis(500);
/// The number of members that join at once.
const WAVE: usize = 16;
/// The time within which a mesh must reach any expected state.
const LIMIT: Duration = Duration::from_secs(60);

struct Machine {
    peer: PeerId,
    process: Process,
    member: Arc<Mutex<Member>>,
}

impl Machine {
    fn member(&self) -> MutexGuard<'_, Member> {
        self.member.lock().unwrap()
    }
}

struct Crowd {
    simulation: Simulation,
    network: Network,
    /// The live members, in the order of their admission.
    machines: Vec<Machine>,
    admitted: BTreeMap<PeerId, NodeId>,
    writes: u64,
}

async fn run(member: Arc<Mutex<Member>>, mut inbox: Inbox, simulation: Simulation) {
    let mut tick = simulation.sleep(TICK);
    loop {
        let next = tokio::select! {
            biased;
            () = &mut tick => None,
            next = inbox.recv() => next,
        };
        match next {
            Some((due, event)) => {
                if due > simulation.elapsed() {
                    simulation.sleep(due - simulation.elapsed()).await;
                }
                member.lock().unwrap().handle(event);
            }
            None => {
                member.lock().unwrap().tick();
                tick = simulation.sleep(TICK);
            }
        }
    }
}

/// Adds learners and chooses the voters while the member leads.
async fn lead(member: Arc<Mutex<Member>>, log: Log, simulation: Simulation) {
    let mut leader = Leader::default();
    loop {
        simulation.sleep(LEADER_PERIOD).await;
        if !member.lock().unwrap().is_voter() {
            continue;
        }
        let facts = member.lock().unwrap().membership_facts();
        for effect in leader.decide_membership(&facts, simulation.now()) {
            if let Effect::ReconcileVoters(presence) = effect {
                log.reconcile(presence).await.expect("the log runs");
            }
        }
    }
}

impl Crowd {
    /// Forms a mesh, and waits until every member finds all others up.
    async fn form(simulation: &Simulation, size: usize) -> Self {
        let network = Network::new(simulation);
        let mut crowd = Self {
            simulation: simulation.clone(),
            network,
            machines: Vec::new(),
            admitted: BTreeMap::new(),
            writes: 0,
        };
        let identities: Vec<Identity> = (0..size).map(|_| crowd.new_identity()).collect();
        crowd.admitted.insert(identities[0].peer_id(), NodeId(1));
        crowd.start(identities[0].clone()).await;
        for wave in identities[1..].chunks(WAVE) {
            for identity in wave {
                crowd.admit(identity.peer_id()).await;
                crowd.start(identity.clone()).await;
            }
            let others = crowd.machines.len() - 1;
            crowd.until_all("all find each other up", |member| member.counts() == (others, 0)).await;
        }
        let has_voters = |member: &Member| member.log.settled_voters().len() == voters_among(size);
        crowd.until_all("the voters are chosen", has_voters).await;
        crowd
    }

    fn new_identity(&self) -> Identity {
        Identity::from_seed(std::array::from_fn(|_| self.simulation.random() as u8))
    }

    /// Commits an invite through the oldest live member.
    async fn write(&mut self) -> TokenHash {
        self.writes += 1;
        let token = TokenHash::of(&self.writes.to_le_bytes());
        let invite = Command::Invite { token, uses: 1, expires_at_ms: self.writes + 1 };
        assert_eq!(self.first_log().propose(invite, LIMIT).await, Ok(Outcome::Done));
        token
    }

    fn first_log(&self) -> Log {
        self.machines[0].member().log.clone()
    }

    async fn admit(&mut self, joiner: PeerId) {
        let token = self.write().await;
        let name = format!("n{}", self.machines.len());
        let peer = peer_key(joiner);
        let join = Command::Join { peer, name, addresses: Vec::new(), token, now_ms: 0, anew: false, speaks: false };
        match self.first_log().propose(join, LIMIT).await {
            Ok(Outcome::Joined { node }) => self.admitted.insert(joiner, node),
            other => panic!("a join ended with {other:?}"),
        };
    }

    /// Starts the process of an admitted member. The first one creates the mesh.
    async fn start(&mut self, identity: Identity) {
        let peer = identity.peer_id();
        let process = Process(self.admitted[&peer].0);
        let mesh = (!self.machines.is_empty()).then(|| self.first_log().mesh_id());
        let admitted = self.admitted.clone();
        let network = self.network.clone();
        let simulation = self.simulation.clone();
        let (started, member) = tokio::sync::oneshot::channel();
        self.simulation.spawn_in(process, async move {
            let inbox = network.attach(peer);
            let disk = SimulatedDisk::new(&simulation, Duration::from_millis(1)..Duration::from_millis(5));
            let transport: Arc<dyn Transport> = Arc::new(LogTransport { network: network.clone(), me: peer });
            let log = match mesh {
                Some(mesh) => {
                    let welcome = admitted.iter().map(|(peer, node)| (*node, peer_key(*peer))).collect();
                    simulation::join(&disk, admitted[&peer], mesh, welcome, transport, Timing::default()).await
                }
                None => {
                    let me = MemberInfo { peer: peer_key(peer), name: "n0".into(), addresses: Vec::new() };
                    simulation::create(&disk, me, transport, Timing::default()).await
                }
            };
            let log = log.expect("the log opens");
            let member = Arc::new(Mutex::new(Member::new(identity, network, log.clone(), admitted)));
            simulation.spawn(lead(member.clone(), log, simulation.clone()));
            assert!(started.send(member.clone()).is_ok());
            run(member, inbox, simulation).await;
        });
        let member = member.await.expect("the process starts");
        self.machines.push(Machine { peer, process, member });
    }

    /// Waits until `holds` is true of every live member, and returns the time taken.
    async fn until_all(&self, what: &str, holds: impl Fn(&Member) -> bool) -> Duration {
        let start = self.simulation.elapsed();
        while !self.machines.iter().all(|machine| holds(&machine.member())) {
            assert!(self.simulation.elapsed() < start + LIMIT, "never true of {}: {what}", self.machines.len());
            self.simulation.sleep(TICK).await;
        }
        self.simulation.elapsed() - start
    }

    /// Measures the next `seconds`, with or without a log entry in each.
    async fn traffic(&mut self, seconds: usize, has_writes: bool) -> Traffic {
        self.network.take_sent_bytes();
        for _ in 0..seconds {
            let second = self.simulation.sleep(SECOND);
            if has_writes {
                self.write().await;
            }
            second.await;
        }
        let mut rates = Vec::from_iter(self.network.take_sent_bytes().into_values().map(|bytes| bytes / seconds));
        rates.sort_unstable();
        Traffic { median: rates[rates.len() / 2], most: rates[rates.len() - 1] }
    }

    /// The median member's number of connections.
    fn connections(&self) -> usize {
        let mut each = Vec::from_iter(self.machines.iter().map(|machine| machine.member().connections.all().count()));
        each.sort_unstable();
        each[each.len() / 2]
    }

    /// The most connections that any pair has.
    fn connections_of_a_pair(&self) -> usize {
        let mut pairs = BTreeMap::<_, usize>::new();
        for machine in &self.machines {
            for (peer, _) in machine.member().connections.all() {
                *pairs.entry((machine.peer, peer)).or_default() += 1;
            }
        }
        pairs.into_values().max().unwrap_or(0)
    }

    /// Pauses the newest member, which has no vote, and then lets it run for a while.
    async fn stall(&self, time: Duration) {
        self.simulation.pause(self.machines.last().expect("a member").process);
        self.simulation.sleep(time).await;
        self.simulation.resume_all();
        self.simulation.sleep(2 * SECOND).await;
    }

    /// Checks that a member's stalls leave no trace, and that nobody else comes under suspicion.
    async fn check_stalls(&self) {
        self.machines.iter().for_each(|machine| machine.member().doubted.clear());
        let short = Duration::from_millis(2700);
        self.stall(short).await;
        let dials = self.network.dials();
        for _ in 0..3 {
            self.stall(short).await;
        }
        assert_eq!(self.network.dials(), dials, "only the first stall causes dials");
        assert_eq!(self.connections_of_a_pair(), 2);
        // Its monitors give up on it, and close their connections.
        self.stall(6 * SECOND).await;
        let others = self.machines.len() - 1;
        self.until_all("the stalled member is back", |member| member.counts() == (others, 0)).await;
        assert_eq!(self.connections_of_a_pair(), 2);
        let (stalled, rest) = self.machines.split_last().expect("a member");
        assert!(stalled.member().doubted.is_empty(), "the stalled member suspected others");
        assert!(rest.iter().all(|machine| machine.member().doubted.iter().eq([&stalled.peer])));
    }

    /// Kills a third of the members, with the leader and one more voter. Returns the time until the others all know
    /// and have committed an entry.
    async fn kill_a_third(&mut self) -> Duration {
        let count = self.machines.len() / 3;
        let mut spare_voters = 1;
        // Stable, so the leader comes first.
        self.machines.sort_by_key(|machine| !machine.member().leads());
        let can_go = |machine: &mut Machine| {
            let member = machine.member();
            member.leads() || !member.is_voter() || std::mem::take(&mut spare_voters) > 0
        };
        for machine in Vec::from_iter(self.machines.extract_if(.., can_go).take(count)) {
            self.simulation.kill(machine.process);
            self.network.detach(machine.peer);
        }
        let start = self.simulation.elapsed();
        let others = self.machines.len() - 1;
        self.until_all("all know who is left", |member| member.counts() == (others, count)).await;
        let token = self.write().await;
        self.until_all("all have the entry", |member| member.log.state().borrow().invites.contains_key(&token)).await;
        self.simulation.elapsed() - start
    }
}

/// Bytes per second that a member sends, with packet headers.
struct Traffic {
    median: usize,
    /// That of the busiest member, which is the leader.
    most: usize,
}

impl fmt::Display for Traffic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes/s (most {})", self.median, self.most)
    }
}

/// Runs `history` on a new mesh.
fn simulate<T>(size: usize, history: impl AsyncFnOnce(&mut Crowd) -> T) -> T {
    let simulation = Simulation::new(crate::number("COEL_SEED", 1));
    simulation.run(async { history(&mut Crowd::form(&simulation, size).await).await })
}

/// The idle traffic soon after the last join, while the connections that it opened are still there.
async fn early_traffic(crowd: &mut Crowd) -> Traffic {
    crowd.simulation.sleep(10 * SECOND).await;
    crowd.traffic(15, false).await
}

#[test]
fn a_mesh_of_dozens_is_as_quiet_as_one_of_ten_and_takes_stalls_and_failures() {
    let history = async |crowd: &mut Crowd| {
        let idle = early_traffic(crowd).await;
        crowd.check_stalls().await;
        crowd.kill_a_third().await;
        idle.median
    };
    let [small, large] = [10, 30].map(|size| simulate(size, history));
    assert!(large <= small * 12 / 10, "{large} bytes/s against {small}");
}

#[test]
#[ignore = "slow; run by .ci/full slow"]
fn idle_traffic_and_connections_do_not_grow_with_the_mesh() {
    let sizes = std::env::var("COEL_SIZES").unwrap_or_else(|_| "10,40,64".into());
    let mut smallest = None;
    for size in sizes.split(',').map(|size| size.parse().expect("COEL_SIZES")) {
        simulate(size, async |crowd| {
            let early = early_traffic(crowd).await;
            crowd.simulation.sleep(105 * SECOND).await;
            let idle = crowd.traffic(15, false).await;
            let connections = crowd.connections();
            let writing = crowd.traffic(10, true).await;
            crowd.check_stalls().await;
            let recovery = crowd.kill_a_third().await;
            println!(
                "{size} members: {connections} connections; after the last join {early}, idle {idle}, with an entry \
                 a second {writing}; recovery in {recovery:.1?}"
            );
            let (idle_max, connections_max) = *smallest.get_or_insert((idle.median, connections));
            assert!(idle.median <= idle_max * 12 / 10 && connections <= connections_max);
        });
    }
}
