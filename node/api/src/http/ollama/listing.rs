//! `/api/tags`, `/api/ps` and `/api/show`: models as Ollama describes them.

use serde_json::{Map, Value, json};

use super::template;
use crate::http::models::{Catalog, LATEST, rfc3339};
use crate::http::routes::App;
use crate::service::{ModelDetails, ModelState, Selected};

/// Models stay loaded until their memory is needed. Ollama's clients show a date this far ahead as "forever".
const NEVER: &str = "2262-01-01T00:00:00Z";

/// Every model, the default first, then adapters and aliases.
pub(super) fn tags(app: &App) -> Value {
    let catalog = Catalog::of(app);
    let named = catalog.all().map(|selected| (selected.public_id(&catalog.models), selected));
    let aliases = catalog.aliases.keys().filter_map(|alias| Some((alias.clone(), catalog.find(Some(alias)).ok()?)));
    let describe = |(name, selected): (String, Selected<'_>)| {
        let details = details_of(app, selected);
        let mut entry = common_fields(&catalog, &name, selected, &details);
        entry["modified_at"] = modified_at(app, selected).into();
        entry["size"] = details.size_bytes.into();
        entry["capabilities"] = capabilities(app, selected, &details).into();
        entry
    };
    json!({ "models": named.chain(aliases).map(describe).collect::<Vec<_>>() })
}

/// The models that are in memory.
pub(super) fn running(app: &App) -> Value {
    let catalog = Catalog::of(app);
    let is_loaded = |selected: &Selected<'_>| {
        let state = app.service.model_state(&selected.model.id);
        selected.adapter.is_none() && matches!(state, ModelState::Loaded | ModelState::Unloading)
    };
    let describe = |selected: Selected<'_>| {
        let details = details_of(app, selected);
        let mut entry = common_fields(&catalog, &selected.public_id(&catalog.models), selected, &details);
        entry["size"] = details.memory_bytes.into();
        entry["size_vram"] = details.gpu_memory_bytes.into();
        entry["expires_at"] = NEVER.into();
        entry["context_length"] = details.context_tokens.into();
        entry
    };
    json!({ "models": catalog.all().filter(is_loaded).map(describe).collect::<Vec<_>>() })
}

/// One model. Its Modelfile repeats the template and the parameters, since some apps read them there.
pub(super) fn show(app: &App, catalog: &Catalog, selected: Selected<'_>) -> Value {
    let details = details_of(app, selected);
    let mut parameters = Vec::new();
    let mut instructions = String::new();
    for (name, value) in default_options(&details) {
        parameters.push(format!("{name:<30} {value}"));
        instructions += &format!("PARAMETER {name} {value}\n");
    }
    let name = tagged(catalog, &selected.public_id(&catalog.models), selected);
    let template = template::outline(&details);
    let mut shown = json!({
        "license": "",
        "modelfile": format!("FROM {name}\nTEMPLATE \"\"\"{template}\"\"\"\n{instructions}"),
        "parameters": parameters.join("\n"),
        "template": template,
        "details": summary(catalog, selected, &details),
        "model_info": model_info(selected, &details),
        "capabilities": capabilities(app, selected, &details),
        "modified_at": modified_at(app, selected),
    });
    let levels_of = |id: &str| app.service.thinking_levels(id);
    if details.reasons
        && let Some(levels) = levels_of(&selected.pinned_id()).or_else(|| levels_of(&selected.model.id))
    {
        shown["thinking"] = json!(levels);
    }
    shown
}

/// The model's shape under GGUF's metadata keys. Figures that are 0 are left out.
fn model_info(selected: Selected<'_>, details: &ModelDetails) -> Map<String, Value> {
    let family = &details.family;
    let mut info = Map::from_iter([
        ("general.architecture".to_owned(), json!(family)),
        ("general.basename".to_owned(), json!(selected.model.name)),
        ("general.parameter_count".to_owned(), json!(details.parameters)),
    ]);
    let shape = [
        ("context_length", details.context_tokens),
        ("block_count", details.layers),
        ("embedding_length", details.hidden_size),
        ("expert_count", details.experts),
        ("expert_used_count", details.experts_per_token),
    ];
    for (name, figure) in shape {
        if figure > 0 {
            info.insert(format!("{family}.{name}"), figure.into());
        }
    }
    info
}

/// The names and values of the options for which the model has a default.
fn default_options(details: &ModelDetails) -> Vec<(&'static str, String)> {
    let sampling = &details.sampling;
    let defaults = [
        ("num_ctx", (details.context_tokens > 0).then(|| details.context_tokens.to_string())),
        ("temperature", sampling.temperature.map(|value| value.to_string())),
        ("top_k", sampling.top_k.map(|value| value.to_string())),
        ("top_p", sampling.top_p.map(|value| value.to_string())),
        ("min_p", sampling.min_p.map(|value| value.to_string())),
        ("repeat_penalty", sampling.repetition_penalty.map(|value| value.to_string())),
        ("presence_penalty", sampling.presence_penalty.map(|value| value.to_string())),
        ("frequency_penalty", sampling.frequency_penalty.map(|value| value.to_string())),
        ("repeat_last_n", sampling.penalty_window.map(|count| isize::try_from(count).unwrap_or(-1).to_string())),
        ("num_predict", details.max_tokens.map(|value| value.to_string())),
    ];
    let stops = details.stop.iter().map(|stop| ("stop", json!(stop).to_string()));
    defaults.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(stops).collect()
}

/// The model's details with the usable context length. Empty until the model's files have reached this node.
fn details_of(app: &App, selected: Selected<'_>) -> ModelDetails {
    let details = app.service.model_details(&selected.pinned_id());
    let mut details = details.or_else(|| app.service.model_details(&selected.model.id)).unwrap_or_default();
    details.context_tokens = app.service.max_model_len(&selected.model.id).unwrap_or(details.context_tokens);
    details
}

/// The fields that `/api/tags` and `/api/ps` have in common.
fn common_fields(catalog: &Catalog, name: &str, selected: Selected<'_>, details: &ModelDetails) -> Value {
    let name = tagged(catalog, name, selected);
    let digest =
        selected.adapter.map_or_else(|| selected.model.id.clone(), |(_, version)| version.manifest.to_string());
    json!({ "name": name, "model": name, "digest": digest, "details": summary(catalog, selected, details) })
}

/// Appends `:latest` to a name without a tag, because Ollama's names always have one. The name is left unchanged if the
/// tagged name would resolve to a different model.
fn tagged(catalog: &Catalog, name: &str, selected: Selected<'_>) -> String {
    let tagged = format!("{name}{LATEST}");
    if !name.contains(':') && catalog.find(Some(&tagged)) == Ok(selected) { tagged } else { name.to_owned() }
}

fn summary(catalog: &Catalog, selected: Selected<'_>, details: &ModelDetails) -> Value {
    let base = Selected { adapter: None, ..selected };
    let parent = selected.adapter.map(|_| tagged(catalog, &base.public_id(&catalog.models), base));
    json!({
        "parent_model": parent.unwrap_or_default(),
        "format": if details.is_gguf { "gguf" } else { "safetensors" },
        "family": details.family,
        "families": [details.family],
        "parameter_size": parameter_size(details.parameters),
        "quantization_level": details.weight_type,
        "context_length": details.context_tokens,
        "embedding_length": details.hidden_size,
    })
}

fn capabilities(app: &App, selected: Selected<'_>, details: &ModelDetails) -> Vec<&'static str> {
    crate::service::encoders::capabilities(app.service.model_kind(&selected.model.id), details)
}

fn modified_at(app: &App, selected: Selected<'_>) -> String {
    rfc3339(selected.adapter.map_or(app.started, |(_, version)| version.published_ms / 1000))
}

fn parameter_size(parameters: u64) -> String {
    let units = [(1e9, 'B'), (1e6, 'M'), (1e3, 'K')];
    let unit = units.into_iter().find(|(size, _)| parameters as f64 >= *size);
    unit.map_or_else(|| parameters.to_string(), |(size, unit)| format!("{:.1}{unit}", parameters as f64 / size))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_options_have_ollamas_names_and_values() {
        let stop = vec!["END".into(), "\n".into()];
        let mut details = ModelDetails { stop, max_tokens: Some(9), ..ModelDetails::default() };
        details.sampling.presence_penalty = Some(1.5);
        details.sampling.penalty_window = Some(usize::MAX);
        let lines = Vec::from_iter(default_options(&details).iter().map(|(name, value)| format!("{name} {value}")));
        assert_eq!(
            lines,
            ["presence_penalty 1.5", "repeat_last_n -1", "num_predict 9", r#"stop "END""#, r#"stop "\n""#]
        );
    }
}
