//! Vision towers and embedding models, as the log records them.
//!
//! A tower is attached to a chat model, whose id does not cover it. An embedding model or a reranker is registered as a
//! model of its own. Invariant: such a model is never the default, and has no residency, placement or settings.

use super::ModelDetails;
use super::extensions::UpdateRefusal;
use super::mesh::MeshState;
use crate::ids::{BlobId, ModelId};
use crate::manifest::{BlobEntry, FORMAT, FileEntry, Manifest, PartEntry, Slices};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum total length of an entry's strings.
const TEXT_BYTES_MAX: usize = 64 << 10;
const FILES_MAX: usize = 16;

/// The configuration and the blobs of a vision tower, an embedding model or a reranker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncoderEntry {
    /// JSON, which is opaque here.
    pub config: String,
    /// All tensors, as one safetensors file.
    pub weights: BlobEntry,
    /// An embedding model's tokenizer files, and a copy of `config`, so that its id covers that. A tower has none.
    pub files: Vec<FileEntry>,
    /// The prevailing tensor type, such as `BF16` or `Q8_0`.
    pub weight_type: String,
    pub is_gguf: bool,
    /// The cloud location of the model that it was pulled with.
    pub source: Option<String>,
    /// A hash of the weight files' versions, if their server reported them.
    pub version: Option<BlobId>,
}

impl EncoderEntry {
    /// The architecture of an encoder's manifest, and the name of its only part.
    pub const PART: &str = "encoder";
    /// Maximum total size of the blobs. Their hashes take 1 MiB of the state.
    pub const BYTES_MAX: u64 = 32 << 30;

    pub fn blobs(&self) -> impl Iterator<Item = &BlobEntry> {
        self.files.iter().map(|file| &file.blob).chain([&self.weights])
    }

    /// The blobs as a manifest. An embedding model's id is its hash.
    pub fn manifest(&self) -> Manifest {
        let trunk = vec![PartEntry { name: Self::PART.into(), slices: Slices::exact_only(self.weights.clone()) }];
        Manifest {
            format: FORMAT,
            architecture: Self::PART.into(),
            files: self.files.clone(),
            trunk,
            experts: [].into(),
        }
    }

    pub(super) fn check(&self) -> Result<(), UpdateRefusal> {
        let manifest = self.manifest();
        manifest.check().map_err(|error| UpdateRefusal::Encoder(error.to_string()))?;
        let text_bytes = self.config.len() + self.weight_type.len() + self.source.as_ref().map_or(0, String::len);
        if text_bytes > TEXT_BYTES_MAX || self.files.len() > FILES_MAX || manifest.total_bytes() > Self::BYTES_MAX {
            return Err(UpdateRefusal::Encoder("its configuration or its files are too large".into()));
        }
        Ok(())
    }
}

impl ModelDetails {
    /// The embedding model itself, or a chat model's tower.
    pub fn encoder(&self) -> Option<&Arc<EncoderEntry>> {
        self.embedder.as_ref().or(self.tower.as_ref())
    }
}

impl MeshState {
    /// Whether `id` is a registered embedding model or reranker.
    pub fn is_embedder(&self, id: ModelId) -> bool {
        self.record(id).details.embedder.is_some()
    }

    /// Refuses an embedding model or a reranker.
    pub fn check_chat_model(&self, id: ModelId) -> Result<(), UpdateRefusal> {
        if self.is_embedder(id) {
            return Err(UpdateRefusal::Embedder(self.record(id).registration.name.clone()));
        }
        Ok(())
    }

    /// The models that generate text.
    pub fn chat_models(&self) -> impl Iterator<Item = ModelId> {
        self.models.keys().copied().filter(|id| !self.is_embedder(*id))
    }

    /// Every tower and embedding model, with the id of the model that it belongs to.
    pub fn encoders(&self) -> impl Iterator<Item = (ModelId, &Arc<EncoderEntry>)> {
        self.models.iter().filter_map(|(id, record)| Some((*id, record.details.encoder()?)))
    }

    /// The state with only the chat models.
    pub fn without_embedders(self: &Arc<Self>) -> Arc<Self> {
        let mut state = self.clone();
        for id in self.models.keys().filter(|id| self.is_embedder(**id)) {
            let state = Arc::make_mut(&mut state);
            state.models.remove(id);
            state.aliases.retain(|_, model| model != id);
            if state.default == Some(*id) {
                state.default = None;
            }
        }
        state
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::state::attachments::Provenance;
    use crate::{Attachment, Bounds, Command, Model, NodeId, Precision, Preference, Update, Wish};

    const EMBEDDER: ModelId = ModelId([1; 32]);
    const NEWER: ModelId = ModelId([2; 32]);
    const CHAT: ModelId = ModelId([3; 32]);

    fn entry(content: &[u8]) -> Arc<EncoderEntry> {
        Arc::new(EncoderEntry { weights: BlobEntry::of(content), ..EncoderEntry::default() })
    }

    fn mesh() -> MeshState {
        MeshState { members: [(NodeId(1), Default::default())].into(), ..MeshState::default() }
    }

    fn apply(state: &mut MeshState, update: Update) {
        state.apply_update(&update, None).unwrap();
    }

    fn register(state: &mut MeshState, id: ModelId, name: &str, replaces: Option<ModelId>) {
        let provenance = Some(Provenance { replaces, ..Provenance::default() }.into());
        let details = ModelDetails { embedder: (id != CHAT).then(|| entry(&id.0)), provenance, ..Default::default() };
        apply(state, Update::RegisterModel { id, model: Model { name: name.into(), ..Model::default() }, details });
    }

    fn remove_chat_model(state: &mut MeshState) {
        apply(state, Update::Wish { model: CHAT, wish: Wish::Remove });
        let mut change = state.unchanged_residency();
        change.draining.insert(CHAT);
        apply(state, Update::Reside(change));
        let change = crate::ResidencyChange { expect: state.revision, remove: [CHAT].into(), ..Default::default() };
        apply(state, Update::Reside(change));
    }

    #[test]
    fn an_embedding_model_never_becomes_the_default() {
        let (mut state, bounds) = (mesh(), Bounds::only(Precision::Q4));
        state.apply_command(&Command::Precisions { bounds, preference: Preference::Speed }, None).unwrap();
        register(&mut state, EMBEDDER, "embedder", None);
        assert_eq!((state.default, state.resident(EMBEDDER)), (None, None));
        register(&mut state, CHAT, "chat", None);
        register(&mut state, EMBEDDER, "embedder", None);
        assert_eq!((state.default, state.record(CHAT).precision.bounds), (Some(CHAT), bounds));
        assert!(state.resident(CHAT).is_some());

        let (model, before, mut loading) = (EMBEDDER, state.clone(), state.unchanged_residency());
        loading.loaded = [model, CHAT].map(|id| (id, Some([].into()))).into();
        for update in [
            Update::SetDefault(model),
            Update::Pin { model, pinned: true },
            Update::Wish { model, wish: Wish::Load },
            Update::Context { model, tokens: 1 },
            Update::Attach { model, attachment: Attachment::Tower(entry(b"tower")) },
            Update::Reside(loading),
        ] {
            assert_eq!(state.apply_update(&update, None), Err(UpdateRefusal::Embedder("embedder".into())));
            assert_eq!(state, before);
        }
        remove_chat_model(&mut state);
        assert_eq!((state.default, state.implied), (None, None));
    }

    #[test]
    fn an_embedding_model_is_replaced_and_removed_without_a_planner() {
        let mut state = mesh();
        register(&mut state, EMBEDDER, "embedder", None);
        apply(&mut state, Update::Alias { name: "alias".into(), model: Some(EMBEDDER) });
        register(&mut state, NEWER, "embedder", Some(EMBEDDER));
        assert_eq!([state.find("alias"), state.find("embedder"), state.successor(EMBEDDER)], [Some(NEWER); 3]);
        apply(&mut state, Update::Wish { model: NEWER, wish: Wish::Remove });
        assert!(state.models.is_empty() && state.aliases.is_empty());
        assert_eq!(state.removed[&EMBEDDER].encoder, [BlobId::of(&EMBEDDER.0)]);
        assert_ne!(state.removed[&EMBEDDER].number, state.removed[&NEWER].number);
    }

    #[test]
    fn an_embedding_model_that_replaces_a_chat_model_does_not_inherit_its_role() {
        let mut state = mesh();
        register(&mut state, CHAT, "misread", None);
        register(&mut state, EMBEDDER, "misread", Some(CHAT));
        assert_eq!((state.record(CHAT).wish, state.record(EMBEDDER).wish), (Some(Wish::Remove), None));
        remove_chat_model(&mut state);
        assert_eq!((state.default, state.find("misread")), (None, Some(EMBEDDER)));
    }

    #[test]
    fn a_tower_is_validated_and_survives_reregistration() {
        let (mut state, tower) = (mesh(), entry(b"tower"));
        let attach = |tower| Update::Attach { model: CHAT, attachment: Attachment::Tower(Arc::new(tower)) };
        register(&mut state, CHAT, "chat", None);
        for invalid in [
            EncoderEntry { weights: BlobEntry { bytes: u64::MAX, ..tower.weights.clone() }, ..(*tower).clone() },
            EncoderEntry { config: " ".repeat(TEXT_BYTES_MAX + 1), ..(*tower).clone() },
        ] {
            assert_matches!(state.apply_update(&attach(invalid), None), Err(UpdateRefusal::Encoder(_)));
        }
        apply(&mut state, attach((*tower).clone()));
        register(&mut state, CHAT, "chat", None);
        remove_chat_model(&mut state);
        assert_eq!(state.removed[&CHAT].encoder, [tower.weights.id]);
    }
}
