//! `coel chat` fails over to other nodes when its local node is killed, even in the middle of a reply.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{QUESTION, eventually_every, get, guarded, mesh, post, turn, unloaded};

const ANSWER: &str = "The capital of France is Paris.";
/// Events that are forwarded before the connection is cut: the role, and three tokens.
const EVENTS_BEFORE_CUT: usize = 4;

/// Forwards one request to `api`, and closes the connection in the middle of the reply, as a dying node would.
async fn cut_one_reply(listener: TcpListener, api: &str) {
    let (mut client, _) = listener.accept().await.unwrap();
    let mut node = TcpStream::connect(api.trim_start_matches("http://")).await.unwrap();
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
    let beginning = async {
        let mut reply = Vec::new();
        loop {
            assert!(from_node.read_buf(&mut reply).await.unwrap() > 0, "{}", String::from_utf8_lossy(&reply));
            let mut events = reply.windows(6).enumerate().filter(|(_, bytes)| *bytes == b"data: ");
            if let Some((cut, _)) = events.nth(EVENTS_BEFORE_CUT) {
                return reply[..cut].to_vec();
            }
        }
    };
    tokio::select! {
        beginning = beginning => to_client.write_all(&beginning).await.unwrap(),
        _ = tokio::io::copy(&mut from_client, &mut to_node) => panic!("the client hung up"),
    }
}

#[tokio::test]
async fn chat_fails_over_from_a_killed_node_and_mid_reply() {
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(2, 100).await;
    let [entry, other] = [1, 0].map(|index| mesh.nodes()[index].api().unwrap());
    let names = [1, 0].map(|index| mesh.nodes()[index].name().to_owned());
    let listing = json!({ "nodes": [{ "name": names[1], "api": other }] });
    let listed = async || serde_json::from_str::<Value>(&get(&format!("{entry}/v1/coel/nodes")).await.1).unwrap();
    eventually_every(Duration::from_millis(20), async || listed().await == listing).await;

    let (user, assistant) =
        (json!({ "role": "user", "content": QUESTION }), |text: &str| json!({ "role": "assistant", "content": text }));
    let begun = json!({ "messages": [user, assistant("The capital of France is")], "temperature": 0 });
    let (_, rest) = post(&format!("{other}/v1/messages"), begun.to_string()).await;
    assert_eq!(rest["content"][0]["text"], " Paris.", "{rest}");
    let again = json!({ "messages": [user, assistant(ANSWER), user], "temperature": 0, "max_tokens": 16 });
    let (_, uncut) = post(&format!("{other}/v1/chat/completions"), again.to_string()).await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let fallback = format!("http://{}", listener.local_addr().unwrap());
    let mut chat = tokio::process::Command::from(unloaded(["chat", "--max-tokens", "16", "--fallback", &fallback]));
    chat.arg("--data").arg(mesh.nodes()[1].data());
    chat.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut chat = chat.spawn().unwrap();
    let (mut keyboard, mut replies) = (chat.stdin.take().unwrap(), BufReader::new(chat.stdout.take().unwrap()));
    let (question, mut reply) = (format!("{QUESTION}\n"), String::new());
    keyboard.write_all(question.as_bytes()).await.unwrap();
    guarded(replies.read_line(&mut reply)).await.unwrap();
    assert_eq!(reply.trim(), ANSWER);

    // The chat first fails over to the `--fallback` address, which cuts the reply off. It then finishes the reply on
    // the peer that the entry node had listed.
    mesh.node(1).kill();
    keyboard.write_all(question.as_bytes()).await.unwrap();
    drop(keyboard);
    guarded(cut_one_reply(listener, &other)).await;
    reply.clear();
    guarded(replies.read_to_string(&mut reply)).await.unwrap();
    let ended = guarded(chat.wait_with_output()).await.unwrap();
    let notes = String::from_utf8(ended.stderr).unwrap();
    assert!(ended.status.success(), "{notes}");
    assert_eq!(reply.strip_suffix('\n'), uncut["choices"][0]["message"]["content"].as_str());
    let first = format!("node {} is unavailable; continuing on {fallback}", names[0]);
    assert!(notes.contains(&first) && notes.contains(&format!("continuing on node {}", names[1])), "{notes}");
}
