//! Data that is added to a model after its registration: further precisions and its calibration.

use super::mirrors::Mirror;
use super::{EncoderEntry, Model, ModelDetails};
use crate::ids::{BlobId, ModelId, NodeId};
use crate::ladder::{Ladder, Ranges, Rungs};
use crate::manifest::BlobEntry;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A manifest that lists a model's source weights and further precisions of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedManifest {
    /// The manifest's hash. It can be used in place of the model's id to select the model.
    pub id: ModelId,
    /// Its encoded length.
    pub bytes: u64,
}

impl AttachedManifest {
    /// The reference to an encoded manifest.
    pub const fn new(id: ModelId, bytes: u64) -> Self {
        Self { id, bytes }
    }
}

/// The slicing and calibration that an import has deferred.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    /// The node that does the work, unless that node is down.
    pub importer: NodeId,
    /// Whether a load or a command has waited for the slices.
    pub is_urgent: bool,
    /// The error of the latest attempt.
    pub problem: Option<String>,
    /// [`Self::slice_bytes`], run-length encoded: a number of consecutive parts, and the slice lengths of each.
    pub(super) runs: Vec<(u32, Option<[u64; 2]>)>,
}

impl Preparation {
    /// Maximum length of `problem`, in bytes.
    pub const PROBLEM_BYTES_MAX: usize = 2048;

    /// Describes a pending calibration, and pending slices of these [lengths](Self::slice_bytes).
    pub fn new(importer: NodeId, slice_bytes: &[Option<[u64; 2]>]) -> Self {
        let runs = slice_bytes.chunk_by(|a, b| a == b).map(|run| (run.len() as u32, run[0])).collect();
        Self { importer, is_urgent: false, problem: None, runs }
    }

    /// The lengths of each part's base and refine slice, for the trunk and then the experts, in the manifest's order.
    pub fn slice_bytes(&self) -> impl Iterator<Item = Option<[u64; 2]>> {
        self.runs.iter().flat_map(|&(parts, bytes)| std::iter::repeat_n(bytes, parts as usize))
    }

    /// Whether any part gets slices.
    pub fn has_slices(&self) -> bool {
        self.runs.iter().any(|(_, bytes)| bytes.is_some())
    }
}

/// A model's source, recorded so that a later pull or import from the same source can update the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The source, in a form that is the same for all of its versions.
    pub place: String,
    /// A hash of the weight files' versions, if their server reported them.
    pub version: Option<BlobId>,
    /// The id of the previous version. Registering this model replaces that version if both have the same name.
    pub replaces: Option<ModelId>,
    /// Whether the pulled files matched their published SHA-256.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_checked: bool,
    /// The pinned location that `place` last resolved to. Earlier releases recorded it only as [`Model::source`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The pinned location of the latest pull, if that found the same model at another place. Nodes download from there,
    /// but it cannot update the model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<String>,
    /// The aliases that pulls from other places asked for, each with its source. They do not follow an update.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mirror_aliases: BTreeMap<String, Mirror>,
    /// Whether the model's name was an alias of another model, which it may become again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_alias: bool,
    /// The model that holds the requested name. It is set only in an entry, never in the state. If the entry's model is
    /// new, it takes over that holder's alias as its name. If it is already registered, it replaces the holder, whose
    /// name becomes its alias.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub takes_name_of: Option<ModelId>,
}

/// An addition to a registered model. It does not change the model's id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Attachment {
    /// Attaches a manifest with further precisions.
    Manifest {
        /// The attached manifest that this one extends, so that concurrent additions do not overwrite each other.
        expect: Option<ModelId>,
        /// The new manifest. Nodes check that it lists the model's source weights.
        manifest: AttachedManifest,
    },
    /// Sets the calibration, which is read from the calibration fields of this model and its details. An existing
    /// calibration is kept.
    Calibration(Box<(Model, ModelDetails)>),
    /// Sets [`Preparation::is_urgent`]. That starts a new attempt, so it clears the problem.
    Urgency,
    /// Sets [`Preparation::problem`].
    Problem(Option<String>),
    /// Sets the list of rungs. Files that were rungs before keep their hashes.
    Ladder(Ladder),
    /// Records the hashes of a rung's parts. A part's hashes are never overwritten once recorded.
    Ranges(Ranges),
    /// Sets the multi-token prediction layer.
    Mtp(Arc<BlobEntry>),
    /// Sets the vision tower.
    Tower(Arc<EncoderEntry>),
}

impl ModelDetails {
    /// The summary of the ladder, which is empty if there is none.
    pub fn rungs(&self) -> Rungs {
        self.ladder.as_ref().map(|ladder| ladder.rungs()).unwrap_or_default()
    }

    /// The details to propose in a registration, without the ladder's hashes. The hashes are proposed afterwards, in
    /// batches.
    #[must_use]
    pub fn without_hashes(&self) -> Self {
        Self { ladder: self.ladder.as_ref().map(|ladder| ladder.without_hashes().into()), ..self.clone() }
    }

    /// The model's previous version.
    pub fn replaces(&self) -> Option<ModelId> {
        self.provenance.as_ref()?.replaces
    }

    /// Drops attached and pending slices if the model has a ladder, since the ladder provides its precisions instead.
    pub(super) fn drop_replaced_slices(&mut self) {
        if self.ladder.is_some() {
            self.attached = None;
            if let Some(preparation) = &mut self.preparation {
                for (_, bytes) in &mut preparation.runs {
                    *bytes = None;
                }
            }
        }
    }

    /// Whether slices are still to be attached.
    pub fn awaits_slices(&self) -> bool {
        self.attached.is_none() && self.preparation.as_deref().is_some_and(Preparation::has_slices)
    }

    /// Whether slices are still to be attached and a load or a command is waiting for them.
    pub fn needs_slices(&self) -> bool {
        self.awaits_slices() && self.preparation.as_ref().is_some_and(|it| it.is_urgent)
    }

    /// Whether a calibration is still to be attached.
    pub fn awaits_calibration(&self) -> bool {
        self.preparation.is_some() && self.gate_energy.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::extensions::{Update, UpdateRefusal};
    use crate::state::mesh::MeshState;

    const MODEL: ModelId = ModelId([1; 32]);

    fn registered() -> MeshState {
        let model = Model { name: "a".into(), popularity: vec![vec![0; 2]], ..Model::default() };
        let preparation = Some(Preparation::new(NodeId(1), &[None, Some([5, 4]), Some([5, 4])]).into());
        let (mut state, details) = (MeshState::default(), ModelDetails { preparation, ..ModelDetails::default() });
        state.apply_update(&Update::RegisterModel { id: MODEL, model, details }, None).unwrap();
        state
    }

    fn attach(state: &mut MeshState, attachment: Attachment) -> Result<(), UpdateRefusal> {
        state.apply_update(&Update::Attach { model: MODEL, attachment }, None).map(drop)
    }

    #[test]
    fn an_attached_manifest_selects_the_model_and_is_set_by_compare_and_swap() {
        let (mut state, [first, second]) = (registered(), [2, 3].map(|byte| ModelId([byte; 32])));
        let manifest = |expect, id| Attachment::Manifest { expect, manifest: AttachedManifest::new(id, 9) };
        attach(&mut state, Attachment::Urgency).unwrap();
        assert!(state.record(MODEL).details.needs_slices() && state.find(&first.to_string()).is_none());
        for _ in 0..2 {
            attach(&mut state, manifest(None, first)).unwrap();
        }
        assert_eq!(attach(&mut state, manifest(None, second)), Err(UpdateRefusal::ManifestChanged(MODEL)));
        assert!(!state.record(MODEL).details.awaits_slices());
        assert_eq!(state.find(&first.to_string()), Some(MODEL));
        attach(&mut state, manifest(Some(first), second)).unwrap();
        assert!(attach(&mut MeshState::default(), manifest(None, first)).is_err(), "a removed model stays removed");
    }

    #[test]
    fn an_mtp_layer_is_size_limited_and_survives_reregistration() {
        let (mut state, blob) = (registered(), BlobEntry::of(b"layer"));
        assert!(attach(&mut state, Attachment::Mtp(BlobEntry { bytes: u64::MAX, ..blob.clone() }.into())).is_err());
        attach(&mut state, Attachment::Mtp(blob.clone().into())).unwrap();
        let (model, details) = (Model::clone(&state.record(MODEL).registration), ModelDetails::default());
        state.apply_update(&Update::RegisterModel { id: MODEL, model, details }, None).unwrap();
        assert_eq!(state.record(MODEL).details.mtp.as_deref(), Some(&blob));
    }

    #[test]
    fn only_the_first_valid_attached_calibration_is_kept() {
        let measured = |counts: &[u32]| {
            let details = ModelDetails { gate_energy: vec![vec![1.0; counts.len()]], ..ModelDetails::default() };
            Attachment::Calibration(Box::new((Model { popularity: vec![counts.into()], ..Model::default() }, details)))
        };
        let mut state = registered();
        assert!(attach(&mut state, measured(&[1, 2, 3])).is_err());
        assert!(state.record(MODEL).details.awaits_calibration());
        attach(&mut state, measured(&[1, 2])).unwrap();
        attach(&mut state, measured(&[3, 4])).unwrap();
        let record = state.record(MODEL);
        assert_eq!(record.registration.popularity, [[1, 2]]);
        assert!(!record.details.awaits_calibration() && record.details.awaits_slices());
    }
}
