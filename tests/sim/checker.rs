//! What must hold after every step, in one place.
//!
//! | invariant | |
//! |---|---|
//! | applied prefixes agree | of one mesh, equal index means equal digest of all entries and outcomes |
//! | one leader a term | |
//! | an epoch only grows | in every process |
//! | a replica is on a member | |
//! | ready by its own word | a replica is ready only if its node said so of itself |
//! | one peer per node id | for good, in all meshes that go on from one another |
//! | tokens are the undisturbed ones | of every answer that does not end with an error |
//! | acknowledged is kept | what was acknowledged is in the state of every node in the end |
//!
//! Where a disk was put back and nobody who could know was there, the mesh may go two ways ([`Checker::may_fork`]). Then one rule takes
//! the place of the first, second, sixth and last:
//!
//! | nothing is replaced | what a process has applied is a part of all that it applies later |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_store::simulation::Process;
use coel_store::{Applied, Epoch, ExpertId, MeshId, NodeId, Peer, Precision, State, TokenHash};

/// What happens to a mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    ShutDown,
    Killed,
    PowerCut,
    Paused,
    Suspended,
    Parted,
    PartedOneWay,
    MessagesLost,
    DiskFull,
    DiskPutBack,
    /// Where nobody may be left who could know.
    DiskPutBackUnseen,
    FolderCopied,
    ClockJumped,
    ClocksDiffer,
    DeadNewcomer,
    VoterLost,
    Slandered,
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
        Self::Parted,
        Self::PartedOneWay,
        Self::MessagesLost,
        Self::DiskFull,
        Self::DiskPutBack,
        Self::DiskPutBackUnseen,
        Self::FolderCopied,
        Self::ClockJumped,
        Self::ClocksDiffer,
        Self::DeadNewcomer,
        Self::VoterLost,
        Self::Slandered,
        Self::Left,
        Self::Forgotten,
        Self::InvitedAgain,
        Self::Recovered,
    ];
}

/// What was seen so far; cloning the handle is cheap.
#[derive(Clone, Default)]
pub struct Checker(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    violations: Vec<String>,
    digests: BTreeMap<(MeshId, u64), [u8; 16]>,
    leaders: BTreeMap<(MeshId, u64), NodeId>,
    epochs: BTreeMap<(MeshId, Process), Epoch>,
    words: BTreeSet<(NodeId, ExpertId, Precision)>,
    peers: BTreeMap<MeshId, BTreeMap<NodeId, Peer>>,
    acknowledged: BTreeMap<MeshId, BTreeSet<TokenHash>>,
    /// The last state of each mesh.
    latest: BTreeMap<MeshId, Arc<State>>,
    disks_lie: bool,
    may_fork: BTreeSet<MeshId>,
    /// What each process has applied last.
    last: BTreeMap<(MeshId, Process), Applied>,
    /// What was applied before it, as far as it was seen since the mesh may go two ways.
    before: BTreeMap<Applied, BTreeMap<u64, Applied>>,
    answers: u64,
    happened: BTreeMap<Disturbance, u64>,
    /// So much happened.
    steps: u64,
    /// A hash of it.
    trace: [u8; 32],
}

impl Checker {
    fn with<T>(&self, look: impl FnOnce(&mut Seen) -> T) -> T {
        look(&mut self.0.lock().unwrap())
    }

    /// The first thing that went wrong.
    pub fn violation(&self) -> Option<String> {
        self.with(|seen| seen.violations.first().cloned())
    }

    /// Whether anything that went wrong contains these words.
    pub fn has_found(&self, words: &str) -> bool {
        self.with(|seen| seen.violations.iter().any(|violation| violation.contains(words)))
    }

    /// A hash of all that was seen, and when: equal for equal histories.
    pub fn trace(&self) -> [u8; 32] {
        self.with(|seen| seen.trace)
    }

    pub fn steps(&self) -> u64 {
        self.with(|seen| seen.steps)
    }

    pub fn violated(&self, what: String) {
        self.with(|seen| seen.violations.push(what));
    }

    /// A node has applied this state.
    pub fn applied(&self, at: Duration, process: Process, peer: &Peer, state: &Arc<State>) {
        let found = self.with(|seen| {
            seen.note(format!("{at:?} {peer} {:?}", state.applied));
            seen.check(process, state)
        });
        if let Err(what) = found {
            self.violated(what);
        }
    }

    /// A node says that it leads.
    pub fn leads(&self, at: Duration, mesh: MeshId, term: u64, node: NodeId) {
        self.with(|seen| seen.note(format!("{at:?} {node} leads {term}")));
        let first = self.with(|seen| *seen.leaders.entry((mesh, term)).or_insert(node));
        if first != node && !self.forks(mesh) {
            self.violated(format!("nodes {first} and {node} both led term {term}"));
        }
    }

    /// An answer came to its end, without an error.
    pub fn answered(&self) {
        self.with(|seen| seen.answers += 1);
    }

    pub fn answers(&self) -> u64 {
        self.with(|seen| seen.answers)
    }

    /// The last state that any node of a mesh has applied.
    pub fn latest(&self, mesh: MeshId) -> Option<Arc<State>> {
        self.with(|seen| seen.latest.get(&mesh).cloned())
    }

    /// A disturbance has happened.
    pub fn happened(&self, what: Disturbance) {
        self.with(|seen| *seen.happened.entry(what).or_default() += 1);
    }

    /// How often each has.
    pub fn disturbances(&self) -> BTreeMap<Disturbance, u64> {
        self.with(|seen| seen.happened.clone())
    }

    /// From now on a disk may have gone back.
    pub fn disks_lie(&self) {
        self.with(|seen| seen.disks_lie = true);
    }

    /// From now on this mesh may go two ways, until a person has it go on from a survivor. But no node may be led from one to the other.
    pub fn may_fork(&self, mesh: MeshId) {
        self.disks_lie();
        self.with(|seen| seen.may_fork.insert(mesh));
    }

    /// Whether a mesh may go two ways.
    pub fn forks(&self, mesh: MeshId) -> bool {
        self.with(|seen| seen.may_fork.contains(&mesh))
    }

    /// A node takes its log for another than it was: wrongly, where every disk has kept its word.
    pub fn lost_standing(&self, what: &str) {
        if !self.with(|seen| seen.disks_lie) {
            self.violated(format!("{what}, and every disk has kept its word"));
        }
    }

    /// A node says of itself that it holds an expert.
    pub fn said(&self, node: NodeId, expert: ExpertId, precision: Precision) {
        self.with(|seen| seen.words.insert((node, expert, precision)));
    }

    /// A mesh has acknowledged a command.
    pub fn acknowledged(&self, mesh: MeshId, token: TokenHash) {
        self.with(|seen| seen.acknowledged.entry(mesh).or_default().insert(token));
    }

    /// How many were.
    pub fn acknowledgements(&self) -> usize {
        self.with(|seen| seen.acknowledged.values().map(BTreeSet::len).sum())
    }

    /// The end: this state must have everything that its mesh has acknowledged. What a former mesh had, and the survivor from which a
    /// person had it go on did not, is given up knowingly; so are its invites.
    pub fn is_whole(&self, state: &State) {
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

    /// A process that had applied `last` has applied this now.
    fn check_way(&mut self, last: Option<Applied>, applied: Applied) -> Result<(), String> {
        let mut before = last.and_then(|last| self.before.get(&last)).cloned().unwrap_or_default();
        before.extend(last.map(|last| (last.index, last)));
        let known = self.before.entry(applied).or_default();
        for (index, earlier) in before {
            if *known.entry(index).or_insert(earlier) != earlier || index > applied.index {
                return Err(format!("what a node had applied up to entry {index} was replaced by something else"));
            }
        }
        Ok(())
    }

    fn check(&mut self, process: Process, state: &Arc<State>) -> Result<(), String> {
        let applied = state.applied;
        let latest = self.latest.entry(state.mesh).or_default();
        if latest.applied.index <= applied.index {
            latest.clone_from(state);
        }
        let last = self.last.insert((state.mesh, process), applied);
        let known = *self.digests.entry((state.mesh, applied.index)).or_insert(applied.digest);
        let may_fork = self.may_fork.contains(&state.mesh);
        if may_fork {
            self.check_way(last, applied)?;
        } else if known != applied.digest {
            return Err(format!("two histories of mesh {} up to entry {}", state.mesh, applied.index));
        }
        if !self.peers.contains_key(&state.mesh) {
            // A mesh that goes on from another one goes on with its ids, as far as the survivor knew them.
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
        let epoch = self.epochs.entry((state.mesh, process)).or_default();
        if state.epoch() < *epoch {
            return Err(format!("the epoch went back from {epoch} to {}", state.epoch()));
        }
        *epoch = state.epoch();
        let Some(placement) = &state.placement else { return Ok(()) };
        for (expert, hosts) in &placement.replicas {
            for (node, replica) in hosts {
                if !state.members.contains_key(node) {
                    return Err(format!("a replica of {expert} is on node {node}, which is no member"));
                }
                if let Some(ready) = replica.ready
                    && !self.words.contains(&(*node, *expert, ready))
                {
                    return Err(format!("node {node} has never said that it holds {expert} at {ready}"));
                }
            }
        }
        Ok(())
    }
}

/// Prints what happens, where `COEL_TRACE` is set.
pub fn trace(what: &str) {
    if std::env::var_os("COEL_TRACE").is_some() {
        println!("{what}");
    }
}
