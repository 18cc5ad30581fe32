//! The `Content-Type` of a request: whether it is JSON, and which character set it names.
//!
//! Only JSON types are accepted. A web page can post a form, plain text or an untyped body to any address without a
//! CORS preflight, so accepting those types would let any site use a node that has no API key. Ollama's routes accept
//! any type, but only from non-browser clients and allowed origins ([`assume_json`]).

use axum::http::header::{CONTENT_TYPE, ORIGIN, REFERER};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use coel_os::text;
use encoding_rs::{Encoding, UTF_8};

use super::cors::Cors;
use super::error::ApiError;
use super::fields::shorten;
use super::json::undecodable;

/// A JSON content type.
#[derive(Debug)]
pub(super) struct JsonType {
    /// In lower case.
    charset: Option<String>,
}

impl JsonType {
    /// # Errors
    /// 415 for any other type.
    pub fn parse(header: &str) -> Result<Self, ApiError> {
        let header = header.to_ascii_lowercase();
        let mut parts = header.split(';').map(str::trim);
        let essence = parts.next().unwrap_or_default();
        if essence == "application/json" || (essence.starts_with("application/") && essence.ends_with("+json")) {
            let charset = parts.find_map(|parameter| parameter.strip_prefix("charset="));
            return Ok(Self { charset: charset.map(|name| name.trim_matches('"').to_owned()) });
        }
        let given = if essence.is_empty() { "none".into() } else { shorten(essence) };
        Err(unsupported(format!(
            "the body must be JSON, but its content type is {given}: send `Content-Type: application/json` (curl: \
             -H \"Content-Type: application/json\", PowerShell: -ContentType 'application/json; charset=utf-8')"
        )))
    }

    /// Converts a body to UTF-8 if its type names another character set of the WHATWG Encoding Standard.
    ///
    /// # Errors
    /// 415 for an unknown character set, and 400 for a body that is not in the named one.
    pub fn transcode(&self, body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
        let Some(charset) = &self.charset else { return Ok(body) };
        match Encoding::for_label_no_replacement(charset.as_bytes()) {
            Some(encoding) if encoding == UTF_8 => Ok(body),
            Some(encoding) => Ok(text::decode_as(encoding, &body).map_err(undecodable)?.into_owned().into_bytes()),
            None => Err(unsupported(format!("the charset {} is not supported: send UTF-8", shorten(charset)))),
        }
    }
}

/// Sets the content type to JSON if it is anything else, unless the request comes from a web page whose origin is not
/// allowed.
///
/// Browsers add `Origin` to every POST, and scripts cannot remove it. Old browsers omitted it from form posts, so
/// `Referer` and `Sec-Fetch-Site` are also treated as signs of a browser.
pub(super) fn assume_json(headers: &mut HeaderMap, cors: &Cors) {
    let is_trusted = match headers.get(ORIGIN) {
        Some(origin) => cors.allows(origin),
        None => !headers.contains_key(REFERER) && !headers.contains_key("sec-fetch-site"),
    };
    let given = headers.get(CONTENT_TYPE).and_then(|given| given.to_str().ok());
    if is_trusted && JsonType::parse(given.unwrap_or_default()).is_err() {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
}

fn unsupported(message: String) -> ApiError {
    ApiError::refused(StatusCode::UNSUPPORTED_MEDIA_TYPE, message).code("unsupported_media_type")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_character_set_applies_unless_the_body_has_a_byte_order_mark() {
        let read = |charset: &str, body: &[u8]| {
            JsonType::parse(&format!("Application/JSON; Charset={charset}"))?.transcode(body.to_vec())
        };
        for charset in ["ISO-8859-1", "\"windows-1252\""] {
            assert_eq!(
                read(charset, b"caf\xe9 \x80 \x93a\x94 \x9f\xa0\xff").unwrap(),
                "café € “a” Ÿ\u{a0}ÿ".as_bytes()
            );
            assert_eq!(read(charset, "\u{feff}café".as_bytes()).unwrap(), "café".as_bytes());
            assert_eq!(read(charset, b"\xff\xfe{\0").unwrap(), b"{");
        }
        assert_eq!(read("utf-8", b"caf\xe9").unwrap(), b"caf\xe9");
        assert_eq!(read("shift_jis", b"plain \x93\xfa").unwrap(), "plain 日".as_bytes());
        let refused = read("shift_jis", b"\x93").unwrap_err();
        assert!(refused.status == 400 && refused.message.contains("line 1 is not Shift_JIS"), "{refused:?}");
        let refused = read("ebcdic", b"\xc0\xd0").unwrap_err();
        assert!(refused.status == 415 && refused.message.contains("ebcdic"), "{refused:?}");
    }
}
