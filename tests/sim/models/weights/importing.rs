//! Imports and pulls, and the staging of a version that replaces another.

use std::collections::BTreeMap;
use std::time::Duration;

use coel_node::catalog::inventory::staging::{Stager, StagingStep, next_step, share_of};
use coel_node::catalog::inventory::succession::{Origin, check_importable, predecessor};
use coel_store::{BlobEntry, BlobId, MeshState, ModelId, NodeId, Provenance, Update};
use futures::future::join_all;

use super::invariants::check_predecessor;
use super::peers::Link;
use crate::models::catalog::{self, Kind, Source};
use crate::models::{Bug, Driver};
use crate::node::PROPOSE_DEADLINE;

/// The number of blobs that a member fetches per poll.
const BLOBS_PER_POLL: usize = 8;
/// The number of times that an update retries its first call to a member. By then a dead member is marked as down.
const GREETING_RETRIES: usize = 4;

/// `coel model import` or `coel pull`.
#[derive(Clone, Copy, Debug)]
pub struct Import {
    pub kind: Kind,
    /// Whether the user gives a new `--name`, in order to keep both versions.
    pub is_named: bool,
    /// The time after which the user interrupts it.
    pub cancel_after: Option<Duration>,
    /// The number of times that the pulled file arrives damaged.
    pub damaged_downloads: u8,
}

impl Import {
    pub fn of(kind: Kind) -> Self {
        Self { kind, is_named: false, cancel_after: None, damaged_downloads: 0 }
    }
}

impl Driver {
    /// Starts the command, unless this node is running one.
    pub fn add(&self, import: Import) {
        if self.guards().imports > 0 {
            return;
        }
        self.guards().imports += 1;
        self.note(format_args!("{import:?}"));
        let this = self.clone();
        self.setup.simulation.spawn_in(self.setup.process, async move {
            let outcome = tokio::select! {
                biased;
                outcome = this.try_to_add(import) => outcome.unwrap_or("imports failed"),
                () = this.sleep(import.cancel_after.unwrap_or(Duration::from_secs(3600))) => "imports interrupted",
            };
            this.guards().imports -= 1;
            this.note(format_args!("{:?}: {outcome}", import.kind));
            this.scene.truth().count(outcome);
        });
    }

    /// Runs the command, and returns the event to count in the tally. `None` if it fails.
    async fn try_to_add(&self, import: Import) -> Option<&'static str> {
        let (source, since, state) = (import.kind.source(), self.scene.edits(), self.whole());
        let file = self.disk(|disk| disk.checkpoints.get(&source).copied()).filter(|file| !file.is_damaged);
        let (version, folder) = match source {
            Source::Hub => (self.scene.truth().hub_version, "hf://org".to_owned()),
            _ => (file?.version, format!("node {}: /{}", self.log.node_id(), file?.folder)),
        };
        let (id, files) = (import.kind.model(version), import.kind.files());
        let called = if import.is_named { catalog::name(id).into() } else { files.join("..") };
        let origin = |files: &[&str]| Origin {
            called: called.clone(),
            is_named: import.is_named,
            places: files.iter().map(|file| format!("{folder}/{file}")).collect(),
            default_names: files.iter().map(ToString::to_string).collect(),
            unchanged: (import.kind == Kind::Ladder && !self.scene.has(Bug::ReplacesUnchangedModels))
                .then(|| Kind::Float.model(version))
                .into_iter()
                .collect(),
            ..Origin::default()
        };
        let is_known = state.models.contains_key(&id);
        let replaces = match self.scene.has(Bug::MatchesRungsSeparately) {
            _ if is_known => None,
            true => files.chunks(1).find_map(|file| predecessor(&state, &origin(file))),
            false => predecessor(&state, &origin(files)),
        };
        if !is_known && !import.is_named {
            self.check(check_predecessor(&state, id, &folder, replaces));
        }
        let name = state.registration(replaces.unwrap_or(id)).map_or(&called, |model| &model.name).clone();
        let drops_rungs = replaces.is_some_and(|old| !catalog::nesting(old).derives() && import.kind != Kind::Ladder);
        let is_being_removed = check_importable(&state, id).is_err() && !self.scene.has(Bug::ImportsDuringARemoval);
        if drops_rungs || is_being_removed || state.named(&name).is_some_and(|other| other != replaces.unwrap_or(id)) {
            return None;
        }

        let mut links = vec![self.pin(id, self.log.node_id())];
        match file {
            None => self.pull(id, import.damaged_downloads, &mut links).await?,
            Some(_) if is_known && self.scene.has(Bug::IgnoresAMovedFile) => {}
            Some(file) => {
                self.transfer().await;
                for blob in catalog::facts(id).manifest.blobs() {
                    if source.contains(version, &blob.id) {
                        self.disk(|disk| disk.refer(blob.id, source, file));
                    } else if catalog::nesting(id).derives() {
                        // Slices that do not fit are made again on demand.
                        self.disk(|disk| disk.write(blob, true));
                    }
                }
            }
        }
        if let Some(old) = replaces {
            let (before, peers) = (self.live_copies(old), self.reachable());
            if !self.scene.has(Bug::RegistersBeforeCopying) && !self.stage(old, id, &mut links).await? {
                return Some("updates refused");
            }
            let held = &before & &self.live_copies(old);
            // A member may crash just after its last reply, so one that was live at the start counts too.
            let live = peers.into_iter().chain(self.reachable()).chain([self.machine()]).collect();
            let checked = self.scene.truth().check_staged(&held, &live, id, since);
            self.check(checked);
        }
        let checked = self.scene.truth().check_imported(id, since);
        self.check(checked);
        let place = format!("{folder}/{}", files[0]);
        self.register(&state, id, name, Provenance { place, replaces, ..Provenance::default() }).await?;
        Some(match (replaces, import.kind) {
            (None, _) => "imports",
            (_, Kind::Ladder) => "ladders updated",
            (_, Kind::Pulled) => "pulled models updated",
            _ => "checkpoints updated",
        })
    }

    async fn register(&self, before: &MeshState, id: ModelId, name: String, provenance: Provenance) -> Option<()> {
        self.note(format_args!(
            "registers {} as {name}, for {:?}",
            catalog::name(id),
            provenance.replaces.map(catalog::name)
        ));
        let mut update = catalog::registration(id);
        if let Update::RegisterModel { model, details, .. } = &mut update {
            (model.name, details.provenance) = (name, Some(provenance.into()));
        }
        self.take_inventory(id);
        self.log.update(update, PROPOSE_DEADLINE).await.ok()?.ok()?;
        if !before.models.contains_key(&id) && !catalog::nesting(id).derives() {
            self.operate(vec![catalog::calibration(id)]);
        }
        Some(())
    }

    /// Downloads one copy, which is divided among the live members.
    async fn pull(&self, id: ModelId, damaged_downloads: u8, links: &mut Vec<Link>) -> Option<()> {
        let (own, mut lanes) = (self.log.node_id(), Vec::new());
        for node in self.members().up() {
            let greet = move |peer: Driver| async move { (peer.help(id, own), peer.disk(|disk| disk.free_bytes())) };
            if let Some((Some(link), free_bytes)) = self.call(node, greet).await {
                links.push(link);
                lanes.extend((free_bytes > 0).then_some(node));
            }
        }
        for attempt in 0..2 {
            let mut blobs = Vec::from_iter(catalog::parts(id).map(|part| part.exact.clone()));
            let is_damaged = attempt < damaged_downloads;
            if is_damaged {
                blobs[0].id = BlobId::of(&blobs[0].id.0);
            }
            let shares = blobs.chunks(blobs.len().div_ceil(lanes.len().max(1))).map(<[_]>::to_vec);
            let mut pulls = Vec::new();
            for (&node, share) in lanes.iter().zip(shares) {
                pulls.push(self.call(node, move |peer| peer.pull_share(share)));
            }
            let pulled = join_all(pulls).await;
            (!pulled.is_empty() && pulled.iter().all(|it| *it == Some(true)) && links.iter().all(Link::is_open))
                .then_some(())?;
            if !is_damaged || self.scene.has(Bug::SkipsThePublishedHash) {
                return Some(());
            }
        }
        None
    }

    async fn pull_share(self, share: Vec<BlobEntry>) -> bool {
        for blob in share {
            self.disk(|disk| disk.write(&blob, false));
            self.transfer().await;
            let is_online = self.scene.truth().is_cloud_up;
            if !is_online || !self.disk(|disk| disk.write(&blob, true)) {
                return false;
            }
        }
        true
    }

    /// A member's report on its share of `new`, and the blobs that it has to fetch.
    fn survey(&self, old: ModelId, new: ModelId) -> (Stager, Vec<BlobEntry>) {
        let has = |blob: &BlobEntry| self.disk(|disk| disk.has(&blob.id));
        let (mut stager, mut missing) = share_of(&catalog::facts(old).manifest, catalog::registered(new), has);
        missing.retain(|blob| !has(blob));
        let begun_bytes: u64 = self.disk(|disk| missing.iter().map(|blob| blob.bytes - disk.cost_bytes(blob)).sum());
        stager.check_space(self.disk(|disk| disk.free_bytes()) + begun_bytes + self.spare_bytes(old, true));
        self.note(format_args!("stages {}: {stager:?}", catalog::name(new)));
        (stager, missing)
    }

    async fn fetch_staged(self, old: ModelId, new: ModelId, blobs: Vec<BlobEntry>) -> Result<(), String> {
        for blob in blobs {
            self.evict(None, Some(old), self.disk(|disk| disk.cost_bytes(&blob))).await;
            self.download(new, &blob).await?;
        }
        Ok(())
    }

    /// Copies `new` to the live members that have `old`. Returns whether it may be registered.
    async fn stage(&self, old: ModelId, new: ModelId, links: &mut Vec<Link>) -> Option<bool> {
        let (own, mut has_fetched) = (self.log.node_id(), false);
        let mut retries = 0..GREETING_RETRIES;
        let (mut members, mut shares) = (BTreeMap::<NodeId, Stager>::new(), BTreeMap::new());
        loop {
            let (state, down) = (self.whole(), self.members().down());
            if let Some(&node) = state.members.keys().find(|it| !down.contains(it) && !members.contains_key(it)) {
                match self.call(node, move |peer| async move { (peer.pin(new, own), peer.survey(old, new)) }).await {
                    Some((link, (stager, missing))) => {
                        members.insert(node, stager);
                        shares.insert(node, (links.len(), missing));
                        links.push(link);
                    }
                    None => _ = retries.next()?,
                }
                continue;
            }
            match next_step(&members, state.settings.replicas()) {
                StagingStep::Refuse(_) => return Some(false),
                StagingStep::Register if !std::mem::take(&mut has_fetched) => return Some(true),
                StagingStep::Register => members.retain(|_, stager| stager.fault.is_some()),
                StagingStep::Fetch => has_fetched = true,
            }
            for (&node, stager) in &mut members {
                if stager.fault.is_some() {
                    continue;
                }
                let (link, missing) = shares.get_mut(&node).expect("it was asked");
                let batch = missing.split_off(missing.len().saturating_sub(BLOBS_PER_POLL));
                let reply = self.call(node, move |peer| peer.fetch_staged(old, new, batch)).await;
                stager.missing_bytes = missing.iter().map(|blob| blob.bytes).sum();
                match reply.filter(|_| links[*link].is_open()) {
                    Some(fetched) => stager.fault = fetched.err(),
                    None => stager.lose("the connection was lost".into()),
                }
            }
        }
    }
}
