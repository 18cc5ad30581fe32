//! Finds the registered models that differ from an imported ladder, although they may share a file with it.

use std::collections::BTreeSet;

use coel_store::{ModelId, ModelRecord, Rung};

use super::files::RungFile;
use crate::catalog::inventory::succession::own_source;
use crate::import::admission::ImportContext;
use crate::import::cut::are_parts_of;
use crate::import::pull::rungs::{is_copy_of, is_file_of, is_outdated, may_be_file_of};
use crate::import::turn::Turn;
use crate::import::{ImportError, Importer};

/// A model's further rung, compared with the pulled file of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pair {
    Equal,
    /// The files differ, or nothing shows that they are equal.
    Unequal,
    /// Only the model or only the pull has this rung.
    Single,
}

/// Whether one model can serve both its own name and the pulled one.
fn is_same_ladder(pairs: &[Pair], may_extend: bool) -> bool {
    pairs.iter().all(|pair| *pair == Pair::Equal || (may_extend && *pair == Pair::Single))
}

/// The models that may have the file `registered`, but whose further rungs are not the rest of `files`.
pub(super) async fn with_other_rungs(
    importer: &Importer,
    context: &ImportContext,
    registered: &RungFile,
    files: &[RungFile],
) -> Result<BTreeSet<ModelId>, ImportError> {
    let state = importer.view.mesh();
    let mut others = BTreeSet::new();
    for model in &context.known {
        let id = model.meta.id;
        // Rungs are updated in place, unless an alias from another source needs the old ones.
        let is_shared = context.provenance.replaces == Some(id) && context.heir(&state).is_some();
        if is_shared && has_outdated_rung(importer, state.record(id), files).await? {
            others.insert(id);
        }
        if context.is_source_of(&state, id) || !are_parts_of(&model.meta.manifest, registered.checkpoint.parts()) {
            continue;
        }
        let record = state.record(id);
        let mut rungs = Vec::from_iter(record.details.ladder.iter().flat_map(|it| it.iter()).map(|(_, rung)| rung));
        rungs.retain(|rung| !rung.is_registered);
        let mut pairs = Vec::new();
        for file in files {
            if file.rung.is_registered {
                continue;
            }
            let Some(index) = rungs.iter().position(|rung| rung.name == file.rung.name) else {
                pairs.push(Pair::Single);
                continue;
            };
            let is_equal = is_file_of(importer, rungs.remove(index), &file.checkpoint).await?;
            pairs.push(if is_equal { Pair::Equal } else { Pair::Unequal });
        }
        pairs.extend(rungs.iter().map(|_| Pair::Single));
        // Another repository adds rungs to a pulled model only if the user names that model.
        let is_foreign = own_source(record).is_some_and(|own| own.name() != registered.checkpoint.location().name());
        let may_extend = !is_foreign || context.asked.as_ref() == Some(&model.name);
        if !is_same_ladder(&pairs, may_extend) {
            others.insert(id);
        }
    }
    Ok(others)
}

/// The further rung of `record` that has the name of `file` and is read from the cloud.
fn cloud_namesake<'a>(record: &'a ModelRecord, file: &RungFile) -> Option<&'a Rung> {
    let (_, rung) = record.details.ladder.as_ref()?.iter().find(|(_, rung)| rung.name == file.rung.name)?;
    (!rung.is_registered && rung.location.is_some()).then_some(rung)
}

async fn has_outdated_rung(importer: &Importer, record: &ModelRecord, files: &[RungFile]) -> Result<bool, ImportError> {
    for file in files {
        if let Some(rung) = cloud_namesake(record, file)
            && is_outdated(importer, rung, &file.checkpoint).await?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Like [`with_other_rungs`], for local files. A model's local rungs are compared when they are hashed again.
pub(super) async fn with_other_cloud_rungs(
    importer: &Importer,
    context: &ImportContext,
    registered: &RungFile,
    files: &[RungFile],
    turn: &Turn,
) -> Result<BTreeSet<ModelId>, ImportError> {
    let state = importer.view.mesh();
    let mut others = BTreeSet::new();
    for model in &context.known {
        for file in files {
            let Some(rung) = cloud_namesake(state.record(model.meta.id), file) else { continue };
            if !may_be_file_of(importer, &registered.checkpoint, model).await? {
                break;
            }
            if rung.lengths() != file.rung.lengths()
                || !is_copy_of(importer, model, rung, &file.checkpoint, turn).await?
            {
                turn.note(&format!("no hash shows that this {} file is the one that {} has", rung.name, model.name));
                others.insert(model.meta.id);
                break;
            }
        }
    }
    Ok(others)
}

#[cfg(test)]
mod tests {
    use super::Pair::{Equal, Single, Unequal};
    use super::is_same_ladder;

    #[test]
    fn a_ladder_is_shared_only_if_its_rungs_are_proven_equal() {
        for (pairs, expected) in
            [([Equal, Equal], [true; 2]), ([Equal, Single], [false, true]), ([Equal, Unequal], [false; 2])]
        {
            assert_eq!([false, true].map(|may_extend| is_same_ladder(&pairs, may_extend)), expected, "{pairs:?}");
        }
    }
}
