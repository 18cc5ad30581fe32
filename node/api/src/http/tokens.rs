//! `/tokenize` and `/detokenize`, with the fields of llama-server and of vLLM.

use axum::extract::{Request, State};
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Value, json};

use super::answer::{Target, check_ignored, until_closing};
use super::body;
use super::error::ApiError;
use super::fields::{Fields, missing, mistyped};
use super::ignored::{Entry, abridge, texts};
use super::keys::Caller;
use super::models::check_kind;
use super::openai::token_ids;
use super::routes::App;
use crate::service::{ModelKind, Tokenizing};

/// Maximum number of tokens in a reply with their pieces, each of which takes hundreds of bytes to build.
pub(super) const PIECES_MAX: usize = 1 << 18;

pub(super) fn routes() -> Router<App> {
    Router::new().route("/tokenize", post(tokenize)).route("/detokenize", post(detokenize))
}

/// The fields that both routes have.
struct Common {
    model: Option<String>,
    ignored: Vec<Entry>,
}

impl Common {
    fn finish(mut fields: Fields) -> Result<Self, ApiError> {
        let model = fields.string("model")?.filter(|name| !name.is_empty());
        let mut ignored = fields.finish();
        abridge(&mut ignored);
        Ok(Self { model, ignored })
    }

    async fn target(&self, app: &App, caller: Caller, field: &'static str) -> Result<Target, ApiError> {
        check_ignored(app, &self.ignored)?;
        let target = Target::find(app, caller, self.model.as_deref(), field).await?;
        check_kind(app, &target, ModelKind::Text)?;
        Ok(target)
    }

    fn reply(self, mut reply: Value) -> Json<Value> {
        if !self.ignored.is_empty() {
            reply["coel"] = json!({ "ignored": texts(self.ignored) });
        }
        Json(reply)
    }
}

fn read_text(body: &[u8]) -> Result<(Tokenizing, bool, Common), ApiError> {
    let mut fields = Fields::parse(body)?;
    fields.unsupported("messages", |_| false)?;
    // vLLM's clients send `prompt`, and get special tokens such as BOS by default.
    let (text, adds_by_default) = match fields.string("content")? {
        Some(text) => (text, false),
        None => (fields.string("prompt")?.ok_or_else(|| missing("content", "give the text to tokenize"))?, true),
    };
    let adds_special = fields.boolean("add_special")?.or(fields.boolean("add_special_tokens")?);
    let tokenizing = Tokenizing {
        text,
        adds_special: adds_special.unwrap_or(adds_by_default),
        parses_special: fields.boolean("parse_special")?.unwrap_or(true),
    };
    let has_pieces = fields.boolean("with_pieces")?.unwrap_or(false);
    Ok((tokenizing, has_pieces, Common::finish(fields)?))
}

async fn tokenize(State(app): State<App>, request: Request) -> Result<Json<Value>, ApiError> {
    let caller = Caller::of(&request);
    let ((tokenizing, has_pieces, common), _turn) = body::read(request, &app.turns, read_text).await?;
    let target = common.target(&app, caller, "content").await?;
    let tokens = until_closing(&app, app.service.tokenize(&target.id, tokenizing)).await;
    let tokens = tokens.map_err(|error| target.refusal(&app, &error))?;
    let count = tokens.len();
    if has_pieces && count > PIECES_MAX {
        let message = format!("`with_pieces` takes {PIECES_MAX} tokens, but the text has {count}: send it in parts");
        return Err(ApiError::field("with_pieces", message));
    }
    let _memory = app.turns.hold(count * size_of::<Value>() * if has_pieces { 8 } else { 1 })?;
    let spell = target.spell(&app);
    let describe = |id: u32| {
        if !has_pieces {
            return id.into();
        }
        // A part of a character is listed as its bytes.
        let piece = String::from_utf8(spell(id)).map_or_else(|error| Value::from(error.into_bytes()), Value::from);
        json!({ "id": id, "piece": piece })
    };
    let mut reply = json!({ "count": count, "max_model_len": app.service.max_model_len(&target.id) });
    reply["tokens"] = tokens.into_iter().map(describe).collect();
    Ok(common.reply(reply))
}

fn read_tokens(body: &[u8]) -> Result<(Vec<u32>, Common), ApiError> {
    let mut fields = Fields::parse(body)?;
    let tokens = match fields.take("tokens") {
        None => return Err(missing("tokens", "give an array of token ids")),
        Some(Value::Array(items)) => token_ids(&items, "tokens")?,
        Some(other) => return Err(mistyped("tokens", &other, "an array of token ids")),
    };
    Ok((tokens, Common::finish(fields)?))
}

async fn detokenize(State(app): State<App>, request: Request) -> Result<Json<Value>, ApiError> {
    let caller = Caller::of(&request);
    let ((tokens, common), _turn) = body::read(request, &app.turns, read_tokens).await?;
    let target = common.target(&app, caller, "tokens").await?;
    let text = until_closing(&app, app.service.detokenize(&target.id, tokens)).await;
    let text = text.map_err(|error| target.refusal(&app, &error))?;
    Ok(common.reply(json!({ "content": text, "prompt": text })))
}
