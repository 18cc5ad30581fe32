//! Words each kind of entry as a clause whose subject is the entry's author. Pure.

use std::collections::{BTreeMap, BTreeSet};

use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_placement::size::Size;
use coel_store::{
    Assignment, Attachment, Command, ExpertId, Layout, MeshState, ModelDetails, ModelId, Move, NodeId, NodeLabels,
    Precision, ResidencyChange, RetainedEntry, Stage, TokenHash, Update, Wish,
};

use super::replicas::{changes, experts};
use crate::monitor::status::MoveStatus;
use crate::util::rung_names::RungNames;

/// The states around one entry, which name its nodes, models and rungs.
pub(super) struct Describer<'a> {
    before: Option<&'a MeshState>,
    after: &'a MeshState,
    labels: NodeLabels,
    /// The names from earlier entries, for nodes that have gone since.
    earlier_names: &'a BTreeMap<NodeId, String>,
}

impl<'a> Describer<'a> {
    pub fn new(entry: &'a RetainedEntry, earlier_names: &'a BTreeMap<NodeId, String>) -> Self {
        let before = entry.replay.as_ref().map(|replay| &replay.before);
        let members = before.into_iter().chain([&entry.state]).flat_map(|state| &state.members);
        let labels = NodeLabels::new(members.map(|(node, member)| (*node, member.name.as_str())));
        Self { before, after: &entry.state, labels, earlier_names }
    }

    pub fn node(&self, node: NodeId) -> String {
        self.labels.of(node)
    }

    /// The model that an entry applies to if it names none.
    pub fn implied_model(&self) -> Option<ModelId> {
        self.before.and_then(|state| state.implied.or(state.default))
    }

    /// Describes a change of the Raft group. During joint consensus, `voters` has every set, oldest first.
    pub fn group(&self, voters: &[BTreeSet<NodeId>], learners: &BTreeSet<NodeId>) -> String {
        let list = |nodes: &BTreeSet<NodeId>| self.labels.list(nodes.iter().copied());
        let verb = if voters.len() > 1 { "changes the voters from" } else { "sets the voters to" };
        let learners = if learners.is_empty() { String::new() } else { format!("; learners: {}", list(learners)) };
        format!("{verb} {}{learners}", Vec::from_iter(voters.iter().map(list)).join(" to "))
    }

    pub fn command(&self, command: &Command, model: Option<ModelId>) -> String {
        let rungs = self.rungs(model);
        match command {
            Command::CreateMesh { .. } => "creates the mesh".into(),
            Command::Join { name, .. } => format!("admits {name} by invite"),
            Command::Readdress { name, addresses, .. } => {
                format!("announces the name {name} and {} address(es)", addresses.len())
            }
            Command::Invite { uses, .. } => invite(*uses),
            Command::Revoke { .. } => "revokes an invite".into(),
            Command::Leaving { leaving: true, .. } => "prepares to leave".into(),
            Command::Leaving { leaving: false, .. } => "stays in the mesh".into(),
            Command::Leave { .. } => "leaves the mesh".into(),
            Command::Forget { node } => self.forgetting(*node),
            Command::Kick { node } => format!("kicks {} and revokes all invites", self.node(*node)),
            Command::Readmit { .. } => "takes a new id, because its log was rolled back".into(),
            Command::RegisterModel { model, .. } => format!("registers {}", model.name),
            Command::Place { model, replicas, .. } => {
                self.about(Some(*model), &joined(&self.replicas(*model, replicas), "keeps the placement"))
            }
            Command::Precisions { bounds, preference } => {
                let bounds = rungs.bounds_text(*bounds);
                self.about(model, &format!("sets the precision to {bounds} (prefer {preference})"))
            }
            Command::Prefer { experts: ids, precision } => {
                self.about(model, &format!("asks for {} at {}", experts(ids), rungs.name(*precision)))
            }
            Command::Ready { experts, trunk, .. } => self.about(model, &ready(experts, *trunk, &rungs)),
            Command::NotReady { experts: ids, .. } => self.about(model, &format!("stops serving {}", experts(ids))),
        }
    }

    pub fn update(&self, update: &Update) -> String {
        let about = |model: &ModelId, effect: &str| self.about(Some(*model), effect);
        match update {
            Update::Command { model, command } => self.command(command, Some(*model)),
            Update::Replicas(count) => format!("sets the number of replicas to {count}"),
            Update::AutoReplicas => "lets the number of replicas follow demand".into(),
            Update::Split(split) => format!("sets the split to {split}"),
            Update::Sync => "checks that its log is current".into(),
            Update::Invite { uses, .. } => invite(*uses),
            Update::AddKey { name, key } if key.inference_only => format!("adds the API key {name} for inference only"),
            Update::AddKey { name, .. } => format!("adds the API key {name}"),
            Update::RemoveKey(hash) => self.key_removal(hash),
            Update::RegisterModel { id, model, details } | Update::LegacyRegisterModel { id, model, details } => {
                self.registration(*id, &model.name, details)
            }
            Update::Attach { model, attachment } => about(model, &attached(attachment)),
            Update::SetDefault(model) => format!("makes {} the default", self.model(*model)),
            Update::Alias { name, model: Some(model) } => format!("makes {name} an alias of {}", self.model(*model)),
            Update::Alias { name, model: None } => format!("removes the alias {name}"),
            Update::Pin { model, pinned: true } => format!("pins {}", self.model(*model)),
            Update::Pin { model, pinned: false } => format!("unpins {}", self.model(*model)),
            Update::Wish { model, wish: Wish::Remove } => format!("asks to remove {}", self.model(*model)),
            Update::Wish { model, wish: Wish::Unload } => format!("asks to unload {}", self.model(*model)),
            Update::Wish { model, .. } => format!("asks to load {}", self.model(*model)),
            Update::Reside(change) => self.residency(change),
            Update::Drained { model, .. } => about(model, "has finished its requests"),
            Update::Freed { model, .. } => about(model, "has deleted the weights"),
            Update::Context { model, tokens: 0 } => about(model, "leaves the context length to the planner"),
            Update::Context { model, tokens } => about(model, &format!("reserves a context of {tokens} tokens")),
            Update::Freeze(frozen) => self.about(self.implied_model(), freeze(*frozen)),
            Update::FreezeModel { model, frozen } => about(model, freeze(*frozen)),
            Update::Routing { model, .. } => about(model, "updates the routing counts that plans use"),
            Update::RoutingCheckpoint { model, .. } => about(model, "saves the routing counts"),
            Update::Moves(moves) => self.about(self.implied_model(), &self.moves(moves)),
            Update::ModelMoves { model, moves } => about(model, &self.moves(moves)),
            Update::Considered { model, offers } => about(model, &format!("has planned with {}", self.memory(offers))),
            Update::Prepare { model, layout: None } => about(model, "withdraws the pending layout"),
            Update::Prepare { model, layout: Some(layout) } => {
                about(model, &format!("announces a layout that {}", self.layout(*model, layout)))
            }
            Update::Fetched { model, .. } => about(model, "has downloaded its part of the pending layout"),
            Update::Deploy { model, layout, .. } => about(model, &self.layout(*model, layout)),
            Update::Running { model, stages, .. } => {
                let each = stages.values().map(|running| format!("runs {}", self.stage(*model, &running.stage)));
                about(model, &joined(&Vec::from_iter(each), "runs no layers"))
            }
            Update::Adapter { model, name, versions, .. } => match versions.last() {
                Some(version) => about(model, &format!("sets the adapter {name} to version {}", version.number)),
                None => about(model, &format!("removes the adapter {name}")),
            },
        }
    }

    fn forgetting(&self, node: NodeId) -> String {
        let has_invites = self.after.access.issuers.values().any(|issuer| *issuer == node);
        format!("forgets {}{}", self.node(node), if has_invites { " and revokes its invites" } else { "" })
    }

    fn key_removal(&self, hash: &TokenHash) -> String {
        match self.before.and_then(|state| state.access.key_with(hash)) {
            Some((name, _)) => format!("removes the API key {name}"),
            None => "removes an API key".into(),
        }
    }

    /// A chat template is set by registering its model again, with no details but the files.
    fn registration(&self, id: ModelId, name: &str, details: &ModelDetails) -> String {
        let mut others = details.clone();
        others.files.clear();
        let is_about_files = others.is_empty() && self.before.is_none_or(|state| state.models.contains_key(&id));
        match (details.files.get(USER_TEMPLATE).map(String::as_str), is_about_files) {
            (Some(""), true) => format!("{name}: restores the checkpoint's chat template"),
            (Some(_), true) => format!("{name}: replaces the chat template"),
            (None | Some(""), _) => format!("registers {name}"),
            (Some(_), false) => format!("registers {name} with a replaced chat template"),
        }
    }

    /// A model's name, or the start of its id if neither state knows it.
    fn model(&self, id: ModelId) -> String {
        let name = |state: &MeshState| match state.registration(id) {
            Some(model) => Some(model.name.clone()),
            None => state.removed.get(&id).map(|removed| removed.name.clone()),
        };
        name(self.after).or_else(|| self.before.and_then(name)).unwrap_or_else(|| format!("{:.12}", id.to_string()))
    }

    /// Prefixes `effect` with the model's name, if there is a model.
    fn about(&self, model: Option<ModelId>, effect: &str) -> String {
        model.map_or_else(|| effect.to_owned(), |model| format!("{}: {effect}", self.model(model)))
    }

    fn rungs(&self, model: Option<ModelId>) -> RungNames {
        model.map(|model| RungNames::of(&self.after.record(model).details.rungs())).unwrap_or_default()
    }

    /// The changes to the earlier placement, or the whole new one if that is unknown.
    fn replicas(&self, model: ModelId, replicas: &Assignment) -> Vec<String> {
        let old = self.before.and_then(|state| state.placement_of(model));
        changes(old, replicas, &self.labels, &self.rungs(Some(model)))
    }

    fn layout(&self, model: ModelId, layout: &Layout) -> String {
        let mut clauses = Vec::new();
        if self.before.is_none_or(|state| state.deployment(model).stages != layout.stages) {
            let stages = layout.stages.iter();
            let each =
                stages.map(|(slot, stage)| format!("gives {} {}", self.node(slot.node), self.stage(model, stage)));
            clauses.push(joined(&Vec::from_iter(each), "gives every node all layers"));
        }
        clauses.extend(self.replicas(model, &layout.replicas));
        joined(&clauses, "keeps the placement")
    }

    fn stage(&self, model: ModelId, stage: &Stage) -> String {
        let last = stage.layers.end.saturating_sub(1);
        format!("layers {}-{last} at {}", stage.layers.start, self.rungs(Some(model)).name(stage.trunk))
    }

    fn moves(&self, moves: &[Move]) -> String {
        let name_of = |node| self.labels.get(node).or(self.earlier_names.get(&node).map(String::as_str));
        let each = moves.iter().map(|one| MoveStatus::new(one, name_of).text);
        format!("records moves ({})", joined(&Vec::from_iter(each), "none"))
    }

    fn memory(&self, by_node: &BTreeMap<NodeId, u64>) -> String {
        let each = by_node.iter().map(|(node, bytes)| format!("{} on {}", Size(*bytes), self.node(*node)));
        each.reduce(|all, one| format!("{all}, {one}")).unwrap_or_else(|| "no memory".into())
    }

    fn residency(&self, change: &ResidencyChange) -> String {
        let old = self.before.map(MeshState::residency).unwrap_or_default();
        let mut clauses = Vec::new();
        for (id, shares) in &change.loaded {
            let memory = shares.as_ref().map_or_else(|| "all memory".into(), |shares| self.memory(shares));
            let name = self.model(*id);
            if change.draining.contains(id) {
                clauses.push(format!("drains {name}"));
                continue;
            }
            clauses.push(match old.get(id) {
                None => format!("loads {name} with {memory}"),
                Some(resident) if resident.shares != *shares => format!("gives {name} {memory}"),
                Some(_) => format!("keeps {name} loaded"),
            });
        }
        let unloaded = old.keys().filter(|id| !change.loaded.contains_key(*id));
        clauses.extend(unloaded.map(|id| format!("unloads {}", self.model(*id))));
        clauses.extend(change.remove.iter().map(|id| format!("removes {}", self.model(*id))));
        clauses.extend(change.dismiss.iter().map(|id| format!("dismisses the request for {}", self.model(*id))));
        joined(&clauses, "loads no model")
    }
}

fn joined(clauses: &[String], if_none: &str) -> String {
    if clauses.is_empty() { if_none.to_owned() } else { clauses.join("; ") }
}

fn invite(uses: u32) -> String {
    format!("opens an invite for {uses} node(s)")
}

fn freeze(frozen: bool) -> &'static str {
    if frozen { "freezes the precisions" } else { "unfreezes the precisions" }
}

fn ready(loaded: &BTreeMap<ExpertId, Precision>, has_trunk: bool, rungs: &RungNames) -> String {
    let mut by_precision = BTreeMap::<Precision, Vec<ExpertId>>::new();
    for (expert, precision) in loaded {
        by_precision.entry(*precision).or_default().push(*expert);
    }
    let each = by_precision.iter().map(|(precision, ids)| format!("{} at {}", experts(ids), rungs.name(*precision)));
    let trunk = has_trunk.then(|| "the trunk".to_owned());
    let parts: Vec<String> = trunk.into_iter().chain(each).collect();
    if parts.is_empty() { "has loaded nothing further".into() } else { format!("has loaded {}", parts.join(" and ")) }
}

fn attached(attachment: &Attachment) -> String {
    match attachment {
        Attachment::Manifest { .. } => "adds slices".into(),
        Attachment::Calibration(_) => "adds a calibration".into(),
        Attachment::Urgency => "asks for slices or a calibration now".into(),
        Attachment::Problem(Some(_)) => "reports that slicing or calibration failed".into(),
        Attachment::Problem(None) => "clears the failure of slicing or calibration".into(),
        Attachment::Ladder(ladder) => {
            format!("sets the rungs to {}", RungNames::of(&ladder.rungs()).list().unwrap_or_default())
        }
        Attachment::Ranges(ranges) => format!("records the hashes of {} part(s) of a rung", ranges.entries.len()),
        Attachment::Mtp(_) => "adds the multi-token prediction layer".into(),
        Attachment::Tower(_) => "adds the vision tower".into(),
    }
}
