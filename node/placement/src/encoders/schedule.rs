//! Chooses the nodes for one request to an encoder, and hands its chunks out to them.
//!
//! Hosts take chunks as they finish earlier ones, so faster nodes get more. Each node decides by itself whether it has
//! the memory, and one that refuses or fails is replaced by the next.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use coel_store::NodeId;

use super::pace::Lane;

/// Chunks in flight on one host. The second hides the round trip.
const DEPTH: usize = 2;
/// A further node downloads the model only if every host then has this many chunks.
const CHUNKS_PER_DOWNLOAD: usize = 4;

/// A live member that computes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EncoderNode {
    pub node: NodeId,
    /// It is suspected to be down, is leaving, or other programs need its CPU or memory.
    pub is_impaired: bool,
    pub threads: usize,
    /// Whether the weights are on its disk.
    pub is_stored: bool,
    pub is_loaded: bool,
    /// The memory that it keeps set aside because it has run the encoder.
    pub aside_bytes: u64,
    /// The entry node's unfinished calls to it in the request's lane.
    pub calls: usize,
    /// 0 for the entry node itself.
    pub round_trip_us: u32,
}

/// A node that is asked to run the encoder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    pub node: NodeId,
    /// Whether it may take the memory from other encoders, a grown KV pool or resident experts.
    pub displaces: bool,
}

/// Cuts inputs of these `lengths` into consecutive chunks of up to `tokens`. A longer input is a chunk of its own.
pub fn chunks(lengths: &[usize], tokens: usize) -> Vec<Range<usize>> {
    let mut chunks = Vec::<Range<usize>>::new();
    let mut filled = 0;
    for (index, &length) in lengths.iter().enumerate() {
        filled += length;
        match chunks.last_mut() {
            Some(last) if filled <= tokens => last.end += 1,
            _ => {
                chunks.push(index..index + 1);
                filled = length;
            }
        }
    }
    chunks
}

/// The state of one request.
#[derive(Debug)]
pub struct Schedule {
    /// Not asked yet, the best first.
    candidates: VecDeque<EncoderNode>,
    /// The nodes without enough free memory, with their ranks. One of them displaces once no other node is left.
    full: BTreeMap<usize, NodeId>,
    /// The chunks in flight on each host, by its rank.
    hosts: BTreeMap<usize, (Attempt, Vec<usize>)>,
    /// The rank of the next node to be asked. Ranks count from 0, in the order of asking.
    next_rank: usize,
    unfinished: BTreeSet<usize>,
}

impl Schedule {
    pub fn new(lane: Lane, mut nodes: Vec<EncoderNode>, chunks: usize) -> Self {
        nodes.sort_by_key(|it| {
            // Encoding an image takes long enough to repay a download to a faster node. Among equal nodes, keep the
            // one whose KV pools have already made room.
            let for_image = Reverse((lane == Lane::Image).then_some((it.threads, it.aside_bytes)));
            (it.is_impaired, for_image, !it.is_stored, it.calls, !it.is_loaded, it.round_trip_us, it.node)
        });
        Self {
            candidates: nodes.into(),
            full: BTreeMap::new(),
            hosts: BTreeMap::new(),
            next_rank: 0,
            unfinished: (0..chunks).collect(),
        }
    }

    /// The next call to start, with its chunk. If there is none and no call is in flight, the request has either
    /// [finished](Self::is_finished) or failed.
    pub fn next_call(&mut self) -> Option<(Attempt, usize)> {
        self.recruit();
        let copies = |chunk: &usize| self.hosts.values().filter(|(_, chunks)| chunks.contains(chunk)).count();
        let fresh = self.unfinished.iter().copied().find(|chunk| copies(chunk) == 0);
        // At the end, idle hosts repeat the others' chunks, so that a slow or sleeping host delays nothing.
        let chunk = fresh.or_else(|| self.unfinished.iter().rev().copied().min_by_key(copies))?;
        let (attempt, chunks) = self.hosts.values_mut().min_by_key(|(_, chunks)| chunks.len())?;
        let depth = if fresh.is_some() { DEPTH } else { 1 };
        if chunks.len() >= depth {
            return None;
        }
        chunks.push(chunk);
        Some((*attempt, chunk))
    }

    /// Makes a host of every candidate that is worth asking. If that leaves none, the best full node may displace.
    fn recruit(&mut self) {
        while let Some(index) = self.candidates.iter().position(|it| self.is_worth_asking(it)) {
            let node = self.candidates.remove(index).expect("it was just found").node;
            self.hosts.insert(self.next_rank, (Attempt { node, displaces: false }, Vec::new()));
            self.next_rank += 1;
        }
        if self.hosts.is_empty()
            && let Some((rank, node)) = self.full.pop_first()
        {
            self.hosts.insert(rank, (Attempt { node, displaces: true }, Vec::new()));
        }
    }

    fn is_worth_asking(&self, node: &EncoderNode) -> bool {
        let chunks_per_host = if node.is_stored && !node.is_impaired { 1 } else { CHUNKS_PER_DOWNLOAD };
        self.hosts.is_empty() || self.unfinished.len() >= chunks_per_host * (self.hosts.len() + 1)
    }

    /// Records a chunk's result. The caller cancels its other calls.
    pub fn done(&mut self, chunk: usize) {
        self.unfinished.remove(&chunk);
        self.hosts.values_mut().for_each(|(_, chunks)| chunks.retain(|other| *other != chunk));
    }

    /// Gives the chunks of a host that has failed, or that `lacks_memory`, to the others.
    pub fn failed(&mut self, attempt: Attempt, lacks_memory: bool) {
        for (rank, _) in self.hosts.extract_if(.., |_, (host, _)| *host == attempt) {
            if lacks_memory && !attempt.displaces {
                self.full.insert(rank, attempt.node);
            }
        }
    }

    pub fn is_finished(&self) -> bool {
        self.unfinished.is_empty()
    }
}
