//! Backpressure: a client that stops reading uses no compute or KV pages, and gets the full reply when it resumes.

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::{MODEL, eventually, guarded, mesh, metric_at, post, sse, turn};

/// More tokens than a connection's buffers hold.
const TOKENS: u64 = 1900;
/// Length of the concurrent requests, in tokens.
const FEW: u64 = 100;

fn story(tokens: u64, stream: bool) -> String {
    let prompt = "The story of the";
    let body = json!({"model": MODEL, "prompt": prompt, "ignore_eos": true, "temperature": 0, "max_tokens": tokens, "stream": stream});
    body.to_string()
}

/// Starts a streaming request without reading the reply.
async fn ask(api: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(8 << 10).unwrap();
    let mut connection = socket.connect(api.strip_prefix("http://").unwrap().parse().unwrap()).await.unwrap();
    let body = story(TOKENS, true);
    let head =
        "POST /v1/completions HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json";
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    connection.write_all(request.as_bytes()).await.unwrap();
    connection
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn unread_stream_pauses_decoding() {
    let _turn = turn().await;
    #[cfg_attr(not(unix), expect(unused_mut))]
    let (mut mesh, _, _) = mesh(1, 100).await;
    let api = mesh.nodes()[0].api().unwrap();
    let (_, whole) = post(&format!("{api}/v1/completions"), story(TOKENS, false)).await;
    let before = metric_at(&api, "coel_tokens_total").await;

    let mut unread = ask(&api).await;
    // Decoding has paused once only the other request's tokens are computed.
    let others = async {
        let mut others = 0;
        loop {
            others += 1;
            let since = metric_at(&api, "coel_tokens_total").await;
            assert_eq!(post(&format!("{api}/v1/completions"), story(FEW, false)).await.0, 200);
            let computed = metric_at(&api, "coel_tokens_total").await - since;
            if computed == FEW && metric_at(&api, "coel_answers_unread").await == 1 {
                return others;
            }
        }
    };
    let others = guarded(others).await;
    let computed = metric_at(&api, "coel_tokens_total").await - before - others * FEW;
    assert!(computed < TOKENS / 2, "{computed} tokens were computed for an unread stream");
    // Its KV pages are freed.
    eventually(async || metric_at(&api, "coel_kv_pages_used").await == 0).await;

    let mut read = String::new();
    guarded(unread.read_to_string(&mut read)).await.unwrap();
    assert_eq!(whole["choices"][0]["text"], sse::completion_text(&read));
    #[cfg(unix)]
    crate::hostile::idle_clients_cannot_exhaust_descriptors(&mut mesh).await;
}
