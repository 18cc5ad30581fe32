//! Recognizes DeepSeek-V4 models that an earlier release registered without their last layer, because their GGUF file
//! announces an MTP layer that it does not have.

use coel_store::{Blobs, Manifest, Segment};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::config::{Family, ModelSpec};

/// The hidden size and layer count of DeepSeek-V4-Flash and DeepSeek-V4-Pro.
const PUBLISHED: [(usize, usize); 2] = [(4096, 43), (7168, 61)];

/// Whether the model was registered with too few layers. If this node reads the GGUF file in place, the layer count is
/// compared with the file's. Otherwise it is compared with the published model sizes. Blocking.
pub(super) fn lacks_layers(spec: &ModelSpec, manifest: &Manifest, blobs: &Blobs) -> bool {
    if spec.family() != Family::DeepseekV4 || !spec.is_gguf() {
        return false;
    }
    let segments = manifest.slices().next().and_then(|slices| blobs.segments(&slices.exact).ok());
    let file = segments.into_iter().flatten().find_map(|segment| match segment {
        Segment::File { path, .. } => Checkpoint::open_headers(&path).ok(),
        _ => None,
    });
    match file {
        Some(file) => file.spec().layers().len() > spec.layers().len(),
        None => PUBLISHED.contains(&(spec.hidden_size(), spec.layers().len() + 1)),
    }
}

/// Whether a model that was registered from `file` lacks the file's last layer.
pub(crate) fn lacks_last_layer(spec: &ModelSpec, file: &ModelSpec) -> bool {
    spec.family() == Family::DeepseekV4 && spec.is_gguf() && spec.layers().len() + 1 == file.layers().len()
}
