//! Drives [`Election`]: feeds it events, sends pre-votes and triggers openraft's elections.
//!
//! openraft's own election timer and pre-vote are disabled, and [`Election`] decides when a leader's lease ends.

use super::election::{Effect, Election, Electorate, Input, Times};
use crate::ids::NodeId;
use crate::log::local::LocalMember;
use crate::log::raft::network::call;
use crate::log::raft::rpc::{Candidacy, RpcReply, RpcRequest};
use crate::log::raft::sled_log::SledLog;
use crate::log::raft::types::{LogId, TypeConfig, Vote};
use crate::log::timing::Timing;
use crate::runtime::{self, sleep_until, timeout};
use coel_os::sync::lock;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::ServerState;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};
use rand::RngExt;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// No node has this id.
const NOBODY: NodeId = NodeId(0);
/// Upper bound of a sole voter's random term jump. Terms have 64 bits, so they do not run out.
const TERMS_SKIPPED_MAX: u64 = 1 << 24;

/// The elections of one node.
pub(in crate::log) struct Elections {
    election: Mutex<Election>,
    /// Wakes the driver when the deadline may have changed.
    changed: Notify,
    /// The leader, while its heartbeat is overdue.
    missed: watch::Sender<Option<NodeId>>,
    /// Timeout for a pre-vote reply.
    reply_timeout: Duration,
}

impl Elections {
    pub fn new(timing: Timing) -> Self {
        let wait = Duration::from_millis(timing.election_min_ms)..Duration::from_millis(timing.election_max_ms);
        let reply_timeout = wait.end;
        let lease = Duration::from_millis(timing.lease_ms());
        let times = Times { wait, lease, missed_after: Duration::from_millis(2 * timing.heartbeat_ms) };
        let election = Election::new(times, runtime::now(), &mut runtime::rng());
        Self { election: Mutex::new(election), changed: Notify::new(), missed: watch::Sender::default(), reply_timeout }
    }

    /// The leader, while its heartbeat is overdue.
    pub fn missed(&self) -> watch::Receiver<Option<NodeId>> {
        self.missed.subscribe()
    }

    fn report_missed_leader(&self, local: &LocalMember) {
        if lock(&self.election).misses_leader(runtime::now()) {
            let leader = local.raft.metrics().borrow().current_leader;
            self.missed.send_replace(leader.filter(|leader| *leader != local.identity.node));
        }
    }

    /// Resets the election timeout.
    pub fn leader_heard(&self, local: &LocalMember) {
        self.missed.send_if_modified(|missed| missed.take().is_some());
        self.handle(Input::LeaderHeard, local);
    }

    /// Records that the leader's process is reported to have exited.
    pub fn leader_suspected(&self, local: &LocalMember) {
        self.handle(Input::LeaderSuspected, local);
        self.changed.notify_one();
    }

    /// Records a vote for another node, whose fsync `took` this long.
    pub fn voted(&self, local: &LocalMember, took: Duration) {
        self.handle(Input::Voted(took), local);
    }

    /// Wakes the driver, for example because this node may now vote.
    pub fn wake(&self) {
        self.changed.notify_one();
    }

    /// Whether to grant a pre-vote to a candidate whose log ends at `last`.
    pub fn grants(&self, local: &LocalMember, last: Option<LogId>) -> bool {
        // Refuse if the local log is unreadable.
        let behind = local.last_log_id().is_none_or(|own| last < own);
        lock(&self.election).grants(&electorate(local), behind, runtime::now())
    }

    fn handle(&self, input: Input, local: &LocalMember) -> Vec<Effect> {
        lock(&self.election).handle(input, &electorate(local), runtime::now(), &mut runtime::rng())
    }
}

fn electorate(local: &LocalMember) -> Electorate {
    let metrics = local.raft.metrics();
    let metrics = metrics.borrow();
    Electorate {
        node: local.identity.node,
        leads: metrics.state == ServerState::Leader,
        may_stand: local.rollback.may_vote() && local.full_disk().is_none(),
        voters: metrics.membership_config.membership().get_joint_config().clone(),
    }
}

type Voted = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

/// Decides on a candidate's request for this node's vote, and stores the vote.
pub(in crate::log) async fn vote(local: &LocalMember, candidacy: Candidacy) -> Voted {
    let is_leased = lock(&local.elections.election).is_leased(runtime::now());
    if is_leased {
        local.raft.vote(VoteRequest::new(candidacy.vote, candidacy.last_log_id)).await
    } else {
        vote_without_lease(local, candidacy).await
    }
}

/// Votes regardless of openraft's lease, which is far longer than a failover may take. openraft waives it for a
/// transfer from the current leader. That is safe, because no read relies on the lease.
async fn vote_without_lease(local: &LocalMember, Candidacy { vote, last_log_id }: Candidacy) -> Voted {
    let current = local.raft.with_raft_state(|state| *state.vote_ref()).await?;
    local.raft.vote(VoteRequest { vote, last_log_id, leadership_transfer_from: Some(current) }).await
}

/// The log position to use for a candidate whose log ends at `last`, when deciding on a vote.
///
/// A change of voters consists of a joint entry and a final entry. A demoted node that has the final entry does not
/// become a candidate, yet a candidate that lacks that entry still needs the demoted node's vote. A demoted node
/// therefore treats a candidate as up to date if the candidate's log is a prefix of its own and contains the joint
/// entry. This is safe because the candidate also needs a majority of the new voters, and no later entry was committed
/// without such a majority.
pub(in crate::log) async fn credited(local: &LocalMember, last: Option<LogId>) -> Option<LogId> {
    let node = local.identity.node;
    let own = local.last_log_id().flatten();
    let is_in_own_log = |last: LogId| {
        let disk = lock(&local.disk).clone();
        disk.and_then(|disk| SledLog::log_id_in(disk, last.index)) == Some(last)
    };
    let is_proper_prefix = last < own && last.is_some_and(is_in_own_log);
    if !is_proper_prefix {
        return last;
    }
    let is_being_demoted = local.raft.with_raft_state(move |state| {
        let joint = state.membership_state.committed();
        let next = state.membership_state.effective();
        let was_voter = joint.voter_ids().any(|voter| voter == node);
        let is_voter = next.voter_ids().any(|voter| voter == node);
        joint.get_joint_config().len() > 1 && was_voter && !is_voter && *joint.log_id() <= last
    });
    if is_being_demoted.await.unwrap_or(false) { own } else { last }
}

type Answers = FuturesUnordered<BoxFuture<'static, Input>>;

/// Runs until the log stops.
pub(in crate::log) async fn drive(member: Weak<LocalMember>, elections: Arc<Elections>) {
    let Some(mut full) = member.upgrade().map(|local| local.full.clone()) else { return };
    let mut answers = Answers::new();
    let mut input = Input::Tick;
    loop {
        let Some(local) = member.upgrade() else { return };
        if local.has_ended() {
            return;
        }
        for effect in elections.handle(input, &local) {
            match effect {
                Effect::Stand => {
                    tracing::info!("standing for election");
                    if local.votes_alone() {
                        skip_terms(&local).await;
                    }
                    // An error means that the log has stopped.
                    let _ = local.raft.trigger().elect(false).await;
                    let raft = local.raft.clone();
                    let started = runtime::now();
                    let saved = async move {
                        // openraft handles this no-op only after the vote is on disk, so the wait measures the fsync.
                        let _ = raft.with_raft_state(|_| ()).await;
                        Input::Stood(runtime::now() - started)
                    };
                    answers.push(saved.boxed());
                }
                Effect::Ask { round, voters } => ask(&local, elections.reply_timeout, round, voters, &answers),
            }
        }
        elections.report_missed_leader(&local);
        let due = lock(&elections.election).due();
        // Each heartbeat postpones the deadline, so use a precise timer only if the deadline is close.
        let is_close = !electorate(&local).leads && due < runtime::now() + local.timing.heartbeat() * 7 / 4;
        drop(local);
        input = tokio::select! {
            biased;
            () = runtime::sleep_near(due) => Input::Tick,
            () = async { sleep_until(due).await }, if is_close && runtime::has_shared_timer() => Input::Tick,
            () = elections.changed.notified() => Input::Tick,
            Ok(()) = full.changed() => Input::Tick,
            Some(answer) = answers.next() => answer,
        };
    }
}

/// Jumps a random number of terms ahead, by voting for [`NOBODY`].
///
/// A sole voter that was rolled back may have been the leader in terms that it has forgotten. Reusing such a term would
/// give different entries the same log id, and hide the divergence.
async fn skip_terms(local: &LocalMember) {
    let term = local.raft.metrics().borrow().current_term;
    let term = term + runtime::rng().random_range(1..TERMS_SKIPPED_MAX);
    let last_log_id = local.last_log_id().flatten();
    // An error means that the log has stopped.
    let _ = vote_without_lease(local, Candidacy { vote: Vote::new(term, NOBODY), last_log_id }).await;
}

fn ask(local: &LocalMember, reply_timeout: Duration, round: u64, voters: BTreeSet<NodeId>, answers: &Answers) {
    let last = local.last_log_id().flatten();
    for from in voters {
        let Some(peer) = local.peer_of(from) else { continue };
        let transport = Arc::clone(&local.transport);
        let mesh = local.identity.mesh;
        let asked = async move {
            let request = RpcRequest::PreVote { last };
            let sent = runtime::now();
            let answer = timeout(reply_timeout, call(&*transport, mesh, from, peer, request)).await;
            let granted = matches!(answer, Ok(Ok(RpcReply::PreVote(true))));
            Input::Answer { round, from, granted, took: runtime::now() - sent }
        };
        answers.push(asked.boxed());
    }
}
