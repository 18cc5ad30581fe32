//! The chat templates that come with adapters.

use std::sync::Arc;

use coel_adapters::stored::Manifest;
use coel_store::BlobId;

use super::{AdapterError, Adapters};
use crate::catalog::registry::ModelMeta;

/// A model's metadata with an adapter's chat format applied.
pub(crate) struct Adapted {
    /// The model's metadata, with the adapter's chat templates and end token if the adapter has any.
    pub meta: Arc<ModelMeta>,
    /// Warnings for the user who publishes the adapter.
    pub warnings: Vec<String>,
}

impl Adapted {
    /// Compiles and test-renders the templates.
    pub fn new(meta: Arc<ModelMeta>, manifest: &Manifest) -> Result<Self, AdapterError> {
        let Some(format) = &manifest.metadata.chat_format else {
            return Ok(Self { meta, warnings: Vec::new() });
        };
        let text = meta.text.with_chat_format(format).map_err(|why| {
            AdapterError::Unusable(format!(
                "the adapter's chat template cannot be used: {why}. Import it with --chat-template FILE or --no-chat-template"
            ))
        })?;
        let warning = |name: &str| {
            let token = format.special_tokens.get(name).filter(|token| text.tokenizer.token_named(token).is_none())?;
            Some(format!("the model does not have the adapter's {name} {token:?}, and uses its own"))
        };
        let warnings = ["bos_token", "eos_token"].into_iter().filter_map(warning).collect();
        Ok(Self { meta: Arc::new(meta.with_text(text)), warnings })
    }
}

impl Adapters {
    /// The manifest of the version `id`, if this node has read it.
    pub fn known_manifest(&self, id: BlobId) -> Option<Arc<Manifest>> {
        self.manifests().get(&id).cloned()
    }
}
