//! A discrete-event simulation of the members and their network.
//!
//! Events are ordered by time, then by creation. A message is delayed by a time in [`Network::delay`] or lost, and each
//! connection delivers in order. A killed process resets its connections and refuses new ones; a silent one does
//! neither.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_gossip::membership::overlay::{FULL_MAX, Overlay, Stance};
use coel_gossip::membership::process::Process;
use coel_gossip::{Identity, PeerId, Status};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::measures::Measures;
use crate::member::{Effect, Event, Member, Packet};

const TICK: Duration = Duration::from_millis(100);
const FACTS_BYTES: usize = 320;
/// Maximum number of Raft voters.
const VOTERS: usize = 5;
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Network {
    pub delay: Range<Duration>,
    /// Fraction of messages that are lost.
    pub loss: f64,
    /// Partitions the members below this index from the rest.
    pub cut_at: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Runs,
    /// The process is paused or the machine is off: no replies and no refusals.
    Silent,
    /// The process has exited, and the host refuses connections.
    Killed,
}

enum Scheduled {
    /// An event for one life of a member.
    Member(usize, u64, Event),
    /// A dial completes.
    Dialled(usize, u64, usize),
}

struct Machine {
    member: Member,
    health: Health,
    /// Incremented at each restart.
    life: u64,
    connected: BTreeSet<usize>,
    /// Arrival time of the last message sent to each peer.
    arrives: HashMap<usize, Duration>,
}

pub struct World {
    pub now: Duration,
    pub network: Network,
    pub measures: Measures,
    pub rng: SmallRng,
    start: Instant,
    identities: Vec<Identity>,
    index: HashMap<PeerId, usize>,
    machines: Vec<Machine>,
    queue: BinaryHeap<Reverse<(Duration, u64, usize)>>,
    events: Vec<Option<Scheduled>>,
    free: Vec<usize>,
    caused: u64,
    /// Number of log entries.
    entries: u64,
}

impl World {
    /// A mesh of `size` members that have just started.
    pub fn new(size: usize, seed: u64) -> World {
        World::with_guests(size, 0, seed)
    }

    /// Like `new`, with extra machines that can be admitted later.
    pub fn with_guests(members: usize, guests: usize, seed: u64) -> World {
        let size = members + guests;
        let offset = std::env::var("COEL_SEED").map_or(0, |seed| seed.parse::<u64>().expect("COEL_SEED is a number"));
        let mut rng = SmallRng::seed_from_u64(seed + offset);
        let start = Instant::now();
        let identities: Vec<Identity> = (0..size).map(|_| Identity::from_seed(rng.random())).collect();
        let index = identities.iter().enumerate().map(|(nth, identity)| (identity.peer_id(), nth)).collect();
        let machine = |identity: &Identity| Machine {
            member: Member::new(identity.clone(), Process { started_ms: 1, nonce: rng.random() }, start),
            health: Health::Runs,
            life: 1,
            connected: BTreeSet::new(),
            arrives: HashMap::new(),
        };
        let machines = identities.iter().map(machine).collect();
        let network = Network { delay: Duration::from_millis(1)..Duration::from_millis(20), loss: 0.0, cut_at: None };
        let measures = Measures::new(size, members);
        let (now, queue) = (Duration::ZERO, BinaryHeap::new());
        let (events, free, caused) = (Vec::new(), Vec::new(), 0);
        let mut world = World {
            now,
            network,
            measures,
            rng,
            start,
            identities,
            index,
            machines,
            queue,
            events,
            free,
            caused,
            entries: 0,
        };
        for nth in 0..members {
            world.begin(nth);
        }
        world
    }

    /// Admits the next machine, which starts only if `comes`.
    pub fn admit(&mut self, comes: bool) {
        let guest = self.measures.members;
        self.measures.members += 1;
        for nth in (0..guest).filter(|nth| self.runs(*nth)).collect::<Vec<_>>() {
            self.act(nth, Event::Members(self.others(nth)));
        }
        if comes {
            self.begin(guest);
        } else {
            self.fail(guest, Health::Killed);
        }
    }

    fn others(&self, nth: usize) -> BTreeSet<PeerId> {
        let members = self.identities[..self.measures.members].iter().enumerate();
        members.filter(|(other, _)| *other != nth).map(|(_, identity)| identity.peer_id()).collect()
    }

    pub fn size(&self) -> usize {
        self.machines.len()
    }

    pub fn runs(&self, nth: usize) -> bool {
        self.machines[nth].health == Health::Runs
    }

    /// A member's overlay neighbours when all members are up.
    pub fn beside(&self, nth: usize) -> Vec<usize> {
        let overlay = Overlay::new(self.identities[nth].peer_id(), self.others(nth));
        overlay.neighbours(|_| Stance::There).iter().map(|peer| self.index[peer]).collect()
    }

    /// Gives a new process its member list and schedules its first tick.
    fn begin(&mut self, nth: usize) {
        let life = self.machines[nth].life;
        self.act(nth, Event::Members(self.others(nth)));
        let first = TICK.mul_f64(self.rng.random());
        self.later(first, Scheduled::Member(nth, life, Event::Tick));
    }

    fn later(&mut self, after: Duration, scheduled: Scheduled) {
        self.caused += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(scheduled);
        self.queue.push(Reverse((self.now + after, self.caused, slot)));
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(&Reverse((at, _, slot))) = self.queue.peek()
            && at <= end
        {
            self.queue.pop();
            self.now = at;
            self.free.push(slot);
            match self.events[slot].take().expect("each happens once") {
                Scheduled::Member(nth, life, event) => {
                    let machine = &self.machines[nth];
                    if machine.life != life || machine.health == Health::Killed {
                        continue;
                    }
                    if machine.health == Health::Silent {
                        // A paused process receives its queued events when it resumes.
                        self.later(TICK, Scheduled::Member(nth, life, event));
                        continue;
                    }
                    if matches!(event, Event::Tick) {
                        self.later(TICK, Scheduled::Member(nth, life, Event::Tick));
                    }
                    if let Event::Received(from, _) = &event
                        && !self.machines[nth].connected.contains(&self.index[from])
                    {
                        continue;
                    }
                    self.act(nth, event);
                }
                Scheduled::Dialled(from, life, to) => self.dialled(from, life, to),
            }
        }
        self.now = end;
    }

    /// Sets a member's true load.
    pub fn load(&mut self, nth: usize, status: Status) {
        self.measures.truth(nth, status, self.now);
        if self.runs(nth) {
            self.act(nth, Event::Load(status));
        }
    }

    /// Simulates a new log entry. In a large mesh, only the voters update their facts at once.
    pub fn log(&mut self) {
        self.entries += 1;
        let facts = self.entries.to_le_bytes().repeat(FACTS_BYTES / 8);
        let tell = if self.measures.members > FULL_MAX { VOTERS } else { self.measures.members };
        for nth in (0..tell).filter(|nth| self.runs(*nth)).collect::<Vec<_>>() {
            self.act(nth, Event::Facts(facts.clone().into()));
        }
    }

    fn act(&mut self, nth: usize, event: Event) {
        let mut effects = Vec::new();
        let now = self.start + self.now;
        self.machines[nth].member.handle(event, now, &mut self.rng, &mut effects);
        for effect in effects {
            match effect {
                Effect::Send(to, packet) => self.send(nth, self.index[&to], packet),
                Effect::Dial(peer) => self.dial(nth, self.index[&peer]),
                Effect::Close(peer) => self.disconnect(nth, self.index[&peer]),
                Effect::Drop(peer) => {
                    let other = self.index[&peer];
                    if !self.machines[other].member.wants(&self.identities[nth].peer_id()) {
                        self.disconnect(nth, other);
                        self.later(Duration::ZERO, Scheduled::Member(nth, self.machines[nth].life, Event::Lost(peer)));
                    }
                }
                Effect::Knows(peer, status, liveness) => {
                    let of = self.index[&peer];
                    if let Some(status) = status {
                        self.measures.hears(nth, of, status, self.now);
                    }
                    self.measures.notices(nth, of, liveness, self.now);
                }
            }
        }
    }

    fn is_cut(&self, a: usize, b: usize) -> bool {
        self.network.cut_at.is_some_and(|at| (a < at) != (b < at)) || self.measures.are_apart(a, b)
    }

    fn latency(&mut self) -> Duration {
        self.rng.random_range(self.network.delay.clone())
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        if !self.machines[from].connected.contains(&to) {
            return;
        }
        self.measures.sent(from, packet.bytes());
        if self.is_cut(from, to) || self.rng.random_bool(self.network.loss) {
            return;
        }
        let after = self.latency();
        let before = self.machines[from].arrives.get(&to).copied().unwrap_or_default();
        let arrives = before.max(self.now + after);
        self.machines[from].arrives.insert(to, arrives);
        let (life, peer) = (self.machines[to].life, self.identities[from].peer_id());
        self.later(arrives - self.now, Scheduled::Member(to, life, Event::Received(peer, packet)));
    }

    fn dial(&mut self, from: usize, to: usize) {
        let answers = self.machines[to].health != Health::Silent && !self.is_cut(from, to);
        let after = if answers { self.latency() + self.latency() } else { DIAL_TIMEOUT };
        self.later(after, Scheduled::Dialled(from, self.machines[from].life, to));
    }

    fn dialled(&mut self, from: usize, life: u64, to: usize) {
        if self.machines[from].life != life || !self.runs(from) {
            return;
        }
        let peer = self.identities[to].peer_id();
        let health = self.machines[to].health;
        if health != Health::Runs || self.is_cut(from, to) {
            let refused = health == Health::Killed;
            return self.act(from, Event::DialFailed { peer, refused });
        }
        self.machines[from].connected.insert(to);
        self.machines[to].connected.insert(from);
        let own = self.identities[from].peer_id();
        self.act(from, Event::Connected(peer));
        self.act(to, Event::Connected(own));
    }

    /// Disconnects two members and notifies `to`.
    fn disconnect(&mut self, from: usize, to: usize) {
        self.machines[from].connected.remove(&to);
        if self.machines[to].connected.remove(&from) {
            let (life, peer) = (self.machines[to].life, self.identities[from].peer_id());
            let after = self.latency();
            self.later(after, Scheduled::Member(to, life, Event::Lost(peer)));
        }
    }

    /// Kills or pauses a member's process.
    pub fn fail(&mut self, nth: usize, health: Health) {
        self.machines[nth].health = health;
        self.measures.struck(nth, self.now);
        if health == Health::Killed {
            for other in self.machines[nth].connected.clone() {
                self.disconnect(nth, other);
            }
        }
    }

    pub fn resume(&mut self, nth: usize) {
        self.machines[nth].health = Health::Runs;
        self.measures.lives(nth);
    }

    pub fn restart(&mut self, nth: usize) {
        for other in self.machines[nth].connected.clone() {
            self.disconnect(nth, other);
        }
        let now = self.start + self.now;
        let process = Process { started_ms: 2 + self.now.as_millis() as u64, nonce: self.rng.random() };
        let machine = &mut self.machines[nth];
        machine.member = Member::new(self.identities[nth].clone(), process, now);
        machine.life += 1;
        self.resume(nth);
        self.measures.forgets(nth);
        self.begin(nth);
        if let Some(status) = self.measures.true_load(nth) {
            self.act(nth, Event::Load(status));
        }
    }
}
