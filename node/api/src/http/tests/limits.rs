//! Idle, slow, endless and spoofed clients cannot lock others out.

use reqwest::header::HOST;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::*;

const SOON: Duration = Duration::from_millis(30);

fn limited(limits: Limits) -> Timeouts {
    Timeouts { limits, ..timeouts() }
}

async fn connect(server: &Server) -> TcpStream {
    TcpStream::connect(server.base.strip_prefix("http://").unwrap()).await.unwrap()
}

/// Reads until the server closes or resets the connection.
async fn rest(connection: &mut TcpStream) -> String {
    let mut seen = Vec::new();
    let _ = timeout(HANG, connection.read_to_end(&mut seen)).await.expect("the connection is closed");
    String::from_utf8_lossy(&seen).into_owned()
}

#[tokio::test]
async fn a_client_that_never_ends_its_headers_is_cut_off() {
    let timeouts = limited(Limits { headers: SOON, ..timeouts().limits });
    let server = Server::with(Script::default(), Options::default(), timeouts).await;
    let mut silent = connect(&server).await;
    let mut slow = connect(&server).await;
    slow.write_all(b"GET /healthz HTTP/1.1\r\nHost: local").await.unwrap();
    assert!(!rest(&mut silent).await.contains("200"));
    assert!(!rest(&mut slow).await.contains("200"));
}

#[tokio::test]
async fn idle_connections_are_evicted_for_new_requests() {
    let timeouts = limited(Limits { connections: 3, ..timeouts().limits });
    let stuck = Script { events: vec![step(0, "Par", None)], holds: true, ..Script::default() };
    let server = Server::with(stuck, Options::default(), timeouts).await;
    let mut silent = Vec::new();
    for _ in 0..3 {
        silent.push(connect(&server).await);
    }
    assert_eq!(server.get("/healthz").await.status(), 200);
    rest(&mut silent[0]).await;
    // Three active connections keep their slots, and the fourth is refused.
    let streams: Vec<_> = futures::future::join_all((0..3).map(async |_| {
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([]).build().unwrap();
        let request = client.post(format!("{}{CHAT}", server.base)).json(&chat_body(json!({"stream": true})));
        request.send().await.unwrap()
    }))
    .await;
    assert!(streams.iter().all(|stream| stream.status() == 200));
    let told = rest(&mut connect(&server).await).await;
    assert!(told.starts_with("HTTP/1.1 503") && told.contains("Retry-After: 1"), "{told}");
    let body: Value = serde_json::from_str(told.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(body["error"]["code"], "too_many_connections");
    drop(streams);
}

#[tokio::test]
async fn every_request_of_a_burst_beyond_the_limit_gets_a_whole_reply() {
    let timeouts = limited(Limits { connections: 16, ..timeouts().limits });
    let server = Server::with(Script::default(), Options::default(), timeouts).await;
    let body = chat_body(json!({})).to_string();
    let head = "POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let request = format!("{head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut connections = Vec::new();
    for _ in 0..20 {
        connections.push(connect(&server).await);
    }
    // The fourth is evicted for the last, before any has sent its request.
    timeout(HANG, connections[3].peek(&mut [0])).await.unwrap().unwrap();
    for (index, mut connection) in connections.into_iter().enumerate() {
        connection.write_all(request.as_bytes()).await.unwrap();
        let reply = rest(&mut connection).await;
        let (head, body) = reply.split_once("\r\n\r\n").expect("a reply");
        if index < 4 {
            assert!(head.starts_with("HTTP/1.1 503") && head.contains("Retry-After: 1"), "{head}");
            assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())), "{reply}");
        } else {
            assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        }
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_has_its_generation_cancelled() {
    // The reply is larger than the socket buffers of both sides together.
    let long = "long ".repeat(50_000);
    let events = (0..100).map(|_| step(0, &long, None)).collect();
    let script = Script { events, holds: true, ..Script::default() };
    let timeouts = limited(Limits { unread: SOON, ..timeouts().limits });
    let server = Server::with(script, Options::default(), timeouts).await;
    let mut connection = connect(&server).await;
    let body = chat_body(json!({"stream": true})).to_string();
    let head = "POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    connection.write_all(request.as_bytes()).await.unwrap();
    timeout(HANG, server.script.cancelled.notified()).await.expect("the receiver is dropped");
}

#[tokio::test]
async fn a_disconnect_after_a_pipelined_request_cancels_the_generation() {
    let script = Script { events: vec![step(0, "Par", None)], holds: true, ..Script::default() };
    let server = Server::start(script).await;
    let mut connection = connect(&server).await;
    let body = chat_body(json!({})).to_string();
    let head = "POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    connection.write_all(format!("{request}{request}").as_bytes()).await.unwrap();
    while server.script.asked.lock().unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    drop(connection);
    timeout(HANG, server.script.cancelled.notified()).await.expect("the receiver is dropped");
}

#[tokio::test]
async fn an_endless_body_is_refused_with_413() {
    let server = Server::start(Script::default()).await;
    let (mut reading, mut writing) = connect(&server).await.into_split();
    let head = "POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    writing.write_all(format!("{head}\r\nTransfer-Encoding: chunked\r\n\r\n").as_bytes()).await.unwrap();
    let sending = tokio::spawn(async move {
        let chunk = format!("10000\r\n{}\r\n", " ".repeat(0x10000));
        let mut sent = 0;
        while writing.write_all(chunk.as_bytes()).await.is_ok() {
            sent += 0x10000;
        }
        sent
    });
    let mut seen = vec![0; 12];
    timeout(HANG, reading.read_exact(&mut seen)).await.expect("an answer").unwrap();
    assert_eq!(String::from_utf8_lossy(&seen), "HTTP/1.1 413");
    drop(reading);
    // The client can send somewhat more than the limit, because the socket buffers absorb the excess.
    let sent = timeout(HANG, sending).await.expect("the connection is closed").unwrap();
    assert!(sent < 88 << 20, "{sent}");
}

#[tokio::test]
async fn a_foreign_host_is_refused_unless_a_key_is_required() {
    let own = ["coel.lan".to_owned()];
    let status = async |server: &Server, host: &str| {
        let request = server.request(Method::GET, "/v1/models").header(HOST, host).bearer_auth("key");
        request.send().await.unwrap().status().as_u16()
    };
    let with = async |key| {
        let options = Options { auth: Auth::new(key, &own), ..Options::default() };
        Server::with(Script::default(), options, timeouts()).await
    };
    let open = with(None).await;
    for host in [
        "localhost",
        "LOCALHOST:4680",
        "app.localhost:1",
        "127.0.0.1:4680",
        "[::1]:4680",
        "[::1]",
        "10.0.0.7",
        "Coel.lan.",
    ] {
        assert_eq!(status(&open, host).await, 200, "{host}");
    }
    for host in
        ["evil.example", "evil.example:4680", "localhost.evil.example", "127.0.0.1.evil.example:80", "coel.lan.evil"]
    {
        assert_eq!(status(&open, host).await, 403, "{host}");
    }
    assert_eq!(status(&with(Some("key")).await, "node.example").await, 200);
}
