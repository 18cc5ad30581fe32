//! Step 4: the hosts compute the entry node's experts, and one of them is killed in the middle of a reply.

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::cloud::{LOW, LocalCloud};
use super::nodes::{counter, status_line, until_served};
use super::{ENTRY, HOSTS, MODEL, output};
use crate::ask::Transcript;
use crate::cluster::client::Client;
use crate::cluster::mesh::Mesh;
use crate::cluster::node::{Node, Start};

const QUESTION: &str = "What is the capital of France?";
const ROWS_SERVED: &str = "coel_rows_served_total";
const REPLY_TOKENS: usize = 128;
const TOKENS_BEFORE_KILL: usize = 4;
/// A reply cannot be paused from outside, so it may end before the kill. It is then requested again.
const ATTEMPTS_MAX: usize = 3;

pub(super) async fn show(mesh: &mut Mesh, cloud: &LocalCloud) -> Result<()> {
    output::action("laptop has no memory for experts, so it calls desk and attic in every layer.")?;
    output::command(&format!("chat \"{QUESTION}\""))?;
    output::observed(&format!("laptop answers \"{}\"", answer(&mesh.nodes()[ENTRY]).await?))?;
    let expected = Client::of(&mesh.nodes()[ENTRY])?.complete(long_request()).await?;
    ensure!(expected.tokens.len() == REPLY_TOKENS, "a reply has {} of {REPLY_TOKENS} tokens", expected.tokens.len());

    output::command("status --verbose")?;
    let rows = rows_served(mesh).await?;
    ensure!(rows.iter().any(|rows| *rows > 0), "no host computed an expert for laptop");
    for (host, rows) in HOSTS.map(|index| &mesh.nodes()[index]).into_iter().zip(rows) {
        let device = status_line(host, "device").await?;
        output::observed(&format!("{} computed {rows} expert rows for it (device {device}).", host.name()))?;
    }

    for _ in 0..ATTEMPTS_MAX {
        let was_in_time = kill_during_reply(mesh, &expected).await?;
        until_served(mesh.nodes(), cloud, 2, LOW).await?;
        if was_in_time {
            return output::observed("Restarted, the killed host serves its experts again.");
        }
    }
    bail!("{ATTEMPTS_MAX} replies ended before a host was killed")
}

/// A node's reply to [`QUESTION`], if it is right.
pub(super) async fn answer(node: &Node) -> Result<String> {
    let messages = json!([{"role": "user", "content": QUESTION}]);
    let body = json!({"model": MODEL, "messages": messages, "max_tokens": 16, "temperature": 0});
    let text = Client::of(node)?.complete(body).await?.text;
    ensure!(text.contains("Paris"), "{} answers {text:?} to {QUESTION:?}", node.name());
    Ok(text)
}

fn long_request() -> Value {
    json!({
        "model": MODEL, "prompt": "Once upon a time", "max_tokens": REPLY_TOKENS, "ignore_eos": true,
        "temperature": 0, "logprobs": 0,
    })
}

/// The rows that each host has computed for other nodes.
async fn rows_served(mesh: &Mesh) -> Result<[u64; 2]> {
    let [first, second] = HOSTS.map(|index| counter(&mesh.nodes()[index], ROWS_SERVED));
    Ok(tokio::try_join!(first, second)?.into())
}

/// Kills the host that works most for a running reply, and restarts it afterwards. Returns whether the reply still
/// needed experts after the kill.
async fn kill_during_reply(mesh: &mut Mesh, expected: &Transcript) -> Result<bool> {
    let before = rows_served(mesh).await?;
    let mut reply = Client::of(&mesh.nodes()[ENTRY])?.start(long_request());
    if !reply.receives(TOKENS_BEFORE_KILL).await {
        reply.finish().await?.complete()?;
        bail!("a reply ended before its first {TOKENS_BEFORE_KILL} tokens");
    }
    let during = rows_served(mesh).await?;
    let mut hosts = HOSTS;
    hosts.sort_by_key(|&host| during[host] - before[host]);
    let [survivor, victim] = hosts;
    ensure!(during[victim] > before[victim], "no host computes experts for the reply");
    mesh.node(victim).kill();
    let received = reply.received();

    let survivor = &mesh.nodes()[survivor];
    let at_kill = counter(survivor, ROWS_SERVED).await?;
    let name = mesh.nodes()[victim].name();
    output::action(&format!("During a longer reply, {name} is killed after {received} of {REPLY_TOKENS} tokens."))?;
    let reply = reply.finish().await?.complete().context("the reply did not survive the kill")?;
    if let Some(index) = reply.first_difference(expected) {
        bail!("after the kill, token {index} differs from that of an undisturbed reply");
    }
    let taken_over = counter(survivor, ROWS_SERVED).await? - at_kill;
    if taken_over > 0 {
        output::observed(&format!("{} took over and computed {taken_over} more rows.", survivor.name()))?;
        output::observed("Every token and log-probability equals that of an undisturbed reply.")?;
    }
    mesh.node(victim).start(&Start::Again).await?;
    Ok(taken_over > 0)
}
