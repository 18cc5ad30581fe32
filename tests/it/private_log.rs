//! A data folder is private, and a copy of its log admits nobody.

use std::path::Path;
use std::sync::Arc;

use coel_node::mesh::admission::invite::Invite;
use coel_node::mesh::admission::verifier::invite_verifier;
use coel_os::access::is_private;
use coel_store::{Command, Log, NodeId, Outcome, Peer, Timing, TokenHash, Transport, Unreachable};
use coel_testnet::cluster::node::Start;
use futures::future::BoxFuture;

use crate::membership::join;
use crate::support::{STATE_LIMIT, coel_at, is_down, lone_node, spec, turn, until};

/// Whether a file directly in `folder` contains `bytes`.
pub fn holds(folder: &Path, bytes: &[u8]) -> bool {
    let mut files = std::fs::read_dir(folder).unwrap().filter_map(|entry| std::fs::read(entry.unwrap().path()).ok());
    files.any(|file| file.windows(bytes.len()).any(|window| window == bytes))
}

/// The transport of a log without other members.
struct Alone;

impl Transport for Alone {
    fn call(&self, _: Peer, _: NodeId, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        Box::pin(async { Err(Unreachable("nobody is there".into())) })
    }
}

/// Opens an invite in a stopped node's log, as earlier releases did.
async fn open_earlier_invite(data: &Path, invite: &Invite) {
    let log = Log::open(data, Arc::new(Alone), Timing::default()).await.unwrap();
    let command = Command::Invite { token: TokenHash::of(&invite.token), uses: 8, expires_at_ms: u64::MAX };
    assert_eq!(log.propose(command, STATE_LIMIT).await.unwrap(), Outcome::Done);
    log.shutdown().await;
}

#[tokio::test]
async fn the_log_has_only_verifiers_and_forget_revokes_a_members_invites_and_keys() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    let log = data.join("log");
    let line = mesh.invite(1).await.unwrap();
    let for_b = mesh.invite(2).await.unwrap();
    let invite: Invite = line.parse().unwrap();
    assert!(mesh.node(0).stop().await);
    // The folder itself stays open if it has other uses.
    for entry in std::fs::read_dir(&data).unwrap() {
        let path = entry.unwrap().path();
        assert!(is_private(&path).unwrap(), "{}", path.display());
    }
    assert!(holds(&log, &invite_verifier(&invite.token).0));
    assert!(!holds(&log, &TokenHash::of(&invite.token).0) && !holds(&log, &invite.token));

    // What an earlier release has left: an invite by its hash, and logs that everyone can read.
    let earlier = Invite { token: [7; 16], ..invite };
    open_earlier_invite(&data, &earlier).await;
    let archived = data.join("log-of-0123");
    coel_testnet::faults::disk::copy_folder(&log, &archived).unwrap();
    #[cfg(unix)]
    for folder in [&data, &log, &archived] {
        std::fs::set_permissions(folder, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }
    mesh.node(0).start(&Start::Again).await.unwrap();
    assert!([&data, &log, &archived].iter().all(|folder| is_private(folder).unwrap()));
    join(&earlier.to_string()).await.refused(1, &["no such invite"]);
    mesh.join(vec![spec("b")], &for_b).await.unwrap();

    until(&mut mesh, 1, "the new member has the log", |status| status.nodes.len() == 2 && status.leader.is_some())
        .await;
    let of_b = coel_at(&mesh.nodes()[1].data(), ["invite"]).await.printed().to_owned();
    for (index, name) in [(0, "of-a"), (1, "of-b")] {
        coel_at(&mesh.nodes()[index].data(), ["key", "add", name]).await.printed();
    }
    mesh.node(1).kill();
    until(&mut mesh, 0, "its death is noticed", |status| is_down(status, "b")).await;
    let forgotten = coel_at(&data, ["forget", "b"]).await;
    let notes = ["revoked the invites that it issued", "that it joined with", "keys that it added: of-b."];
    assert!(notes.iter().all(|note| forgotten.stderr.contains(note)), "{forgotten:?}");
    let history = coel_at(&data, ["history"]).await;
    let position = |effect: &str| history.printed().find(effect).unwrap_or_else(|| panic!("{effect}: {history:?}"));
    for revocation in ["removes the API key of-b", "revokes an invite"] {
        assert!(position(revocation) < position("forgets b"), "an interrupted removal can be repeated: {history:?}");
    }
    for revoked in [&of_b, &for_b] {
        join(revoked).await.refused(1, &["revoked"]);
    }
    let keys = coel_at(&data, ["key", "ls"]).await;
    assert!(keys.printed().contains("of-a") && !keys.printed().contains("of-b"), "{keys:?}");
    mesh.join(vec![spec("c")], &line).await.unwrap();
}

#[tokio::test]
async fn a_new_data_folder_is_private_however_the_node_is_started() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    for command in ["up", "up --detach"] {
        let data = folder.path().join(command);
        coel_at(&data, command.split(' ')).await.refused(1, &["belongs to no mesh"]);
        assert!(is_private(&data).unwrap(), "{command}");
    }
}
