//! Uses the manifest and the placement to compute how many bytes a node must fetch, independently of its own counters.
//!
//! The manifest is read from the importer's data folder by model id. Every member gets the manifest, the files and the
//! trunk, plus the experts that are placed on it.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coel_node::monitor::status::StatusDocument;
use coel_store::{ExpertId, Manifest, ModelId, NodeId, Precision};
use coel_weights::checkpoint::Checkpoint;

use crate::main_job::checks::{BlobSizes, keeper};
use crate::main_job::report::Report;

/// The blobs of a registered model.
#[derive(Debug)]
pub struct Assigned {
    manifest: Manifest,
    manifest_bytes: u64,
}

impl Assigned {
    /// Reads the manifest of `model` (a hex id) from a data folder. If the folder also has the manifest that lists the
    /// model's slices, that one is used.
    ///
    /// # Errors
    /// The manifest is missing, or does not match the id.
    pub fn read(data: &Path, model: &str) -> Result<Self> {
        let path = blob_path(data, model);
        let bytes = std::fs::read(&path).with_context(|| format!("the manifest {}", path.display()))?;
        let id: ModelId = model.parse()?;
        let manifest = Manifest::decode_as(&bytes, id).with_context(|| format!("the manifest {}", path.display()))?;
        let manifest = attached(data, &manifest).unwrap_or(manifest);
        Ok(Self { manifest_bytes: manifest.encode()?.0.len() as u64, manifest })
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Total size of the blobs that the placement in `status` assigns to `node`.
    pub(crate) fn bytes(&self, status: &StatusDocument, node: NodeId) -> u64 {
        let held = status.placement.iter().filter_map(|(expert, replicas)| {
            let replica = replicas.iter().find(|replica| replica.node == node)?;
            Some((expert.parse::<ExpertId>().ok()?, replica.precision))
        });
        let expert_bytes = held.filter_map(|(expert, precision)| self.manifest.experts.get(&expert)?.bytes(precision));
        let file_bytes = self.manifest.files.iter().map(|file| file.blob.bytes);
        let member = status.nodes.iter().find(|member| member.node_id == node);
        let trunk_precision = member.and_then(|member| member.trunk).unwrap_or(Precision::Exact);
        let trunk_bytes = self.manifest.trunk_bytes(trunk_precision);
        self.manifest_bytes + trunk_bytes + file_bytes.chain(expert_bytes).sum::<u64>()
    }
}

/// Reads the sizes of a run's model from its first node's data folder, and from the files at `model`.
pub(crate) fn blob_sizes(report: &Report, model: &Path, slices_later: bool) -> Result<BlobSizes> {
    let first = report.nodes.first().context("the report has no node")?;
    let Assigned { manifest, manifest_bytes } = Assigned::read(Path::new(&first.data), &report.model)?;
    let parts = manifest.trunk.iter().map(|part| &part.slices).chain(manifest.experts.values());
    let copied = parts.clone().map(|slices| &slices.exact).chain(manifest.files.iter().map(|file| &file.blob));
    let keeper_data = keeper(report).map(|index| Path::new(&report.nodes[index].data));
    let kept = copied.clone().filter(|blob| keeper_data.is_some_and(|data| has_begun(data, &blob.id.to_string())));
    let kept_bytes = manifest_bytes + kept.map(|blob| blob.bytes).sum::<u64>();
    // A folder of slices does not open as a checkpoint, and has no MTP layer.
    let mtp = Checkpoint::open(model).ok().and_then(|checkpoint| checkpoint.mtp_part());
    let is_sliced = manifest.slices().any(|slices| slices.base.is_some());
    Ok(BlobSizes {
        late_manifest_bytes: if slices_later && is_sliced { manifest_bytes } else { 0 },
        mtp_bytes: mtp.map_or(0, |part| part.header().len() as u64 + part.data_bytes()),
        copy_bytes: manifest_bytes + copied.map(|blob| blob.bytes).sum::<u64>(),
        kept_bytes,
        smallest_expert_bytes: manifest.experts.values().map(|slices| slices.exact.bytes).min().unwrap_or(0),
        slice_bytes: parts.flat_map(|slices| slices.base.iter().chain(&slices.refine)).map(|blob| blob.bytes).sum(),
    })
}

/// The manifest in a data folder that adds slices to `source`.
fn attached(data: &Path, source: &Manifest) -> Option<Manifest> {
    let entries = |folder: PathBuf| std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let (encoded, _) = source.encode().ok()?;
    entries(data.join("blobs")).flat_map(entries).find_map(|path| {
        // Compare the first bytes, to avoid reading all of a blob that is no manifest.
        let mut start = [0; 16];
        File::open(&path).ok()?.read_exact(&mut start).ok()?;
        if !encoded.starts_with(&start) {
            return None;
        }
        let found = Manifest::decode(&std::fs::read(path).ok()?).ok()?;
        let adds_slices = found != *source && found.source() == *source;
        adds_slices.then_some(found)
    })
}

/// Whether a data folder has all or part of a blob. A finished download leaves `partial`, so look there first.
fn has_begun(data: &Path, id: &str) -> bool {
    data.join("partial").join(id).exists() || blob_path(data, id).exists()
}

/// The file of a complete blob. A manifest is stored under the model's id.
fn blob_path(data: &Path, id: &str) -> PathBuf {
    data.join("blobs").join(id.get(..2).unwrap_or_default()).join(id)
}

#[cfg(test)]
mod tests {
    use coel_store::{BlobEntry, MANIFEST_FORMAT as FORMAT, PartEntry, Precision, Slices};
    use serde_json::json;

    use super::*;
    use crate::cluster::settle::tests::status;

    #[test]
    fn a_node_gets_the_trunk_and_its_own_experts() {
        let data = tempfile::tempdir().unwrap();
        let blob = |bytes: usize| BlobEntry::of(&vec![bytes as u8; bytes]);
        let expert = |index, bytes| {
            let (base, refine) = (Some(blob(bytes - 4)), Some(blob(1)));
            (ExpertId { layer: 0, index }, Slices { exact: blob(bytes), base, refine })
        };
        let manifest = Manifest {
            format: FORMAT,
            architecture: "Test".into(),
            files: Vec::new(),
            trunk: vec![PartEntry { name: "head".into(), slices: Slices::exact_only(blob(100)) }],
            experts: [expert(0, 10), expert(1, 7)].into(),
        };
        let (encoded, id) = manifest.encode().unwrap();
        let path = blob_path(data.path(), &id.to_string());
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &encoded).unwrap();
        let assigned = Assigned::read(data.path(), &id.to_string()).unwrap();

        let on = |node: u64, at: Precision| json!([{"node": node, "precision": at, "serves": at, "ready": true}]);
        let mut status = status("node-1", &json!({}));
        let placement = json!({"0.0": on(1, Precision::Exact), "0.1": on(2, Precision::Q8)});
        status.placement = serde_json::from_value(placement).unwrap();
        let fixed = encoded.len() as u64 + 100;
        let found: Vec<_> = [1, 2, 3].map(|node| assigned.bytes(&status, NodeId(node))).into();
        assert_eq!(found, [fixed + 10, fixed + 3 + 1, fixed]);
        std::fs::write(&path, &encoded[1..]).unwrap();
        assert!(Assigned::read(data.path(), &id.to_string()).is_err());
    }
}
