//! Executes the requests that arrive on the control socket.
//!
//! Invariant: a refused request has changed nothing, and its error gives the reason and the remedy.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use coel_cloud::Waits;
use coel_store::internal::MeshState;
use coel_store::{BlobId, Bounds, Command, ExpertId, NodeId, NodeLabels, Outcome, Precision, Preference, Refusal};
use futures::TryFutureExt;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use super::adapters::AdapterRequest;
use super::error::Disconnected;
use super::leave::{leave, resident};
use super::plan::plan;
use super::progress::{self, Note};
use super::{Conversation, Incoming, Reply, Request, adapters, invites, losses, models, settings, weights};
use crate::base::lifecycle::Lifecycle;
use crate::catalog::work::NOTE;
pub use crate::compat::tasks::converse;
pub use crate::compat::views::member_named;
use crate::deployment::generation::AnswerGate;
use crate::deployment::hosting::PartStore;
use crate::deployment::{Deployment, Deployments};
use crate::import::pull::pull_until;
use crate::import::restore::restore_with_notes;
use crate::import::{AddOptions, Importer, import_until};
use crate::mesh::membership::members::{Departure, FAREWELL};
use crate::mesh::planning::reports::OwnMeasurements;
use crate::mesh::prompt_cache::Caches;
use crate::mesh::{MeshView, PROPOSE_DEADLINE, ProposalError, now_ms};
use crate::monitor::dashboard::stats::clock_offsets;
use crate::monitor::status::StatusView;
use crate::placement::Unplaceable;
use crate::placement::models::Unloadable;
use crate::training::Training;

/// Interval for retrying a member's removal, and for polling until it has taken effect.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A name that identifies no single member, or one that cannot be forgotten.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberError {
    #[error("no member is called '{name}'; `coel status` lists them")]
    Unknown { name: String },
    #[error("several members are called '{name}'; give one of {labels}, or one of their ids: {}", list_ids(.found))]
    Ambiguous { name: String, labels: String, found: BTreeSet<NodeId> },
    #[error("this node cannot forget itself; `coel leave` leaves the mesh")]
    IsSelf,
    #[error("{label} is not down; run `coel leave` on it, or stop it and try again")]
    IsUp { label: String },
}

/// The node's handles that control requests use.
#[derive(Clone)]
pub struct CommandHandles {
    /// The mesh.
    pub view: MeshView,
    /// This node's measurements.
    pub measurements: OwnMeasurements,
    /// The status document.
    pub status: StatusView,
    /// Runs imports and pulls.
    pub importer: Importer,
    /// Admits new generation requests.
    pub answers: AnswerGate,
    /// Model parts, derived locally or fetched.
    pub parts: PartStore,
    /// Queues a blob for verification after it was found damaged.
    pub complain: mpsc::Sender<BlobId>,
    /// Held while the node leaves.
    pub departure: Departure,
    /// The node's shutdown handle.
    pub lifecycle: Lifecycle,
}

impl CommandHandles {
    /// The same handles for one model.
    pub(crate) fn scoped(&self, deployment: &Deployment) -> Self {
        Self {
            view: deployment.view.clone(),
            measurements: deployment.measurements(),
            status: self.status.scoped(deployment),
            importer: Importer { offer: deployment.offer.clone(), ..self.importer.clone() },
            ..self.clone()
        }
    }

    /// The handles for the chat model that a request names. Without `deployments`, returns `self`.
    fn of_model(&self, deployments: Option<&Deployments>, asked: Option<&str>) -> anyhow::Result<Self> {
        let Some(deployments) = deployments else { return Ok(self.clone()) };
        let deployment = deployments.find(asked)?;
        if let Some(id) = deployment.model {
            self.view.mesh().check_chat_model(id)?;
        }
        Ok(self.scoped(&deployment))
    }

    /// The handles for each registered model.
    pub(super) fn of_each_model(&self, deployments: Option<&Deployments>) -> Vec<Self> {
        match deployments {
            Some(deployments) => deployments.all().iter().map(|one| self.scoped(one)).collect(),
            None => vec![self.clone()],
        }
    }
}

/// Handles one control connection. With `deployments`, `node` is not scoped to a model.
pub(crate) async fn converse_with(
    mut conversation: Conversation,
    mut node: CommandHandles,
    deployments: Option<Deployments>,
    training: Option<Training>,
) {
    let Some(incoming) = conversation.read(Incoming::parse).await else { return };
    if let Some(variables) = conversation.environment() {
        node.importer.cloud = node.importer.cloud.for_command(variables);
    }
    let deployments = deployments.as_ref();
    let asked = conversation.model.clone();
    let needs_log = !matches!(incoming, Incoming::Request(Request::Status | Request::Clocks | Request::Stop));
    let caught_up = async {
        if needs_log {
            node.view.until_joined().await;
        }
        // Another member may just have registered the model.
        if deployments.is_some_and(|all| all.find(asked.as_deref()).is_err()) {
            node.view.until_level_with_peers().await;
        }
    };
    // A command that is interrupted while it waits must not run afterwards.
    tokio::select! {
        biased;
        () = caught_up => {}
        () = conversation.closed() => return,
    }
    let model_handles = || node.of_model(deployments, asked.as_deref());
    let request = match incoming {
        Incoming::Request(request) => request,
        Incoming::Training => return super::training::converse(conversation, training).await,
        Incoming::History(request) => return request.handle(conversation, node.view.log()).await,
        Incoming::Settings(request) => {
            let reply = async { json(&settings::handle(&model_handles()?.view, request).await?) }.await;
            return conversation.say(&Reply::of(reply)).await;
        }
        Incoming::Adapter(request) => {
            let state = node.view.mesh();
            let has_other_models = state.models.keys().any(|id| Some(*id) != state.default);
            let reply = match request {
                AdapterRequest::List { only: None } if asked.is_none() && has_other_models => {
                    adapters::list_all(&node.of_each_model(deployments)).await
                }
                request => async { adapters::handle(&mut conversation, &model_handles()?, request).await }.await,
            };
            return conversation.say(&Reply::of(reply)).await;
        }
        Incoming::Cache(request) => {
            let listing = request.handle(Caches { view: node.view.unscoped(), data: node.importer.data.clone() }).await;
            return conversation.say(&Reply::of(json(&listing))).await;
        }
        Incoming::Key(request) => return conversation.say(&Reply::of(request.handle(&node.view).await)).await,
        Incoming::KickPreview(request) => {
            let reply = request.handle(&node.importer).await.and_then(|preview| json(&preview));
            return conversation.say(&Reply::of(reply)).await;
        }
        Incoming::Model(request) => {
            let reply = match deployments {
                Some(deployments) => models::handle(&mut conversation, &node.importer, deployments, request).await,
                None => Err(anyhow!("this node does not support several models")),
            };
            return conversation.say(&Reply::of(reply)).await;
        }
    };
    let is_change =
        !matches!(request, Request::Status | Request::Clocks | Request::Invites | Request::Plan { .. } | Request::Stop);
    if is_change && let Err(duplicate) = node.view.gossip().confirmed().await {
        return conversation.say(&Reply::Failed(duplicate.to_string())).await;
    }
    let until = conversation.until;
    let answer = match request {
        Request::Status => match deployments {
            Some(all) => {
                let found = all.find(asked.as_deref()).map_err(anyhow::Error::from);
                found.and_then(|one| json(&node.status.full_for(all, &one)))
            }
            None => json(&node.status.full()),
        },
        Request::Invite { uses, ttl_s } => invites::issue(&node.view, uses, ttl_s).await.and_then(|line| json(&line)),
        Request::Clocks => json(&clock_offsets(&node.view).await),
        Request::Invites => json(&invites::list(&node.view.mesh(), now_ms())),
        Request::Revoke { invite } => invites::revoke(&node.view, &invite).await.and_then(|()| json(&())),
        Request::Import { dir, name } => {
            let rungs = std::mem::take(&mut conversation.rungs);
            run_with_progress(&mut conversation, Waits::none(), |note| {
                import_until(&node.importer, &dir, &rungs, name, until, note).map_err(anyhow::Error::from)
            })
            .await
        }
        Request::Pull { location, name } => {
            let options = AddOptions { until, may_page: conversation.may_page };
            run_with_progress(&mut conversation, node.importer.cloud.waits(), |note| {
                pull_until(&node.importer, &location, name, options, note).map_err(anyhow::Error::from)
            })
            .await
        }
        Request::Restore { name } => {
            // Unlike an import, it continues if the client disconnects, so that `gc` keeps every model's weights.
            let mut notes = Vec::new();
            let restored = restore_with_notes(&node.importer, name, &mut notes).await.map_err(anyhow::Error::from);
            for what in notes {
                conversation.say(&Reply::Progress { what, done: 0, total: 0 }).await;
            }
            restored.and_then(|model| json(&model))
        }
        Request::Plan { trace, answers } => {
            let split = conversation.split;
            async { plan(&model_handles()?, trace, answers, split).await }.await
        }
        Request::Place { replicas } => async { json(&place(&model_handles()?.view, replicas).await?) }.await,
        Request::Weights { task } => run_weights_task(&mut conversation, &node, deployments, task).await,
        Request::Forget { node: name } => with_losses(&mut conversation, &node, &name, forget(&node.view, &name)).await,
        Request::Kick { node: name } => {
            let removal = kick(&node.view, &name).map_ok(|()| Vec::new());
            with_losses(&mut conversation, &node, &name, removal).await
        }
        Request::Precision { bounds, preference } => {
            async { json(&precision(&model_handles()?.view, bounds, preference).await?) }.await
        }
        Request::Leave => match run_leave(&mut conversation, &node, deployments).await {
            Ok(()) => {
                node.lifecycle.set_left();
                conversation.say(&Reply::Done(Value::Null)).await;
                return node.lifecycle.stop();
            }
            Err(why) => Err(why),
        },
        Request::Stop => {
            conversation.say(&Reply::Done(Value::Null)).await;
            return node.lifecycle.stop();
        }
    };
    conversation.say(&Reply::of(answer)).await;
}

/// Runs long work and sends its progress. The work is cancelled if the client disconnects.
pub(super) async fn run_with_progress<T, F>(
    conversation: &mut Conversation,
    waits: Waits,
    work: impl FnOnce(Note) -> F,
) -> anyhow::Result<Value>
where
    T: serde::Serialize,
    F: Future<Output = anyhow::Result<T>>,
{
    let (note, progress) = progress::channel();
    let work = work(note);
    forward_replies(conversation, progress, waits, async { json(&work.await?) }).await
}

/// Leaves the mesh and sends the progress. It continues if the client disconnects.
async fn run_leave(
    conversation: &mut Conversation,
    node: &CommandHandles,
    deployments: Option<&Deployments>,
) -> anyhow::Result<()> {
    let (talk, mut said) = weights::Talk::new();
    let forward = async {
        while let Some(reply) = said.recv().await {
            conversation.say(&reply).await;
        }
    };
    let (left, ()) = tokio::join!(Box::pin(leave(node, deployments, talk)), forward);
    left
}

/// Runs a `coel weights` task. It is cancelled if the client disconnects.
async fn run_weights_task(
    conversation: &mut Conversation,
    node: &CommandHandles,
    deployments: Option<&Deployments>,
    task: weights::Task,
) -> anyhow::Result<Value> {
    let (talk, said) = weights::Talk::new();
    let asked = conversation.model.clone();
    let work = async {
        match deployments {
            None => weights::run_one(&weights::stock::Stock::of(node).await?, task, &talk).await,
            Some(deployments) => weights::run_named(node, deployments, asked.as_deref(), task, &talk).await,
        }
    };
    forward_replies(conversation, said, node.importer.cloud.waits(), work).await
}

/// Forwards the work's replies and the node's cloud retry notices to the client until the work ends. Cancels the work
/// if the client disconnects.
async fn forward_replies(
    conversation: &mut Conversation,
    mut said: mpsc::Receiver<Reply>,
    mut waits: Waits,
    work: impl Future<Output = anyhow::Result<Value>>,
) -> anyhow::Result<Value> {
    tokio::pin!(work);
    let answer = loop {
        tokio::select! {
            answer = &mut work => break answer,
            Some(reply) = said.recv() => conversation.say(&reply).await,
            wait = waits.next() => conversation.say(&Reply::Progress { what: wait.to_string(), done: 0, total: 0 }).await,
            () = conversation.closed() => return Err(Disconnected.into()),
        }
    };
    while let Ok(reply) = said.try_recv() {
        conversation.say(&reply).await;
    }
    answer
}

fn json(value: &impl serde::Serialize) -> anyhow::Result<Value> {
    Ok(serde_json::to_value(value)?)
}

pub(super) async fn propose(view: &MeshView, command: Command) -> anyhow::Result<()> {
    view.propose_for_person(command).await.map(drop).map_err(|error| anyhow!(error.describe(view)))
}

/// Commits a fixed placement for a benchmark, and suspends the planner.
async fn place(view: &MeshView, replicas: Vec<(ExpertId, Vec<NodeId>)>) -> anyhow::Result<()> {
    let state = view.mesh();
    let model = state.default.context("no model is registered")?;
    let hosts = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| (node, Precision::Exact)).collect();
    let replicas = replicas.into_iter().map(|(expert, nodes)| (expert, hosts(nodes))).collect();
    view.hold_placement(true);
    let placed = propose(view, Command::Place { expect: state.epoch(), model, replicas }).await;
    if placed.is_err() {
        view.hold_placement(false);
    }
    placed
}

/// Fails immediately if the mesh has lost its quorum.
pub(super) fn check_quorum(view: &MeshView) -> anyhow::Result<()> {
    view.quorum_lost().map_or(Ok(()), |why| Err(anyhow!(why)))
}

/// Runs the removal of the member `name`, and tells the client which weights only that member had. The removal
/// returns further notes.
async fn with_losses(
    conversation: &mut Conversation,
    node: &CommandHandles,
    name: &str,
    removal: impl Future<Output = anyhow::Result<Vec<String>>>,
) -> anyhow::Result<Value> {
    // Look up the member and its copies first, since the removal drops both.
    let member = find_member(&node.view.mesh(), name);
    let census = node.view.take_census().await;
    let mut notes = removal.await?;
    // A member of a former mesh can be forgotten too, but its disk no longer counts.
    if let Ok(gone) = member {
        node.view.catch_up().await;
        notes.extend(losses::describe(&node.importer, &census.facts, gone).await);
    }
    for note in notes {
        conversation.say(&Reply::Progress { what: format!("{NOTE}{note}"), done: 0, total: 0 }).await;
    }
    Ok(Value::Null)
}

/// Removes a member that is permanently down. Returns notes on the invites that it may know.
async fn forget(view: &MeshView, name: &str) -> anyhow::Result<Vec<String>> {
    check_quorum(view)?;
    let before = view.mesh();
    let node = to_forget(&before, view.node(), &view.unreachable(), name)?;
    // The leader samples who is up periodically, so it may learn of the failure later than this node.
    let proposal = || view.propose_for_person(Command::Forget { node });
    retry_refused(PROPOSE_DEADLINE, &Refusal::StillUp(node), proposal)
        .await
        .map_err(|error| anyhow!(error.describe(view)))?;
    Ok(invites::on_forgetting(&before, node, now_ms()))
}

/// Repeats `proposal` for up to `timeout` while it is refused with `transient`.
async fn retry_refused<F: Future<Output = Result<Outcome, ProposalError>>>(
    timeout: Duration,
    transient: &Refusal,
    mut proposal: impl FnMut() -> F,
) -> Result<(), ProposalError> {
    let deadline = Instant::now() + timeout;
    loop {
        match proposal().await {
            Err(ProposalError::Refused { refusal }) if refusal == *transient && Instant::now() < deadline => {}
            answer => return answer.map(drop),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Removes a member, whether it is up or not.
async fn kick(view: &MeshView, name: &str) -> anyhow::Result<()> {
    check_quorum(view)?;
    let node = find_member(&view.mesh(), name)?;
    if node == view.node() {
        bail!("this node cannot kick itself; `coel leave` leaves the mesh");
    }
    let_go(view, &Command::Kick { node }).await?;
    // Wait until replication to the removed member has stopped. Until then it could still receive log entries,
    // including the next invite.
    let deadline = Instant::now() + PROPOSE_DEADLINE;
    sleep(2 * FAREWELL).await;
    while view.log().peers().contains_key(&node) {
        if Instant::now() > deadline {
            bail!(
                "node {name} was removed, but its vote still counts; wait until the vote has been handed over before \
                 you invite another node"
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// The members that match `name`. An id takes precedence over a name.
fn members_named(state: &MeshState, name: &str) -> BTreeSet<NodeId> {
    if let Ok(node) = name.parse().map(NodeId)
        && state.members.contains_key(&node)
    {
        return BTreeSet::from([node]);
    }
    let named = state.members.iter().filter(|(node, member)| NodeLabels::matches(name, **node, &member.name));
    named.map(|(&node, _)| node).collect()
}

/// The member with this id or name.
pub(crate) fn find_member(state: &MeshState, name: &str) -> Result<NodeId, MemberError> {
    let found = members_named(state, name);
    match found.iter().collect::<Vec<_>>()[..] {
        [] => Err(MemberError::Unknown { name: name.to_owned() }),
        [node] => Ok(*node),
        _ => Err(ambiguous(name, &found, &state.labels())),
    }
}

fn ambiguous(name: &str, found: &BTreeSet<NodeId>, labels: &NodeLabels) -> MemberError {
    let labels = labels.list(found.iter().copied());
    MemberError::Ambiguous { name: name.to_owned(), labels, found: found.clone() }
}

fn list_ids(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    ids.join(", ")
}

/// The member that `name` identifies, if it may be forgotten.
fn to_forget(state: &MeshState, own: NodeId, down: &BTreeSet<NodeId>, name: &str) -> Result<NodeId, MemberError> {
    // The name may be that of a member of a former mesh.
    if members_named(state, name).is_empty() {
        let former = state.former.iter().flat_map(|former| &former.members);
        let former = former.map(|(&node, member)| (node, member.name.as_str()));
        let is_meant =
            |&(node, known): &(NodeId, &str)| NodeLabels::matches(name, node, known) || node.to_string() == name;
        let found: BTreeSet<_> = former.clone().filter(is_meant).map(|(node, _)| node).collect();
        match found.first() {
            Some(&node) if found.len() == 1 => return Ok(node),
            Some(_) => return Err(ambiguous(name, &found, &NodeLabels::new(former))),
            None => {}
        }
    }
    match find_member(state, name)? {
        node if node == own => Err(MemberError::IsSelf),
        node if !down.contains(&node) => Err(MemberError::IsUp { label: state.labels().of(node) }),
        node => Ok(node),
    }
}

/// Runs the check `asked`. If the check lacks information about the mesh, it is repeated whenever the view changes, for
/// up to [`PROPOSE_DEADLINE`].
pub(super) async fn once_known(view: &MeshView, asked: impl Fn() -> Result<(), Unplaceable>) -> anyhow::Result<()> {
    let deadline = Instant::now() + PROPOSE_DEADLINE;
    let mut changes = view.changes();
    loop {
        let missing = match asked() {
            Ok(()) => return Ok(()),
            Err(Unplaceable::Short(why)) => bail!(why),
            Err(Unplaceable::NotYet(missing)) => missing,
        };
        check_quorum(view)?;
        if !timeout_at(deadline, changes.changed()).await.unwrap_or(false) {
            bail!("{missing}; `coel status` shows which node is not responding; try again in a moment");
        }
    }
}

/// Converts the multi-model planner's error to that of the single-model planner.
pub(super) fn unplaceable(why: Unloadable) -> Unplaceable {
    match why {
        Unloadable::NotYet(missing) => Unplaceable::NotYet(missing),
        short => Unplaceable::Short(short.to_string()),
    }
}

/// Sets the experts' precision bounds. Refused if not all experts would fit.
async fn precision(view: &MeshView, bounds: Bounds, preference: Preference) -> anyhow::Result<()> {
    check_quorum(view)?;
    settings::check_has_experts(view, settings::DENSE_PRECISION)?;
    settings::check_not_frozen(view, bounds, preference)?;
    if let Some(model) = view.plan_facts().model {
        model.sizes.check_expert_bounds(bounds)?;
    }
    // An unloaded model has no memory share, and the share of one among several can change. In both cases, check
    // against the memory that the model could get.
    match view.model() {
        Some(model) if resident(view).is_none_or(|resident| resident.shares.is_some()) => {
            once_known(view, || view.model_inputs().can_hold(model, bounds).map_err(unplaceable)).await?
        }
        _ => once_known(view, || view.plan_facts().can_hold(bounds)).await?,
    }
    propose(view, Command::Precisions { bounds, preference }).await
}

/// Proposes a node's removal. Retries on [`Refusal::Needed`], because that refusal may be temporary. A new member may
/// soon replace the node as a voter, and a new leader soon learns which members are up.
pub(super) async fn let_go(view: &MeshView, command: &Command) -> anyhow::Result<()> {
    let deadline = Instant::now() + PROPOSE_DEADLINE;
    loop {
        match view.propose(command.clone()).await {
            Err(ProposalError::Refused { refusal: Refusal::Needed(_) }) if Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await;
            }
            answer => return answer.map(drop).map_err(|error| anyhow!(error.describe(view))),
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_store::{Member, Peer};

    use super::*;

    #[tokio::test]
    async fn only_a_transient_refusal_is_retried_and_only_for_a_while() {
        let still_up = Refusal::StillUp(NodeId(2));
        for (patience, first, succeeds) in [
            (PROPOSE_DEADLINE, still_up.clone(), true),
            (PROPOSE_DEADLINE, Refusal::LastMember(NodeId(2)), false),
            (Duration::ZERO, still_up.clone(), false),
        ] {
            let mut answers = [Err(ProposalError::Refused { refusal: first }), Ok(Outcome::Done)].into_iter();
            let ended = retry_refused(patience, &still_up, || std::future::ready(answers.next().unwrap())).await;
            assert_eq!(ended.is_ok(), succeeds, "{ended:?}");
        }
    }

    #[test]
    fn forget_requires_an_unambiguous_member_that_is_down() {
        let member = |id: u8, name: &str| Member {
            peer: Peer(vec![id]),
            name: name.into(),
            addresses: Vec::new(),
            ..Member::default()
        };
        let members = [(1, "attic"), (2, "cellar"), (3, "cellar"), (4, "2")];
        let members = members.map(|(id, name)| (NodeId(id.into()), member(id, name)));
        let state = MeshState { members: members.into(), ..MeshState::default() };
        let down = BTreeSet::from([NodeId(1), NodeId(2), NodeId(3), NodeId(4)]);
        let chosen = |name, down: &BTreeSet<NodeId>| to_forget(&state, NodeId(1), down, name);
        assert_eq!(chosen("2", &down), Ok(NodeId(2)), "an id comes before a name");
        assert_eq!(chosen("4", &down), Ok(NodeId(4)));
        for (name, down, why) in [
            ("attic", &down, "coel leave"),
            ("cellar", &down, "2, 3"),
            ("roof", &down, "no member"),
            ("9", &down, "no member"),
            ("3", &BTreeSet::new(), "is not down"),
        ] {
            let refused = chosen(name, down).unwrap_err().to_string();
            assert!(refused.contains(why), "{name}: {refused}");
        }
    }
}
