//! Parses requests for embeddings and reranking. Pure.

use serde_json::Value;

use super::{Endpoint, INPUTS_MAX};
use crate::http::error::ApiError;
use crate::http::fields::{Fields, missing, mistyped, outside};
use crate::http::ignored::Entry;
use crate::http::ollama::request::unloads;
use crate::http::openai::token_ids;
use crate::service::{EmbedInput, EmbedRequest};

/// The fields of a request that the API applies itself.
#[derive(Debug, Default)]
pub(super) struct Settings {
    /// The number of leading values of each vector to return.
    pub dimensions: Option<usize>,
    pub is_base64: bool,
    /// The number of best documents to return.
    pub top_n: Option<usize>,
    /// The documents, if the reply repeats them.
    pub documents: Vec<String>,
    /// Whether `keep_alive` is 0.
    pub unloads: bool,
    pub ignored: Vec<Entry>,
}

/// Reads a body. The batch has the model's name as it was given, or an empty one.
///
/// # Errors
/// 400, naming the field at fault.
pub(super) fn read(endpoint: Endpoint, body: &[u8]) -> Result<(EmbedRequest, Settings), ApiError> {
    let mut fields = Fields::parse(body)?;
    let mut batch = EmbedRequest::default();
    let mut settings = Settings::default();
    batch.model = fields.string("model")?.unwrap_or_default();
    // vLLM's field, in which -1 stands for the model's limit: it turns truncation on, but leaves `tokens_max` unset.
    let limit = fields.integer("truncate_prompt_tokens", -1, i64::MAX)?.filter(|limit| *limit != 0);
    batch.tokens_max = limit.and_then(|limit| usize::try_from(limit).ok());
    let truncates_by_default = limit.is_some() || matches!(endpoint, Endpoint::Ollama | Endpoint::Rerank);
    batch.truncate = fields.boolean("truncate")?.unwrap_or(truncates_by_default);
    match endpoint {
        Endpoint::OpenAi => {
            batch.inputs = inputs(fields.take("input"))?;
            if batch.inputs.is_empty() {
                return Err(missing("input", "give a text, or an array of at least one"));
            }
            settings.dimensions = count(&mut fields, "dimensions", 1)?;
            settings.is_base64 = match fields.string("encoding_format")?.as_deref() {
                None | Some("float" | "") => false,
                Some("base64") => true,
                Some(other) => return Err(outside("encoding_format", format_args!("\"{other}\""), "float or base64")),
            };
            fields.labels(&["user"]);
        }
        Endpoint::Ollama | Endpoint::OllamaLegacy => {
            batch.inputs = ollama_inputs(endpoint, &mut fields)?;
            settings.dimensions = count(&mut fields, "dimensions", 0)?;
            settings.unloads = unloads(&mut fields)?;
            // Dropping the options lists them in `coel.ignored`. Vectors do not depend on `num_ctx`.
            drop(fields.object("options")?);
        }
        Endpoint::Rerank => {
            batch.query = Some(fields.string("query")?.ok_or_else(|| missing("query", "give the text to search for"))?);
            let documents = documents(&mut fields)?;
            if fields.boolean("return_documents")? == Some(true) {
                settings.documents.clone_from(&documents);
            }
            batch.inputs = documents.into_iter().map(EmbedInput::Text).collect();
            settings.top_n = count(&mut fields, "top_n", 0)?.or(count(&mut fields, "top_k", 0)?);
            fields.labels(&["user", "max_tokens_per_doc", "max_chunks_per_doc", "priority"]);
        }
    }
    settings.ignored = fields.finish();
    Ok((batch, settings))
}

/// Takes a number of at least `min`. Zero counts as absent.
fn count(fields: &mut Fields, name: &str, min: i64) -> Result<Option<usize>, ApiError> {
    Ok(fields.integer(name, min, i64::MAX)?.filter(|count| *count > 0).map(|count| count as usize))
}

/// Reads one input, or an array of them. An array that begins with a number is one input of token ids.
fn inputs(given: Option<Value>) -> Result<Vec<EmbedInput>, ApiError> {
    let one = |item: Value, path: &str| match item {
        Value::String(text) => Ok(EmbedInput::Text(text)),
        Value::Array(ids) if ids.is_empty() => Err(outside(path, "empty", "at least one token id")),
        Value::Array(ids) => token_ids(&ids, path).map(EmbedInput::Tokens),
        other => Err(mistyped(path, &other, "a string or an array of token ids")),
    };
    match given {
        None => Ok(Vec::new()),
        Some(Value::Array(items)) if !items.first().is_some_and(Value::is_number) => each(items, "input", one),
        Some(item) => Ok(vec![one(item, "input")?]),
    }
}

/// Reads the inputs of Ollama's routes. There may be none, and then the request only loads or unloads the model.
fn ollama_inputs(endpoint: Endpoint, fields: &mut Fields) -> Result<Vec<EmbedInput>, ApiError> {
    let given = match endpoint {
        Endpoint::OllamaLegacy => fields.string("prompt")?.map(Value::String),
        _ => fields.take("input"),
    };
    // The routes are easy to confuse, and an empty result would hide the mistake.
    if given.is_none() {
        let other_routes_field = fields.take("prompt").or_else(|| fields.take("input"));
        if other_routes_field.is_some() {
            return Err(missing(endpoint.field(), "/api/embed takes `input`, and /api/embeddings takes `prompt`"));
        }
    }
    inputs(given.filter(|given| given != ""))
}

fn documents(fields: &mut Fields) -> Result<Vec<String>, ApiError> {
    let items = match fields.take("documents") {
        None => return Err(missing("documents", "give an array of the texts to rank")),
        Some(Value::Array(items)) => items,
        Some(other) => return Err(mistyped("documents", &other, "an array of strings")),
    };
    each(items, "documents", |item, path| match item {
        Value::String(text) => Ok(text),
        Value::Object(_) => {
            let mut document = Fields::nested(item, path, &fields.ignored)?;
            document.string("text")?.ok_or_else(|| missing(&document.path("text"), "give the document's text"))
        }
        other => Err(mistyped(path, &other, "a string, or an object with `text`")),
    })
}

/// Reads the items of the array `field`, each with its path.
fn each<T>(
    items: Vec<Value>,
    field: &str,
    read: impl Fn(Value, &str) -> Result<T, ApiError>,
) -> Result<Vec<T>, ApiError> {
    if items.len() > INPUTS_MAX {
        let given = format_args!("an array of {} items", items.len());
        return Err(outside(field, given, &format!("at most {INPUTS_MAX}: send several requests")));
    }
    items.into_iter().enumerate().map(|(index, item)| read(item, &format!("{field}[{index}]"))).collect()
}
