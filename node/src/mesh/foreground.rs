//! Tracks *foreground* work: work that a request or command from this machine is waiting for. Such work does not yield
//! the CPU to other programs.
//!
//! A node raises a [`Beacon`], a machine-wide flag, for each [`Need`] of a local client. The other members on the same
//! machine read those flags, so the protocols need no priority field. See `docs/design/guest.md`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use coel_model::system::guest::Foreground;
use coel_os::beacon::Beacon;
use coel_os::sync::lock;
use coel_store::{BlobId, MeshState, ModelId, Peer};
use tokio::sync::watch;

/// How long a reading of the other members' beacons is reused.
const READING_TTL: Duration = Duration::from_millis(50);

/// The work that a request or command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// A model's load and computation.
    Model(ModelId),
    /// The stages of a training run.
    Training,
}

/// Keeps a [`Need`] in the foreground for as long as this guard lives.
#[derive(Debug)]
pub(crate) struct Waiter {
    _beacon: Option<Beacon>,
}

/// One node's waiters, and its view of the other nodes of its machine. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct Waiters(Option<Arc<Shared>>);

struct Shared {
    own: Peer,
    mesh: watch::Receiver<Arc<MeshState>>,
    /// Tells the other members that this node is on their machine.
    _presence: Option<Beacon>,
    needs: Mutex<BTreeMap<Need, Tracked>>,
    /// Cloned by each command that waits for a load, so its reference count is the number of such commands plus one.
    commands: Arc<()>,
}

#[derive(Default)]
struct Tracked {
    /// Alive while a client of this node waits.
    own: Weak<Waiter>,
    /// When the other members' beacons were last read, and whether any was raised.
    reading: Option<(Instant, bool)>,
}

impl Waiters {
    /// The waiters of the node `own`. In contrast, [`Waiters::default`] treats nothing as foreground work.
    pub fn new(own: Peer, mesh: watch::Receiver<Arc<MeshState>>) -> Self {
        let _presence = Beacon::raise(&beacon_name(&own, None)).ok();
        Self(Some(Arc::new(Shared { own, mesh, _presence, needs: Mutex::default(), commands: Arc::default() })))
    }

    /// Keeps `need` in the foreground until the result is dropped. All waiters for one need share a beacon.
    pub fn wait_for(&self, need: Need) -> Option<Arc<Waiter>> {
        let shared = self.0.as_ref()?;
        let mut needs = shared.needs();
        let own = &mut needs.entry(need).or_default().own;
        let raise = || Arc::new(Waiter { _beacon: Beacon::raise(&beacon_name(&shared.own, Some(need))).ok() });
        let waiter = own.upgrade().unwrap_or_else(raise);
        *own = Arc::downgrade(&waiter);
        Some(waiter)
    }

    /// Like [`wait_for`](Self::wait_for), for a command that waits until the model serves.
    pub fn wait_for_load(&self, model: ModelId) -> impl Send + use<> {
        (self.wait_for(Need::Model(model)), self.0.as_ref().map(|shared| shared.commands.clone()))
    }

    /// Whether a command is waiting for a load on this node.
    pub fn has_command(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| Arc::strong_count(&shared.commands) > 1)
    }

    /// Active while anyone on this machine waits for `need`.
    pub fn foreground(&self, need: Need) -> Foreground {
        self.when(move |shared| shared.is_awaited(need))
    }

    /// Active while anyone on this machine waits for any model.
    pub fn any_model(&self) -> Foreground {
        self.when(Shared::is_any_model_awaited)
    }

    /// Like [`Self::any_model`], but only if this machine runs another member, which may need weights from this node.
    pub fn any_model_of_neighbor(&self) -> Foreground {
        self.when(|shared| shared.is_any_model_awaited() && shared.is_raised_by_other(None))
    }

    /// Whether the member `peer` runs on this machine.
    pub fn is_neighbor(peer: &Peer) -> bool {
        Beacon::is_raised(&beacon_name(peer, None))
    }

    /// A [`Foreground`] that is active while `condition` holds. It keeps a weak reference, because an engine may
    /// outlive its node and must not keep the node's beacon raised.
    fn when(&self, condition: impl Fn(&Shared) -> bool + Send + Sync + 'static) -> Foreground {
        let Some(shared) = self.0.as_ref().map(Arc::downgrade) else { return Foreground::default() };
        Foreground::new(move || shared.upgrade().is_some_and(|shared| condition(&shared)))
    }
}

impl Shared {
    fn needs(&self) -> MutexGuard<'_, BTreeMap<Need, Tracked>> {
        lock(&self.needs)
    }

    fn is_awaited(&self, need: Need) -> bool {
        let mut needs = self.needs();
        let tracked = needs.entry(need).or_default();
        if tracked.own.strong_count() > 0 {
            return true;
        }
        if let Some((read_at, is_raised)) = tracked.reading
            && read_at.elapsed() < READING_TTL
        {
            return is_raised;
        }
        let read_at = Instant::now();
        let is_raised = self.is_raised_by_other(Some(need));
        tracked.reading = Some((read_at, is_raised));
        is_raised
    }

    fn is_any_model_awaited(&self) -> bool {
        let mesh = self.mesh.borrow().clone();
        mesh.models.keys().any(|model| self.is_awaited(Need::Model(*model)))
    }

    /// Whether another member on this machine waits for `need`. For `None`, whether there is such a member at all.
    fn is_raised_by_other(&self, need: Option<Need>) -> bool {
        let mesh = self.mesh.borrow().clone();
        let mut others = mesh.members.values().filter(|member| member.peer != self.own);
        others.any(|member| Beacon::is_raised(&beacon_name(&member.peer, need)))
    }
}

/// The name of the beacon for `need`. For `None`, it is the presence beacon, which a node raises for as long as it
/// runs.
fn beacon_name(peer: &Peer, need: Option<Need>) -> String {
    let need = match need {
        None => "node".to_owned(),
        Some(Need::Model(model)) => model.to_string()[..16].to_owned(),
        Some(Need::Training) => "training".to_owned(),
    };
    format!("{}-{need}", &BlobId::of(&peer.0).to_string()[..32])
}

#[cfg(test)]
mod tests {
    use coel_store::{Member, NodeId};

    use super::*;

    /// The waiters of `count` nodes, of which only the first `members` belong to the mesh.
    fn nodes(test: &str, count: u64, members: usize) -> Vec<Waiters> {
        let peers: Vec<_> = (0..count).map(|id| Peer(format!("{test}-{}-{id}", std::process::id()).into())).collect();
        let mut state = MeshState::default();
        for (id, peer) in (0..).zip(&peers[..members]) {
            state.members.insert(NodeId(id), Member { peer: peer.clone(), ..Member::default() });
        }
        let (_, mesh) = watch::channel(Arc::new(state));
        peers.into_iter().map(|peer| Waiters::new(peer, mesh.clone())).collect()
    }

    #[test]
    fn a_need_is_in_the_foreground_until_its_last_waiter_ends() {
        let node = &nodes("last", 1, 1)[0];
        let needs = [Need::Model(ModelId([1; 32])), Need::Model(ModelId([2; 32])), Need::Training];
        let active = || needs.map(|need| node.foreground(need).is_active());
        let (first, second) = (node.wait_for(needs[0]), node.wait_for_load(ModelId([1; 32])));
        assert_eq!((active(), node.has_command()), ([true, false, false], true));
        drop(second);
        assert_eq!((active(), node.has_command()), ([true, false, false], false));
        drop(first);
        assert_eq!(active(), [false; 3]);
    }

    #[test]
    fn members_on_one_machine_share_their_needs() {
        let (nodes, need) = (nodes("share", 3, 2), Need::Model(ModelId([1; 32])));
        let _waiters = [nodes[0].wait_for(need), nodes[2].wait_for(Need::Training)];
        assert!(nodes[1].foreground(need).is_active());
        assert!(!nodes[1].foreground(Need::Training).is_active(), "a node of another mesh");
    }

    #[test]
    fn default_waiters_treat_nothing_as_foreground() {
        let node = Waiters::default();
        let _waiter = node.wait_for(Need::Training);
        assert!(!node.foreground(Need::Training).is_active());
    }
}
