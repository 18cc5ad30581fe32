//! A cache of CUDA graphs. A graph replays only a list that equals its own in every address and scalar, so it cannot
//! become stale.

use std::{
    collections::VecDeque,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ptr::null_mut,
};

use coel_kernels::tally::{Tallied, Tally};
use cudarc::driver::{
    result::DriverError,
    sys::{self, CUgraphExec, CUstream, CUstreamCaptureMode},
};

use super::list::List;

/// The most launches and uploads in all graphs together.
const GRAPH_NODES_MAX: usize = 8192;
/// An estimate of the host memory that the driver keeps for each of them.
const NODE_BYTES: usize = 4 << 10;
/// How many lists without a graph are remembered.
const SIGHTINGS_MAX: usize = 256;

struct Graph(CUgraphExec);

impl Graph {
    fn capture(list: &List, stream: CUstream, overlaps: bool) -> Result<Self, DriverError> {
        let mut captured = null_mut();
        let mut executable = null_mut();
        // SAFETY: the capture is ended on every path, and the captured graph is destroyed only after its last use.
        unsafe {
            sys::cuStreamBeginCapture_v2(stream, CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_THREAD_LOCAL).result()?;
            let listed = list.run(stream, overlaps);
            sys::cuStreamEndCapture(stream, &mut captured).result()?;
            let instantiated =
                listed.and_then(|()| sys::cuGraphInstantiateWithFlags(&mut executable, captured, 0).result());
            sys::cuGraphDestroy(captured);
            instantiated.map(|()| Self(executable))
        }
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        // SAFETY: the driver defers this until the graph's queued launches have ended.
        unsafe { sys::cuGraphExecDestroy(self.0) };
    }
}

#[derive(Default)]
pub(super) struct Graphs {
    /// The most recently used graph comes last.
    graphs: Vec<(List, Graph)>,
    /// The hashes of recent lists that ran without a graph.
    sightings: VecDeque<u64>,
    memory: Tally,
    /// Set once the driver has refused to make a graph.
    is_refused: bool,
}

impl Graphs {
    /// Queues `list` on `stream`: as a graph from its second sighting on, and until then command by command.
    pub(super) fn run(&mut self, list: &List, stream: CUstream, overlaps: bool) -> Result<(), DriverError> {
        if let Some(index) = self.graphs.iter().position(|(known, _)| known == list) {
            self.graphs[index..].rotate_left(1);
        } else if self.is_refused || !self.recurs(list) || !self.add(list, stream, overlaps) {
            return list.run(stream, overlaps);
        }
        let (_, graph) = self.graphs.last().expect("the list has a graph");
        // SAFETY: the graph does what the list does.
        unsafe { sys::cuGraphLaunch(graph.0, stream) }.result()
    }

    pub(super) fn clear(&mut self) {
        self.graphs.clear();
        self.sightings.clear();
        self.memory = Tally::default();
    }

    /// Records a sighting of `list`, and returns whether it is the second.
    fn recurs(&mut self, list: &List) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(list);
        if let Some(index) = self.sightings.iter().position(|seen| *seen == hash) {
            self.sightings.remove(index);
            return true;
        }
        self.sightings.truncate(SIGHTINGS_MAX - 1);
        self.sightings.push_front(hash);
        false
    }

    /// Makes the graph of `list`, in place of the least recently used ones if necessary. Returns whether that worked.
    fn add(&mut self, list: &List, stream: CUstream, overlaps: bool) -> bool {
        let mut nodes = list.len() + self.graphs.iter().map(|(known, _)| known.len()).sum::<usize>();
        while nodes > GRAPH_NODES_MAX {
            nodes -= self.graphs.remove(0).0.len();
        }
        match Graph::capture(list, stream, overlaps) {
            Ok(graph) => {
                self.graphs.push((list.clone(), graph));
                self.memory = Tally::new(Tallied::Scratch, nodes * NODE_BYTES);
            }
            Err(DriverError(code)) => {
                tracing::warn!("launching kernels one by one, because the NVIDIA driver makes no graph: {code:?}");
                self.is_refused = true;
            }
        }
        !self.is_refused
    }
}
