//! The `signature` of a `thinking` block whose text is omitted.
//!
//! Clients send it back unchanged, so it carries the reasoning into the next prompt, on any node. It is encoded, and
//! neither encrypted nor authenticated: a client may put any reasoning into its history anyway.

use data_encoding::BASE64;

/// Tells these signatures from Anthropic's. With four characters, the whole signature is valid Base64.
const PREFIX: &str = "coel";

pub(in crate::http) fn encode(reasoning: &str) -> String {
    format!("{PREFIX}{}", BASE64.encode(reasoning.as_bytes()))
}

/// `None` for a signature that [`encode`] did not write.
pub(super) fn decode(signature: &str) -> Option<String> {
    let bytes = BASE64.decode(signature.strip_prefix(PREFIX)?.as_bytes()).ok()?;
    String::from_utf8(bytes).ok()
}
