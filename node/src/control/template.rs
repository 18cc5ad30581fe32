//! Shows and sets a model's chat template. A custom template is an extra file, so the model id does not change.

use anyhow::{Context, anyhow};
use coel_adapters::ChatFormat;
use coel_base::system::run_blocking;
use coel_model::text::chat::replacement::template_source;
use coel_model::text::chat::sources::USER_TEMPLATE;
use coel_store::{ModelDetails, ModelId, Update};
use serde::{Deserialize, Serialize};

use crate::catalog::registry::ModelRegistry;
use crate::mesh::MeshView;

/// The chat template that a model uses.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ModelTemplate {
    /// The model's name.
    pub model: String,
    /// Jinja source.
    pub template: Option<String>,
    /// Whether the user has set it.
    pub custom: bool,
    /// The error from a trial rendering, if it failed.
    pub problem: Option<String>,
}

/// Returns the model's template, after setting it to `source` if that is given. An empty `source` restores the
/// checkpoint's own template.
pub(super) async fn handle(
    view: &MeshView,
    registry: &ModelRegistry,
    id: ModelId,
    source: Option<String>,
) -> anyhow::Result<ModelTemplate> {
    let state = view.mesh();
    let model = state.registration(id).context("the model has been removed")?;
    let sources = view.blob_sources(&state, id, None);
    let mut meta = registry.obtain(id, model, &sources).await?;
    if let Some(source) = source {
        if !source.is_empty() {
            let text = meta.text.clone();
            let format = ChatFormat::new(source.clone());
            let checked = run_blocking(move || text.with_chat_format(&format)).await;
            checked.map_err(|why| anyhow!("the chat template cannot be used: {why}"))?;
        }
        let mut details = ModelDetails::default();
        details.files.clone_from(&state.record(id).details.files);
        details.files.insert(USER_TEMPLATE.into(), source);
        let update = Update::RegisterModel { id, model: model.clone(), details };
        view.update_for_person(update).await.map_err(|error| anyhow!(error.describe(view)))?;
        view.until_applied_everywhere().await;
        meta = registry.obtain(id, model, &sources).await?;
    }
    let (template, custom) = match template_source(&meta.text.chat) {
        Some((text, custom)) => (Some(text.into()), custom),
        None => (None, false),
    };
    let problem = run_blocking(move || meta.text.chat.trial_render().err().map(|error| error.to_string())).await;
    Ok(ModelTemplate { model: model.name.clone(), template, custom, problem })
}
