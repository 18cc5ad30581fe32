//! Checks the log's invariants after every step of a history.
//!
//! | Invariant | Meaning |
//! |---|---|
//! | State machine safety | Within a mesh, an equal index means an equal digest of all entries and outcomes |
//! | Election safety | At most one leader per term |
//! | Monotonic epochs | No process sees the epoch decrease |
//! | Valid replicas | Every replica is on a member |
//! | Authentic readiness | A replica is ready only if its own node reported that |
//! | Unique node ids | An id belongs to one peer forever, including in recovered meshes |
//! | Correct output | Every request that does not fail returns the reference tokens |
//! | Durability | Every acknowledged command is in every node's final state |
//!
//! If a disk is restored while no member could detect it, the log may fork ([`Checker::may_fork`]). One weaker
//! invariant then replaces state machine safety, election safety, unique ids and durability: the entries that a process
//! has applied are a prefix of those that it applies later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use coel_store::simulation::Process;
use coel_store::{Applied, Epoch, ExpertId, MeshId, MeshState, NodeId, Peer, Precision, TokenHash};

/// An injected fault or an operator's action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    ShutDown,
    Killed,
    PowerCut,
    Paused,
    Suspended,
    Partitioned,
    PartitionedOneWay,
    MessagesLost,
    DiskFull,
    DiskRestored,
    /// A restore from backup that may go unnoticed by every member.
    DiskRestoredUndetected,
    FolderCopied,
    ClockJumped,
    ClocksDiffer,
    DeadNewcomer,
    VoterLost,
    ReadyForged,
    Left,
    Forgotten,
    InvitedAgain,
    Recovered,
}

impl Disturbance {
    pub const ALL: [Self; 21] = [
        Self::ShutDown,
        Self::Killed,
        Self::PowerCut,
        Self::Paused,
        Self::Suspended,
        Self::Partitioned,
        Self::PartitionedOneWay,
        Self::MessagesLost,
        Self::DiskFull,
        Self::DiskRestored,
        Self::DiskRestoredUndetected,
        Self::FolderCopied,
        Self::ClockJumped,
        Self::ClocksDiffer,
        Self::DeadNewcomer,
        Self::VoterLost,
        Self::ReadyForged,
        Self::Left,
        Self::Forgotten,
        Self::InvitedAgain,
        Self::Recovered,
    ];
}

/// The observations of one history. Cloning the handle is cheap.
#[derive(Clone, Default)]
pub struct Checker(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    violations: Vec<String>,
    digests: BTreeMap<(MeshId, u64), [u8; 16]>,
    leaders: BTreeMap<(MeshId, u64), NodeId>,
    epochs: BTreeMap<(MeshId, Process), Epoch>,
    ready_reports: BTreeSet<(NodeId, ExpertId, Precision)>,
    peers: BTreeMap<MeshId, BTreeMap<NodeId, Peer>>,
    acknowledged: BTreeMap<MeshId, BTreeSet<TokenHash>>,
    /// The last state of each mesh.
    latest: BTreeMap<MeshId, Arc<MeshState>>,
    may_roll_back: bool,
    may_fork: BTreeSet<MeshId>,
    /// The entry that each process applied last.
    last: BTreeMap<(MeshId, Process), Applied>,
    /// The known predecessors of each applied entry, recorded once the mesh may fork.
    before: BTreeMap<Applied, BTreeMap<u64, Applied>>,
    answers: u64,
    happened: BTreeMap<Disturbance, u64>,
    /// The number of events observed.
    steps: u64,
    /// A running hash of those events.
    trace: [u8; 32],
}

impl Checker {
    fn with<T>(&self, look: impl FnOnce(&mut Seen) -> T) -> T {
        look(&mut self.0.lock().unwrap())
    }

    /// The first violation.
    pub fn violation(&self) -> Option<String> {
        self.with(|seen| seen.violations.first().cloned())
    }

    /// Whether any violation's message contains `words`.
    pub fn has_found(&self, words: &str) -> bool {
        self.with(|seen| seen.violations.iter().any(|violation| violation.contains(words)))
    }

    /// A hash of all events and their times, which is equal for equal histories.
    pub fn trace(&self) -> [u8; 32] {
        self.with(|seen| seen.trace)
    }

    pub fn steps(&self) -> u64 {
        self.with(|seen| seen.steps)
    }

    pub fn violated(&self, what: String) {
        self.with(|seen| seen.violations.push(what));
    }

    /// Checks a state that a node has applied.
    pub fn applied(&self, at: Duration, process: Process, peer: &Peer, state: &Arc<MeshState>) {
        let found = self.with(|seen| {
            seen.note(format!("{at:?} {peer} {:?}", state.applied));
            seen.check(process, state)
        });
        if let Err(what) = found {
            self.violated(what);
        }
    }

    /// Records that a node considers itself the leader of `term`.
    pub fn leads(&self, at: Duration, mesh: MeshId, term: u64, node: NodeId) {
        self.with(|seen| seen.note(format!("{at:?} {node} leads {term}")));
        let first = self.with(|seen| *seen.leaders.entry((mesh, term)).or_insert(node));
        if first != node && !self.forks(mesh) {
            self.violated(format!("nodes {first} and {node} both led term {term}"));
        }
    }

    /// Counts a request that completed without an error.
    pub fn answered(&self) {
        self.with(|seen| seen.answers += 1);
    }

    pub fn answers(&self) -> u64 {
        self.with(|seen| seen.answers)
    }

    /// The last state that any node of a mesh has applied.
    pub fn latest(&self, mesh: MeshId) -> Option<Arc<MeshState>> {
        self.with(|seen| seen.latest.get(&mesh).cloned())
    }

    /// Counts a disturbance.
    pub fn happened(&self, what: Disturbance) {
        self.with(|seen| *seen.happened.entry(what).or_default() += 1);
    }

    /// The count of each disturbance.
    pub fn disturbances(&self) -> BTreeMap<Disturbance, u64> {
        self.with(|seen| seen.happened.clone())
    }

    /// Records that a disk may have been rolled back from now on.
    pub fn allow_rollbacks(&self) {
        self.with(|seen| seen.may_roll_back = true);
    }

    /// Allows this mesh to fork, until an operator recovers it from a survivor. No node may switch between the
    /// branches.
    pub fn may_fork(&self, mesh: MeshId) {
        self.allow_rollbacks();
        self.with(|seen| seen.may_fork.insert(mesh));
    }

    /// Whether a mesh is allowed to fork.
    pub fn forks(&self, mesh: MeshId) -> bool {
        self.with(|seen| seen.may_fork.contains(&mesh))
    }

    /// Records that a node found its log rolled back or diverged. That is a violation unless a disk may have been
    /// rolled back.
    pub fn rollback_detected(&self, what: &str) {
        if !self.with(|seen| seen.may_roll_back) {
            self.violated(format!("{what}, although no disk was rolled back"));
        }
    }

    /// Records that a node itself reports holding an expert.
    pub fn reported_ready(&self, node: NodeId, expert: ExpertId, precision: Precision) {
        self.with(|seen| seen.ready_reports.insert((node, expert, precision)));
    }

    /// Records an acknowledged command.
    pub fn acknowledged(&self, mesh: MeshId, token: TokenHash) {
        self.with(|seen| seen.acknowledged.entry(mesh).or_default().insert(token));
    }

    /// The number of acknowledged commands.
    pub fn acknowledgements(&self) -> usize {
        self.with(|seen| seen.acknowledged.values().map(BTreeSet::len).sum())
    }

    /// The final durability check: `state` must have every command that its mesh acknowledged. Commands from before a
    /// recovery are exempt, because recovery deliberately discards the invites and any entries that the survivor
    /// lacked.
    pub fn check_durability(&self, state: &MeshState) {
        if self.forks(state.mesh) {
            return;
        }
        let is_lost = |token: &&TokenHash| !state.invites.contains_key(token);
        let lost =
            self.with(|seen| seen.acknowledged.get(&state.mesh).map_or(0, |all| all.iter().filter(is_lost).count()));
        if lost > 0 {
            self.violated(format!("{lost} acknowledged commands are lost"));
        }
    }
}

impl Seen {
    fn note(&mut self, what: String) {
        self.steps += 1;
        trace(&what);
        self.trace = *blake3::Hasher::new().update(&self.trace).update(what.as_bytes()).finalize().as_bytes();
    }

    /// Checks that `applied` extends the history of a process that had applied `last`.
    fn check_prefix(&mut self, last: Option<Applied>, applied: Applied) -> Result<(), String> {
        let mut before = last.and_then(|last| self.before.get(&last)).cloned().unwrap_or_default();
        before.extend(last.map(|last| (last.index, last)));
        let known = self.before.entry(applied).or_default();
        for (index, earlier) in before {
            if *known.entry(index).or_insert(earlier) != earlier || index > applied.index {
                return Err(format!("the entries that a node had applied up to {index} were overwritten"));
            }
        }
        Ok(())
    }

    fn check(&mut self, process: Process, state: &Arc<MeshState>) -> Result<(), String> {
        let applied = state.applied;
        let latest = self.latest.entry(state.mesh).or_default();
        if latest.applied.index <= applied.index {
            latest.clone_from(state);
        }
        let last = self.last.insert((state.mesh, process), applied);
        let known = *self.digests.entry((state.mesh, applied.index)).or_insert(applied.digest);
        let may_fork = self.may_fork.contains(&state.mesh);
        if may_fork {
            self.check_prefix(last, applied)?;
        } else if known != applied.digest {
            return Err(format!("two histories of mesh {} up to entry {}", state.mesh, applied.index));
        }
        if !self.peers.contains_key(&state.mesh) {
            // A recovered mesh inherits the node ids that its survivor knew.
            let former =
                state.former.last().and_then(|former| self.peers.get(&former.mesh)).cloned().unwrap_or_default();
            let known = former.into_iter().filter(|(node, _)| node.0 < state.next_node_id).collect();
            self.peers.insert(state.mesh, known);
        }
        let peers = self.peers.entry(state.mesh).or_default();
        for (&node, member) in &state.members {
            let first = peers.entry(node).or_insert_with(|| member.peer.clone());
            if *first != member.peer && !may_fork {
                return Err(format!("node id {node} is two peers"));
            }
        }
        let record = state.default_record();
        let epoch = self.epochs.entry((state.mesh, process)).or_default();
        if record.epoch() < *epoch {
            return Err(format!("the epoch went back from {epoch} to {}", record.epoch()));
        }
        *epoch = record.epoch();
        let Some(placement) = &record.placement else { return Ok(()) };
        for (expert, hosts) in &placement.replicas {
            for (node, replica) in hosts {
                if !state.members.contains_key(node) {
                    return Err(format!("a replica of {expert} is on node {node}, which is not a member"));
                }
                if let Some(ready) = replica.ready
                    && !self.ready_reports.contains(&(*node, *expert, ready))
                {
                    return Err(format!("node {node} never reported holding {expert} at {ready}"));
                }
            }
        }
        Ok(())
    }
}

/// Prints an event if `COEL_TRACE` is set.
pub fn trace(what: &str) {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| std::env::var_os("COEL_TRACE").is_some());
    if *IS_SET {
        println!("{what}");
    }
}
