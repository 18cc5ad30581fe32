//! Asks the members what they remember of this node's log, and remembers theirs.
//!
//! Owns [`Recollection`]. Decisions are in [`super::standing`].

use super::history::{Comparison, History};
use super::others::{Known, Others};
use super::standing::{Contradiction, Durable, Progress, Recall, Standing, standing_alone};
use crate::ids::{NodeId, Peer};
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{RpcReply, RpcRequest};
use crate::log::raft::sled_log::{SledLog, StoreError};
use crate::runtime::{self, sleep_until, timeout};
use crate::state::Applied;
use crate::sync::lock;
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::LogIdOptionExt;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// How long voters that start together wait for one that has not started. Until then a mesh takes no writes if all its nodes were off.
const STARTING: Duration = Duration::from_secs(5);
/// Pause before those that have not answered are asked again, until this node may vote, and from then on.
const AGAIN: Duration = Duration::from_millis(100);
const LATER: Duration = Duration::from_secs(2);

/// Pause between two looks at what is to be kept of the others.
const SAVED_AFTER: Duration = Duration::from_secs(1);

/// How long a member has to answer, after asking has gone on for `elapsed`. Short at first, so that a dead member delays a start little;
/// then long enough to open a stream on a slow link.
fn reply_timeout(elapsed: Duration) -> Duration {
    Duration::from_secs(match elapsed.as_secs() {
        0 => 1,
        1..5 => 2,
        _ => 4,
    })
}

/// What this node and the others remember of one another.
pub(in crate::log) struct Recollection {
    /// Given up at shutdown, when the database is closed.
    store: Mutex<Option<SledLog>>,
    durable: Arc<Mutex<Durable>>,
    recall: Mutex<Recall>,
    history: Arc<Mutex<History>>,
    others: Mutex<Others>,
    standing: watch::Sender<Standing>,
    parted: watch::Sender<BTreeMap<NodeId, u64>>,
}

impl Recollection {
    /// A node that has just opened its log. Only that of a mesh which it has just created cannot have gone back. An empty one can: the node
    /// may have been admitted before.
    pub fn new(store: SledLog, creates: bool, history: Arc<Mutex<History>>) -> Result<Self, StoreError> {
        let standing = if creates { Standing::Confirmed } else { store.lost()?.unwrap_or(Standing::Unconfirmed) };
        let others = Others::new(store.known()?);
        Ok(Self {
            recall: Mutex::new(Recall::new(store.welcomed_by()?)),
            durable: store.durable(),
            store: Mutex::new(Some(store)),
            history,
            others: Mutex::new(others),
            standing: watch::Sender::new(standing),
            parted: watch::Sender::default(),
        })
    }

    /// Lets the database be closed.
    pub fn close(&self) {
        lock(&self.store).take();
    }

    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.standing.subscribe()
    }

    pub fn parted(&self) -> watch::Receiver<BTreeMap<NodeId, u64>> {
        self.parted.subscribe()
    }

    pub fn may_vote(&self) -> bool {
        self.standing.borrow().may_vote()
    }

    /// Whether this node may acknowledge entries of a leader of this term.
    pub fn may_follow(&self, local: &LocalMember, term: u64) -> bool {
        self.may_vote() || {
            let mut recall = lock(&self.recall);
            recall.learn(local.electors());
            recall.may_follow(local.identity.node, term)
        }
    }

    /// Whether this node can be a member no more under the id that it has.
    pub fn is_lost(&self) -> bool {
        self.standing.borrow().is_lost()
    }

    /// Takes note of how far a member says that it has got.
    pub fn heard(&self, local: &LocalMember, node: NodeId, progress: Progress) {
        let is_news = {
            let (mut others, history) = (lock(&self.others), lock(&self.history));
            others.heard(node, progress, &history)
        };
        let found = *lock(&self.durable);
        if let Some(parted) = standing_alone(found, progress.applied, is_news).filter(|_| local.votes_alone()) {
            self.lose(parted);
        }
        self.compare(local, is_news.then_some((node, progress.applied.index)));
    }

    /// A leader has another entry than this node at an index that this node has applied. Nothing here is replaced by it.
    pub fn contradicted(&self, local: &LocalMember, leader: NodeId, Contradiction { index, is_agreed }: Contradiction) {
        // Who votes alone takes everything for agreed on.
        if is_agreed && local.voters.borrow().len() > 1 {
            self.lose(Standing::Parted { index });
        }
        let is_news = lock(&self.others).has_parted(leader, index);
        self.compare(local, is_news.then_some((leader, index)));
    }

    /// A member asks whether this node has applied the same, before it takes a snapshot for more of it.
    pub fn compared(&self, local: &LocalMember, from: &Peer, theirs: Applied) -> Comparison {
        let node = local.state.borrow().node_of(from);
        // The history must not be held while others are looked at.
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

    /// Whether the snapshot of a leader may replace what this node has applied, where the leader has `found` this in its own log.
    pub fn may_replace(&self, local: &LocalMember, leader: NodeId, applied: Applied, found: Comparison) -> bool {
        let index = applied.index;
        match found {
            Comparison::Same => {}
            Comparison::Other => self.contradicted(local, leader, Contradiction { index, is_agreed: true }),
            Comparison::Unknown => self.lose(Standing::Outdated { index }),
        }
        found == Comparison::Same
    }

    /// Looks at who has parted from this node, after news of it.
    fn compare(&self, local: &LocalMember, news: Option<(NodeId, u64)>) {
        if let Some((node, index)) = news {
            tracing::error!(%node, index, "the log of another member has diverged from this node's");
        }
        let state = Arc::clone(&local.state.borrow());
        let voters = local.electors().voters;
        let mut others = lock(&self.others);
        others.retain(|node| state.members.contains_key(node));
        self.parted.send_if_modified(|parted| {
            let news = parted != others.parted();
            parted.clone_from(others.parted());
            news
        });
        if let Some(parted) = others.standing(&voters) {
            self.lose(parted);
        }
    }

    /// How far this node remembers another to have got.
    pub fn of(&self, local: &LocalMember, node: NodeId) -> Durable {
        let remembered = lock(&self.others).of(node);
        let metrics = local.raft.metrics();
        let metrics = metrics.borrow();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node).copied().flatten());
        // What is not agreed on yet may have been replaced under another leader.
        let index = matched.index().min(metrics.last_applied.index()).unwrap_or(0);
        remembered.max(Durable { term: 0, index })
    }

    /// The latest term that this node has voted in.
    pub fn term(&self) -> u64 {
        lock(&self.durable).term
    }

    /// How far this node has got.
    pub fn progress(&self, local: &LocalMember) -> Progress {
        let applied: Applied = local.published.state.borrow().applied;
        let durable = *lock(&self.durable);
        Progress { durable: Durable { index: durable.index.min(applied.index), ..durable }, applied }
    }

    fn lose(&self, standing: Standing) {
        self.standing.send_if_modified(|now| {
            // The first reason counts.
            let news = !now.is_lost();
            if news {
                *now = standing;
            }
            news
        });
    }

    fn judge(&self, local: &LocalMember) -> Standing {
        let standing = {
            let mut recall = lock(&self.recall);
            recall.learn(local.electors());
            recall.standing(local.identity.node)
        };
        if standing.is_lost() {
            self.lose(standing);
        } else {
            self.standing.send_if_modified(|now| {
                let news = !now.is_lost() && *now != standing && *now != Standing::Confirmed;
                if news {
                    *now = standing;
                }
                news
            });
        }
        *self.standing.borrow()
    }
}

/// Keeps on the disk that this node's log is not what it was, as soon as it has been told.
pub(in crate::log) async fn remember_loss(member: Weak<LocalMember>) {
    let Some(mut standing) = member.upgrade().map(|local| local.recollection.standing()) else { return };
    let Ok(lost) = standing.wait_for(|standing| standing.is_lost()).await.map(|lost| *lost) else { return };
    let store = member.upgrade().and_then(|local| lock(&local.recollection.store).clone());
    if let Some(store) = store
        && let Err(error) = store.save_lost(lost).await
    {
        tracing::debug!(%error, "that this log is not what it was is not on the disk");
    }
}

/// Keeps on the disk what is remembered of the others, so that a mesh whose nodes all start at once remembers too; until the log stops.
pub(in crate::log) async fn remember(member: Weak<LocalMember>) {
    let mut saved = Known::default();
    loop {
        runtime::sleep_near(runtime::now() + SAVED_AFTER).await;
        let Some(local) = member.upgrade() else { return };
        if local.has_ended() {
            return;
        }
        let known = {
            let (mut others, history) = (lock(&local.recollection.others), lock(&local.recollection.history));
            others.share(&history);
            others.known().clone()
        };
        let Some(store) = lock(&local.recollection.store).clone() else { return };
        if known != saved && local.full_disk().is_none() {
            match store.save_known(&known).await {
                Ok(()) => saved = known,
                Err(error) => tracing::debug!(%error, "what is remembered of others is not on the disk"),
            }
        }
    }
}

/// Asks until every member has answered, or the log stops.
pub(in crate::log) async fn drive(member: Weak<LocalMember>) {
    let started = runtime::now();
    loop {
        let Some(local) = member.upgrade() else { return };
        if local.has_ended() {
            return;
        }
        let recollection = &local.recollection;
        let open = {
            let (electors, others) = (local.electors(), local.others());
            let mut recall = lock(&recollection.recall);
            recall.learn(electors);
            recall.ask();
            recall.open(local.identity.node, others)
        };
        let is_over = open.is_empty() && !local.is_empty();
        ask(&local, open, reply_timeout(runtime::now() - started)).await;
        {
            let mut recall = lock(&recollection.recall);
            recall.asked();
            if runtime::now() >= started + STARTING {
                recall.waited();
            }
        }
        let standing = recollection.judge(&local);
        if standing.may_vote() {
            local.elections.look_again();
        }
        if is_over && standing != Standing::Unconfirmed {
            return;
        }
        let pause = if standing == Standing::Unconfirmed { AGAIN } else { LATER };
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
            let found = *lock(&local.recollection.durable);
            lock(&local.recollection.recall).answer(node, local.identity.node, found, memory);
            local.recollection.judge(local);
            if local.recollection.may_vote() {
                local.elections.look_again();
            }
        }
    }
}

/// Waits until this node's vote does not count any more, after it has left or was admitted anew. If it stopped before, it could take
/// the quorum with it. It may not hear of it itself, since nobody sends it the log any more; so it asks.
pub(in crate::log) async fn vote_passed_on(local: &LocalMember) {
    let (node, started) = (local.identity.node, runtime::now());
    loop {
        if !local.voters.borrow().contains(&node) {
            return;
        }
        let own = &local.electors();
        let asked = local.others().into_iter().map(|(other, peer)| async move {
            let question = call(&*local.transport, local.identity.mesh, other, peer, RpcRequest::Recall(node));
            match timeout(reply_timeout(runtime::now() - started), question).await {
                Ok(Ok(RpcReply::Recalls(memory))) => memory.has_let_go(node, own),
                // Who refuses to answer may not know it yet.
                _ => false,
            }
        });
        // Another one that has left may wait for the same, and know no more than this node.
        if asked.collect::<FuturesUnordered<_>>().any(std::future::ready).await {
            return;
        }
        sleep_until(runtime::now() + AGAIN).await;
    }
}
