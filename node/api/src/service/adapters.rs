//! Adapters as clients see them, and how the `model` of a request selects one.

use coel_store::AdapterVersion;
use serde::{Deserialize, Serialize};

use super::{ALIASES, ModelInfo};

/// The shortest prefix that names a version by its id.
const ID_PREFIX_MIN: usize = 6;

/// A published adapter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdapterInfo {
    /// The id of the model that it adapts.
    pub model: String,
    /// Its name.
    pub name: String,
    /// Its versions, with the current version last.
    pub versions: Vec<AdapterVersion>,
}

impl AdapterInfo {
    /// The version with this number (`2` or `v2`) or prefix of its id. Without either, the current one.
    pub fn version(&self, asked: Option<&str>) -> Option<AdapterVersion> {
        let Some(asked) = asked else { return self.versions.last().copied() };
        let number = asked.strip_prefix('v').unwrap_or(asked).parse().ok();
        let by_number = self.versions.iter().find(|version| Some(version.number) == number);
        let has_id =
            |version: &&AdapterVersion| asked.len() >= ID_PREFIX_MIN && version.manifest.to_string().starts_with(asked);
        by_number.or_else(|| self.versions.iter().rfind(has_id)).copied()
    }
}

/// The version of an adapter that computed a reply.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterUsage {
    /// The adapter's name.
    pub name: String,
    /// The version's number.
    pub version: u32,
    /// The hash of the version's manifest, in hex.
    pub id: String,
}

impl AdapterUsage {
    /// This version of the adapter `name`.
    pub fn new(name: &str, version: &AdapterVersion) -> Self {
        Self { name: name.to_owned(), version: version.number, id: version.manifest.to_string() }
    }
}

/// The model and adapter that a request's `model` selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Selected<'a> {
    /// The base model.
    pub model: &'a ModelInfo,
    /// The adapter's name and version, if there is one.
    pub adapter: Option<(&'a str, AdapterVersion)>,
}

impl<'a> Selected<'a> {
    /// Resolves `asked` as a model with [`ModelInfo::find`], or else as `[MODEL:]ADAPTER[@VERSION]`.
    pub fn find(models: &'a [ModelInfo], adapters: &'a [AdapterInfo], asked: Option<&str>) -> Option<Self> {
        if let Some(model) = ModelInfo::find(models, asked) {
            return Some(Self { model, adapter: None });
        }
        // A model's name may contain `:` and `@`, but an adapter's name contains neither, so split at the last `:`.
        let asked = asked?;
        let (base, reference) = match asked.rsplit_once(':') {
            Some((base_name, reference)) => {
                // A name for the default model may find no model. The adapters of all models are then searched.
                let base = ModelInfo::find(models, Some(base_name));
                if base.is_none() && !ALIASES.contains(&base_name) {
                    return None;
                }
                (base, reference)
            }
            None => (None, asked),
        };
        let (name, version) = match reference.split_once('@') {
            Some((name, version)) => (name, Some(version)),
            None => (reference, None),
        };
        let is_meant =
            |adapter: &&AdapterInfo| adapter.name == name && base.is_none_or(|base| base.id == adapter.model);
        // An ambiguous name selects nothing.
        let [adapter] = adapters.iter().filter(is_meant).collect::<Vec<_>>()[..] else { return None };
        Self::of(models, adapter, version)
    }

    /// A version of `adapter`, or its current one.
    pub fn of(models: &'a [ModelInfo], adapter: &'a AdapterInfo, version: Option<&str>) -> Option<Self> {
        let model = models.iter().find(|model| model.id == adapter.model)?;
        Some(Self { model, adapter: Some((&adapter.name, adapter.version(version)?)) })
    }

    /// Every model, then the current version of every adapter.
    pub(crate) fn all(models: &'a [ModelInfo], adapters: &'a [AdapterInfo]) -> impl Iterator<Item = Self> {
        let bases = models.iter().map(|model| Self { model, adapter: None });
        bases.chain(adapters.iter().filter_map(|adapter| Self::of(models, adapter, None)))
    }

    /// The id shown to clients. It is based on the model's name, or on the model's id if the name is empty or not
    /// unique in `models`.
    pub fn public_id(&self, models: &[ModelInfo]) -> String {
        let ModelInfo { id, name } = self.model;
        let is_ambiguous = name.is_empty() || models.iter().filter(|other| other.name == *name).count() > 1;
        let base = if is_ambiguous { id } else { name };
        self.adapter.map_or_else(|| base.clone(), |(adapter, _)| format!("{base}:{adapter}"))
    }

    /// An id that keeps selecting the same adapter version after a later publish or rollback.
    pub fn pinned_id(&self) -> String {
        match self.adapter {
            Some((name, version)) => format!("{}:{name}@{}", self.model.id, version.manifest),
            None => self.model.id.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_store::BlobId;

    use super::*;

    #[test]
    fn models_keep_their_names_and_an_unknown_adapter_is_never_the_base_model() {
        let models = [ModelInfo { id: "5eed".into(), name: "org/Tiny:q4@main".into() }];
        let version = |number| AdapterVersion::new(BlobId([0xa0 + number as u8; 32]), 1, number, 0);
        let adapter = |name: &str| AdapterInfo {
            model: "5eed".into(),
            name: name.into(),
            versions: vec![version(2), version(1)],
        };
        let adapters = [adapter("facts"), adapter("default"), adapter("q4")];
        let find = |asked| Selected::find(&models, &adapters, Some(asked));
        let found = |asked| find(asked).map(|found| found.adapter.map(|(name, version)| (name, version.number)));
        for base in ["5eed", "org/Tiny:q4@main", "tiny:q4@main", "default"] {
            assert_eq!(found(base), Some(None), "{base}");
        }
        for current in ["facts", "org/Tiny:q4@main:facts", "5eed:facts", "coel:facts", "facts@1"] {
            assert_eq!(found(current), Some(Some(("facts", 1))), "{current}");
        }
        for older in ["facts@2", "5eed:facts@v2", "facts@a2a2a2"] {
            assert_eq!(found(older), Some(Some(("facts", 2))), "{older}");
        }
        assert_eq!(found("default:default"), Some(Some(("default", 1))));
        for unknown in ["5eed:", "5eed:other", "other:facts", ":facts", "facts@", "facts@3", "facts@a2", "Facts"] {
            assert_eq!(found(unknown), None, "{unknown}");
        }
        let older = find("facts@2").unwrap();
        assert_eq!(Selected::find(&models, &adapters, Some(&older.pinned_id())), Some(older));
        assert_eq!(older.public_id(&models), "org/Tiny:q4@main:facts");
    }
}
