//! The `context` of `/api/generate`: a conversation as an array of integers, which clients send back unchanged.
//!
//! The array holds the messages as JSON, three bytes per integer, rather than token ids. Messages can be rendered with
//! the chat template again, truncated by turns, and continued by another model.

use coel_model::text::chat::Message;
use serde_json::Value;

use crate::http::error::ApiError;
use crate::http::fields::whole;

/// Bytes per integer, so that each fits an `i32`.
const BYTES: usize = 3;

pub(in crate::http) fn pack(messages: &[Message]) -> Vec<u32> {
    let turns: Vec<_> = messages.iter().map(|message| (&message.role, &message.content)).collect();
    let mut bytes = serde_json::to_vec(&turns).expect("strings are valid JSON");
    bytes.resize(bytes.len().next_multiple_of(BYTES), b' ');
    bytes.chunks(BYTES).map(|bytes| bytes.iter().fold(0, |packed, byte| packed << 8 | u32::from(*byte))).collect()
}

/// # Errors
/// 400 for anything that [`pack`] did not make, apart from an empty array.
pub(super) fn unpack(context: &Value) -> Result<Vec<Message>, ApiError> {
    try_unpack(context).ok_or_else(|| {
        let message = "`context` is not one that coel returned: send the array of the previous reply unchanged, or \
                       leave it out to start a new conversation";
        ApiError::field("context", message)
    })
}

fn try_unpack(context: &Value) -> Option<Vec<Message>> {
    let mut bytes = Vec::new();
    for packed in context.as_array()? {
        let packed = u32::try_from(whole(packed)?).ok()?;
        let [0, payload @ ..] = packed.to_be_bytes() else { return None };
        bytes.extend(payload);
    }
    if bytes.is_empty() {
        return Some(Vec::new());
    }
    let turns: Vec<(String, String)> = serde_json::from_slice(&bytes).ok()?;
    let mut messages = Vec::new();
    for (role, content) in turns {
        if !matches!(role.as_str(), "system" | "user" | "assistant") {
            return None;
        }
        messages.push(Message::new(role, content));
    }
    Some(messages)
}
