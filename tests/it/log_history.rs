//! `coel history` on real nodes: what it lists, what it leaves out, and how it follows the log.

use std::process::Stdio;

use coel_node::mesh::admission::invite::Invite;
use coel_node::mesh::admission::verifier::invite_verifier;
use coel_testnet::cluster::node::Start;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::support::{coel_at, eventually_some, guarded, lone_node, spec, turn, unloaded};

#[tokio::test]
async fn history_follows_the_log_without_secrets_or_escapes_and_survives_a_restart() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    let mut follow = tokio::process::Command::from(unloaded(["history", "--follow", "--json", "--data"]));
    follow.arg(&data).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let mut follow = follow.spawn().unwrap();
    let mut lines = BufReader::new(follow.stdout.take().unwrap()).lines();
    let mut followed = Vec::<Value>::new();
    let mut read_until = async |kind: &str| loop {
        let line = guarded(lines.next_line()).await.unwrap().expect("it stopped following");
        assert!(!line.contains('\u{202e}'), "{line}");
        let entry: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(entry["index"], followed.len());
        followed.push(entry.clone());
        if entry["kind"] == kind {
            return entry;
        }
    };
    assert_eq!(read_until("create-mesh").await["author"], "a");

    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("b\u{202e}")], &invite).await.unwrap();
    coel_at(&mesh.nodes()[1].data(), ["model", "replicas", "3"]).await.printed();
    let entry = read_until("replicas").await;
    assert_eq!(entry["author"], "b\u{202e}");
    assert_eq!(entry["effect"], "sets the number of replicas to 3");
    assert!(entry["stored_ms"].is_u64(), "{entry}");
    assert!(entry["term"].as_u64() > Some(0) && entry["outcome"] == "applied", "{entry}");

    assert!(mesh.node(0).stop().await);
    assert_eq!(guarded(follow.wait()).await.unwrap().code(), Some(1));
    coel_at(&data, ["history"]).await.refused(1, &["coel up"]);
    mesh.node(0).start(&Start::Again).await.unwrap();
    let json = coel_at(&data, ["history", "--json"]).await;
    let listed: Vec<Value> = json.json();
    assert!(listed.starts_with(&followed), "{json:?}");
    let table = coel_at(&data, ["history"]).await;
    // A sole voter's restart lengthens the term.
    let author_column = table.stdout.find("author").unwrap();
    for line in table.stdout.lines() {
        let numbers = &line[..author_column];
        assert!(numbers.ends_with("  ") && numbers.split_whitespace().count() == 2, "{}", table.stdout);
    }
    let hash = invite_verifier(&invite.parse::<Invite>().unwrap().token).to_string();
    for text in [json.printed(), table.printed()] {
        assert!(text.contains("opens an invite for 2") && text.contains("admits b"), "{text}");
        assert!(![&invite, &hash[..12], "\u{202e}"].iter().any(|hidden| text.contains(hidden)), "{text}");
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn history_names_the_entries_that_were_compacted() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    for _ in 0..coel_store::Timing::default().snapshot_after + 10 {
        mesh.invite(1).await.unwrap();
    }
    let compacted = eventually_some(async || {
        let listed = coel_at(&mesh.nodes()[0].data(), ["history", "--json"]).await;
        listed.stderr.starts_with("Entries 0 to ").then_some(listed)
    })
    .await;
    let entries: Vec<Value> = compacted.json();
    let last_dropped = entries[0]["index"].as_u64().unwrap() - 1;
    assert!(compacted.stderr.contains(&format!(" to {last_dropped} were compacted")), "{}", compacted.stderr);
    assert_eq!([&entries[0]["outcome"], &entries[entries.len() - 1]["outcome"]], ["unknown", "applied"]);
}
