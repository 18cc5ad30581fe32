//! `/v1/models`, and the resolution of a request's `model` to a model or an adapter.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::answer::Target;
use super::error::ApiError;
use super::routes::App;
use crate::service::{ALIASES, AdapterInfo, AdapterUsage, ModelInfo, ModelKind, Selected, ServiceError};

/// An unknown model's name is quoted up to this length, in the reply and in the log.
const MODEL_QUOTED_CHARS_MAX: usize = 256;

/// The tag that Ollama's clients add to a name without one.
pub(super) const LATEST: &str = ":latest";
/// The prefixes that Ollama's clients give to models on the Hugging Face Hub.
const HUB_PREFIXES: [&str; 2] = ["hf.co/", "huggingface.co/"];

/// A snapshot of the models, aliases and adapters.
pub(super) struct Catalog {
    /// The models, with the default model first, and embedding models and rerankers last.
    pub models: Vec<ModelInfo>,
    /// The id of the default model.
    default: Option<String>,
    /// Maps each alias to the id of its model.
    pub aliases: BTreeMap<String, String>,
    /// Maps each unlisted id that also selects a model to the id of that model.
    other_ids: BTreeMap<String, String>,
    adapters: Vec<AdapterInfo>,
}

impl Catalog {
    pub fn of(app: &App) -> Self {
        let mut models = app.service.models();
        let default = app.service.default_model();
        models.sort_by_cached_key(|model| {
            let is_default = Some(&model.id) == default.as_ref();
            let generates = app.service.model_kind(&model.id).generates();
            (!is_default, !generates)
        });
        Self {
            models,
            default,
            aliases: app.service.aliases(),
            other_ids: app.service.other_ids(),
            adapters: app.service.adapters(),
        }
    }

    /// A snapshot for looking up the model `asked`. If the name is unknown, the list is refreshed first, because a node
    /// that has just joined may be out of date.
    pub async fn for_name(app: &App, asked: Option<&str>) -> Self {
        let catalog = Self::of(app);
        if catalog.find(asked).is_ok() {
            return catalog;
        }
        app.service.refresh_models().await;
        Self::of(app)
    }

    /// The model that serves requests without a name.
    pub fn default_model(&self) -> Option<&ModelInfo> {
        self.default.as_deref().and_then(|id| self.with_id(id)).or_else(|| ModelInfo::find(&self.models, None))
    }

    fn with_id(&self, id: &str) -> Option<&ModelInfo> {
        self.models.iter().find(|model| model.id == id)
    }

    /// Finds a model by trying, in order: its id or name, an alias, a similar name or alias, and a name that stands for
    /// the default model.
    fn model(&self, asked: &str) -> Option<&ModelInfo> {
        let exact = self.models.iter().find(|model| model.id == asked || model.name == asked);
        let by_alias = || {
            let id = self.aliases.get(asked).or(self.other_ids.get(asked))?;
            self.with_id(id)
        };
        let by_similar_name = || ModelInfo::find(&self.models, Some(asked));
        let by_similar_alias = || {
            let (_, id) = self.aliases.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(asked))?;
            self.with_id(id)
        };
        let as_default = || if ALIASES.contains(&asked) { self.default_model() } else { None };
        exact.or_else(by_alias).or_else(by_similar_name).or_else(by_similar_alias).or_else(as_default)
    }

    /// Resolves a model name, or `[MODEL:]ADAPTER[@VERSION]`. Without `MODEL`, the default model's adapters are
    /// searched first.
    fn select(&self, asked: &str) -> Option<Selected<'_>> {
        if let Some(model) = self.model(asked) {
            return Some(Selected { model, adapter: None });
        }
        let find = |asked: &str| Selected::find(&self.models, &self.adapters, Some(asked));
        let adapter_of = |model: &ModelInfo, adapter: &str| find(&format!("{}:{adapter}", model.id));
        match asked.rsplit_once(':') {
            Some((model, adapter)) => adapter_of(self.model(model)?, adapter),
            None => self.default_model().and_then(|model| adapter_of(model, asked)).or_else(|| find(asked)),
        }
    }

    /// Like [`Self::select`], and then tries the name with `:latest` removed or added.
    fn select_any_tag(&self, asked: &str) -> Option<Selected<'_>> {
        if let Some(selected) = self.select(asked) {
            return Some(selected);
        }
        match asked.strip_suffix(LATEST) {
            Some(untagged) => self.select(untagged),
            None => self.model(&format!("{asked}{LATEST}")).map(|model| Selected { model, adapter: None }),
        }
    }

    /// Resolves the `model` of a request. `NAME` and `NAME:latest` are equivalent unless both exist, and so are
    /// `ORG/NAME` and `hf.co/ORG/NAME`.
    pub fn find(&self, asked: Option<&str>) -> Result<Selected<'_>, ServiceError> {
        let found = match asked {
            None => self.default_model().map(|model| Selected { model, adapter: None }),
            Some(asked) => self.select_any_tag(asked).or_else(|| {
                let repository = HUB_PREFIXES.iter().find_map(|host| asked.strip_prefix(host))?;
                self.select_any_tag(repository)
            }),
        };
        found.ok_or_else(|| ServiceError::UnknownModel {
            asked: asked.unwrap_or("default").chars().take(MODEL_QUOTED_CHARS_MAX).collect(),
            known: self.all().map(|selected| selected.public_id(&self.models)).collect(),
        })
    }

    /// Every model, then the current version of every adapter.
    pub fn all(&self) -> impl Iterator<Item = Selected<'_>> {
        Selected::all(&self.models, &self.adapters)
    }

    /// The names of the models that serve the routes for `wanted`.
    pub fn names_of_kind(&self, app: &App, wanted: ModelKind) -> Vec<String> {
        let models = self.models.iter().filter(|model| serves(app.service.model_kind(&model.id), wanted));
        models.map(|model| Selected { model, adapter: None }.public_id(&self.models)).collect()
    }

    /// OpenAI's model object, with vLLM's `parent` for an adapter. Anthropic's clients get their fields as well.
    fn describe(&self, app: &App, selected: Selected<'_>, id: &str, headers: &HeaderMap) -> Value {
        let created = selected.adapter.map_or(app.started, |(_, version)| version.published_ms / 1000);
        let mut model = json!({
            "id": id,
            "object": "model",
            "created": created,
            "owned_by": "coel",
            "max_model_len": app.service.max_model_len(&selected.model.id),
            "coel": { "id": selected.model.id, "name": selected.model.name },
        });
        let kind = app.service.model_kind(&selected.model.id);
        model["coel"]["capabilities"] = kind.capabilities().into();
        if self.default.is_some() || !kind.generates() {
            let aliases = self.aliases.iter().filter(|(_, id)| selected.adapter.is_none() && **id == selected.model.id);
            model["coel"]["aliases"] = aliases.map(|(alias, _)| alias.as_str()).collect();
            model["coel"]["default"] =
                (selected.adapter.is_none() && self.default.as_ref() == Some(&selected.model.id)).into();
            model["coel"]["state"] = json!(app.service.model_state(&selected.model.id));
        }
        if let Some(source_type) = app.service.source_type(&selected.model.id) {
            model["coel"]["source_type"] = source_type.into();
        }
        let rungs = app.service.rungs(&selected.model.id);
        if !rungs.is_empty() {
            model["coel"]["rungs"] = json!(rungs);
        }
        if let Some((name, version)) = selected.adapter {
            model["parent"] = Selected { adapter: None, ..selected }.public_id(&self.models).into();
            model["coel"]["adapter"] = json!(AdapterUsage::new(name, &version));
        }
        if is_anthropic(headers) {
            model["type"] = "model".into();
            model["display_name"] = selected.public_id(&self.models).into();
            model["lifecycle"] = "active".into();
            model["created_at"] = rfc3339(created).into();
        }
        model
    }
}

/// Tells a parser whether to read images: for every model but a text-only one. That includes a model that is unknown or
/// generates no text, so that the client gets the error about the model, not one about the images.
pub(super) fn takes_images(app: &App) -> impl Fn(Option<&str>) -> bool + Send + use<> {
    let app = app.clone();
    move |asked| {
        let catalog = Catalog::of(&app);
        let is_text_only =
            catalog.find(asked).is_ok_and(|found| app.service.model_kind(&found.model.id) == ModelKind::Text);
        !is_text_only
    }
}

/// Refuses a model that does not serve the routes for `wanted`.
pub(super) fn check_kind(app: &App, target: &Target, wanted: ModelKind) -> Result<(), ApiError> {
    let kind = app.service.model_kind(&target.id);
    if serves(kind, wanted) {
        return Ok(());
    }
    let Wording { noun, route, .. } = wording(kind);
    let work = wording(wanted).work;
    let name = &target.name;
    let remedy = suggestion(app, wanted);
    let message = format!("'{name}' does not support {work}, because it is {noun} (for {route}): {remedy}");
    Err(ApiError::field("model", message).code("model_not_supported"))
}

/// Names the models of a kind, or says how to get one.
pub(super) fn suggestion(app: &App, wanted: ModelKind) -> String {
    match Catalog::of(app).names_of_kind(app, wanted) {
        names if names.is_empty() => format!("add {} with `coel model pull`", wording(wanted).noun),
        names => format!("use {}", names.join(" or ")),
    }
}

/// Whether a model of `kind` serves the routes for `wanted`. Text and vision models share their routes.
fn serves(kind: ModelKind, wanted: ModelKind) -> bool {
    kind == wanted || (kind.generates() && wanted.generates())
}

/// The words for a kind of model in messages.
struct Wording {
    noun: &'static str,
    work: &'static str,
    /// Its main route.
    route: &'static str,
}

fn wording(kind: ModelKind) -> Wording {
    match kind {
        ModelKind::Text | ModelKind::Vision => {
            Wording { noun: "a language model", work: "chat or completions", route: "/v1/chat/completions" }
        }
        ModelKind::Embedding => Wording { noun: "an embedding model", work: "embeddings", route: "/v1/embeddings" },
        ModelKind::Reranker => Wording { noun: "a reranker", work: "reranking", route: "/v1/rerank" },
    }
}

pub(super) async fn list(State(app): State<App>, headers: HeaderMap) -> Response {
    let catalog = Catalog::of(&app);
    let describe =
        |selected: Selected<'_>| catalog.describe(&app, selected, &selected.public_id(&catalog.models), &headers);
    let data: Vec<_> = catalog.all().map(describe).collect();
    let mut list = json!({ "object": "list", "data": data });
    if is_anthropic(&headers) {
        list["first_id"] = json!(data.first().map(|model| &model["id"]));
        list["last_id"] = json!(data.last().map(|model| &model["id"]));
        list["has_more"] = false.into();
    }
    Json(list).into_response()
}

pub(super) async fn get(
    State(app): State<App>,
    headers: HeaderMap,
    asked: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let Path(asked) = asked.map_err(|_| ApiError::field("model", "the name of the `model` in the URL is not UTF-8"))?;
    let catalog = Catalog::for_name(&app, Some(&asked)).await;
    let found = catalog.find(Some(&asked));
    let found = found.map_err(|error| ApiError::from_service(&error, "model", || app.service.readiness()))?;
    Ok(Json(catalog.describe(&app, found, &asked, &headers)).into_response())
}

fn is_anthropic(headers: &HeaderMap) -> bool {
    headers.contains_key("anthropic-version")
}

/// Unix seconds as a date and time in UTC, up to the end of the year 9999.
pub(super) fn rfc3339(seconds: u64) -> String {
    const END_OF_YEAR_9999: u64 = 253_402_300_799;
    const SECONDS_PER_DAY: u64 = 86_400;
    let seconds = seconds.min(END_OF_YEAR_9999);
    let mut day = seconds / SECONDS_PER_DAY;
    let mut year = 1970u64;
    let mut month = 1;
    // Subtracts whole months until `day` is the zero-based day of the month.
    loop {
        let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let february = if is_leap { 29 } else { 28 };
        let days_in_month = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31][month - 1];
        if day < days_in_month {
            break;
        }
        day -= days_in_month;
        if month == 12 {
            year += 1;
            month = 1;
        } else {
            month += 1;
        }
    }
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    format!("{year}-{month:02}-{:02}T{hour:02}:{minute:02}:{second:02}Z", day + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_count_leap_days() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(1_709_251_199), "2024-02-29T23:59:59Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59Z");
    }
}
