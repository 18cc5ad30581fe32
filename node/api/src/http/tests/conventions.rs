//! Conventions that clients and proxies rely on: several choices, compressed bodies, unnormalized paths and CORS.

use std::io::Write;

use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use reqwest::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, ORIGIN};
use serde_json::{Value, json};

use super::*;
use crate::http::Cors;

/// The text of each choice, by index, concatenated from a stream's chunks.
fn joined(all: &[Value], text: impl Fn(&Value) -> &Value) -> Vec<String> {
    let mut texts = Vec::<String>::new();
    for choice in all.iter().flat_map(|chunk| chunk["choices"].as_array().unwrap()) {
        let index = choice["index"].as_u64().unwrap() as usize;
        texts.resize(texts.len().max(index + 1), String::new());
        texts[index].push_str(text(choice).as_str().unwrap_or_default());
    }
    texts
}

#[tokio::test]
async fn several_choices_are_one_reply() {
    let server = Server::start(Script::default()).await;
    let body = chat_body(json!({"n": 3, "stream_options": {"include_usage": true}}));
    let whole = json_of(server.post(CHAT, &body).await).await;
    let choices = whole["choices"].as_array().unwrap();
    let told: Vec<_> = choices.iter().map(|choice| (&choice["index"], &choice["message"]["content"])).collect();
    assert_eq!(told, [(&json!(0), &json!("Parisé!")), (&json!(1), &json!("Parisé!")), (&json!(2), &json!("Parisé!"))]);
    // The prompt counts once, and each of the three completions counts.
    let usage = json!({"prompt_tokens": 12, "completion_tokens": 18, "total_tokens": 30});
    let counted = |usage: &Value| {
        json!({"prompt_tokens": usage["prompt_tokens"],
        "completion_tokens": usage["completion_tokens"], "total_tokens": usage["total_tokens"]})
    };
    assert_eq!(counted(&whole["usage"]), usage);

    let all = chunks(&server.post(CHAT, &merge(body, json!({"stream": true}))).await.text().await.unwrap());
    assert_eq!(joined(&all, |choice| &choice["delta"]["content"]), ["Parisé!"; 3]);
    assert_eq!(counted(&all.last().unwrap()["usage"]), usage);
    let ends = all.iter().filter(|chunk| chunk["choices"][0]["finish_reason"] == "stop").count();
    assert_eq!(ends, 3);
}

#[tokio::test]
async fn several_prompts_are_answered_in_order_and_echoed_on_request() {
    let server = Server::start(Script::default()).await;
    let body = text_body(json!({"prompt": ["One: ", [0, 1]], "n": 2, "echo": true}));
    let whole = json_of(server.post(TEXT, &body).await).await;
    let choices = whole["choices"].as_array().unwrap();
    let texts: Vec<_> = choices.iter().map(|choice| choice["text"].as_str().unwrap()).collect();
    assert_eq!(texts, ["One: Parisé!", "One: Parisé!", "ParisParisé!", "ParisParisé!"]);
    assert_eq!(whole["usage"]["prompt_tokens"], 24);
    let all = chunks(&server.post(TEXT, &merge(body, json!({"stream": true}))).await.text().await.unwrap());
    assert_eq!(joined(&all, |choice| &choice["text"]), texts);
}

#[tokio::test]
async fn a_field_that_is_not_known_is_named_in_the_reply() {
    let server = Server::start(Script::default()).await;
    let more = json!({"temprature": 0.5, "chat_id": "x"});
    let named = json!({"ignored": ["chat_id", "temprature"]});
    for (path, body) in [(CHAT, chat_body(more.clone())), (TEXT, text_body(more.clone()))] {
        assert_eq!(json_of(server.post(path, &body).await).await["coel"], named);
        let all = chunks(&server.post(path, &merge(body, json!({"stream": true}))).await.text().await.unwrap());
        assert_eq!(all[0]["coel"], named);
        assert!(all[1..].iter().all(|chunk| chunk.get("coel").is_none()));
    }
    assert_eq!(json_of(server.post(CHAT, &chat_body(json!({}))).await).await.get("coel"), None);

    let strict = Server::with(Script::default(), Options { strict: true, ..Options::default() }, timeouts()).await;
    let refused = strict.post(CHAT, &chat_body(more)).await;
    assert_eq!(refused.status(), 400);
    let error = json_of(refused).await["error"].take();
    assert_eq!((&error["param"], &error["code"]), (&json!("chat_id"), &json!("unknown_parameter")));
    assert_eq!(strict.post(CHAT, &chat_body(json!({}))).await.status(), 200);
}

#[tokio::test]
async fn the_model_name_is_optional_if_only_one_model_is_registered() {
    let server = Server::start(Script { models: vec![model("5eed", "owner/Tiny")], ..Script::default() }).await;
    for (asked, answered) in [
        (Value::Null, "owner/Tiny"),
        (json!(""), "owner/Tiny"),
        (json!("default"), "default"),
        (json!("tiny"), "tiny"),
        (json!("OWNER/tiny"), "OWNER/tiny"),
    ] {
        let reply = json_of(server.post(CHAT, &chat_body(json!({ "model": asked }))).await).await;
        assert_eq!(reply["model"], answered, "{reply}");
        assert_eq!(server.asked().model, "5eed");
    }
    // With several models and no default, the name is required.
    let several = Server::start(Script::default()).await;
    assert_eq!(several.post(CHAT, &chat_body(json!({"model": null}))).await.status(), 404);
}

#[tokio::test]
async fn paths_are_normalized() {
    let server = Server::start(Script::default()).await;
    for path in ["/v1/models/", "//v1/models", "/v1//models/tiny/", "/health", "/healthz/"] {
        assert_eq!(server.get(path).await.status(), 200, "{path}");
    }
    assert_eq!(server.post("//v1/chat/completions/", &chat_body(json!({}))).await.status(), 200);
}

#[tokio::test]
async fn bodies_may_be_compressed() {
    let server = Server::start(Script::default()).await;
    let send = async |packing: &str, body: Vec<u8>| {
        let request = server.request(Method::POST, CHAT).header(CONTENT_TYPE, "application/json; charset=UTF-8");
        request.header(CONTENT_ENCODING, packing).body(body).send().await.unwrap().status().as_u16()
    };
    let body = chat_body(json!({})).to_string().into_bytes();
    let gzip = |body: &[u8]| {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(body).unwrap();
        packed.finish().unwrap()
    };
    let mut deflated = ZlibEncoder::new(Vec::new(), Compression::fast());
    deflated.write_all(&body).unwrap();
    assert_eq!(send("gzip", gzip(&body)).await, 200);
    assert_eq!(send("deflate", deflated.finish().unwrap()).await, 200);
    assert_eq!(send("identity", body.clone()).await, 200);
    assert_eq!(send("gzip", body.clone()).await, 400);
    assert_eq!(send("br", body).await, 415);
    // The limit applies after decompression.
    assert_eq!(send("gzip", gzip(&vec![b' '; 65 << 20])).await, 413);
}

#[tokio::test]
async fn streams_disable_proxy_buffering() {
    let server = Server::start(Script::default()).await;
    let response = server.post(CHAT, &chat_body(json!({"stream": true}))).await;
    assert_eq!(
        (&response.headers()["x-accel-buffering"], &response.headers()["cache-control"]),
        (&"no".parse().unwrap(), &"no-cache".parse().unwrap())
    );
}

const PAGE: &str = "http://localhost:3000";

async fn asked_by(page: &str, server: &Server) -> (HeaderMap, HeaderMap) {
    let request = server.request(Method::OPTIONS, CHAT).header(ORIGIN, page);
    let request = request.header("access-control-request-method", "POST");
    let request = request.header("access-control-request-headers", "authorization,content-type");
    let before = request.send().await.unwrap();
    let asked = server.request(Method::POST, CHAT).header(ORIGIN, page).bearer_auth("key");
    let asked = asked.json(&chat_body(json!({}))).send().await.unwrap();
    assert_eq!(asked.status(), 200);
    (before.headers().clone(), asked.headers().clone())
}

#[tokio::test]
async fn cors_allows_only_configured_origins() {
    let with = async |origins: &[&str]| {
        let origins: Vec<_> = origins.iter().map(|origin| (*origin).to_owned()).collect();
        let options = Options { auth: Auth::new(Some("key"), &[]), cors: Cors::new(&origins).unwrap(), strict: false };
        Server::with(Script::default(), options, timeouts()).await
    };
    let allowed = "access-control-allow-origin";
    let (before, asked) = asked_by(PAGE, &with(&["http://localhost:3000/"]).await).await;
    assert_eq!((&before[allowed], &asked[allowed]), (&PAGE.parse().unwrap(), &PAGE.parse().unwrap()));
    assert_eq!(before["access-control-allow-headers"], "authorization,content-type");
    let (_, asked) = asked_by(PAGE, &with(&["*"]).await).await;
    assert_eq!(asked[allowed], "*");
    let (before, asked) = asked_by(PAGE, &with(&["app://*", "http://localhost:*"]).await).await;
    assert_eq!([&before[allowed], &asked[allowed]], [PAGE; 2]);
    for origins in [&[][..], &["http://localhost:3001"], &["https://*"]] {
        let (before, asked) = asked_by(PAGE, &with(origins).await).await;
        assert!(before.get(allowed).is_none() && asked.get(allowed).is_none(), "{origins:?}");
    }
    for bad in ["localhost:3000", "http://", "http://a/b", "http://a/*", "localhost:*", "", "http://a\nb"] {
        assert!(Cors::new(&[bad.into()]).is_err(), "{bad}");
    }
}
