//! Saves the adapters of a model whose own files are lost or whose node has left its mesh, and reads them back.
//!
//! A PEFT export needs the model's configuration, so these folders hold an adapter's blobs as they are stored.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use coel_adapters::stored::{LAYER_BYTES_MAX, MANIFEST_BYTES_MAX, Manifest};
use coel_adapters::{Adapter, AdapterError, check_name};
use coel_base::system::run_blocking;
use coel_os::access::create_private_folder;
use coel_store::{AdapterVersion, BlobId, Blobs, ModelId, replace_file};
use coel_transfer::sources::SourceFault;
use coel_weights::input::bytes::read_regular;

use crate::deployment::adapters::read_stored;
use crate::import::Importer;

/// The folder for the adapters of removed models, within the data folder.
pub(crate) const SAVED: &str = "removed-adapters";
/// The digits of a version's id in the name of its folder, which keep apart the adapters of different models.
const ID_DIGITS: usize = 12;
const MANIFEST_FILE: &str = "coel-manifest.json";

#[derive(Debug, thiserror::Error)]
pub(crate) enum RescueError {
    #[error(
        "the model was not removed, because no live member has its adapter {0}. Start the other members, or give them \
         up with `coel forget`"
    )]
    Offline(String),
    #[error("the model was not removed, because an adapter cannot be saved in {}: {why}", dir.display())]
    Unwritable { dir: PathBuf, why: io::Error },
    #[error(transparent)]
    Name(#[from] AdapterError),
}

/// The reason that a blob cannot be obtained.
#[derive(Debug, PartialEq, Eq)]
enum Missing {
    /// Every member has answered, and none has a usable copy.
    Lost,
    /// A member that may have it has not answered.
    Unanswered,
}

impl Missing {
    /// `faults` has an item for each of the `other_members` that was asked.
    fn of(faults: &[SourceFault], other_members: usize) -> Self {
        let answers = faults.iter().filter(|fault| !matches!(fault, SourceFault::Unreachable(_))).count();
        if answers < other_members { Self::Unanswered } else { Self::Lost }
    }
}

pub(crate) fn saved_dir(data: &Path, name: &str, version: u32, id: &str) -> PathBuf {
    data.join(SAVED).join(format!("{name}-{version}-{id:.ID_DIGITS$}"))
}

pub(crate) fn saved_notice(reference: &str, dir: &Path) -> String {
    format!("Saved the adapter {reference} in {}; `coel adapter import` adds it again.", dir.display())
}

fn layer_file(layer: usize) -> String {
    format!("layer-{layer}.bin")
}

/// Saves every adapter version of `model`, and returns a message for each.
pub(crate) async fn save_all(node: &Importer, model: ModelId) -> Result<Vec<String>, RescueError> {
    let state = node.view.mesh();
    let rescue = Rescue { data: &node.data, blobs: &node.blobs, node: Some(node) };
    rescue.save(&state.deployment(model).adapters).await
}

/// The data folder that adapters are saved in, and the sources of their blobs.
pub(crate) struct Rescue<'a> {
    pub data: &'a Path,
    pub blobs: &'a Blobs,
    /// The folder's running node, which asks its peers for missing blobs.
    pub node: Option<&'a Importer>,
}

impl Rescue<'_> {
    /// Saves every version of `adapters`, and returns a message for each.
    pub async fn save(&self, adapters: &BTreeMap<String, Vec<AdapterVersion>>) -> Result<Vec<String>, RescueError> {
        let mut messages = Vec::new();
        for (name, versions) in adapters {
            check_name(name)?;
            for version in versions {
                messages.push(self.save_version(name, version).await?);
            }
        }
        Ok(messages)
    }

    async fn save_version(&self, name: &str, version: &AdapterVersion) -> Result<String, RescueError> {
        let reference = format!("{name}@{}", version.number);
        let files = match self.files_of(version).await {
            Ok(files) => files,
            Err(Missing::Unanswered) => return Err(RescueError::Offline(reference)),
            Err(Missing::Lost) => {
                let lack = if self.node.is_some() { "no member has" } else { "this disk does not have" };
                return Ok(format!("The adapter {reference} cannot be saved, because {lack} all of it."));
            }
        };
        let parent = self.data.join(SAVED);
        let dir = saved_dir(self.data, name, version.number, &version.manifest.to_string());
        let message = saved_notice(&reference, &dir);
        run_blocking(move || write(&parent, &dir, &files).map_err(|why| RescueError::Unwritable { dir, why })).await?;
        Ok(message)
    }

    /// The names and contents of a version's files, with the manifest last.
    async fn files_of(&self, version: &AdapterVersion) -> Result<Vec<(String, Vec<u8>)>, Missing> {
        let encoded = self.obtain(version.manifest, version.manifest_bytes).await?;
        let manifest = Manifest::decode(&encoded).map_err(|_| Missing::Lost)?;
        let mut files = Vec::new();
        for entry in &manifest.layers {
            files.push((layer_file(entry.layer), self.obtain(BlobId(entry.hash), entry.bytes).await?));
        }
        files.push((MANIFEST_FILE.to_owned(), encoded));
        Ok(files)
    }

    async fn obtain(&self, id: BlobId, bytes: u64) -> Result<Vec<u8>, Missing> {
        let blobs = self.blobs.clone();
        if let Some(content) = run_blocking(move || read_stored(&blobs, id, bytes)).await {
            return Ok(content);
        }
        let Some(node) = self.node else { return Err(Missing::Lost) };
        let mut faults = Vec::new();
        for (peer, _) in node.view.members_there() {
            match node.fetcher.fetch_from(peer, id, bytes, LAYER_BYTES_MAX).await {
                Ok(content) => return Ok(content),
                Err(fault) => faults.push(fault),
            }
        }
        Err(Missing::of(&faults, node.view.mesh().members.len().saturating_sub(1)))
    }
}

fn write(parent: &Path, dir: &Path, files: &[(String, Vec<u8>)]) -> io::Result<()> {
    create_private_folder(parent)?;
    fs::create_dir_all(dir)?;
    files.iter().try_for_each(|(name, content)| replace_file(&dir.join(name), content))
}

/// The adapter in `dir`, if a [`Rescue`] has written that folder.
pub(crate) fn read(dir: &Path) -> Result<Option<Adapter>, AdapterError> {
    if !dir.join(MANIFEST_FILE).is_file() {
        return Ok(None);
    }
    let file = |name: &str, bytes_max: u64| {
        let path = dir.join(name);
        read_regular(&path, bytes_max).map_err(|error| AdapterError::Path { path, why: error.to_string() })
    };
    let manifest = Manifest::decode(&file(MANIFEST_FILE, MANIFEST_BYTES_MAX as u64)?)?;
    manifest.load(.., |entry| file(&layer_file(entry.layer), entry.bytes)).map(Some)
}

#[cfg(test)]
mod tests {
    use coel_adapters::Target;
    use coel_weights::config::ModelSpec;

    use super::*;

    #[tokio::test]
    async fn a_folder_without_a_node_saves_the_versions_that_it_has() {
        let config = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../model/fixture/config.json")).unwrap();
        let spec = ModelSpec::from_bytes(&config).unwrap();
        let mut adapter = Adapter::new(&spec);
        adapter.layers.entry(0).or_default().initialize(&spec, 0, Target::ATTENTION, 1, 1.0, 1).unwrap();
        let (manifest, layers) = adapter.encode();
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let blobs = Blobs::open(data).unwrap();
        blobs.put(&layers[0]).unwrap();
        let stored = blobs.put(&manifest.encode()).unwrap();
        let here = AdapterVersion::new(stored.id, stored.bytes, 1, 0);
        let elsewhere = AdapterVersion::new(BlobId::of(b"elsewhere"), 9, 2, 0);
        let adapters = BTreeMap::from([("support".to_owned(), vec![here, elsewhere])]);

        let messages = Rescue { data, blobs: &blobs, node: None }.save(&adapters).await.unwrap();
        let dir = saved_dir(data, "support", 1, &stored.id.to_string());
        assert_eq!(messages[0], saved_notice("support@1", &dir));
        assert!(messages[1].contains("support@2 cannot be saved"), "{messages:?}");
        assert_eq!(read(&dir).unwrap().unwrap().encode().1, layers);
    }

    #[test]
    fn an_adapter_is_lost_only_once_every_member_has_answered() {
        assert_eq!(Missing::of(&[], 0), Missing::Lost);
        assert_eq!(Missing::of(&[SourceFault::NotHeld, SourceFault::Corrupt("hash".into())], 2), Missing::Lost);
        assert_eq!(Missing::of(&[SourceFault::NotHeld], 2), Missing::Unanswered);
        assert_eq!(Missing::of(&[SourceFault::Unreachable("timed out".into())], 1), Missing::Unanswered);
    }
}
