//! Drives rollback detection: queries the members' records of this node, and persists this node's records of them.
//!
//! The decisions are in [`super::standing`].

use super::history::{Comparison, History};
use super::others::{PeerRecords, StoredRecords};
use super::standing::{Contradiction, Durable, Progress, RollbackQuery, Standing, sole_voter_standing};
use crate::ids::{NodeId, Peer};
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RpcReply, RpcRequest};
use crate::log::raft::sled_log::{SledLog, StoreError};
use crate::runtime::{self, sleep_until, timeout};
use crate::state::Applied;
use coel_os::sync::lock;
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::LogIdOptionExt;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Time that starting voters wait for an absent voter. If all nodes restart and one voter stays down, the mesh accepts
/// no writes for this long.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// Delay between query rounds while this node's log is unconfirmed. Later rounds use [`SLOW_RETRY_DELAY`].
const RETRY_DELAY: Duration = Duration::from_millis(100);
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval between saves of the other members' progress.
const SAVE_PERIOD: Duration = Duration::from_secs(1);

/// The reply timeout after querying for `elapsed`. It starts short, so that a dead member barely delays startup, and
/// grows enough to open a stream on a slow link.
fn reply_timeout(elapsed: Duration) -> Duration {
    Duration::from_secs(match elapsed.as_secs() {
        0 => 1,
        1..5 => 2,
        _ => 4,
    })
}

/// This node's rollback detector.
pub(in crate::log) struct RollbackDetector {
    /// Dropped at shutdown, so that the database can close.
    store: Mutex<Option<SledLog>>,
    durable: Arc<Mutex<Durable>>,
    query: Mutex<RollbackQuery>,
    history: Arc<Mutex<History>>,
    others: Mutex<PeerRecords>,
    standing: watch::Sender<Standing>,
    diverged: watch::Sender<BTreeMap<NodeId, u64>>,
}

impl RollbackDetector {
    /// Creates the detector for a newly opened log. Only the log of a mesh that was just created is confirmed at once.
    /// An empty log is not, because the node may have been admitted before.
    pub fn new(store: SledLog, creates: bool, history: Arc<Mutex<History>>) -> Result<Self, StoreError> {
        let standing = if creates { Standing::Confirmed } else { store.lost()?.unwrap_or(Standing::Unconfirmed) };
        let others = PeerRecords::new(store.known()?);
        Ok(Self {
            query: Mutex::new(RollbackQuery::new(store.initial_members()?)),
            durable: store.durable(),
            store: Mutex::new(Some(store)),
            history,
            others: Mutex::new(others),
            standing: watch::Sender::new(standing),
            diverged: watch::Sender::default(),
        })
    }

    /// Releases the database.
    pub fn close(&self) {
        lock(&self.store).take();
    }

    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.standing.subscribe()
    }

    pub fn diverged(&self) -> watch::Receiver<BTreeMap<NodeId, u64>> {
        self.diverged.subscribe()
    }

    pub fn may_vote(&self) -> bool {
        self.standing.borrow().may_vote()
    }

    /// Whether this node may acknowledge entries of a leader of this term.
    pub fn may_follow(&self, local: &LocalMember, term: u64) -> bool {
        if self.may_vote() {
            return true;
        }
        let mut query = lock(&self.query);
        query.learn(local.electors());
        query.may_follow(local.identity.node, term)
    }

    /// Whether this log is invalid, so that the node must rejoin under a new id.
    pub fn is_lost(&self) -> bool {
        self.standing.borrow().is_lost()
    }

    /// Records a member's reported progress.
    pub fn heard(&self, local: &LocalMember, node: NodeId, progress: Progress) {
        let is_new_conflict = {
            let mut others = lock(&self.others);
            let history = lock(&self.history);
            others.heard(node, progress, &history)
        };
        let found = *lock(&self.durable);
        if let Some(diverged) = sole_voter_standing(found, progress.applied, is_new_conflict)
            && local.votes_alone()
        {
            self.invalidate(diverged);
        }
        self.update_diverged(local, is_new_conflict.then_some((node, progress.applied.index)));
    }

    /// Records that a leader's entry conflicts with one that this node has applied. The applied entry is kept.
    pub fn contradicted(&self, local: &LocalMember, leader: NodeId, Contradiction { index, is_agreed }: Contradiction) {
        // A sole voter commits every entry by itself, so its commit index proves nothing.
        if is_agreed && local.voters.borrow().len() > 1 {
            self.invalidate(Standing::Parted { index });
        }
        let is_new_conflict = lock(&self.others).mark_diverged(leader, index);
        self.update_diverged(local, is_new_conflict.then_some((leader, index)));
    }

    /// Checks whether this node's log contains the entries that a member has applied. The member asks before it
    /// installs this node's snapshot.
    pub fn compared(&self, local: &LocalMember, from: &Peer, theirs: Applied) -> Comparison {
        let node = local.state.borrow().node_of(from);
        // Release the history lock before locking `others`.
        let found = lock(&self.history).compare(theirs);
        let found = match (found, node) {
            (Comparison::Unknown, Some(node)) => lock(&self.others).compare(node, theirs),
            (found, _) => found,
        };
        if let (Comparison::Other, Some(node)) = (found, node) {
            self.heard(local, node, Progress { durable: Durable::default(), applied: theirs });
        }
        found
    }

    /// Whether a leader's snapshot may replace the applied entries, given the leader's comparison `found`.
    pub fn may_replace(&self, local: &LocalMember, leader: NodeId, applied: Applied, found: Comparison) -> bool {
        let index = applied.index;
        match found {
            Comparison::Same => {}
            Comparison::Other => self.contradicted(local, leader, Contradiction { index, is_agreed: true }),
            Comparison::Unknown => self.invalidate(Standing::Outdated { index }),
        }
        found == Comparison::Same
    }

    /// Publishes the diverged members, and invalidates this node's log if they are a majority.
    fn update_diverged(&self, local: &LocalMember, new_conflict: Option<(NodeId, u64)>) {
        if let Some((node, index)) = new_conflict {
            tracing::error!(%node, index, "the log of another member has diverged from this node's");
        }
        let state = Arc::clone(&local.state.borrow());
        let voters = local.electors().voters;
        let mut others = lock(&self.others);
        others.retain(|node| state.members.contains_key(node));
        self.diverged.send_if_modified(|diverged| {
            let is_changed = diverged != others.diverged();
            diverged.clone_from(others.diverged());
            is_changed
        });
        if let Some(diverged) = others.standing(&voters) {
            self.invalidate(diverged);
        }
    }

    /// The highest durable progress known for `node`.
    pub fn of(&self, local: &LocalMember, node: NodeId) -> Durable {
        let remembered = lock(&self.others).of(node);
        let metrics = local.raft.metrics();
        let metrics = metrics.borrow();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node).copied().flatten());
        // Uncommitted entries may have been replaced under another leader.
        let index = matched.index().min(metrics.last_applied.index()).unwrap_or(0);
        remembered.max(Durable { term: 0, index })
    }

    /// Records and returns the earliest log index at which this node, in any of its runs, saw `node` as a member.
    pub fn note_admission(&self, local: &LocalMember, node: NodeId) -> u64 {
        let seen = local.admitted_by.borrow().get(&node).copied().unwrap_or(u64::MAX);
        lock(&self.others).saw_member(node, seen)
    }

    /// The latest term that this node has voted in.
    pub fn term(&self) -> u64 {
        lock(&self.durable).term
    }

    /// This node's progress, for gossip.
    pub fn progress(&self, local: &LocalMember) -> Progress {
        let applied: Applied = local.published.state.borrow().applied;
        let durable = *lock(&self.durable);
        Progress { durable: Durable { index: durable.index.min(applied.index), ..durable }, applied }
    }

    fn invalidate(&self, standing: Standing) {
        self.standing.send_if_modified(|now| {
            // Keep the first cause.
            let is_changed = !now.is_lost();
            if is_changed {
                *now = standing;
            }
            is_changed
        });
    }

    fn update_standing(&self, local: &LocalMember) -> Standing {
        let standing = {
            let mut query = lock(&self.query);
            query.learn(local.electors());
            query.standing(local.identity.node)
        };
        if standing.is_lost() {
            self.invalidate(standing);
        } else {
            self.standing.send_if_modified(|now| {
                // This only ever confirms a log. It revokes neither a confirmation nor an invalidation.
                let is_changed = *now == Standing::Unconfirmed && standing != Standing::Unconfirmed;
                if is_changed {
                    *now = standing;
                }
                is_changed
            });
        }
        *self.standing.borrow()
    }
}

/// Persists the verdict as soon as this log is found to be invalid.
pub(in crate::log) async fn persist_invalidation(member: Weak<LocalMember>) {
    let Some(mut standing) = member.upgrade().map(|local| local.rollback.standing()) else { return };
    let Ok(lost) = standing.wait_for(|standing| standing.is_lost()).await.map(|lost| *lost) else { return };
    let store = member.upgrade().and_then(|local| lock(&local.rollback.store).clone());
    if let Some(store) = store
        && let Err(error) = store.save_lost(lost).await
    {
        tracing::debug!(%error, "cannot save the result of rollback detection");
    }
}

/// Periodically persists the other members' progress, so that rollbacks are detected even after all nodes restart at
/// once.
pub(in crate::log) async fn persist_records(member: Weak<LocalMember>) {
    let mut saved = StoredRecords::default();
    loop {
        runtime::sleep_near(runtime::now() + SAVE_PERIOD).await;
        let Some(local) = member.upgrade() else { return };
        if local.has_ended() {
            return;
        }
        save_records(&local, &mut saved).await;
    }
}

/// Persists the members' progress before a shutdown. That includes what they have acknowledged to this node as their
/// leader, since their gossip lags by seconds.
pub(in crate::log) async fn save_acknowledged(local: &LocalMember) {
    let state = Arc::clone(&local.state.borrow());
    for &node in state.members.keys().filter(|node| **node != local.identity.node) {
        let durable = local.rollback.of(local, node);
        lock(&local.rollback.others).reached(node, durable);
    }
    let _ = timeout(SAVE_PERIOD, save_records(local, &mut StoredRecords::default())).await;
}

async fn save_records(local: &LocalMember, saved: &mut StoredRecords) {
    let state = Arc::clone(&local.state.borrow());
    for &node in state.members.keys() {
        local.rollback.note_admission(local, node);
    }
    let known = {
        let mut others = lock(&local.rollback.others);
        let history = lock(&local.rollback.history);
        others.share(&history);
        others.known().clone()
    };
    let Some(store) = lock(&local.rollback.store).clone() else { return };
    if known != *saved && local.full_disk().is_none() {
        match store.save_known(&known).await {
            Ok(()) => *saved = known,
            Err(error) => tracing::debug!(%error, "cannot save the other members' progress"),
        }
    }
}

/// Queries the members until all have replied or the log stops.
pub(in crate::log) async fn drive(member: Weak<LocalMember>) {
    let started = runtime::now();
    loop {
        let Some(local) = member.upgrade() else { return };
        if local.has_ended() {
            return;
        }
        let rollback = &local.rollback;
        let to_ask = {
            let electors = local.electors();
            let others = local.others();
            let mut query = lock(&rollback.query);
            query.learn(electors);
            query.begin_round();
            query.open(local.identity.node, others)
        };
        // A node that has just joined does not know all members yet.
        let have_all_replied = to_ask.is_empty() && !local.is_empty();
        ask(&local, to_ask, reply_timeout(runtime::now() - started)).await;
        {
            let mut query = lock(&rollback.query);
            query.end_round();
            if runtime::now() >= started + STARTUP_GRACE {
                query.end_grace_period();
            }
        }
        let standing = rollback.update_standing(&local);
        if standing.may_vote() {
            local.elections.wake();
        }
        if have_all_replied && standing != Standing::Unconfirmed {
            return;
        }
        let pause = if standing == Standing::Unconfirmed { RETRY_DELAY } else { SLOW_RETRY_DELAY };
        drop(local);
        sleep_until(runtime::now() + pause).await;
    }
}

async fn ask(local: &LocalMember, nodes: BTreeMap<NodeId, Peer>, limit: Duration) {
    let asked = nodes.into_iter().map(|(node, peer): (NodeId, Peer)| async move {
        let question =
            call(&*local.transport, local.identity.mesh, node, peer, RpcRequest::Recall(local.identity.node));
        match timeout(limit, question).await {
            Ok(Ok(RpcReply::Recalls(memory))) => Some((node, memory)),
            _ => None,
        }
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    while let Some(answer) = answers.next().await {
        if let Some((node, memory)) = answer {
            let found = *lock(&local.rollback.durable);
            lock(&local.rollback.query).answer(node, local.identity.node, found, memory);
            local.rollback.update_standing(local);
            if local.rollback.may_vote() {
                local.elections.wake();
            }
        }
    }
}

/// Waits until this node, having left or been readmitted, is no longer a voter. Stopping earlier could cost the mesh
/// its quorum. The other members are polled, because the log may no longer be replicated to this node.
pub(in crate::log) async fn vote_passed_on(local: &LocalMember) {
    let node = local.identity.node;
    let started = runtime::now();
    loop {
        if !local.voters.borrow().contains(&node) {
            return;
        }
        let own = &local.electors();
        let asked = local.others().into_iter().map(|(other, peer)| async move {
            let question = call(&*local.transport, local.identity.mesh, other, peer, RpcRequest::Recall(node));
            match timeout(reply_timeout(runtime::now() - started), question).await {
                Ok(Ok(RpcReply::Recalls(memory))) => memory.confirms_demotion(node, own),
                // A member that refuses the query may not have seen the change yet.
                _ => false,
            }
        });
        // One confirmation is enough. Do not wait for all: another former member may be polling too, with equally stale
        // state.
        if asked.collect::<FuturesUnordered<_>>().any(std::future::ready).await {
            return;
        }
        sleep_until(runtime::now() + RETRY_DELAY).await;
    }
}
