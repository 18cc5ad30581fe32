//! Membership: joining, leaving, and the ownership of folders and ports.

use std::net::TcpListener;

use coel_node::control::{ControlRequest, InviteInfo};
use coel_node::mesh::admission::invite::Invite;
use coel_node::monitor::status::StatusDocument;
use coel_testnet::ask;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};

use crate::hostile::Crowd;
use crate::support::{
    MODEL, QUESTION, add_members, coel, coel_at, expert_mesh, fixture, has_ipv6, last_words, lone_node, mesh, spec,
    turn, until,
};

/// `coel join LINE` on a fresh folder, as a newcomer would.
pub async fn join(line: &str) -> crate::support::Ended {
    let folder = tempfile::Builder::new().prefix("coel-").tempdir_in("/tmp").unwrap();
    let data = folder.path().join("d");
    let flags = ["--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false", "--device", "cpu"];
    coel_at(&data, ["join", line].into_iter().chain(flags)).await
}

#[tokio::test]
async fn invalid_invites_are_refused() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();

    join("hello").await.refused(2, &["coel1", "coel invite"]);
    let line = coel_at(&data, ["invite", "--uses", "1"]).await.printed().to_owned();
    assert!(line.starts_with("coel1") && line.lines().count() == 1, "{line}");
    join(&line[..line.len() - 4]).await.refused(2, &["damaged", "copy the whole line"]);

    // A well-formed invite that no member issued.
    let mut forged: Invite = line.parse().unwrap();
    forged.token[0] ^= 1;
    join(&forged.to_string()).await.refused(1, &["knows no such invite", "coel invite"]);
    let mut elsewhere: Invite = line.parse().unwrap();
    elsewhere.mesh.0[0] ^= 1;
    join(&elsewhere.to_string()).await.refused(1, &["mesh"]);

    // The invite may be in the configuration.
    let configured = mesh.folder().join("configured");
    coel_at(&configured, ["join"]).await.refused(2, &["which mesh", "COEL_INVITE", "coel.toml"]);
    std::fs::create_dir(&configured).unwrap();
    std::fs::write(configured.join("coel.toml"), format!("invite = \"{forged}\"\nmdns = false\ndevice = \"cpu\""))
        .unwrap();
    let flags = ["join", "--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0"];
    coel_at(&configured, flags).await.refused(1, &["knows no such invite"]);

    // With `--uses 1`, the invite works exactly once, even while idle connections crowd the port.
    let crowd = Crowd::at(mesh.nodes()[0].port());
    mesh.join(vec![spec("b")], &line).await.unwrap();
    drop(crowd);
    join(&line).await.refused(1, &["invite", "coel invite"]);
    let nodes = until(&mut mesh, 1, "two members", |status| status.nodes.len() == 2).await;
    let names: Vec<_> = nodes.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["a", "b"]);

    // Any member may invite. A member that has joined starts again without the invite line.
    coel_at(&data, ["invite", "--expires", "0s"]).await.refused(2, &["must be greater than zero"]);
    let line: String = mesh.nodes()[1].ask(ControlRequest::Invite { uses: 1, ttl_s: 0 }).await.unwrap();
    join(&line).await.refused(1, &["expired at 20", "it is 20", "coel invite"]);
    assert!(mesh.node(1).stop().await);
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "the node is back in its mesh", |status| status.nodes.len() == 2 && status.leader.is_some())
        .await;

    // No member is running.
    let line = coel_at(&data, ["invite"]).await.printed().to_owned();
    mesh.node(1).kill();
    mesh.node(0).kill();
    join(&line).await.refused(1, &["no member responds"]);
}

#[tokio::test]
async fn invites_outlive_their_issuer_and_a_kicked_node_needs_a_new_one() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let line = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("b"), spec("c")], &line).await.unwrap();
    let three_vote = |status: &StatusDocument| status.nodes.iter().filter(|node| node.voter).count() == 3;
    until(&mut mesh, 0, "three voters", three_vote).await;
    let qr = coel_at(&mesh.nodes()[0].data(), ["invite", "--qr"]).await;
    let line = qr.printed().lines().last().unwrap().to_owned();
    assert!(qr.printed().lines().count() > 20, "{}", qr.printed());
    mesh.node(0).kill();
    mesh.join(vec![spec("d")], &line).await.unwrap();

    let data = mesh.nodes()[1].data();
    let listed: Vec<InviteInfo> = coel_at(&data, ["invite", "ls", "--json"]).await.json();
    assert_eq!((listed.len(), listed[0].uses_left, listed[0].revoked), (1, 7, false));
    let other = coel_at(&data, ["invite", "--expires", "2h"]).await.printed().to_owned();
    let both: Vec<InviteInfo> = coel_at(&data, ["invite", "ls", "--json"]).await.json();
    assert!(both.iter().any(|invite| (6600..=7200).contains(&invite.valid_s)), "{both:?}");
    coel_at(&data, ["invite", "revoke", &listed[0].id]).await.printed();
    join(&line).await.refused(1, &["revoked", "coel invite"]);

    coel_at(&data, ["kick", "b"]).await.refused(1, &["coel leave"]);
    coel_at(&data, ["kick", "d"]).await.printed();
    until(&mut mesh, 1, "three members", |status| status.nodes.len() == 3).await;
    mesh.node(3).stop().await;
    join(&other).await.refused(1, &["revoked", "coel invite"]);
    let line = coel_at(&data, ["invite"]).await.printed().to_owned();
    mesh.node(3).start(&Start::Join(line)).await.unwrap();
    until(&mut mesh, 3, "four members", |status| status.nodes.len() == 4).await;
}

#[tokio::test]
async fn kicked_node_exits_with_the_reason_even_if_suspended_or_offline() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    let line = mesh.invite(3).await.unwrap();
    mesh.join(vec![spec("b"), spec("c"), spec("d")], &line).await.unwrap();
    for state in ["awake", "asleep", "off"] {
        until(&mut mesh, 3, "four members", |status| status.nodes.len() == 4 && status.leader.is_some()).await;
        match state {
            "asleep" => mesh.node(3).suspend(),
            "off" => assert!(mesh.node(3).stop().await),
            _ => {}
        }
        coel_at(&data, ["kick", "d"]).await.printed();
        match state {
            "asleep" => mesh.node(3).resume(),
            // The start may fail, because the node can exit before it answers a status request.
            "off" => drop(mesh.node(3).start(&Start::Again).await),
            _ => {}
        }
        let said = last_words(&mut mesh, 3).await;
        let is_explained = said.contains("a removed it with `coel kick`") && said.contains("coel join INVITE");
        assert!(is_explained, "{state}: {said}");
        // The error blames the old invite, whether or not the node's log has received the removal.
        drop(mesh.node(3).start(&Start::Join(line.clone())).await);
        let said = last_words(&mut mesh, 3).await;
        let error = said.lines().rfind(|line| line.contains("coel: ")).unwrap_or_default();
        assert!(error.contains("the mesh refused"), "{state}: {said}");
        let line = coel_at(&data, ["invite"]).await.printed().to_owned();
        mesh.node(3).start(&Start::Join(line)).await.unwrap();
    }
}

#[tokio::test]
async fn folders_and_ports_in_use_are_refused() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let node = &mesh.nodes()[0];
    let flags = ["--api", "127.0.0.1:0", "--mdns", "false", "--device", "cpu"];
    let free = ["--listen", "/ip4/127.0.0.1/tcp/0"];
    let again = coel_at(&node.data(), ["up"].into_iter().chain(flags).chain(free)).await;
    again.refused(1, &["in use", "`coel stop`", &node.data().display().to_string()]);
    let anew = coel_at(&node.data(), ["up", "--new"].into_iter().chain(flags).chain(free)).await;
    assert_eq!(anew.code, Some(1), "{anew:#?}");

    let other = mesh.folder().join("x");
    for taken in [format!("/ip4/127.0.0.1/tcp/{}", node.port()), format!("/ip4/127.0.0.1/udp/{}/quic-v1", node.port())]
    {
        let up = coel_at(&other, ["up", "--new", "--listen", &taken].into_iter().chain(flags)).await;
        up.refused(1, &["in use", &node.port().to_string()]);
    }
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let up = coel_at(&other, ["up", "--new", "--api", &address, "--mdns", "false"].into_iter().chain(free)).await;
    up.refused(1, &[&address]);

    // Without a running node, the error says how to start one.
    coel_at(&other, ["status"]).await.refused(1, &["no node runs", "coel up"]);
    // For a folder that belongs to no mesh yet, the error says what to do.
    let fresh = mesh.folder().join("y");
    coel_at(&fresh, ["up"].into_iter().chain(flags).chain(free)).await.refused(1, &["--new", "join"]);
    coel(["up", "--wings", "2"]).await.refused(2, &["--wings"]);
}

#[tokio::test]
async fn leave_hands_over_weights_before_exiting() {
    let _turn = turn().await;
    let (mut mesh, _, _) = mesh(3, 70).await;
    let api = mesh.nodes()[0].api().unwrap();
    let before = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    let leaver = mesh.nodes()[2].status().await.unwrap().node_id;
    let left = coel_at(&mesh.nodes()[2].data(), ["leave"]).await;
    left.printed();
    assert!(mesh.node(2).wait_end().await.is_some_and(|ended| ended.success()), "{}", mesh.nodes()[2].tail());
    for index in [0, 1] {
        let status = until(&mut mesh, index, "two members that hold everything", |status| {
            status.nodes.len() == 2 && status.coverage == 1.0 && status.readiness.ready
        });
        let status = status.await;
        assert!(
            status.placement.values().flatten().all(|replica| replica.node != leaver),
            "experts are still placed on node {leaver}"
        );
        assert!(status.nodes.iter().all(|node| node.name != "node-3"));
    }
    let after = ask::chat(&api, MODEL, QUESTION, |_| ()).await.unwrap();
    assert_eq!(after.text, before.text);
    // A node that has left belongs to no mesh any more, and the error says so.
    let flags = ["up", "--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false"];
    coel_at(&mesh.nodes()[2].data(), flags).await.refused(1, &["belongs to no mesh", "has left its mesh", "join"]);
    coel_at(&mesh.nodes()[2].data(), ["status"]).await.refused(1, &["has left its mesh", "coel join INVITE"]);
    let doctor = coel_at(&mesh.nodes()[2].data(), ["doctor"]).await;
    assert!(doctor.stdout.contains("! warning: this node has left its mesh"), "{doctor:#?}");
}

#[tokio::test]
async fn a_budget_below_the_trunk_is_refused_with_both_numbers() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(crate::support::launcher()).unwrap();
    let small = NodeSpec { memory_bytes: 1 << 20, ..spec("small") };
    mesh.create(small).await.unwrap();
    let model = fixture();
    let data = mesh.nodes()[0].data();
    let import = coel_at(&data, ["model", "import", model.to_str().unwrap(), "--name", MODEL]).await;
    import.refused(1, &["1.0 MiB", "trunk", "--memory"]);
    assert!(coel_at(&data, ["model", "ls"]).await.code == Some(0), "the node must keep running");
    mesh.node(0).stop().await;

    // With `--split experts`, a joining node that cannot hold the trunk leaves the mesh again.
    let (mut mesh, _, _) = expert_mesh(1, 100).await;
    let invite = mesh.invite(1).await.unwrap();
    let tiny = NodeSpec { memory_bytes: 1 << 20, ..spec("tiny") };
    // Depending on timing, the node may answer the join before it finds that the trunk does not fit. Either way it
    // exits with the same error.
    let joined = mesh.join(vec![tiny], &invite).await;
    let ended = mesh.node(1).wait_end().await;
    let tail = mesh.nodes()[1].tail();
    assert!(ended.is_some_and(|ended| ended.code() == Some(1)), "{ended:?} after {joined:?}\n{tail}");
    assert!(tail.contains("1.0 MiB") && tail.contains("trunk") && tail.contains("--memory"), "{tail}");
    until(&mut mesh, 0, "one member again", |status| status.nodes.len() == 1).await;
}

#[tokio::test]
async fn sole_member_can_join_another_mesh() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    mesh.add(spec("b")).unwrap().start(&Start::New).await.unwrap();
    let own = until(&mut mesh, 1, "a mesh of its own", |status| status.leader == Some(status.node_id)).await;
    let data = mesh.nodes()[1].data();
    coel_at(&data, ["leave"]).await.refused(1, &["coel join INVITE", "log"]);
    mesh.node(1).stop().await;

    let invite = mesh.invite(1).await.unwrap();
    mesh.node(1).start(&Start::Join(invite)).await.unwrap();
    let joined = until(&mut mesh, 1, "two members", |status| status.nodes.len() == 2).await;
    assert_ne!(joined.mesh, own.mesh);
    assert!(data.join(format!("log-of-{}", own.mesh)).is_dir(), "its former log is kept");
}

#[tokio::test]
async fn ipv6_alone_is_enough() {
    if !has_ipv6() {
        return;
    }
    let _turn = turn().await;
    let flags = ["--listen", "/ip6/::1/tcp/0", "--listen", "/ip6/::1/udp/0/quic-v1"];
    let node = |name| NodeSpec { flags: flags.map(Into::into).into(), ..spec(name) };
    let mut mesh = Mesh::new(crate::support::launcher()).unwrap();
    mesh.create(node("a")).await.unwrap();
    add_members(&mut mesh, [node("b")]).await;
    until(&mut mesh, 0, "a peer over IPv6", |status| {
        let other = status.nodes.iter().find(|node| node.liveness == "up");
        other.is_some_and(|node| node.addresses.iter().all(|address| address.starts_with("/ip6/::1/")))
    })
    .await;
}
