//! Publishes, rolls back, removes and lists the adapters in the log.
//!
//! Each change is a compare-and-swap on an adapter's versions, and is retried on conflict, so concurrent changes on
//! different nodes all take effect.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_adapters::stored::Manifest;
use coel_api::service::{AdapterInfo, ModelInfo, Selected};
use coel_gossip::PeerView;
use coel_gossip::membership::liveness::Liveness;
use coel_store::{AdapterVersion, BlobId, Update, UpdateRefusal};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use super::error::CommandError;
use super::{Adapters, versions};
use crate::catalog::registry::ModelMeta;
use crate::deployment::hosting::ModelHosting;
use crate::mesh::advert::log_of;
use crate::mesh::consensus::updates::UpdateError;
use crate::mesh::local::ChangeError;
use crate::mesh::planning::routing;
use crate::mesh::{PROPOSE_DEADLINE, now_ms};

/// The time that peers have to copy an adapter, before the user is warned that none has.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// [`COPY_TIMEOUT`] is extended by the time that the adapter takes to transfer at this rate.
const COPY_BYTES_PER_SECOND: u64 = 1 << 20;

/// The longest that a change waits for peers to apply it. It is committed either way.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The adapters of the served model in the mesh.
pub(crate) struct Registry {
    pub(super) node: Arc<ModelHosting>,
    pub meta: Arc<ModelMeta>,
    pub(super) adapters: Adapters,
}

/// An adapter, as `coel adapter ls` and `coel status` show it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AdapterStatus {
    /// Its name.
    pub name: String,
    /// Its id in the API.
    pub model: String,
    /// The number of the current version.
    pub version: u32,
    /// All versions, in the order of publication.
    pub versions: Vec<VersionStatus>,
}

/// One version of an adapter. Fields that come from the version's manifest are empty until this node has fetched that
/// manifest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VersionStatus {
    /// Its number.
    pub version: u32,
    /// The hash of its manifest.
    pub id: String,
    /// The time of publication, in milliseconds since 1970.
    pub published_ms: u64,
    /// The size of its layers.
    pub bytes: Option<u64>,
    /// The rank that it was trained with.
    pub rank: Option<usize>,
    /// The tokens that it was trained on, if known.
    pub tokens: Option<u64>,
    /// Metrics recorded during training.
    pub figures: BTreeMap<String, f64>,
    /// The memory that it takes on this node.
    pub loaded_bytes: u64,
    /// The number of live nodes that have the complete version on disk. Only `coel adapter ls` queries the nodes for
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<usize>,
}

/// The version that a command has made current.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Published {
    pub name: String,
    /// The adapter's id in the API.
    pub model: String,
    pub version: u32,
    /// The hash of the version's manifest.
    pub id: String,
    /// The number of live nodes that have a copy so far.
    pub copies: usize,
    pub warnings: Vec<String>,
}

impl Registry {
    /// The versions of each adapter in the log.
    pub(super) fn catalog(&self) -> BTreeMap<String, Vec<AdapterVersion>> {
        self.node.view.mesh().deployment(self.meta.id).adapters.clone()
    }

    /// Every version that the log lists for this model, keyed by its id.
    pub(super) fn listed(&self) -> BTreeMap<BlobId, AdapterVersion> {
        let state = self.node.view.snapshot();
        let versions = state.record().deployment.adapters.values().flatten();
        versions.map(|version| (version.manifest, *version)).collect()
    }

    /// The name of a version in messages.
    pub(super) fn label(&self, id: BlobId) -> String {
        let named = self.catalog().into_iter().find_map(|(name, versions)| {
            Some(format!("{name}@{}", versions.iter().find(|version| version.manifest == id)?.number))
        });
        format!("the adapter {}", named.unwrap_or_else(|| id.to_string()[..12].to_owned()))
    }

    pub(super) fn node_name(&self) -> String {
        format!("node {}", self.node.view.mesh().labels().of(self.node.view.node()))
    }

    /// This model alone, unless it has been removed. The API's names for the only model, such as `coel`, thus mean it.
    fn own_model(&self) -> Vec<ModelInfo> {
        let state = self.node.view.snapshot();
        Vec::from_iter(state.registered().map(|it| ModelInfo { id: state.model.to_string(), name: it.name.clone() }))
    }

    fn info(&self, name: &str, versions: Vec<AdapterVersion>) -> AdapterInfo {
        AdapterInfo { model: self.meta.id.to_string(), name: name.to_owned(), versions }
    }

    fn public_id(&self, adapter: &AdapterInfo) -> String {
        let models = self.own_model();
        Selected::of(&models, adapter, None).map_or_else(|| adapter.name.clone(), |one| one.public_id(&models))
    }

    /// Splits `[MODEL:]NAME[@VERSION]` into the name and the version.
    fn parse<'a>(&self, reference: &'a str) -> (&'a str, Option<&'a str>) {
        let is_served = |base| {
            self.node.view.snapshot().is_called(base)
                || ModelInfo::find(&self.own_model(), Some(base)).is_some_and(|one| one.id == self.meta.id.to_string())
        };
        let adapter = match reference.rsplit_once(':') {
            Some((base, rest)) if is_served(base) => rest,
            _ => reference,
        };
        match adapter.split_once('@') {
            Some((name, version)) => (name, Some(version)),
            None => (adapter, None),
        }
    }

    /// Finds the version `asked` among the `versions` of the adapter `name`. `None` selects the current version.
    fn choose(
        &self,
        name: &str,
        versions: &[AdapterVersion],
        asked: Option<&str>,
    ) -> Result<AdapterVersion, CommandError> {
        self.info(name, versions.to_vec()).version(asked).ok_or_else(|| match asked {
            Some(asked) if !versions.is_empty() => {
                CommandError::UnknownVersion { name: name.into(), asked: asked.into() }
            }
            _ => CommandError::UnknownAdapter { name: name.into() },
        })
    }

    /// The adapter's name and the version that `reference` stands for.
    pub fn find<'a>(&self, reference: &'a str) -> Result<(&'a str, AdapterVersion), CommandError> {
        let (name, asked) = self.parse(reference);
        Ok((name, self.choose(name, &self.catalog().remove(name).unwrap_or_default(), asked)?))
    }

    /// An API model id that keeps selecting the version that `reference` names now, even after another becomes current.
    pub fn pinned_id(&self, reference: &str) -> Result<String, CommandError> {
        let (name, version) = self.find(reference)?;
        let models = self.own_model();
        let adapter = self.info(name, vec![version]);
        Ok(Selected::of(&models, &adapter, None).ok_or(CommandError::ModelRemoved)?.pinned_id())
    }

    /// Every adapter, as far as this node knows without asking others.
    pub fn statuses(&self) -> Vec<AdapterStatus> {
        let known = self.adapters.manifests().clone();
        let describe = |version: &AdapterVersion| {
            let manifest = known.get(&version.manifest);
            let metadata = manifest.map(|manifest| &manifest.metadata);
            VersionStatus {
                version: version.number,
                id: version.manifest.to_string(),
                published_ms: version.published_ms,
                bytes: manifest.map(|manifest| manifest.bytes()),
                rank: metadata.map(|metadata| metadata.rank),
                tokens: metadata.map(|metadata| metadata.tokens).filter(|tokens| *tokens > 0),
                figures: metadata.map(|metadata| metadata.figures.clone()).unwrap_or_default(),
                loaded_bytes: self.adapters.cache().bytes_of(version.manifest),
                copies: None,
            }
        };
        let each = self.catalog().into_iter().filter_map(|(name, listed)| {
            let version = listed.last()?.number;
            let mut versions = listed.iter().map(describe).collect::<Vec<_>>();
            versions.sort_by_key(|version| version.version);
            Some(AdapterStatus { model: self.public_id(&self.info(&name, listed)), name, version, versions })
        });
        each.collect()
    }

    /// Every adapter, or the one that `only` names, with the number of its copies.
    pub async fn list(&self, only: Option<&str>) -> Result<Vec<AdapterStatus>, CommandError> {
        let only = only.map(|reference| self.find(reference)).transpose()?;
        let ids: Vec<_> = self.listed().into_keys().collect();
        for id in &ids {
            // Ignore a failure: a version that no live node has is still listed, with 0 copies.
            let _ = self.manifest(*id).await;
        }
        let copies = self.copies(&ids).await;
        let mut adapters = self.statuses();
        adapters.retain(|adapter| only.is_none_or(|(name, _)| adapter.name == name));
        for version in adapters.iter_mut().flat_map(|adapter| &mut adapter.versions) {
            let copies = version.id.parse().ok().and_then(|id: BlobId| copies.get(&id));
            version.copies = Some(copies.map_or(0, |(own, peers)| usize::from(*own) + peers));
        }
        Ok(adapters)
    }

    /// Makes the stored manifest `id`, whose size is `bytes`, the current version of `name`, and waits until a peer has
    /// a copy. The caller has pinned the version's blobs.
    pub async fn publish(
        &self,
        name: &str,
        id: BlobId,
        bytes: u64,
        manifest: Manifest,
    ) -> Result<Published, CommandError> {
        let now_ms = now_ms();
        let manifest = Arc::new(manifest);
        let was_listed = self.listed().contains_key(&id);
        let full = || CommandError::TooManyVersions { name: name.into() };
        let current =
            self.change(name, |versions| versions::publish(versions, id, bytes, now_ms).ok_or_else(full)).await?;
        // Add the manifest to `manifests` only after the commit. A version that is in `manifests` but not in the log
        // has its blobs deleted, which must not happen while a timed-out update could still be committed.
        self.adapters.manifests().insert(id, manifest.clone());
        if !was_listed {
            let top_k = self.meta.spec().num_experts_per_tok();
            routing::record_training(&self.node.view, &self.node.traffic, &manifest.metadata.expert_tokens, top_k);
        }
        let wait_max = COPY_TIMEOUT + Duration::from_secs(manifest.bytes() / COPY_BYTES_PER_SECOND);
        let uncopied = self.until_copied(&[id], wait_max).await;
        let mut published = self.outcome(name, current).await?;
        if !uncopied.is_empty() && self.node.view.mesh().members.len() > 1 {
            published.warnings.push(
                "no other node has a copy yet; they fetch one when they are up and their --disk has room".to_owned(),
            );
        }
        Ok(published)
    }

    /// Rolls back to the version that `reference` names. If it names no version, rolls back to the one published before
    /// the current one.
    pub async fn roll_back(&self, reference: &str) -> Result<Published, CommandError> {
        let (name, asked) = self.parse(reference);
        let current = self.change(name, |versions| {
            let named = self.choose(name, versions, asked)?;
            let oldest = || CommandError::NoEarlierVersion { name: name.into(), number: named.number };
            let wanted = if asked.is_some() { named } else { versions::previous(versions).ok_or_else(oldest)? };
            Ok(versions::make_current(versions, wanted))
        });
        self.outcome(name, current.await?).await
    }

    /// Removes the version that `reference` names, or else the whole adapter. Returns the current version, if any is
    /// left.
    pub async fn remove(&self, reference: &str) -> Result<Option<Published>, CommandError> {
        let (name, asked) = self.parse(reference);
        let current = self.change(name, |versions| {
            let named = self.choose(name, versions, asked)?;
            Ok(if asked.is_some() { versions::remove(versions, named) } else { Vec::new() })
        });
        match current.await? {
            None => Ok(None),
            current => self.outcome(name, current).await.map(Some),
        }
    }

    /// Waits until every version on this node is also on a peer, so that the node can leave.
    pub async fn hand_over(&self) -> Result<(), CommandError> {
        let known = self.adapters.manifests().clone();
        let bytes: u64 = known.values().map(|manifest| manifest.bytes()).sum();
        let wait_max = COPY_TIMEOUT + Duration::from_secs(bytes / COPY_BYTES_PER_SECOND);
        match self.until_copied(&self.listed().into_keys().collect::<Vec<_>>(), wait_max).await.first() {
            None => Ok(()),
            Some(id) => Err(CommandError::OnlyCopy { label: self.label(*id) }),
        }
    }

    async fn outcome(&self, name: &str, current: Option<AdapterVersion>) -> Result<Published, CommandError> {
        let current = current.ok_or(CommandError::NoVersion)?;
        // Fetch the manifest, because copies are counted only for versions whose manifest is known.
        let _ = self.manifest(current.manifest).await;
        let (own, peers) = self.copies(&[current.manifest]).await.remove(&current.manifest).unwrap_or_default();
        let copies = usize::from(own) + peers;
        let missing = "no live node has all of this version, so requests for it may fail until one is back";
        Ok(Published {
            name: name.to_owned(),
            model: self.public_id(&self.info(name, vec![current])),
            version: current.number,
            id: current.manifest.to_string(),
            copies,
            warnings: (copies == 0).then(|| missing.to_owned()).into_iter().collect(),
        })
    }

    /// Waits briefly until the live peers have applied the log as far as this node has, so that the user's next request
    /// sees the change on any node.
    async fn until_peers_applied(&self) {
        let view = &self.node.view;
        let index = view.mesh().applied.index;
        let mut peers = view.gossip().peers();
        let is_behind = |peer: &PeerView| {
            peer.liveness == Liveness::Up && log_of(peer).is_some_and(|(_, _, progress)| progress.applied.index < index)
        };
        let _ = timeout(APPLY_TIMEOUT, peers.wait_for(|peers| !peers.values().any(is_behind))).await;
    }

    /// Applies `change` to the versions of `name`, commits the result, and waits until this node has applied it.
    /// Returns the current version.
    async fn change(
        &self,
        name: &str,
        change: impl Fn(&[AdapterVersion]) -> Result<Vec<AdapterVersion>, CommandError>,
    ) -> Result<Option<AdapterVersion>, CommandError> {
        let view = &self.node.view;
        let model = self.meta.id;
        let deadline = Instant::now() + PROPOSE_DEADLINE;
        view.gossip().confirmed().await?;
        let mut state = view.watch_model();
        loop {
            let expect = self.catalog().remove(name).unwrap_or_default();
            let versions = change(&expect)?;
            let update =
                Update::Adapter { model, name: name.into(), expect: expect.clone(), versions: versions.clone() };
            let conflict = match view.update_for_person(update).await {
                Ok(()) if versions == expect => return Ok(versions.last().copied()),
                Ok(()) => None,
                Err(error @ UpdateError::Refused(UpdateRefusal::AdapterChanged(_))) => Some(error),
                Err(error) => return Err(ChangeError::of(error, view).into()),
            };
            // Wait until this node's log shows the change: this update, or else the one that it conflicted with.
            let differs =
                state.wait_for(|now| now.deployment(model).adapters.get(name).map_or(&[][..], Vec::as_slice) != expect);
            let has_changed = matches!(timeout_at(deadline, differs).await, Ok(Ok(_)));
            match conflict {
                None => {
                    self.until_peers_applied().await;
                    return Ok(versions.last().copied());
                }
                // Try again on the new versions.
                Some(_) if has_changed && Instant::now() < deadline => {}
                Some(error) => return Err(ChangeError::of(error, view).into()),
            }
        }
    }
}
