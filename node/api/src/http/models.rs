//! `/v1/models`: the models and their adapters, and the one that a request names.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::error::ApiError;
use super::routes::App;
use crate::service::{AdapterInfo, AdapterUsage, ModelInfo, Selected, ServiceError};

/// An unknown model's name is quoted up to this length, in the reply and in the log.
const MODEL_QUOTED_CHARS_MAX: usize = 256;

/// What a request can name, at one moment.
pub(super) struct Catalog {
    pub models: Vec<ModelInfo>,
    adapters: Vec<AdapterInfo>,
}

impl Catalog {
    pub fn of(app: &App) -> Self {
        Self { models: app.service.models(), adapters: app.service.adapters() }
    }

    pub fn find(&self, asked: Option<&str>) -> Result<Selected<'_>, ServiceError> {
        Selected::find(&self.models, &self.adapters, asked).ok_or_else(|| ServiceError::UnknownModel {
            asked: asked.unwrap_or("default").chars().take(MODEL_QUOTED_CHARS_MAX).collect(),
            known: self.all().map(|one| one.public_id(&self.models)).collect(),
        })
    }

    fn all(&self) -> impl Iterator<Item = Selected<'_>> {
        Selected::all(&self.models, &self.adapters)
    }

    /// OpenAI's model object, with vLLM's `parent` for an adapter. Anthropic's clients get their fields as well.
    fn describe(&self, app: &App, one: Selected<'_>, id: &str, headers: &HeaderMap) -> Value {
        let created = one.adapter.map_or(app.started, |(_, version)| version.published_ms / 1000);
        let mut model = json!({
            "id": id,
            "object": "model",
            "created": created,
            "owned_by": "coel",
            "max_model_len": app.service.max_model_len(&one.model.id),
            "coel": { "id": one.model.id, "name": one.model.name },
        });
        if let Some(source_type) = app.service.source_type(&one.model.id) {
            model["coel"]["source_type"] = source_type.into();
        }
        if let Some((name, version)) = one.adapter {
            model["parent"] = Selected { adapter: None, ..one }.public_id(&self.models).into();
            model["coel"]["adapter"] = json!(AdapterUsage::new(name, &version));
        }
        if is_anthropic(headers) {
            model["type"] = "model".into();
            model["display_name"] = one.public_id(&self.models).into();
            model["created_at"] = rfc3339(created).into();
        }
        model
    }
}

pub(super) async fn list(State(app): State<App>, headers: HeaderMap) -> Response {
    let catalog = Catalog::of(&app);
    let describe = |one: Selected<'_>| catalog.describe(&app, one, &one.public_id(&catalog.models), &headers);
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
    let catalog = Catalog::of(&app);
    let found = catalog.find(Some(&asked));
    let found = found.map_err(|error| ApiError::from_service(&error, "model", || app.service.readiness()))?;
    Ok(Json(catalog.describe(&app, found, &asked, &headers)).into_response())
}

fn is_anthropic(headers: &HeaderMap) -> bool {
    headers.contains_key("anthropic-version")
}

/// Unix seconds as a date and time in UTC, up to the end of the year 9999.
fn rfc3339(seconds: u64) -> String {
    let seconds = seconds.min(253_402_300_799);
    let (mut day, mut year, mut month) = (seconds / 86_400, 1970u64, 1);
    loop {
        let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
        let days = [31, 28 + u64::from(is_leap), 31, 30, 31, 30, 31, 31, 30, 31, 30, 31][month - 1];
        if day < days {
            break;
        }
        (day, year, month) = (day - days, year + u64::from(month == 12), month % 12 + 1);
    }
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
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
