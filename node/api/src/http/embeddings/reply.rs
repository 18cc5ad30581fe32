//! Writes embeddings and rankings in each API's format.
//!
//! Vectors are three times as large in JSON, so each is formatted only when the client is ready to read it.

use std::convert::Infallible;
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use serde_json::{Value, json};

use super::Endpoint;
use super::request::Settings;
use crate::http::body::Held;
use crate::http::ignored::{self, abridge};
use crate::service::Embeddings;

/// The reply of `model` after the time `took`. `memory` is released once it has been sent.
pub(super) fn write(
    endpoint: Endpoint,
    model: &str,
    took: Duration,
    mut settings: Settings,
    Embeddings { vectors, tokens, truncated }: Embeddings,
    memory: Option<Held>,
) -> Response {
    let (list, mut fields) = envelope(endpoint, model, took, tokens);
    abridge(&mut settings.ignored);
    if !settings.ignored.is_empty() {
        fields["coel"]["ignored"] = ignored::texts(std::mem::take(&mut settings.ignored)).into();
    }
    if truncated > 0 {
        fields["coel"]["truncated"] = truncated.into();
    }

    let mut vectors: Vec<_> = vectors.into_iter().enumerate().collect();
    if endpoint == Endpoint::Rerank {
        // A reranker's vector has only its logit. The best comes first.
        vectors.sort_by(|(_, left), (_, right)| right[0].total_cmp(&left[0]));
        vectors.truncate(settings.top_n.unwrap_or(usize::MAX));
    }
    let settings = Arc::new(settings);
    // Cohere's clients read a ranking from `results`, and Continue reads it from `data`, so it is sent twice.
    let second_list = if endpoint == Endpoint::Rerank {
        Some(once(r#"],"data":["#.to_owned()).chain(items(endpoint, &settings, vectors.clone())))
    } else {
        None
    };
    let lists = items(endpoint, &settings, vectors).chain(second_list.into_iter().flatten());

    // The list is the last field, so its items go before the final `]}`.
    fields[list] = Value::Array(Vec::new());
    let mut head = fields.to_string();
    let tail = head.split_off(head.len() - "]}".len());
    let pieces = once(head).chain(lists).chain([tail]).map(move |piece| {
        // Moves the reservation into the stream, so that it lasts until the body is dropped.
        let _reserved = &memory;
        Ok::<_, Infallible>(piece)
    });
    ([(CONTENT_TYPE, "application/json")], Body::from_stream(futures::stream::iter(pieces))).into_response()
}

/// The name of the reply's list, and its other fields.
fn envelope(endpoint: Endpoint, model: &str, took: Duration, tokens: usize) -> (&'static str, Value) {
    let usage = json!({ "prompt_tokens": tokens, "total_tokens": tokens });
    match endpoint {
        Endpoint::OpenAi => ("data", json!({ "object": "list", "model": model, "usage": usage })),
        Endpoint::Rerank => {
            let id = format!("rerank-{:032x}", rand::random::<u128>());
            ("results", json!({ "id": id, "object": "list", "model": model, "usage": usage }))
        }
        Endpoint::Ollama => {
            let took = took.as_nanos() as u64;
            let fields =
                json!({ "model": model, "total_duration": took, "load_duration": 0, "prompt_eval_count": tokens });
            ("embeddings", fields)
        }
        Endpoint::OllamaLegacy => ("embedding", json!({})),
    }
}

/// The items of a JSON list, with the commas between them.
fn items(
    endpoint: Endpoint,
    settings: &Arc<Settings>,
    vectors: Vec<(usize, Vec<f32>)>,
) -> impl Iterator<Item = String> + use<> {
    let settings = settings.clone();
    vectors.into_iter().enumerate().map(move |(position, (index, vector))| {
        format!("{}{}", if position > 0 { "," } else { "" }, item(endpoint, &settings, index, vector))
    })
}

/// The JSON of one input's result.
fn item(endpoint: Endpoint, settings: &Settings, index: usize, mut vector: Vec<f32>) -> String {
    let width = vector.len();
    vector.truncate(settings.dimensions.unwrap_or(width));
    if endpoint == Endpoint::Ollama || vector.len() < width {
        normalize(&mut vector);
    }
    let values = if settings.is_base64 {
        let bytes: Vec<_> = vector.iter().flat_map(|value| value.to_le_bytes()).collect();
        format!("\"{}\"", BASE64.encode(&bytes))
    } else {
        serde_json::to_string(&vector).expect("numbers are valid JSON")
    };
    match endpoint {
        Endpoint::OpenAi => format!(r#"{{"object":"embedding","index":{index},"embedding":{values}}}"#),
        Endpoint::Ollama => values,
        // The reply's list is the vector itself.
        Endpoint::OllamaLegacy => values.trim_matches(['[', ']']).to_owned(),
        Endpoint::Rerank => {
            // Clients expect scores from 0 to 1.
            let score = 1.0 / (1.0 + f64::from(-vector[0]).exp());
            let mut result = json!({ "index": index, "relevance_score": score });
            if let Some(text) = settings.documents.get(index) {
                result["document"] = json!({ "text": text });
            }
            result.to_string()
        }
    }
}

/// Scales to unit length. A vector that the model has normalized keeps its bits, so that all routes agree on it.
fn normalize(vector: &mut [f32]) {
    let length = vector.iter().map(|value| f64::from(*value) * f64::from(*value)).sum::<f64>().sqrt();
    if length > 0.0 && (length - 1.0).abs() > 1e-6 {
        vector.iter_mut().for_each(|value| *value = (f64::from(*value) / length) as f32);
    }
}
