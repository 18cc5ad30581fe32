//! Several models: which one a request selects, and requests that wait for theirs to load.

use std::io::Write;

use coel_store::{AdapterVersion, BlobId};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::lifetime::read_until;
use super::*;

/// For each streaming dialect: its path, a request body, a substring of its keep-alive chunk, and a substring of its
/// last chunk.
fn dialects() -> [(&'static str, Value, &'static str, &'static str); 6] {
    [
        (CHAT, chat_body(json!({})), r#""delta":{"content":""}"#, "[DONE]"),
        (TEXT, text_body(json!({})), r#""text":"""#, "[DONE]"),
        ("/v1/responses", json!({"model": "tiny", "input": "Hi"}), "event: response.in_progress", "response.completed"),
        ("/v1/messages", chat_body(json!({})), "event: ping", "message_stop"),
        ("/api/chat", chat_body(json!({})), r#""content":""},"done":false}"#, r#""done":true"#),
        ("/api/generate", text_body(json!({})), r#""response":"","done":false}"#, r#""done":true"#),
    ]
}

fn unloaded(script: Script) -> Script {
    Script { unloaded: watch::Sender::new(vec!["5eed".into()]), ..script }
}

fn streaming(body: Value) -> Value {
    merge(body, json!({"stream": true}))
}

/// Reads a stream until `piece` has come three times.
pub(super) async fn read_repeated(response: &mut Response, piece: &str) -> String {
    let mut seen = String::new();
    while seen.matches(piece).count() < 3 {
        seen += str::from_utf8(&response.chunk().await.unwrap().expect("the stream goes on")).unwrap();
    }
    seen
}

async fn until_waiting(server: &Server, requests: usize) {
    let waiting = async {
        while server.script.unloaded.receiver_count() != requests {
            tokio::task::yield_now().await;
        }
    };
    timeout(HANG, waiting).await.expect("that many requests wait");
}

fn named() -> Script {
    let aliases = [("big", "0b0e"), ("large", "5eed"), ("llama3:8b", "5eed"), ("phi:latest", "5eed")];
    let version = AdapterVersion::new(BlobId([0xa1; 32]), 1, 1, 0);
    let adapter =
        |model: &str, name: &str| AdapterInfo { model: model.into(), name: name.into(), versions: vec![version] };
    Script {
        default: Some("0b0e".into()),
        aliases: aliases.map(|(alias, id)| (alias.into(), id.into())).into(),
        adapters: vec![adapter("5eed", "facts"), adapter("0b0e", "facts"), adapter("5eed", "poems")],
        ..Script::default()
    }
}

#[tokio::test]
async fn a_name_an_id_or_an_alias_selects_the_model_in_every_dialect() {
    let server = Server::start(named()).await;
    for (path, body, ..) in dialects() {
        for (model, id) in
            [(json!("tiny"), "5eed"), (json!("big"), "0b0e"), (json!("5eed"), "5eed"), (Value::Null, "0b0e")]
        {
            let reply = server.post(path, &merge(body.clone(), json!({"model": model, "stream": false}))).await;
            assert_eq!((reply.status().as_u16(), server.asked().model.as_str()), (200, id), "{path} {model}");
            assert_eq!(json_of(reply).await["model"], model.as_str().unwrap_or("owner/large"));
        }
    }
    for (name, selected) in [
        ("default", Some(("0b0e", None))),
        ("coel:latest", Some(("0b0e", None))),
        ("BIG", Some(("0b0e", None))),
        // An alias takes precedence over the last path segment of a name (`owner/large`).
        ("large", Some(("5eed", None))),
        ("tiny:latest", Some(("5eed", None))),
        ("llama3:8b", Some(("5eed", None))),
        ("phi", Some(("5eed", None))),
        ("facts", Some(("0b0e", Some("facts")))),
        ("coel:facts", Some(("0b0e", Some("facts")))),
        ("llama3:8b:facts@1", Some(("5eed", Some("facts")))),
        ("poems:latest", Some(("5eed", Some("poems")))),
        ("coel:poems", None),
        ("llama3", None),
        ("tiny:8b", None),
        ("gpt-5", None),
    ] {
        let model = json_of(server.get(&format!("/v1/models/{name}")).await).await;
        let found = model["coel"]["id"].as_str().map(|id| (id, model["coel"]["adapter"]["name"].as_str()));
        assert_eq!(found, selected, "{name}");
    }
}

#[tokio::test]
async fn the_default_is_listed_first_and_each_model_with_its_state() {
    let server = Server::start(unloaded(named())).await;
    let list = json_of(server.get("/v1/models").await).await;
    let row = |model: &Value| {
        json!([model["id"], model["coel"]["default"], model["coel"]["state"], model["coel"]["aliases"]])
    };
    assert_eq!(row(&list["data"][0]), json!(["owner/large", true, "loaded", ["big"]]));
    assert_eq!(row(&list["data"][1]), json!(["tiny", false, "unloaded", ["large", "llama3:8b", "phi:latest"]]));
    assert_eq!(row(&list["data"][3]), json!(["owner/large:facts", false, "loaded", []]));
}

#[tokio::test]
async fn every_stream_sends_keep_alives_until_its_model_is_loaded() {
    let check = async |(path, body, keep_alive, end)| {
        let server = Server::start(unloaded(Script::default())).await;
        let mut response = server.post(path, &streaming(body)).await;
        let waited = read_repeated(&mut response, keep_alive).await;
        assert!(!waited.contains("Paris") && !waited.contains("message_start"), "{waited}");
        server.script.load("5eed").await.unwrap();
        let rest = response.text().await.unwrap();
        assert!(rest.contains("Paris") && rest.contains(end), "{path} {rest}");
        waited + &rest
    };
    let streams = futures::future::join_all(dialects().map(check)).await;
    assert_eq!(chunks(&streams[0])[0]["choices"][0]["delta"]["role"], "assistant");
    assert_eq!(
        sent(&streams[3]).iter().find(|event| event.name.as_deref() != Some("ping")).unwrap().name.as_deref(),
        Some("message_start")
    );
}

#[tokio::test]
async fn keep_alives_with_progress_give_the_reason_for_a_wait_before_and_during_a_reply() {
    let readiness = Readiness { ready: false, waiting_for: Some("lap is down".into()), ..Script::default().readiness };
    let loading = unloaded(Script::default());
    let paused = Script { holds: true, ..Script::saying(paris(None)[..1].to_vec()) };
    for script in [loading, paused] {
        let server = Server::start(Script { readiness: readiness.clone(), ..script }).await;
        let body = text_body(json!({"stream": true, "stream_options": {"include_progress": true}}));
        read_repeated(&mut server.post(TEXT, &body).await, r#""coel":{"waiting_for":"lap is down"}"#).await;
        let plain = read_repeated(&mut server.post(TEXT, &streaming(text_body(json!({})))).await, r#""text":"""#).await;
        assert!(!plain.contains("waiting_for"), "{plain}");
    }
}

#[tokio::test]
async fn an_echoed_prompt_comes_once_after_a_load() {
    let server = Server::start(unloaded(Script::default())).await;
    let response = server.post(TEXT, &text_body(json!({"stream": true, "echo": true, "prompt": "In: "}))).await;
    server.script.load("5eed").await.unwrap();
    let chunks = chunks(&response.text().await.unwrap());
    assert_eq!(
        chunks.iter().filter_map(|chunk| chunk["choices"][0]["text"].as_str()).collect::<String>(),
        "In: Parisé!"
    );
}

#[tokio::test]
async fn a_failed_load_ends_a_stream_with_its_cause() {
    let check = async |(path, body, _, end)| {
        let server = Server::start(unloaded(Script::refusing(ServiceError::NotReady("it needs 9 GiB".into())))).await;
        let response = server.post(path, &streaming(body)).await;
        assert_eq!(response.status(), 200);
        server.script.unloaded.send_replace(Vec::new());
        let stream = response.text().await.unwrap();
        let last = stream.lines().rfind(|line| line.contains('{')).unwrap();
        assert!(last.contains("it needs 9 GiB") && !stream.contains(end), "{stream}");
    };
    futures::future::join_all(dialects().map(check)).await;
}

#[tokio::test]
async fn a_disconnect_cancels_a_request_that_waits_for_its_model() {
    let server = Server::start(unloaded(Script::default())).await;
    let stream = server.post(CHAT, &chat_body(json!({"stream": true}))).await;
    let whole = tokio::spawn(server.request(Method::POST, CHAT).json(&chat_body(json!({}))).send());
    until_waiting(&server, 2).await;
    drop(stream);
    until_waiting(&server, 1).await;
    whole.abort();
    until_waiting(&server, 0).await;
}

#[tokio::test]
async fn waiting_for_a_model_does_not_trigger_the_idle_timeout() {
    let limits = Limits { headers: Duration::from_millis(30), ..timeouts().limits };
    let server = Server::with(unloaded(Script::default()), Options::default(), Timeouts { limits, ..timeouts() }).await;
    // Sent without yielding to the server, so that the headers cannot be late.
    let [mut whole, mut stream] = [false, true].map(|is_streamed| {
        let body = text_body(json!({"stream": is_streamed})).to_string();
        let head = format!("POST {TEXT} HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        let mut connection = std::net::TcpStream::connect(server.base.strip_prefix("http://").unwrap()).unwrap();
        connection.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        connection.set_nonblocking(true).unwrap();
        TcpStream::from_std(connection).unwrap()
    });
    read_until(&mut stream, r#""text":"""#).await;
    server.script.load("5eed").await.unwrap();
    read_until(&mut whole, "Parisé!").await;
    read_until(&mut stream, "[DONE]").await;
}

#[tokio::test]
async fn a_large_body_waiting_for_its_model_does_not_block_other_requests() {
    let server = Server::start(unloaded(Script::default())).await;
    let large = |more| merge(text_body(json!({"prompt": "a".repeat(100 << 10)})), more);
    let whole = tokio::spawn(server.request(Method::POST, TEXT).json(&large(json!({}))).send());
    until_waiting(&server, 1).await;
    assert_eq!(server.post(TEXT, &large(json!({"model": "owner/large"}))).await.status(), 200);
    server.script.load("5eed").await.unwrap();
    assert_eq!(json_of(whole.await.unwrap().unwrap()).await["choices"][0]["text"], "Parisé!");
}

#[tokio::test]
async fn shutdown_fails_a_request_that_waits_for_its_model() {
    let server = Server::start(unloaded(Script::default())).await;
    let whole = tokio::spawn(server.request(Method::POST, CHAT).json(&chat_body(json!({}))).send());
    until_waiting(&server, 1).await;
    server.stop.send(()).unwrap();
    let response = whole.await.unwrap().unwrap();
    assert_eq!(response.status(), 503);
    assert!(response.text().await.unwrap().contains("shutting down"));
}

#[tokio::test]
async fn earlier_prompts_are_read_while_a_later_one_waits() {
    let (sender, receiver) = mpsc::channel(1);
    let recording = Journal::default().begin(Default::default(), None, "tiny".into());
    let mut events = crate::http::stream::Events::new(Default::default(), None, recording);
    events.add(vec![AnswerStream { events: receiver, prompt: Arc::default() }]);
    let drained = async {
        for event in paris(None) {
            sender.send(event).await.unwrap();
        }
    };
    timeout(HANG, events.read_during(drained)).await.expect("the answer does not wait for its reader");
}
