//! Odd input gets a 4xx in the API's error format, never a 500, and the manual states the limits.

use std::collections::BTreeMap;

use coel_model::text::grammar::{FORM_BYTES_MAX, OPTIONAL_PROPERTIES_MAX, PROPERTIES_MAX};
use coel_model::text::sequence::{STOP_BYTES_MAX, STOP_STRINGS_MAX};
use rand::seq::IndexedRandom;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;
use crate::http::answer::CALLS_MAX;
use crate::http::body::memory::MEMORY_BYTES_MAX;
use crate::http::body::{BODY_BYTES_MAX, BODY_TIMEOUT, UPLOAD_BYTES_MAX};
use crate::http::embeddings::INPUTS_MAX;
use crate::http::images::{IMAGES_MAX, RECEIVED_MAX};
use crate::http::json::NESTING_MAX;
use crate::http::openai::sampling::{BIASES_MAX, MAX_TOKENS_MAX};
use crate::http::openai::tools::TOOLS_MAX;
use crate::http::openai::{ANSWERS_MAX, CHAT_TOP_LOGPROBS_MAX, TEXT_LOGPROBS_MAX};
use crate::http::responses::store::{CONVERSATION_BYTES_MAX, IMAGE_BYTES_MAX, LIFETIME, STORE_BYTES_MAX};
use crate::http::responses::tools::NAMESPACE_BYTES_MAX;
use crate::http::tokens::PIECES_MAX;

/// Requests that use every field, and odd values as JSON text. `tests/it/history.rs` sends them to a node.
const FULL_REQUESTS: &str = include_str!("../full_requests.json");

/// The JSON pointers of `value` and of everything in it.
fn pointers(value: &Value, at: &str) -> Vec<String> {
    let inner: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, field)| (name.clone(), field)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect(),
        _ => Vec::new(),
    };
    inner.into_iter().flat_map(|(key, inner)| pointers(inner, &format!("{at}/{key}"))).chain([at.to_owned()]).collect()
}

/// The message of an error, which must have the format of the API at `path`.
#[track_caller]
fn message(path: &str, reply: &str) -> String {
    let reply: Value = serde_json::from_str(reply).unwrap_or_else(|_| panic!("{reply}"));
    assert_eq!(reply["type"] == "error", path.starts_with("/v1/messages"), "{reply}");
    reply["error"]["message"].as_str().unwrap_or_else(|| panic!("{reply}")).to_owned()
}

#[tokio::test]
async fn no_value_of_any_field_is_a_server_error() {
    let (direct, mut rng) = (Direct::new(Script::default()), rng());
    let table: Value = serde_json::from_str(FULL_REQUESTS).unwrap();
    let mut odd: Vec<String> = serde_json::from_value(table["odd"].clone()).unwrap();
    odd.extend([100, 200].map(|levels| "[".repeat(levels) + &"]".repeat(levels)));
    odd.push(json!("é".repeat(3000)).to_string());
    for request in table["requests"].as_array().unwrap() {
        let (path, body) = (request["path"].as_str().unwrap(), &request["body"]);
        let (status, reply) = direct.post(path, body).await;
        assert_eq!(status, 200, "{path}: {reply}");
        let mut bodies = Vec::new();
        for pointer in pointers(body, "") {
            let mut holed = body.clone();
            *holed.pointer_mut(&pointer).unwrap() = "HOLE".into();
            let holed = holed.to_string();
            bodies.extend(odd.iter().map(|value| holed.replace("\"HOLE\"", value).into_bytes()));
        }
        for _ in 0..200 {
            let mut bytes = body.to_string().into_bytes();
            let at = rng.random_range(0..bytes.len());
            bytes[at] = *b"\0\n\"\\{}[],:\xc3\xff".choose(&mut rng).unwrap();
            bytes.truncate(if rng.random() { at + 1 } else { usize::MAX });
            bodies.push(bytes);
        }
        for body in bodies {
            let (status, reply) = direct.send("POST", path, "application/json", body.clone()).await;
            let body = String::from_utf8_lossy(&body);
            assert!([200, 400, 404].contains(&status), "{status} {reply} for {body}");
            assert!(status == 200 || message(path, &reply).len() < 2100, "{reply} for {body}");
        }
        direct.script.asked.lock().unwrap().clear();
    }
}

#[tokio::test]
async fn odd_urls_and_methods_are_refused_in_the_format_of_their_api() {
    let direct = Direct::new(Script::default());
    for (method, path, expected) in [
        ("GET", "/v1/models/%FF", 400),
        ("GET", "/v1/models/%00%", 404),
        ("GET", "/v1/messages", 405),
        ("POST", "/v1/messages/batches", 404),
        ("DELETE", "/v1/responses", 405),
        ("BREW", "/healthz", 405),
        ("OPTIONS", "*", 404),
    ] {
        let (status, reply) = direct.send(method, path, "application/json", "{}").await;
        assert_eq!(status, expected, "{method} {path}: {}", message(path, &reply));
        assert!(!message(path, &reply).is_empty());
    }
}

#[tokio::test]
async fn a_panic_in_a_handler_returns_500() {
    let direct = Direct::new(Script::default());
    let poison = std::panic::AssertUnwindSafe(|| {
        let _held = direct.script.asked.lock();
        panic!("the scripted service panics from now on");
    });
    assert!(std::panic::catch_unwind(poison).is_err());
    for api in Api::ALL {
        let (status, reply) = direct.post(api.path(), api.request(Vec::new(), false)).await;
        assert!(status == 500 && message(api.path(), &reply).contains("bug"), "{status} {reply}");
    }
}

#[tokio::test]
async fn bodies_from_windows_reach_the_service_unchanged() {
    let direct = Direct::new(Script::default());
    for api in Api::ALL {
        let body = api.request(Vec::new(), false).to_string().replace("Go on.", "Café") + "\r\n";
        let marked = format!("\u{feff}{body}");
        let latin: Vec<u8> = body.chars().map(|character| character as u8).collect();
        for (content_type, bytes) in [
            ("application/json", marked.encode_utf16().flat_map(u16::to_le_bytes).collect()),
            ("application/json; charset=utf-16", marked.encode_utf16().flat_map(u16::to_be_bytes).collect()),
            ("application/json", marked.clone().into_bytes()),
            ("application/json;charset=ISO-8859-1", body.clone().into_bytes()),
            ("application/json; charset=utf8mb4", body.clone().into_bytes()),
        ] {
            assert_eq!(direct.send("POST", api.path(), content_type, bytes).await.0, 200, "{content_type}");
            assert_eq!(direct.conversation().messages[0].content, "Café");
        }
        for content_type in ["application/json", "application/json; charset=ISO-8859-1"] {
            let (status, reply) = direct.send("POST", api.path(), content_type, latin.clone()).await;
            assert!(status == 400 && message(api.path(), &reply).contains("charset=utf-8"), "{reply}");
        }
        let shallow = merge(api.request(Vec::new(), false), json!({"tools": ["System.Collections.Hashtable"]}));
        assert!(direct.post(api.path(), shallow).await.1.contains("-Depth"));
    }
}

#[tokio::test]
async fn each_limit_is_inclusive_and_its_error_names_field_and_limit() {
    let direct = Direct::new(Script::default());
    let check = async |path: &str, base: &Value, field: &str, limit: usize, value: &dyn Fn(usize) -> Value| {
        let (status, reply) = direct.post(path, merge(base.clone(), json!({field: value(limit)}))).await;
        assert_eq!(status, 200, "{field}: {reply}");
        let (status, reply) = direct.post(path, merge(base.clone(), json!({field: value(limit + 1)}))).await;
        let message = message(path, &reply);
        assert!(status == 400 && message.contains(field) && message.contains(&limit.to_string()), "{field}: {message}");
    };
    let (number, strings) = (|count: usize| json!(count), |count: usize| json!(vec!["x"; count]));
    let tools = |count: usize| (0..count).map(|index| json!({"name": format!("f{index}")})).collect::<Value>();
    for api in Api::ALL {
        let (path, base) = (api.path(), api.request(Vec::new(), false));
        let stop = if api == Api::Messages { "stop_sequences" } else { "stop" };
        let length = if api == Api::Responses { "max_output_tokens" } else { "max_tokens" };
        check(path, &base, "tools", TOOLS_MAX, &tools).await;
        check(path, &base, stop, STOP_STRINGS_MAX, &strings).await;
        check(path, &base, stop, STOP_BYTES_MAX, &|bytes| json!(["x".repeat(bytes)])).await;
        check(path, &base, length, MAX_TOKENS_MAX as usize, &number).await;
    }
    let (chat, text) = (merge(Api::Chat.request(Vec::new(), false), json!({"logprobs": true})), json!({"prompt": "x"}));
    let biases = |count: usize| (0..count).map(|token| (token.to_string(), 1)).collect::<Value>();
    check(CHAT, &chat, "logit_bias", BIASES_MAX, &biases).await;
    let results = |count: usize| json!([{"role": "user", "content": vec![json!({"type": "tool_result"}); count]}]);
    let calls = |count: usize| json!(vec![json!({"type": "function_call", "name": "f"}); count]);
    check("/v1/messages/count_tokens", &json!({}), "messages", CALLS_MAX, &results).await;
    check(Api::Responses.path(), &json!({}), "input", CALLS_MAX, &calls).await;
    check(CHAT, &chat, "n", ANSWERS_MAX, &number).await;
    check(CHAT, &chat, "top_logprobs", CHAT_TOP_LOGPROBS_MAX as usize, &number).await;
    check(TEXT, &text, "logprobs", TEXT_LOGPROBS_MAX as usize, &number).await;
    check(TEXT, &text, "prompt", ANSWERS_MAX, &strings).await;
}

#[tokio::test]
async fn a_client_that_reads_only_after_sending_a_huge_body_gets_the_refusal() {
    let server = Server::start(Script::default()).await;
    let mut connection = TcpStream::connect(server.base.strip_prefix("http://").unwrap()).await.unwrap();
    let head = format!("POST {CHAT} HTTP/1.1\r\nContent-Type: application/json\r\nConnection: close\r\n");
    let body = vec![b' '; 2 * BODY_BYTES_MAX];
    connection.write_all(format!("{head}Content-Length: {}\r\n\r\n", body.len()).as_bytes()).await.unwrap();
    connection.write_all(&body).await.unwrap();
    let mut reply = String::new();
    connection.read_to_string(&mut reply).await.unwrap();
    assert!(reply.starts_with("HTTP/1.1 413") && reply.contains("64 MiB"), "{reply}");
}

#[tokio::test]
async fn a_refusal_of_the_service_names_the_apis_field_and_is_short() {
    let quoting = format!("invalid regex {}: too deep", "é".repeat(100_000));
    let direct = Direct::new(Script::refusing(ServiceError::Invalid { param: Some("messages"), message: quoting }));
    let (path, body) = (Api::Responses.path(), Api::Responses.request(Vec::new(), false));
    let (status, reply) = direct.post(path, body).await;
    let message = message(path, &reply);
    assert!(status == 400 && reply.len() < 4000 && reply.contains(r#""param":"input""#), "{reply}");
    assert!(message.starts_with("invalid regex é") && message.ends_with("é: too deep"), "{message}");
}

#[test]
fn the_manual_states_the_limits() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/endpoints.md")).unwrap();
    let (_, section) = manual.split_once("\n## Limits\n").unwrap();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
    let stated: BTreeMap<_, _> = rows.filter_map(|(name, rest)| Some((name, rest.split_once(" |")?.0))).collect();
    for (name, value) in [
        ("Request body", format!("{} MiB", BODY_BYTES_MAX >> 20)),
        ("Request body with its omitted images", format!("{} GiB", UPLOAD_BYTES_MAX >> 30)),
        ("Memory of all bodies in flight", format!("{} MiB", MEMORY_BYTES_MAX >> 20)),
        ("Stored responses", format!("{} MiB", STORE_BYTES_MAX >> 20)),
        ("Conversation of a stored response", format!("{} MiB", CONVERSATION_BYTES_MAX >> 20)),
        ("Images of a stored response", format!("{} MiB", IMAGE_BYTES_MAX >> 20)),
        ("Images that the model sees", IMAGES_MAX.to_string()),
        ("Images in a request", RECEIVED_MAX.to_string()),
        ("Inputs to embed or documents to rerank", INPUTS_MAX.to_string()),
        ("Time that an unused response is stored", format!("{} h", LIFETIME.as_secs() / 3600)),
        ("Pause within the body", format!("{} s", BODY_TIMEOUT.as_secs())),
        (
            "Time to send the headers, or to finish a TLS handshake",
            format!("{} s", Timeouts::default().limits.headers.as_secs()),
        ),
        ("JSON nesting", format!("{NESTING_MAX} levels")),
        ("`tools`", TOOLS_MAX.to_string()),
        ("Name of a tool namespace", format!("{NAMESPACE_BYTES_MAX} bytes")),
        ("Schema or grammar", format!("{} KiB", FORM_BYTES_MAX >> 10)),
        ("Prompts times `n`", ANSWERS_MAX.to_string()),
        ("`max_tokens`", MAX_TOKENS_MAX.to_string()),
        ("Properties in the schemas of a request", PROPERTIES_MAX.to_string()),
        ("Optional properties of one object", OPTIONAL_PROPERTIES_MAX.to_string()),
        ("Tool results in the messages", CALLS_MAX.to_string()),
        ("Tokens that `/tokenize` lists with their pieces", PIECES_MAX.to_string()),
        ("Tool calls in the messages", CALLS_MAX.to_string()),
        ("Stop strings", STOP_STRINGS_MAX.to_string()),
        ("Length of a stop string", format!("{STOP_BYTES_MAX} bytes")),
        ("`logit_bias` entries", BIASES_MAX.to_string()),
        ("`top_logprobs` of a chat", CHAT_TOP_LOGPROBS_MAX.to_string()),
        ("`logprobs` of a completion", TEXT_LOGPROBS_MAX.to_string()),
    ] {
        assert_eq!(stated.get(name).map(|value| value.replace(',', "")), Some(value), "{name}");
    }
}
