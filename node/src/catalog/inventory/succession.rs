//! Decides which model an import replaces, and finds the current version of a replaced model. Pure.

use std::collections::BTreeSet;
use std::fmt;

use coel_cloud::Location;
use coel_store::{MeshState, ModelId, ModelRecord, NodeId, Wish};

/// The sources and the model name of an import or a pull. For a ladder, this covers all of its files.
#[derive(Clone, Default)]
pub struct Origin {
    /// The name of the model if it is new, and whether the user gave that name.
    pub called: String,
    pub is_named: bool,
    /// The sources, in the form that a model's provenance records.
    pub places: BTreeSet<String>,
    /// The names that a model from these sources has unless the user chose one.
    pub default_names: BTreeSet<String>,
    /// For a pull, the requested location with each file that it resolved to.
    pub remote: Vec<(Location, Location)>,
    /// The models that read one of the paths, according to this node's local records. These are needed because the log
    /// has no paths for additional rungs, or for models imported by earlier releases.
    pub read_by: BTreeSet<ModelId>,
    /// The models whose registered file is unchanged, and appears in this import only as an additional rung.
    pub unchanged: BTreeSet<ModelId>,
    /// The models that an earlier release read incorrectly. Importing the same source again replaces such a model even
    /// if the names do not match.
    pub misread: Vec<ModelId>,
}

/// The place of an import, which a provenance stores as `node ID: PATH`. It names the node, since other nodes may have
/// different files at the same path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LocalPlace<'a> {
    pub node: NodeId,
    pub path: &'a str,
}

impl<'a> LocalPlace<'a> {
    /// `None` for the place of a pull.
    pub fn parse(place: &'a str) -> Option<Self> {
        let (node, path) = place.strip_prefix("node ")?.split_once(": ")?;
        Some(Self { node: NodeId(node.parse().ok()?), path })
    }
}

impl fmt::Display for LocalPlace<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}: {}", self.node, self.path)
    }
}

/// The Hub revision that `location` names, unless that is the default branch.
pub(crate) fn revision(location: &Location) -> Option<String> {
    let text = location.to_string();
    let (_, revision) = text.strip_prefix("hf://")?.split(':').next()?.split_once('@')?;
    (revision != "main").then(|| revision.to_owned())
}

/// Whether a model that was pulled from `place` tracks the same Hub revision as `asked`.
///
/// Earlier releases recorded only the commit, and not whether the user had pinned it. A Hub model from such a release
/// therefore matches only if the user gives `--name` and no revision.
fn follows(place: Option<&str>, asked: &Location, is_named: bool) -> bool {
    match place {
        Some(place) => place.parse().is_ok_and(|place| revision(&place) == revision(asked)),
        None => !asked.is_on_hub() || (is_named && revision(asked).is_none()),
    }
}

/// The pinned location of the source that updates a model. Nodes may be downloading from a mirror instead.
pub(crate) fn own_source(record: &ModelRecord) -> Option<Location> {
    let mirrored = record.details.provenance.as_ref().filter(|it| it.mirror.is_some());
    mirrored.map_or(&record.registration.source, |it| &it.source).as_ref()?.parse().ok()
}

impl Origin {
    /// Whether the command refers to the model called `name`. A custom name matches only if the user gives it again.
    fn means(&self, name: &str) -> bool {
        // A local ladder is named after its lowest file and its highest rung.
        let file = match name.split_once("..") {
            Some((lowest, _)) if self.remote.is_empty() => lowest,
            _ => name,
        };
        let is_default = self.default_names.contains(name) || self.default_names.contains(file);
        name == self.called || (!self.is_named && is_default)
    }

    pub(crate) fn shares_source(&self, record: &ModelRecord, is_named: bool) -> bool {
        let place = record.details.provenance.as_ref().map(|it| it.place.as_str());
        let rungs = record.details.ladder.iter().flat_map(|it| it.iter()).filter(|(_, rung)| !rung.is_registered);
        let rung_files = rungs.filter_map(|(_, rung)| rung.location.as_ref()?.parse::<Location>().ok());
        let mut files = rung_files.chain(own_source(record));
        let is_pulled = |known: Location| {
            self.remote.iter().any(|(asked, file)| {
                follows(place, asked, is_named) && file.without_revision() == known.without_revision()
            })
        };
        place.is_some_and(|place| self.places.contains(place)) || files.any(is_pulled)
    }
}

/// The model that an import replaces if the weights differ. Both its name and one of its sources must match.
pub fn predecessor(state: &MeshState, origin: &Origin) -> Option<ModelId> {
    let found = state.models.iter().filter(|(id, record)| {
        let is_repair = !origin.is_named && origin.misread.contains(id);
        record.wish != Some(Wish::Remove)
            && (is_repair || origin.means(&record.registration.name))
            && (origin.shares_source(record, is_repair || origin.is_named) || origin.read_by.contains(id))
            && !origin.unchanged.contains(id)
    });
    found.min_by_key(|(_, record)| record.registration.name != origin.called).map(|(id, _)| *id)
}

/// The version to import is still being removed. A later attempt can succeed.
#[derive(Debug, thiserror::Error)]
#[error("this version of the model is still being removed; repeat the command in a moment")]
pub struct BeingRemoved;

/// Refuses to import a version that is still being removed. The log lists that version under a placeholder name, and
/// the import would register it under that name.
pub fn check_importable(state: &MeshState, id: ModelId) -> Result<(), BeingRemoved> {
    if state.record(id).wish == Some(Wish::Remove) {
        return Err(BeingRemoved);
    }
    Ok(())
}

/// The current version of `old`, which was called `name`. The log links only the last two versions, so after several
/// updates the model is found by its name.
pub fn successor(state: &MeshState, old: ModelId, name: &str) -> Option<ModelId> {
    let stays = |id: &ModelId| state.models.get(id).is_some_and(|record| record.wish != Some(Wish::Remove));
    let is_update = |id: &ModelId| !stays(&old) && stays(id) && state.record(*id).details.replaces().is_some();
    state.successor(old).or_else(|| state.named(name).filter(is_update))
}

#[cfg(test)]
mod tests {
    use coel_store::{Model, ModelDetails, Provenance, Update};

    use super::*;

    const A: ModelId = ModelId([1; 32]);

    fn register(state: &mut MeshState, id: ModelId, name: &str, place: &str, replaces: Option<ModelId>) {
        let (model, mut details) = (Model { name: name.into(), ..Model::default() }, ModelDetails::default());
        details.provenance = Some(Provenance { place: place.into(), replaces, ..Provenance::default() }.into());
        state.apply_update(&Update::RegisterModel { id, model, details }, None).unwrap();
    }

    #[test]
    fn an_import_replaces_the_changed_model_with_its_name_and_one_of_its_sources() {
        let ladder = Origin {
            called: "m-Q4..Q8".into(),
            places: ["/q4".into(), "/q8".into()].into(),
            default_names: ["m-Q4".into(), "m-Q8".into()].into(),
            ..Origin::default()
        };
        let named = Origin { called: "mine".into(), is_named: true, ..ladder.clone() };
        for (name, place, origin, expected) in [
            ("m-Q8", "/q8", &ladder, true),
            ("m-Q8", "/q4", &ladder, true),
            ("m-Q4..Q6", "/q4", &ladder, true),
            ("m-Q8", "/q8", &Origin { unchanged: [A].into(), ..ladder.clone() }, false),
            ("m-Q8", "/q2", &ladder, false),
            ("m-Q8", "/q2", &Origin { read_by: [A].into(), ..ladder.clone() }, true),
            ("mine", "/q4", &ladder, false),
            ("mine", "/q4", &Origin { misread: vec![A], ..ladder.clone() }, true),
            ("mine", "/q2", &Origin { misread: vec![A], ..ladder.clone() }, false),
            ("other", "/q4", &Origin { misread: vec![A], ..named.clone() }, false),
            ("mine", "/q4", &named, true),
            ("m-Q4", "/q4", &named, false),
        ] {
            let mut state = MeshState::default();
            register(&mut state, A, name, place, None);
            assert_eq!(predecessor(&state, origin).is_some(), expected, "{name} from {place}");
        }
    }

    #[test]
    fn the_successor_is_found_across_several_updates() {
        let (mut state, [b, c]) = (MeshState::default(), [2, 3].map(|byte| ModelId([byte; 32])));
        register(&mut state, A, "m", "/m", None);
        assert_eq!([A, b].map(|id| successor(&state, id, "m")), [None, None]);
        register(&mut state, b, "m", "/m", Some(A));
        register(&mut state, c, "m", "/m", Some(b));
        assert_eq!([A, b, c].map(|id| successor(&state, id, "m")), [Some(c), Some(c), None]);
        assert_eq!([A, b, c].map(|id| check_importable(&state, id).is_ok()), [false, false, true]);
    }

    #[test]
    fn a_pull_updates_only_a_model_that_is_known_to_follow_its_revision() {
        for (place, asked, is_named, expected) in [
            (Some("hf://org/m:Q8_0"), "org/m", false, true),
            (Some("hf://org/m@main:a@b.gguf"), "org/m", false, true),
            (Some("hf://org/m@v1"), "org/m", true, false),
            (Some("hf://org/m"), "org/m:Q8_0@v1", true, false),
            (Some("node 1: /models/m"), "org/m", false, false),
            (None, "org/m", false, false),
            (None, "org/m", true, true),
            (None, "org/m@v1", true, false),
            (None, "s3://bucket/m", false, true),
        ] {
            assert_eq!(follows(place, &asked.parse().unwrap(), is_named), expected, "{place:?} {asked}");
        }
    }

    #[test]
    fn a_local_place_keeps_its_stored_form() {
        let place = LocalPlace { node: NodeId(12), path: "/models/a: b" };
        assert_eq!(place.to_string(), "node 12: /models/a: b");
        assert_eq!(LocalPlace::parse("node 12: /models/a: b"), Some(place));
        assert_eq!(LocalPlace::parse("hf://org/name"), None);
    }
}
