//! The public handle for opening, proposing to, watching and closing this node's log.
//!
//! Futures are boxed because an async function is compiled in the crate that awaits it, along with all the openraft
//! code that it reaches.

use super::calls::admission;
use super::calls::admission_cache::AdmissionCache;
use super::calls::probe::roll_call;
use super::calls::propose::{self, ProposeError};
use super::calls::serve;
use super::error::LogError;
use super::folder::recover::Survivor;
use super::folder::{self, close, mark, open_fresh, open_member};
use super::follow::{Sources, follow};
use super::lag::Timeline;
use super::local::LocalMember;
use super::raft::heartbeats::{Heartbeats, pace};
use super::raft::links::Links;
use super::raft::network::{RaftNetwork, Transport};
use super::raft::sled_log::{Identity, SledLog};
use super::raft::state_machine::StateMachine;
use super::raft::types::{Metrics, Operation, RaftNode};
use super::rollback::recall::{self, RollbackDetector};
use super::rollback::standing::{Progress, Standing};
use super::timing::Timing;
use super::voting::attendance::{self, Attendance};
use super::voting::elections::{self, Elections};
use super::voting::voters::Presence;
use super::voting::{changes, handover};
use crate::disk::{Disk, FullDisk, WhenFull};
use crate::ids::{MeshId, ModelId, NodeId, Peer};
use crate::runtime;
use crate::state::MemberInfo;
use crate::state::command::{Command, Outcome};
use crate::state::extensions::{Update, UpdateRefusal};
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::Raft;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Timeout for a new mesh's creator to become leader. It is alone, so only a stalled disk takes this long.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time to wait at shutdown for the database's last reader to drop its handle.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle on this node's log. Cloning it is cheap.
#[derive(Clone)]
pub struct Log(pub(super) Arc<LocalMember>);

impl Log {
    /// Whether the data folder `dir` belongs to a mesh.
    pub fn exists(dir: impl AsRef<Path>) -> bool {
        folder::exists(dir.as_ref())
    }

    /// Creates a mesh with a random id; this node is its first member and its leader.
    pub fn create(
        dir: impl AsRef<Path>,
        me: MemberInfo,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> BoxFuture<'static, Result<Self, LogError>> {
        Self::create_in(dir.as_ref().to_owned(), me, transport, timing).boxed()
    }

    async fn create_in(
        dir: PathBuf,
        me: MemberInfo,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> Result<Self, LogError> {
        let log = Self::create_on(open_fresh(&dir)?, me, transport, timing).await?;
        mark(&dir, log.0.identity)?;
        tracing::info!(mesh = %log.mesh_id(), "created a mesh");
        Ok(log)
    }

    /// Creates a mesh on the empty `disk`.
    pub(crate) async fn create_on(
        disk: Disk,
        me: MemberInfo,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> Result<Self, LogError> {
        let identity = Identity { node: NodeId(1), mesh: MeshId(runtime::rng().random()) };
        let store = SledLog::open(disk.clone()).await?;
        store.begin(identity, &BTreeMap::new()).await?;
        let log = Self::start(disk, store, identity, true, transport, timing).await?;
        let alone = BTreeMap::from([(identity.node, RaftNode { peer: me.peer.clone() })]);
        log.0.raft.initialize(alone).await.map_err(|error| LogError::Fatal(error.to_string()))?;
        let command = Command::CreateMesh { mesh: identity.mesh, member: me };
        match log.propose(command, CREATE_TIMEOUT).await {
            Ok(Outcome::Joined { .. }) => Ok(log),
            Ok(other) => Err(LogError::Fatal(format!("the new mesh answered {other:?}"))),
            Err(error) => Err(LogError::Fatal(error.to_string())),
        }
    }

    /// Opens the log of an existing member.
    pub fn open(
        dir: impl AsRef<Path>,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> BoxFuture<'static, Result<Self, LogError>> {
        Self::open_in(dir.as_ref().to_owned(), transport, timing).boxed()
    }

    async fn open_in(dir: PathBuf, transport: Arc<dyn Transport>, timing: Timing) -> Result<Self, LogError> {
        let (disk, log, identity) = open_member(&dir).await?;
        Self::start(disk, log, identity, false, transport, timing).await
    }

    /// The node id and mesh id stored in the data folder `dir`.
    ///
    /// # Errors
    /// [`LogError`] if the folder belongs to no mesh, or is in use, corrupt or unreadable.
    pub fn membership(dir: impl AsRef<Path>) -> BoxFuture<'static, Result<(NodeId, MeshId), LogError>> {
        let dir = dir.as_ref().to_owned();
        async move {
            let (disk, log, identity) = open_member(&dir).await?;
            drop(log);
            close(disk).await;
            Ok((identity.node, identity.mesh))
        }
        .boxed()
    }

    /// Whether the log in the data folder `dir` lists its own node as the only member.
    ///
    /// # Errors
    /// Those of [`Self::membership`].
    pub fn is_alone(dir: impl AsRef<Path>) -> BoxFuture<'static, Result<bool, LogError>> {
        let dir = dir.as_ref().to_owned();
        async move {
            let (disk, log, identity) = open_member(&dir).await?;
            let survivor = Survivor::of(&disk, &log, identity)?;
            drop(log);
            close(disk).await;
            Ok(survivor.is_some_and(|survivor| survivor.is_alone()))
        }
        .boxed()
    }

    /// Archives the log, even a corrupt one, so that `dir` belongs to no mesh. Returns the log's new path.
    ///
    /// # Errors
    /// [`LogError`]. The log is then unchanged, at either the old or the new path.
    pub fn set_aside(dir: impl AsRef<Path>) -> BoxFuture<'static, Result<PathBuf, LogError>> {
        let dir = dir.as_ref().to_owned();
        async move { folder::set_aside(&dir).await }.boxed()
    }

    /// Creates an empty log for a node that was just admitted as `node` of `mesh`. Replication starts once the leader
    /// adds the node.
    pub fn join(
        dir: impl AsRef<Path>,
        node: NodeId,
        mesh: MeshId,
        members: BTreeMap<NodeId, Peer>,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> BoxFuture<'static, Result<Self, LogError>> {
        Self::join_in(dir.as_ref().to_owned(), Identity { node, mesh }, members, transport, timing).boxed()
    }

    async fn join_in(
        dir: PathBuf,
        identity: Identity,
        members: BTreeMap<NodeId, Peer>,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> Result<Self, LogError> {
        let log = Self::join_on(open_fresh(&dir)?, identity, members, transport, timing).await?;
        mark(&dir, identity)?;
        tracing::info!(node = %identity.node, mesh = %identity.mesh, "joined a mesh");
        Ok(log)
    }

    /// Joins a mesh on the empty `disk`.
    pub(crate) async fn join_on(
        disk: Disk,
        identity: Identity,
        members: BTreeMap<NodeId, Peer>,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> Result<Self, LogError> {
        let log = SledLog::open(disk.clone()).await?;
        log.begin(identity, &members).await?;
        Self::start(disk, log, identity, false, transport, timing).await
    }

    /// Starts Raft and the background tasks. The log of a new mesh cannot have been rolled back, so it skips the
    /// rollback query.
    pub(crate) async fn start(
        disk: Disk,
        store: SledLog,
        identity: Identity,
        is_new_mesh: bool,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> Result<Self, LogError> {
        let config = timing.config()?;
        let history = Arc::default();
        let (machine, published) = StateMachine::open(disk.clone(), Arc::clone(&history), timing.digests_kept)?;
        let rollback = RollbackDetector::new(store.clone(), is_new_mesh, history)?;
        // On a full disk, block writes until space is freed, because openraft stops permanently if a write fails.
        disk.when_full(WhenFull::Wait);
        let full = disk.full();
        let links = Arc::new(Mutex::new(Links::new(timing)));
        let network = RaftNetwork {
            transport: Arc::clone(&transport),
            mesh: identity.mesh,
            links: Arc::clone(&links),
            check_period: timing.heartbeat(),
        };
        let heartbeats = Heartbeats {
            transport: Arc::clone(&transport),
            mesh: identity.mesh,
            timing,
            links: Arc::clone(&links),
            durable: store.durable(),
        };
        let raft = Raft::new(identity.node, config, network, store, machine)
            .await
            .map_err(|error| LogError::Fatal(error.to_string()))?;
        let voters = raft.with_raft_state(|state| {
            let committed = state.membership_state.committed();
            let effective = state.membership_state.effective();
            // In a joint configuration, the first voter set is the old one.
            let settled = committed.membership().get_joint_config().first().cloned().unwrap_or_default();
            (committed.voter_ids().chain(effective.voter_ids()).collect(), settled)
        });
        let (voters, settled_voters) = voters.await.map_err(|error| LogError::Fatal(error.to_string()))?;
        let followed = follow(Sources {
            metrics: raft.metrics(),
            full: full.clone(),
            standing: rollback.standing(),
            timing,
            links: Arc::clone(&links),
            voters,
            settled_voters,
            published: published.clone(),
        });
        let elections = Arc::new(Elections::new(timing));
        let local = Arc::new(LocalMember {
            raft,
            attendance: Attendance::load(&disk),
            changes: tokio::sync::Mutex::default(),
            disk: Mutex::new(Some(disk)),
            transport,
            links,
            timeline: Arc::default(),
            incoming_snapshot: Mutex::default(),
            identity,
            timing,
            state: published.applied(),
            published: published.subscribe(),
            leader: followed.leader,
            voters: followed.voters,
            settled_voters: followed.settled_voters,
            admitted_by: followed.admitted_by,
            fault: followed.fault,
            presence: Mutex::default(),
            departure: tokio::sync::Mutex::default(),
            admissions: AdmissionCache::default(),
            elections: Arc::clone(&elections),
            rollback,
            full,
        });
        runtime::spawn(pace(Arc::downgrade(&local)));
        runtime::spawn(heartbeats.run(local.raft.metrics()));
        runtime::spawn(note_applied(local.raft.metrics(), Arc::clone(&local.timeline)));
        runtime::spawn(recall::persist_records(Arc::downgrade(&local)));
        runtime::spawn(recall::persist_invalidation(Arc::downgrade(&local)));
        runtime::spawn(attendance::count(Arc::downgrade(&local)));
        if !is_new_mesh {
            runtime::spawn(recall::drive(Arc::downgrade(&local)));
        }
        runtime::spawn(elections::drive(Arc::downgrade(&local), elections));
        Ok(Self(local))
    }

    /// This node's id in the log.
    pub fn node_id(&self) -> NodeId {
        self.0.identity.node
    }

    /// The mesh that this node belongs to.
    pub fn mesh_id(&self) -> MeshId {
        self.0.identity.mesh
    }

    /// The state up to the last entry that this node has applied, which may lag behind the leader's. The current value
    /// is marked as unseen.
    pub fn state(&self) -> watch::Receiver<Arc<MeshState>> {
        self.0.published.watch()
    }

    /// Like [`Self::state`], but yields the local fork instead while one is set with [`Self::show_fork`].
    pub fn shown_state(&self) -> watch::Receiver<Arc<MeshState>> {
        self.0.published.watch_shown(None)
    }

    /// Like [`Self::shown_state`], but the reader is woken only by changes to `model`, the members or the mesh's
    /// settings.
    pub fn shown_state_for(&self, model: ModelId) -> watch::Receiver<Arc<MeshState>> {
        self.0.published.watch_shown(Some(model))
    }

    /// Makes [`Self::shown_state`] yield `fork`, a local copy of the state, or the replicated state again if `fork` is
    /// `None`. The log is not affected.
    pub fn show_fork(&self, fork: Option<MeshState>) {
        self.0.published.show_fork(fork);
    }

    /// The model for proposals that name none. It is `None` only while no chat model is registered.
    fn default_model(&self) -> Option<ModelId> {
        self.0.state.borrow().default
    }

    /// The leader, if one is known. This node counts itself as the leader only while a majority has responded to it
    /// within the election timeout.
    pub fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.0.leader.clone()
    }

    /// The current term.
    pub fn term(&self) -> u64 {
        self.0.raft.metrics().borrow().current_term
    }

    /// The result of rollback detection for this node's log.
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.0.rollback.standing()
    }

    /// The members whose logs have diverged from this node's, each with an index at which the digests differ.
    pub fn parted(&self) -> watch::Receiver<BTreeMap<NodeId, u64>> {
        self.0.rollback.diverged()
    }

    /// The log's fatal error, if any. The state is then frozen, and this node takes no part in consensus until it
    /// restarts.
    pub fn fault(&self) -> Option<String> {
        self.0.fault.borrow().clone()
    }

    /// The full disk that is blocking the log's writes, if any. The log resumes when space is freed.
    pub fn full_disk(&self) -> Option<FullDisk> {
        self.0.full_disk()
    }

    /// This node's progress, which other members record for rollback detection.
    pub fn progress(&self) -> Progress {
        self.0.rollback.progress(&self.0)
    }

    /// Records the progress that member `node` reports.
    pub fn heard(&self, node: NodeId, progress: Progress) {
        self.0.rollback.heard(&self.0, node, progress);
        // Measure lag only against the leader's progress: another member may be ahead on a diverged history.
        if *self.leader().borrow() == Some(node) {
            lock(&self.0.timeline).note(progress.applied.index, runtime::now());
        }
    }

    /// The replication lag of a member that has applied the entries up to `applied`. It is the time since this process
    /// first learned of a later entry, by applying it or [from the leader](Self::heard), or zero if it knows of none.
    pub fn lag(&self, applied: u64) -> Duration {
        lock(&self.0.timeline).lag(applied, runtime::now())
    }

    /// The leader, while its heartbeat is overdue. It may be busy or down.
    pub fn missed_leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.0.elections.missed()
    }

    /// Reports that the process of `node` has exited. If it is the leader, an election starts without waiting for the
    /// timeout.
    pub fn suspect(&self, node: NodeId) {
        let leader = self.0.raft.metrics().borrow().current_leader;
        if leader == Some(node) && node != self.node_id() {
            self.0.elections.leader_suspected(&self.0);
        }
    }

    /// Waits until this node, having left or been readmitted, is no longer a voter. Stopping earlier could cost the
    /// mesh its quorum.
    pub fn vote_passed_on(&self) -> BoxFuture<'_, ()> {
        recall::vote_passed_on(&self.0).boxed()
    }

    /// The voters. During an uncommitted membership change, this includes both the old and the new ones.
    pub fn voters(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.0.voters.clone()
    }

    /// The voters as of the last completed membership change. Until the next change completes, the mesh needs a
    /// majority of them.
    pub fn settled_voters(&self) -> BTreeSet<NodeId> {
        self.0.settled_voters.borrow().clone()
    }

    /// The voter sets that each need a majority, according to this node's log: several during joint consensus.
    pub fn electorates(&self) -> Vec<BTreeSet<NodeId>> {
        self.0.raft.metrics().borrow().membership_config.membership().get_joint_config().clone()
    }

    /// The other members, including former members that are still voters.
    pub fn peers(&self) -> BTreeMap<NodeId, Peer> {
        self.0.others()
    }

    /// Proposes a command and returns its outcome. Forwards it to the leader if needed, and retries across leader
    /// changes for at most `deadline`.
    ///
    /// # Errors
    /// [`ProposeError`]. A refusal is an outcome, not an error. After an error the command may still be committed, and
    /// repeating it is safe.
    pub fn propose(&self, command: Command, deadline: Duration) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        self.propose_naming(None, command, deadline)
    }

    /// Like [`Self::propose`], but a command that names no model applies to `model` instead of the default one.
    pub fn propose_for(
        &self,
        model: ModelId,
        command: Command,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        self.propose_naming(Some(model), command, deadline)
    }

    fn propose_naming(
        &self,
        model: Option<ModelId>,
        command: Command,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Outcome, ProposeError>> {
        async move {
            let operation = self.operation_for(model, command);
            let decision = propose::propose(&self.0, operation, deadline).await?;
            let outcome = decision.or_else(UpdateRefusal::into_outcome);
            outcome.map_err(|refusal| ProposeError::Fatal(format!("a command was refused as an update: {refusal}")))
        }
        .boxed()
    }

    /// Wraps a per-model command in an update that names its model.
    fn operation_for(&self, asked: Option<ModelId>, command: Command) -> Operation {
        let model = match command {
            // `Place` names its model itself. Unless a model is asked for, it stays a plain command.
            Command::Place { model, .. } if asked.is_some() => Some(model),
            Command::Place { .. } => None,
            _ if command.is_per_model() => asked.or_else(|| self.default_model()),
            _ => None,
        };
        match model {
            Some(model) => Operation::Update(Update::Command { model, command }),
            None => Operation::Command(command),
        }
    }

    /// Like [`Self::propose`], for an update. The inner result is the log's decision. On a follower, [`Self::state`]
    /// may show the update only a moment later.
    ///
    /// # Errors
    /// [`ProposeError`]. The update may still take effect; it is harmless when repeated.
    pub fn update(
        &self,
        update: Update,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Result<(), UpdateRefusal>, ProposeError>> {
        async move {
            let update = match self.default_model() {
                Some(model) => update.naming(model),
                None => update,
            };
            let is_sync = matches!(update, Update::Sync);
            let started = runtime::now();
            match propose::propose(&self.0, Operation::Update(update), deadline).await? {
                Ok(Outcome::Refused(refusal)) => Ok(Err(refusal.into())),
                // The outcome of a sync is not a real epoch: it carries the index of the entry before the sync.
                Ok(Outcome::Epoch(previous)) if is_sync => self.wait_past(previous.0, started, deadline).await.map(Ok),
                outcome => Ok(outcome.map(drop)),
            }
        }
        .boxed()
    }

    /// Waits until this node has published a state after entry `index`, for at most `deadline` since `started`.
    async fn wait_past(&self, index: u64, started: Instant, deadline: Duration) -> Result<(), ProposeError> {
        let mut state = self.0.published.state.clone();
        let applied = async { state.wait_for(|state| state.applied.index > index).await.map(drop) };
        match runtime::timeout_at(started + deadline, applied).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::Fatal("it was shut down".into())),
            Err(_) => Err(ProposeError::TimedOut { waited: deadline }),
        }
    }

    /// Handles an RPC, which may be malformed. `from` is the sender's authenticated identity, and becomes the author of
    /// its proposals.
    pub fn handle(&self, from: Peer, rpc: Vec<u8>) -> BoxFuture<'_, Vec<u8>> {
        async move { serve::handle(&self.0, &from, &rpc).await.encode() }.boxed()
    }

    /// Whether `peer` is a member, according to the local state or, since that may be stale, to another member.
    pub fn admits<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, bool> {
        admission::admits(&self.0, peer).boxed()
    }

    /// Moves the Raft group towards the member list: adds new members as learners, promotes steady learners that have
    /// caught up, replaces lost voters if possible, and removes former members. Each call makes only a few changes, so
    /// call it periodically. It does nothing on a follower.
    ///
    /// # Errors
    /// [`LogError::Fatal`] if the log has stopped.
    pub fn reconcile(&self, presence: Presence) -> BoxFuture<'_, Result<(), LogError>> {
        changes::reconcile(&self.0, presence).boxed()
    }

    /// Prepares a clean shutdown: if the quorum depends on this node, moves the votes to the remaining members. The log
    /// must still be served meanwhile. Takes at most 10 s, and this process is given no vote afterwards.
    pub fn hand_over(&self) -> BoxFuture<'_, ()> {
        futures::future::join(recall::save_acknowledged(&self.0), handover::hand_over(&self.0)).map(drop).boxed()
    }

    /// Tells the log which members are down now, so that it can track their availability.
    pub fn set_down(&self, down: &BTreeSet<NodeId>) {
        self.0.attendance.down.send_if_modified(|known| {
            let is_changed = *known != *down;
            known.clone_from(down);
            is_changed
        });
    }

    /// The voters that respond within the timeout, including this node if it is one. Up to 4 s are added if a link
    /// turns out to be slower.
    pub fn answering_voters(&self, patience: Duration) -> BoxFuture<'_, BTreeSet<NodeId>> {
        async move {
            let voters = self.0.voters.borrow().clone();
            roll_call(&self.0, &voters, patience).await.into_keys().collect()
        }
        .boxed()
    }

    /// Stops the log, and returns once another process can open its files. Other handles become unusable.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        self.stop().boxed()
    }

    async fn stop(self) {
        if let Some(disk) = &*lock(&self.0.disk) {
            disk.when_full(WhenFull::Refuse);
        }
        lock(&self.0.links).close();
        // An error means that the log has stopped already.
        let _ = self.0.raft.shutdown().await;
        self.0.rollback.close();
        let Some(disk) = lock(&self.0.disk).take() else { return };
        // Closing waits for the writer thread. Replication tasks may hold handles for a moment longer.
        let closed = async {
            if let Ok(last_handle_dropped) = tokio::task::spawn_blocking(move || disk.closed()).await {
                last_handle_dropped.await;
            }
        };
        if runtime::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!("the log's database is still being read");
        }
    }
}

/// Records when this node applies entries, until the log stops.
async fn note_applied(mut metrics: watch::Receiver<Metrics>, timeline: Arc<Mutex<Timeline>>) {
    while metrics.changed().await.is_ok() {
        let applied = metrics.borrow_and_update().last_applied;
        lock(&timeline).note(applied.map_or(0, |applied| applied.index), runtime::now());
    }
}
