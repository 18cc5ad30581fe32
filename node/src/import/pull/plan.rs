//! Decides what a pull must do to get the source's weights onto the mesh's disks. Pure.
//!
//! Invariant: only a commit, a server's file versions or whole hashes show that the mesh has those weights.

use coel_store::ModelId;

/// Evidence that the source's weight files are those of a registered model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proof {
    None,
    /// The weight files have the same hashes or versions. Other files may differ.
    Weights,
    /// The model was read from this very revision.
    Revision,
}

/// A registered model, compared with the source.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub id: ModelId,
    pub proof: Proof,
    /// Whether its parts have the kinds and lengths of the source's.
    pub has_parts: bool,
    /// Whether it has the source's configuration and tokenizer.
    pub has_files: bool,
    /// Whether the source publishes hashes, and the model has never been checked against any.
    pub needs_check: bool,
    /// Whether live members have all of its parts.
    pub is_whole: bool,
    /// Whether the slicing and calibration that the command waits for are done.
    pub is_prepared: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    /// The weights are this model's, and need no download.
    Keep(ModelId),
    /// Like `Keep`, but the stored weights are checked first if that is possible.
    Check(ModelId),
    /// The weights should be this model's. Those that are missing, damaged or misread are downloaded.
    Repair(ModelId),
    /// Only the download can tell which model this is. `twin` was made from the same weight files.
    Fetch { twin: Option<ModelId> },
}

/// `models` begin with the one that is most closely related to the source.
pub(super) fn plan(models: &[Facts]) -> Plan {
    let is_twin = |model: &Facts| model.proof != Proof::None && model.has_parts;
    match models.iter().find(|model| model.proof == Proof::Revision || (is_twin(model) && model.has_files)) {
        None => Plan::Fetch { twin: models.iter().find(|model| is_twin(model)).map(|model| model.id) },
        Some(model) if !(model.has_parts && model.is_whole && model.is_prepared) => Plan::Repair(model.id),
        Some(model) if model.needs_check => Plan::Check(model.id),
        Some(model) => Plan::Keep(model.id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proven_and_whole_model_is_kept() {
        let id = ModelId([1; 32]);
        let same = Facts {
            id,
            proof: Proof::Weights,
            has_parts: true,
            has_files: true,
            needs_check: false,
            is_whole: true,
            is_prepared: true,
        };
        let lookalike = Facts { id: ModelId([2; 32]), proof: Proof::None, ..same };
        for (model, expected) in [
            (same, Plan::Keep(id)),
            (lookalike, Plan::Fetch { twin: None }),
            (Facts { has_files: false, ..same }, Plan::Fetch { twin: Some(id) }),
            (Facts { has_parts: false, ..same }, Plan::Fetch { twin: None }),
            (Facts { needs_check: true, ..same }, Plan::Check(id)),
            (Facts { needs_check: true, is_whole: false, ..same }, Plan::Repair(id)),
            (Facts { is_prepared: false, ..same }, Plan::Repair(id)),
            // An earlier release generated other files from this GGUF header, or misread its layers.
            (Facts { proof: Proof::Revision, has_files: false, ..same }, Plan::Keep(id)),
            (Facts { proof: Proof::Revision, has_parts: false, ..same }, Plan::Repair(id)),
        ] {
            assert_eq!(plan(&[lookalike, model]), expected, "{model:?}");
        }
    }
}
