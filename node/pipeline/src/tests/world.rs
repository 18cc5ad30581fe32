//! An entry, some hosts with mock engines, and a network that delivers at once.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;
use std::time::{Duration, Instant};

use coel_store::{NodeId, Slot};

use crate::wire::annex::{read_annex, write_annex};
use crate::{
    AdapterVersion, Advance, CacheOwner, Candidate, Entry, EntryEffect, Failure, Fault, Host, HostEffect, Job, Message,
    Outcome, Profile, Reply, RequestId, Route, Serving, SessionKey, Settings, Topology,
};

pub const ENTRY: NodeId = NodeId(1);
const LAYERS: u16 = 4;
const PAGE: usize = 32;
const TICK: Duration = Duration::from_millis(100);

/// A token with its value after each of an engine's layers.
type Position = (u32, Vec<u32>);
type Loses = dyn FnMut(NodeId, NodeId, &Message) -> bool;

pub fn prompt(len: u32) -> Vec<u32> {
    (0..len).map(|index| index * 7 % 101).collect()
}

pub fn nodes(route: &Route) -> Vec<u64> {
    route.hops.iter().map(|hop| hop.slot.node.0).collect()
}

/// Like attention, each layer's value depends on all earlier positions.
fn push(held: &mut Vec<Position>, layers: usize, token: u32, input: u32) -> u32 {
    let mut value = input;
    let values = (0..layers).map(|layer| {
        value = (value * 31 + held.last().map_or(0, |(_, before)| before[layer]) * 17 + 1) % 65_521;
        value
    });
    let values = values.collect();
    held.push((token, values));
    value
}

/// The reference answer, from an unsplit model.
pub fn expected(tokens: &[u32]) -> Vec<u8> {
    let mut held = Vec::new();
    tokens.iter().fold(0, |_, &token| push(&mut held, LAYERS.into(), token, token)).to_le_bytes().into()
}

#[derive(Default)]
pub struct Engine {
    layers: usize,
    class: String,
    pub sessions: BTreeMap<SessionKey, Vec<Position>>,
    pub cache: Vec<Vec<Position>>,
    pub caches: bool,
    /// The adapter of each `Resume`.
    pub adapters: Vec<Option<AdapterVersion>>,
    /// The owner of each `Resume`.
    pub owners: Vec<Option<CacheOwner>>,
    pub is_stalled: bool,
    pub paged_rows: usize,
    /// The rows of each `Run`.
    pub runs: Vec<usize>,
    pub fault: Option<Fault>,
    pub confirmed: Option<usize>,
    is_cancelled: bool,
    jobs: VecDeque<(SessionKey, Job)>,
    computed: usize,
}

impl Engine {
    fn run(&mut self, key: SessionKey, job: Job) -> Result<Outcome, Fault> {
        let held = self.sessions.entry(key).or_default();
        let job = match job {
            Job::Run(job) => job,
            Job::Resume(job) => {
                self.adapters.push(job.adapter);
                self.owners.push(job.owner);
                let common = |held: &[Position]| held.iter().zip(&*job.tokens).take_while(|(a, b)| a.0 == **b).count();
                let cached = self.cache.iter().map(|pages| &pages[..common(pages) / PAGE * PAGE]);
                let longest = cached.chain([&held[..common(held)]]).max_by_key(|prefix| prefix.len());
                *held = longest.unwrap_or_default().to_vec();
                return Ok(Outcome { held: held.len(), paged_rows: self.paged_rows, ..Outcome::default() });
            }
        };
        if mem::take(&mut self.is_cancelled) {
            return Err(Fault::Lost);
        }
        self.fault.clone().map_or(Ok(()), Err)?;
        if held.len() < job.compute.start {
            return Err(Fault::Evicted);
        }
        let mut rows: Vec<_> = held[job.saved].iter().map(|(_, values)| values[self.layers - 1]).collect();
        for (index, position) in job.compute.clone().enumerate() {
            held.truncate(position);
            let token = job.tokens[position];
            rows.push(push(held, self.layers, token, job.upstream.map_or(token, |_| job.rows[index] as u32)));
        }
        self.runs.push(job.compute.len());
        self.computed += job.compute.len();
        if self.caches {
            self.cache.push(held.iter().take(job.verified.unwrap_or(usize::MAX)).cloned().collect());
        }
        let time = Duration::from_millis((job.compute.len() * self.layers) as u64);
        Ok(Outcome {
            answer: job.query.and(rows.last()).map(|value| value.to_le_bytes().into()).unwrap_or_default(),
            rows: rows.into_iter().map(|value| value as f32).collect(),
            pairs_here: (job.compute.len() * self.layers) as u64,
            classes: vec![self.class.clone()],
            profile: Profile { compute: time, slowest: time, ..Profile::default() },
            ..Outcome::default()
        })
    }
}

pub struct World {
    pub now: Instant,
    pub entry: Entry,
    pub topology: Topology,
    stages: BTreeMap<NodeId, (Host, Engine)>,
    pub network: VecDeque<(NodeId, NodeId, Message)>,
    pub delivered: Vec<(NodeId, NodeId, Message)>,
    pub loses: Box<Loses>,
    /// The nodes that send annexes.
    pub annexed: Vec<u64>,
    results: BTreeMap<RequestId, VecDeque<Result<Reply, Failure>>>,
    pub outdone: Vec<RequestId>,
    nonce: u128,
}

impl World {
    pub fn new(stages: &[(u64, Range<u16>)]) -> Self {
        Self::with(stages, &Settings::default())
    }

    pub fn with(stages: &[(u64, Range<u16>)], settings: &Settings) -> Self {
        let candidate =
            |(node, layers): &(u64, Range<u16>)| Candidate::new(Slot::new(NodeId(*node), 0), layers.clone(), 4096);
        let stage = |(node, layers): &(u64, Range<u16>)| {
            let mut host = Host::new(Slot::new(NodeId(*node), 0), settings.clone());
            host.serve(Some(Serving::new(0, layers.clone(), LAYERS, 1)));
            let engine =
                Engine { layers: layers.len(), class: format!("node {node}"), caches: true, ..Engine::default() };
            (NodeId(*node), (host, engine))
        };
        let mut world = Self {
            now: Instant::now(),
            entry: Entry::new(ENTRY, settings.clone()),
            topology: Topology::new(0, LAYERS, stages.iter().map(candidate).collect()),
            stages: stages.iter().map(stage).collect(),
            network: VecDeque::new(),
            delivered: Vec::new(),
            loses: Box::new(|_, _, _| false),
            annexed: Vec::new(),
            results: BTreeMap::new(),
            outdone: Vec::new(),
            nonce: 0,
        };
        world.change(|_| ());
        world
    }

    pub fn change(&mut self, change: impl FnOnce(&mut Topology)) {
        change(&mut self.topology);
        let topology = self.topology.clone();
        self.at_entry(|entry, now| entry.update(topology, now));
        self.settle();
    }

    pub fn engine(&mut self, node: u64) -> &mut Engine {
        &mut self.stages.get_mut(&NodeId(node)).unwrap().1
    }

    /// Kills a node. Its peers notice when they next send to it.
    pub fn kill(&mut self, node: u64) {
        self.stages.remove(&NodeId(node));
    }

    /// Starts a killed node again, with an empty cache.
    pub fn restart(&mut self, node: u64) {
        let stage = self.topology.stages.iter().find(|stage| stage.hop.slot.node.0 == node).unwrap();
        self.stages.append(&mut Self::new(&[(node, stage.hop.layers.clone())]).stages);
    }

    pub fn sessions(&self) -> usize {
        self.stages.values().map(|(host, engine)| host.sessions().max(engine.sessions.len())).sum()
    }

    /// The positions that each node has computed since the last call.
    pub fn take_computed(&mut self) -> Vec<(u64, usize)> {
        let computed = self.stages.iter_mut().map(|(node, (_, engine))| (node.0, mem::take(&mut engine.computed)));
        computed.filter(|(_, positions)| *positions > 0).collect()
    }

    pub fn open(&mut self) -> RequestId {
        self.nonce += 1;
        self.entry.open(self.nonce, 0, 4096, self.now)
    }

    pub fn close(&mut self, id: RequestId) {
        self.at_entry(|entry, now| entry.close(id, now));
        self.settle();
    }

    pub fn begin(&mut self, id: RequestId, advance: Advance<'_>) {
        self.at_entry(|entry, now| entry.advance(id, advance, now));
        self.settle();
    }

    pub fn wait(&mut self, id: RequestId) -> Result<Reply, Failure> {
        for _ in 0..3000 {
            if let Some(result) = self.results.entry(id).or_default().pop_front() {
                return result;
            }
            self.pass(TICK);
        }
        panic!("the request hangs");
    }

    pub fn advance(&mut self, id: RequestId, position: usize, tokens: &[u32]) -> Result<Reply, Failure> {
        self.begin(id, Advance::new(position, tokens, Vec::new()));
        let result = self.wait(id);
        assert!(self.results[&id].is_empty(), "an advance has one result");
        result
    }

    pub fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.at_entry(Entry::tick);
            self.stages.keys().copied().collect::<Vec<_>>().into_iter().for_each(|node| self.host(node.0, Host::tick));
            self.settle();
        }
    }

    pub fn at_entry(&mut self, step: impl FnOnce(&mut Entry, Instant) -> Vec<EntryEffect>) {
        for effect in step(&mut self.entry, self.now) {
            match effect {
                EntryEffect::Send { to, message } => self.network.push_back((ENTRY, to, message)),
                EntryEffect::Finished { request, result } => self.results.entry(request).or_default().push_back(result),
                EntryEffect::Outdone { request } => self.outdone.push(request),
                EntryEffect::Interrupted { .. } => {}
            }
        }
    }

    pub fn host(&mut self, node: u64, step: impl FnOnce(&mut Host, Instant) -> Vec<HostEffect>) {
        let Some((host, engine)) = self.stages.get_mut(&NodeId(node)) else { return };
        for effect in step(host, self.now) {
            match effect {
                HostEffect::Send { to, message } => self.network.push_back((NodeId(node), to, message)),
                HostEffect::Start { session, job } => {
                    assert!(engine.jobs.iter().all(|(other, _)| *other != session), "one job at a time");
                    engine.jobs.push_back((session, job));
                }
                HostEffect::Cancel { .. } => engine.is_cancelled = true,
                HostEffect::Confirm { rows, .. } => engine.confirmed = Some(rows),
                HostEffect::Release { session } => {
                    engine.sessions.remove(&session);
                    engine.jobs.retain(|(other, _)| *other != session);
                }
            }
        }
    }

    /// Delivers and computes until nothing is left to do.
    pub fn settle(&mut self) {
        loop {
            while let Some((from, to, message)) = self.network.pop_front() {
                self.deliver(from, to, &message);
            }
            let mut working = self.stages.iter_mut().filter(|(_, (_, engine))| !engine.is_stalled);
            let finished = working.find_map(|(node, (_, engine))| {
                let (key, job) = engine.jobs.pop_front()?;
                Some((node.0, key, engine.run(key, job)))
            });
            let Some((node, key, result)) = finished else { return };
            self.host(node, |host, _| host.finished(key, result));
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, sent: &Message) {
        if (self.loses)(from, to, sent) {
            return;
        }
        let mut bytes = Vec::new();
        sent.encode(&mut bytes);
        let mut message = Message::decode(&mut bytes.as_slice()).unwrap();
        if self.annexed.contains(&from.0) {
            let mut header = Vec::new();
            write_annex(sent, &mut header);
            read_annex(&mut message, &mut header.as_slice()).unwrap();
        }
        self.delivered.push((from, to, message.clone()));
        if message.is_for_entry() {
            self.at_entry(|entry, now| entry.receive(from, message, now));
        } else if self.stages.contains_key(&to) {
            self.host(to.0, |host, now| host.receive(from, message, now));
        } else if from == ENTRY {
            self.at_entry(|entry, now| entry.link_broken(to, now));
        } else {
            self.host(from.0, |host, _| host.link_broken(to));
        }
    }
}
