//! Local mode: without a quorum, the view shows a fork of the agreed state in which this node plans by itself.
//!
//! Invariants: nothing that was planned in a fork reaches the log, and a fork changes neither members nor settings.

mod fork;
mod registration;
#[cfg(test)]
pub(crate) mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::system::run_blocking;
use coel_placement::PlanFacts;
use coel_placement::models::ResidencyFacts;
use coel_placement::models::local::Prospects;
use coel_store::{
    Command, Holdings, MeshState, ModelId, Nesting, NodeId, Outcome, ProposeError, Slice, Update, UpdateRefusal, Wish,
};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tracing::info;

pub(crate) use self::fork::{Fork, LOCAL_NUMBERS};
use super::consensus::updates::UpdateError;
use super::{MeshView, ModelView, PROPOSE_DEADLINE, ProposalError};
use crate::catalog::unregistered::UnregisteredError;

/// How long a command waits for the voters to elect a leader. Elections take up to 3 s.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// Why a user's change has taken effect neither in the log nor on this node alone.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    /// The change is invalid, and retrying does not help.
    #[error("{0}; {remedy}", remedy = .0.remedy())]
    Refused(UpdateRefusal),
    /// The log did not commit the change, but may on a retry. `why` gives the nodes by the names that they had then.
    #[error("{why}")]
    Uncommitted { why: String },
    /// There is no quorum, and the model needs other nodes.
    #[error("this node cannot serve the model alone, and {why}")]
    NeedsPeers { why: String },
    #[error(transparent)]
    Unsaved(#[from] UnregisteredError),
}

impl ChangeError {
    pub(crate) fn of(error: UpdateError, view: &MeshView) -> Self {
        match error {
            UpdateError::Refused(refusal) => Self::Refused(refusal),
            UpdateError::Uncommitted(error) => Self::Uncommitted { why: error.describe(view) },
        }
    }

    fn no_quorum(view: &MeshView) -> Self {
        Self::of(view.no_quorum(), view)
    }
}

/// The local-mode state, shared by all views of a node.
#[derive(Default)]
pub(super) struct Local {
    fork: watch::Sender<Fork>,
    /// Held across each change of mode, and each change of the unregistered models.
    turn: Mutex<()>,
}

/// Whether an update is a plan or a report, which is valid only for the state that it was made from.
fn is_planning(update: &Update) -> bool {
    use Update::{Considered, Deploy, Drained, Fetched, ModelMoves, Prepare, Reside, Running};
    match update {
        Update::Command { command, .. } => {
            matches!(command, Command::Place { .. } | Command::Ready { .. } | Command::NotReady { .. })
        }
        Reside(_) | Prepare { .. } | Deploy { .. } | Considered { .. } | ModelMoves { .. } => true,
        update => matches!(update, Drained { .. } | Fetched { .. } | Running { .. }),
    }
}

impl MeshView {
    /// The log's committed state, even if the view shows a fork.
    pub(crate) fn agreed(&self) -> Arc<MeshState> {
        self.log().state().borrow().clone()
    }

    /// Reads the state of local mode.
    pub(crate) fn fork<T>(&self, read: impl FnOnce(&Fork) -> T) -> T {
        read(&self.local.fork.borrow())
    }

    /// Whether the view shows a fork. A blob's last copy must never be deleted on the basis of a fork.
    pub(crate) fn is_forked(&self) -> bool {
        self.fork(|fork| fork.state.is_some())
    }

    /// Whether this node is in local mode.
    pub(crate) fn is_local(&self) -> bool {
        self.fork(|fork| fork.lost_at.is_some())
    }

    fn change_fork<T>(&self, change: impl FnOnce(&mut Fork) -> T) -> T {
        let mut result = None;
        self.local.fork.send_modify(|fork| {
            result = Some(change(fork));
            self.log().show_fork(fork.shown());
        });
        result.expect("the closure has run")
    }

    pub(crate) async fn until_fork(&self, holds: impl Fn(&Fork) -> bool) {
        // This cannot fail, because the view holds the sender.
        let _ = self.local.fork.subscribe().wait_for(holds).await;
    }

    /// A view for a planner. Proposals through this view fail once a fork has begun or ended, and the planner must then
    /// start over with a new view.
    pub(crate) fn for_planner(&self) -> Self {
        let mut view = self.clone();
        view.era = Some(self.fork(|fork| fork.era));
        view
    }

    /// Resolves once a [planner's view](Self::for_planner) is outdated.
    pub(crate) async fn until_outdated(&self) {
        self.until_fork(|fork| Some(fork.era) != self.era).await;
    }

    /// The residency planner's inputs, adapted to local mode.
    pub(crate) fn residency_inputs(&self) -> ResidencyFacts {
        let facts = self.model_inputs();
        self.fork(|fork| match &fork.state {
            Some(state) if fork.is_alone => {
                fork.prospects.residency_facts(ResidencyFacts { state: Arc::new(state.clone()), ..facts })
            }
            Some(_) => ResidencyFacts { leader: None, ..facts },
            None => facts,
        })
    }

    /// The residency planner's inputs, without the offers of damaged copies. A member's copy of a model is damaged if
    /// the files of any part are lost, for example because a checkpoint was moved.
    fn intact_inputs(&self) -> ResidencyFacts {
        let mut facts = self.model_inputs();
        for (id, manifest) in &facts.manifests {
            for (node, (_, advert)) in self.adverts(Some(*id)) {
                let holds_and_lost = advert.and_then(|advert| advert.offer.holds.clone().zip(advert.disk?.lost));
                let Some((holds, lost)) = holds_and_lost else { continue };
                // A refine slice is usable by itself only in a ladder, where it is the middle rung.
                let middle_rung = (Nesting::of(manifest) == Nesting::Separate).then_some(Slice::Refine);
                let is_whole = |parts: usize, has: fn(&Holdings, usize, Slice) -> bool| {
                    (0..parts).all(|part| {
                        let is_intact = |slice: Slice| has(&holds, part, slice) && !has(&lost, part, slice);
                        is_intact(Slice::Exact) || is_intact(Slice::Base) || middle_rung.is_some_and(is_intact)
                    })
                };
                let is_damaged = !is_whole(manifest.trunk.len(), Holdings::has_trunk)
                    || !is_whole(manifest.experts.len(), Holdings::has);
                if is_damaged && let Some(member) = facts.nodes.get_mut(&node) {
                    member.offers.remove(id);
                }
            }
        }
        facts
    }

    /// The inputs that determine how a request for `model` would be served.
    pub(crate) fn inputs_for(&self, model: ModelId) -> ResidencyFacts {
        let mut facts = self.model_inputs();
        self.fork(|fork| {
            if !fork.is_local(model) {
                return facts;
            }
            if !fork.is_alone {
                for id in facts.state.residency().into_keys() {
                    fork.prospects.take_over(Arc::make_mut(&mut facts.state), facts.node, id);
                }
            }
            facts.alone()
        })
    }

    /// Applies a plan or a report to the fork. `None` if the update is for the log.
    pub(super) fn plan_locally(&self, update: &Update) -> Option<Result<Outcome, UpdateError>> {
        let is_outdated = |fork: &Fork| self.era.is_some_and(|era| era != fork.era);
        // An outdated planner's update must not reach the log either. It is refused below.
        let bypasses_log = self.fork(|fork| is_outdated(fork) || (fork.is_alone && is_planning(update)));
        if !bypasses_log {
            return None;
        }
        Some(self.change_fork(|fork| {
            if is_outdated(fork) {
                return Err(self.no_quorum());
            }
            self.apply_to(fork, update)
        }))
    }

    fn apply_to(&self, fork: &mut Fork, update: &Update) -> Result<Outcome, UpdateError> {
        let state = fork.state.as_mut().filter(|_| fork.is_alone).ok_or_else(|| self.no_quorum())?;
        fork::apply(state, self.node(), update).map_err(UpdateError::Refused)
    }

    pub(super) fn no_quorum(&self) -> UpdateError {
        let leaderless = ProposalError::Failed(ProposeError::NoLeader);
        self.quorum_lost().map_or(leaderless, |why| ProposalError::NoQuorum { why }).into()
    }

    /// Enters local mode, or reconsiders whether to plan alone. Returns whether that decision may change with time.
    pub(crate) async fn review_local(&self) -> bool {
        let _turn = self.local.turn.lock().await;
        self.review(|_| false).await
    }

    /// Like [`Self::review_local`], for a caller that holds the turn. `must_plan_alone` can force planning alone.
    async fn review(&self, must_plan_alone: impl FnOnce(&Prospects) -> bool) -> bool {
        let view = self.clone();
        let (agreed, prospects) = run_blocking(move || {
            let is_loading = |model: ModelId, node: NodeId| {
                let members = view.members_of(model);
                members.get(&node).is_some_and(|it| it.bytes_held < it.bytes_assigned && it.problem.is_none())
            };
            let agreed = view.agreed();
            let prospects = Prospects::of(&view.intact_inputs(), &agreed, is_loading);
            (agreed, prospects)
        })
        .await;
        self.change_fork(|fork| {
            let now = Instant::now();
            fork.lost_at.get_or_insert(now);
            let is_alone = must_plan_alone(&prospects) || prospects.plans_alone(fork.is_alone, fork.lost_for(now));
            match (fork.is_alone, is_alone) {
                (false, true) => info!("there is no quorum; this node now loads models by itself"),
                (true, false) => info!("returning to the agreed placement, because a model needs the live peers"),
                _ => {}
            }
            fork.advance(&agreed, self.node(), prospects, is_alone);
            !is_alone && fork.prospects.is_timed(fork.lost_for(now))
        })
    }

    /// Catches up with the log, registers the models imported meanwhile, and leaves local mode. `last` is called just
    /// before leaving.
    pub(crate) async fn rejoin<T>(&self, last: impl FnOnce() -> T) -> Result<T, UpdateError> {
        let _turn = self.local.turn.lock().await;
        if self.is_forked() {
            self.commit(Update::Sync).await?;
        }
        self.register_pending().await?;
        if self.is_forked() {
            info!("the quorum is back; following the log again");
        }
        let result = last();
        self.change_fork(Fork::end);
        Ok(result)
    }

    /// Commits a user's import, load, unload, pin or alias. Without a quorum, it takes effect on this node alone, if
    /// possible.
    pub(crate) async fn update_or_local(&self, update: Update) -> Result<(), ChangeError> {
        loop {
            if !self.is_local() {
                let updated = tokio::select! {
                    updated = self.update(update.clone()) => updated,
                    () = self.until_fork(|fork| fork.lost_at.is_some()) => continue,
                };
                if !self.is_due_to_lost_quorum(&updated) {
                    return updated.map_err(|error| ChangeError::of(error, self));
                }
            }
            self.until_ready_to_apply(&update).await;
            let _turn = self.local.turn.lock().await;
            if self.is_local() || self.quorum_lost().is_some() {
                return self.update_locally(update).await;
            }
        }
    }

    /// Whether an update was not committed because this member has lost the quorum.
    fn is_due_to_lost_quorum(&self, updated: &Result<(), UpdateError>) -> bool {
        matches!(updated, Err(UpdateError::Uncommitted(_)))
            && self.quorum_lost().is_some()
            && self.is_member(&self.mesh())
    }

    /// Waits until a load, unload or pin can be decided on this node alone. Other updates do not wait.
    async fn until_ready_to_apply(&self, update: &Update) {
        if let Update::Wish { model, wish: Wish::Load } | Update::Pin { model, .. } = update {
            tokio::select! {
                () = self.until_inventoried(*model) => {}
                () = self.until_fork(|fork| fork.lost_at.is_none()), if self.is_local() => {}
            }
        }
        if matches!(update, Update::Wish { .. } | Update::Pin { .. }) {
            self.until_rejoined_or_lost().await;
        }
    }

    /// Waits for local mode to end, unless the quorum is lost. Local mode outlasts the voters' absence by an election,
    /// and a load, unload or pin that is applied locally in that time would be discarded with the fork at once.
    async fn until_rejoined_or_lost(&self) {
        // While a member is down, local mode may be due to a lasting lack of a leader.
        let limit = if self.down().is_empty() { PROPOSE_DEADLINE } else { ELECTION_WAIT };
        tokio::select! {
            _ = timeout(limit, self.until_fork(|fork| fork.lost_at.is_none())) => {}
            _ = self.until_quorum_lost() => {}
        }
    }

    /// Waits until this node has taken the model's disk inventory, which it lacks right after starting.
    pub(crate) async fn until_inventoried(&self, model: ModelId) {
        let mut offer = self.offer().for_model(model).subscribe();
        let _ =
            timeout(PROPOSE_DEADLINE, offer.wait_for(|offer| offer.holds.is_some() || offer.has_all_of(model))).await;
    }

    async fn update_locally(&self, update: Update) -> Result<(), ChangeError> {
        let needed = match update {
            Update::Wish { model, wish: Wish::Load } | Update::Pin { model, pinned: true } => Some(model),
            Update::Wish { wish: Wish::Unload, .. } | Update::Pin { .. } => None,
            Update::Wish { model, wish: Wish::Remove } if !self.agreed().models.contains_key(&model) => None,
            _ => return self.register_locally(update).await,
        };
        let is_possible = |prospects: &Prospects| needed.is_none_or(|model| prospects.get(model).is_servable);
        self.review(is_possible).await;
        if !self.fork(|fork| is_possible(&fork.prospects)) {
            return Err(ChangeError::NeedsPeers { why: self.no_quorum().describe(self) });
        }
        if let Update::Wish { model, wish: Wish::Remove } = update {
            self.forget_pending(model).await?;
        }
        self.change_fork(|fork| self.apply_to(fork, &update)).map(drop).map_err(|error| ChangeError::of(error, self))
    }
}

impl ModelView {
    /// Whether this node places the model.
    pub(super) fn places(&self) -> bool {
        self.places_alone() || (!self.is_forked() && self.leader() == Some(self.node()))
    }

    pub(crate) fn places_alone(&self) -> bool {
        self.fork(|fork| fork.places(self.id()))
    }

    /// Adapts the model's planning inputs to local mode.
    pub(crate) fn localized(&self, facts: PlanFacts) -> PlanFacts {
        if !self.is_forked() {
            facts
        } else if self.places_alone() {
            facts.alone()
        } else {
            PlanFacts { leader: None, ..facts }
        }
    }

    /// Proposes a placement to the log or to the fork.
    pub(super) async fn place(&self, command: Command) -> Result<Outcome, UpdateError> {
        match self.plan_locally(&Update::Command { model: self.id(), command: command.clone() }) {
            Some(Err(UpdateError::Refused(UpdateRefusal::General(refusal)))) => Ok(Outcome::Refused(refusal)),
            Some(outcome) => outcome,
            None => {
                let proposal = self.log().propose_for(self.id(), command, PROPOSE_DEADLINE);
                Ok(proposal.await.map_err(ProposalError::Failed)?)
            }
        }
    }
}
