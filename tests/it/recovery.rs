//! Loss of voters and logs: the warnings, the service that continues, and the operator's recovery steps.

use std::path::Path;

use coel_node::control::{ControlRequest, NodeFile};
use coel_node::monitor::status::StatusDocument;
use coel_testnet::ask;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::faults::disk::copy_folder;

use crate::support::{
    Copy, MODEL, QUESTION, coel_at, fixture, guarded, import_as, is_down, last_words, lone_node, mesh, spec, turn,
    until,
};

const ANSWER: &str = "The capital of France is Paris.";

async fn answer(mesh: &Mesh, index: usize) -> String {
    ask::chat(&mesh.nodes()[index].api().unwrap(), MODEL, QUESTION, |_| ()).await.unwrap().text
}

/// Whether the node has loaded the whole model. Being ready is not enough, because it may serve through its peers.
fn has_loaded(status: &StatusDocument) -> bool {
    status.readiness.ready && status.own.experts == status.placement.len()
}

fn warns(status: &StatusDocument, of: &str) -> bool {
    status.warnings.iter().any(|warning| warning.contains(of))
}

#[tokio::test]
async fn an_operator_recovers_a_mesh_that_lost_its_only_voter() {
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(2, 100).await;
    let is_healthy = |status: &StatusDocument| {
        status.warnings.is_empty() && status.nodes.iter().all(|node| node.voter == (node.name == "node-1"))
    };
    let before = until(&mut mesh, 1, "one voter and no warning", is_healthy).await;
    let data = mesh.nodes()[1].data();
    for (command, has_note) in
        [("status", false), ("status --verbose", true), ("status --json", true), ("doctor", true)]
    {
        let ended = coel_at(&data, command.split(' ')).await;
        assert_eq!(ended.stdout.contains("only node-1 votes"), has_note, "{ended:#?}");
    }
    mesh.node(0).kill();
    let is_lost = |status: &StatusDocument| warns(status, "the mesh cannot commit changes") && status.leader.is_none();
    until(&mut mesh, 1, "the loss is noticed", is_lost).await;
    for command in [["leave"].as_slice(), &["invite"], &["forget", "node-1"], &["model", "precision", "q8"]] {
        coel_at(&data, command).await.refused(1, &["node-1 cannot be reached", "coel recover"]);
    }

    // The survivor keeps serving, also after a restart and after the mesh is recovered from it.
    assert_eq!(answer(&mesh, 1).await, ANSWER);
    mesh.node(1).stop().await;
    mesh.node(1).start(&Start::Again).await.unwrap();
    until(&mut mesh, 1, "service without a leader", |status| status.readiness.ready).await;
    assert_eq!(answer(&mesh, 1).await, ANSWER);
    coel_at(&data, ["recover"]).await.refused(1, &["in use"]);
    mesh.node(1).stop().await;
    let said = coel_at(&data, ["recover"]).await;
    assert!(
        ["node-1 (node 1)", MODEL, "Nothing was changed"].iter().all(|part| said.printed().contains(part)),
        "{said:?}"
    );
    coel_at(&data, ["recover", "--yes"]).await.printed();
    mesh.node(1).start(&Start::Again).await.unwrap();
    let after = until(&mut mesh, 1, "service under a new id", |status| status.readiness.ready).await;
    assert_ne!(after.mesh, before.mesh);
    assert_eq!((after.leader, after.nodes.len(), after.own.bytes_fetched), (Some(after.node_id), 1, 0));
    assert!(warns(&after, "recovered without node-1"), "{:?}", after.warnings);
    assert_eq!(answer(&mesh, 1).await, ANSWER);

    // The lost node returns, learns of the recovery, and joins the new mesh with its weights.
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "the recovery is noticed", |status| warns(status, "recovered without its other members")).await;
    // The survivor is running, but in another mesh, so the returned node sees it as down.
    let is_gone =
        |status: &StatusDocument| status.nodes.iter().any(|node| node.name == "node-2" && node.liveness == "down");
    until(&mut mesh, 0, "the survivor is shown as down", is_gone).await;
    mesh.node(0).stop().await;
    let invite = mesh.nodes()[1].ask(ControlRequest::Invite { uses: 1, ttl_s: 60 }).await;
    let invite: String = invite.unwrap();
    mesh.node(0).start(&Start::Join(invite.clone())).await.unwrap();
    let follower = until(&mut mesh, 0, "service in the new mesh", has_loaded).await;
    assert_eq!((&follower.mesh, follower.own.bytes_fetched), (&after.mesh, 0));
    assert!(!warns(&follower, "recovered without"), "{:?}", follower.warnings);
    // Repeating the join with the same invite only restarts the node.
    mesh.node(0).stop().await;
    mesh.node(0).start(&Start::Join(invite)).await.unwrap();
    let again = until(&mut mesh, 0, "service after a restart", |status| status.readiness.ready).await;
    assert_eq!(again.node_id, follower.node_id);
    let log = mesh.nodes()[0].log();
    let says_so = |_: &StatusDocument| std::fs::read_to_string(&log).unwrap().contains("resumes as the same member");
    until(&mut mesh, 0, "the restart is announced", says_so).await;

    // The node is killed and removed with `coel forget`, then returns and joins as a new member.
    mesh.node(0).kill();
    let is_down =
        |status: &StatusDocument| status.nodes.iter().any(|node| node.name == "node-1" && node.liveness == "down");
    until(&mut mesh, 1, "its death is noticed", is_down).await;
    coel_at(&data, ["forget", "node-7"]).await.refused(1, &["no member is called 'node-7'"]);
    coel_at(&data, ["forget", "node-2"]).await.refused(1, &["coel leave"]);
    coel_at(&data, ["forget", "node-1"]).await.printed();
    until(&mut mesh, 1, "a mesh of one", |status| status.nodes.len() == 1 && status.warnings.is_empty()).await;
    // The start may fail, because the node can exit before it answers a status request.
    drop(mesh.node(0).start(&Start::Again).await);
    let said = last_words(&mut mesh, 0).await;
    assert!(said.contains("no longer a member of the mesh"), "{said}");
    let status = coel_at(&mesh.nodes()[0].data(), ["status"]).await;
    status.refused(1, &["node-2 removed it with `coel forget`", "coel join INVITE"]);
    let invite = mesh.nodes()[1].ask(ControlRequest::Invite { uses: 1, ttl_s: 60 }).await;
    let invite: String = invite.unwrap();
    mesh.node(0).start(&Start::Join(invite)).await.unwrap();
    let anew = until(&mut mesh, 0, "service as a new member", |status| status.readiness.ready).await;
    assert!(anew.node_id > follower.node_id && anew.mesh == after.mesh, "{:?}", anew.node_id);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn nodes_that_die_right_after_joining_do_not_break_the_quorum() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    for name in ["b", "c"] {
        let invite = mesh.invite(1).await.unwrap();
        let node = mesh.add(spec(name)).unwrap();
        node.start(&Start::Join(invite)).await.unwrap();
        node.kill();
    }
    let gone = |status: &StatusDocument| status.nodes.iter().filter(|node| node.liveness == "down").count() == 2;
    until(&mut mesh, 0, "two dead newcomers", gone).await;
    let data = mesh.nodes()[0].data();
    for name in ["b", "c"] {
        coel_at(&data, ["forget", name]).await.printed();
    }
    let alone = until(&mut mesh, 0, "a mesh of one", |status| status.nodes.len() == 1).await;
    assert_eq!(alone.leader, Some(alone.node_id));
}

#[tokio::test]
async fn a_node_with_a_corrupt_log_rejoins_with_its_weights() {
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(3, 100).await;
    let all_vote = |status: &StatusDocument| status.nodes.len() == 3 && status.nodes.iter().all(|node| node.voter);
    let before = until(&mut mesh, 2, "three voters", all_vote).await;
    let data = mesh.nodes()[2].data();
    mesh.node(2).stop().await;
    let database = data.join("log/db");
    let bytes = std::fs::metadata(&database).unwrap().len();
    std::fs::File::options().write(true).open(&database).unwrap().set_len(bytes / 2).unwrap();

    // Nothing is repaired automatically, and none of the advice deletes data.
    let member = format!("node {} of mesh {}", before.node_id, before.mesh);
    let path = database.display().to_string();
    let advice = [path.as_str(), "is damaged", &member, "Keep the data folder", "coel join INVITE", "only vote"];
    let up = ["up", "--api", "127.0.0.1:0", "--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "false", "--device", "cpu"];
    coel_at(&data, up).await.refused(1, &advice);
    coel_at(&data, ["recover", "--yes"]).await.refused(1, &advice);

    let invite = mesh.invite(1).await.unwrap();
    mesh.node(2).start(&Start::Join(invite.clone())).await.unwrap();
    let after = until(&mut mesh, 2, "service as a new member", has_loaded).await;
    assert!(after.node_id > before.node_id && after.mesh == before.mesh, "{:?}", after.node_id);
    assert_eq!((after.peer_id, after.own.bytes_fetched), (before.peer_id, 0));
    assert!(data.join("damaged-log/db").is_file() && data.join("log/db").is_file());
    assert_eq!(answer(&mesh, 2).await, ANSWER);
    let replaced = until(&mut mesh, 0, "its vote goes to its new id", all_vote).await;
    let ids: Vec<_> = replaced.nodes.iter().map(|node| node.node_id).collect();
    assert!(ids.contains(&after.node_id) && !ids.contains(&before.node_id), "{ids:?}");

    // Repeating the join with the same invite only restarts the node.
    mesh.node(2).stop().await;
    mesh.node(2).start(&Start::Join(invite)).await.unwrap();
    let again = until(&mut mesh, 2, "service after a restart", |status| status.readiness.ready).await;
    assert_eq!(again.node_id, after.node_id);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_node_restored_from_a_backup_returns_under_a_new_id() {
    // The mesh's creator never joined, so its folder has no bootstrap member list.
    const CREATOR: usize = 0;
    const OTHER: usize = 1;
    let _turn = turn().await;
    let (mut mesh, ..) = mesh(3, 100).await;
    let all_vote = |status: &StatusDocument| status.nodes.len() == 3 && status.nodes.iter().all(|node| node.voter);
    let before = until(&mut mesh, CREATOR, "three voters", all_vote).await;
    let data = mesh.nodes()[CREATOR].data();
    let backup = data.with_extension("backup");

    // Back up the log of a stopped node, then restart the node so that its log advances.
    mesh.node(CREATOR).stop().await;
    copy_folder(&data.join("log"), &backup).unwrap();
    mesh.node(CREATOR).start(&Start::Again).await.unwrap();
    until(&mut mesh, CREATOR, "service after the backup", |status| status.readiness.ready).await;
    for _ in 0..3 {
        mesh.invite(1).await.unwrap();
    }
    let written = mesh.nodes()[OTHER].status().await.unwrap().applied;
    until(&mut mesh, CREATOR, "the writes arrive", |status| status.applied >= written).await;
    // Members remember each other's log position, which is gossiped in the same record as the load. A member that sees
    // the load change below has therefore also seen the position.
    std::fs::write(data.join("load.json"), r#"{"compute": 0.5}"#).unwrap();
    let sees_load = |status: &StatusDocument| {
        status
            .nodes
            .iter()
            .any(|node| node.node_id == before.node_id && node.compute_headroom.is_some_and(|free| free < 0.9))
    };
    for index in [1, 2] {
        until(&mut mesh, index, "the log position is gossiped", sees_load).await;
    }
    mesh.node(CREATOR).kill();
    std::fs::remove_file(data.join("load.json")).unwrap();
    restore(&data, &backup);

    // The node continues in the same process, under a new id and with its weights. Pause the others until a command has
    // connected to it: that connection keeps the blob store open across the internal restart.
    (1..=2).for_each(|other| mesh.node(other).suspend());
    mesh.node(CREATOR).start(&Start::Again).await.unwrap();
    let _command = coel_os::channel::connect(&NodeFile::read(&data).unwrap().socket).await.unwrap();
    (1..=2).for_each(|other| mesh.node(other).resume());
    let is_new = |status: &StatusDocument| has_loaded(status) && status.node_id > before.node_id;
    let after = until(&mut mesh, CREATOR, "service under a new id", is_new).await;
    assert_eq!((&after.mesh, &after.peer_id, after.own.bytes_fetched), (&before.mesh, &before.peer_id, 0));
    let said = std::fs::read_to_string(data.with_file_name("log")).unwrap();
    assert!(said.contains("this node's log was rolled back"), "{said}");
    assert_eq!(answer(&mesh, CREATOR).await, ANSWER);
    let replaced = until(&mut mesh, OTHER, "its vote goes to its new id", all_vote).await;
    let ids: Vec<_> = replaced.nodes.iter().map(|node| node.node_id).collect();
    assert!(ids.contains(&after.node_id) && !ids.contains(&before.node_id), "{ids:?}");
    let kept = std::fs::read_dir(&data).unwrap().filter_map(|entry| entry.unwrap().file_name().into_string().ok());
    assert!(kept.into_iter().any(|name| name.starts_with("log-of-")), "its own log is kept");
}

#[tokio::test]
async fn a_node_that_is_alone_and_lost_its_log_serves_its_model_again_from_slices() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    coel_at(&data, ["model", "restore"]).await.refused(1, &["no model weights", "coel model import DIR"]);
    coel_at(&data, ["model", "precision", "q8"]).await.printed();
    guarded(mesh.nodes()[0].import(fixture(), Some(MODEL))).await.unwrap();
    until(&mut mesh, 0, "service", |status| status.readiness.ready).await;
    let before = answer(&mesh, 0).await;
    coel_at(&data, ["model", "restore"]).await.refused(1, &["has its model"]);
    let other = Copy::new();
    other.edit("config.json", |config| config["max_position_embeddings"] = 4096.into());
    import_as(&data, &other.dir(), "other").await;

    mesh.node(0).stop().await;
    std::fs::rename(data.join("log"), data.join("damaged")).unwrap();
    mesh.node(0).start(&Start::New).await.unwrap();
    coel_at(&data, ["model", "precision", "q8"]).await.printed();
    let restored = coel_at(&data, ["model", "restore", "--name", MODEL]).await;
    assert!(restored.printed().starts_with(MODEL), "{}", restored.printed());
    let status = until(&mut mesh, 0, "service", |status| status.readiness.ready).await;
    assert_eq!(status.models.len(), 2, "gc would delete a model that is not restored");
    assert_eq!(answer(&mesh, 0).await, before);
    mesh.shut_down().await;
}

/// Replaces the log of a stopped node with a backup.
fn restore(data: &Path, backup: &Path) {
    std::fs::remove_dir_all(data.join("log")).unwrap();
    copy_folder(backup, &data.join("log")).unwrap();
}

#[tokio::test]
async fn a_node_that_joined_after_the_backup_is_told_to_join_again() {
    const ORPHAN: usize = 1;
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let data = mesh.nodes()[0].data();
    let backup = data.with_extension("backup");
    mesh.node(0).stop().await;
    copy_folder(&data.join("log"), &backup).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();
    let invite = mesh.invite(1).await.unwrap();
    mesh.join(vec![spec("b")], &invite).await.unwrap();
    let before = until(&mut mesh, ORPHAN, "two members", |status| status.nodes.len() == 2).await;
    mesh.node(ORPHAN).stop().await;
    mesh.node(0).stop().await;
    restore(&data, &backup);
    mesh.node(0).start(&Start::Again).await.unwrap();
    mesh.node(ORPHAN).start(&Start::Again).await.unwrap();

    let told = until(&mut mesh, ORPHAN, "the cause", |status| warns(status, "has no record of this node")).await;
    assert!(warns(&told, "coel join INVITE") && !warns(&told, "rejoins under a new id"), "{:?}", told.warnings);

    // The mesh assigns the same id again, and the old log must not be used under it.
    mesh.node(ORPHAN).stop().await;
    let invite = mesh.invite(1).await.unwrap();
    mesh.node(ORPHAN).start(&Start::Join(invite)).await.unwrap();
    until(&mut mesh, ORPHAN, "two members again", |status| status.nodes.len() == 2).await;
    coel_at(&mesh.nodes()[ORPHAN].data(), ["invite"]).await.printed();
    let applied = mesh.nodes()[0].status().await.unwrap().applied;
    let after = until(&mut mesh, ORPHAN, "it follows", |status| status.applied >= applied).await;
    assert_eq!(after.node_id, before.node_id);
    assert!(!warns(&after, "no record") && !warns(&after, "diverged"), "{:?}", after.warnings);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn after_a_majority_is_restored_its_former_leader_returns_and_a_later_member_is_told_to_join() {
    const LEADER: usize = 0;
    const ORPHAN: usize = 3;
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("b"), spec("c")], &invite).await.unwrap();
    let all_vote = |status: &StatusDocument| status.nodes.len() == 3 && status.nodes.iter().all(|node| node.voter);
    let restored = [1, 2].map(|index| (index, mesh.nodes()[index].data(), mesh.nodes()[index].folder().join("backup")));
    for (index, data, backup) in &restored {
        until(&mut mesh, *index, "three voters", all_vote).await;
        // A clean shutdown could hand the votes over, so that the backups would not form a majority.
        mesh.node(*index).kill();
        copy_folder(&data.join("log"), backup).unwrap();
        mesh.node(*index).start(&Start::Again).await.unwrap();
    }
    let before = until(&mut mesh, LEADER, "a leader", |status| status.leader.is_some()).await;
    let invite = mesh.invite(1).await.unwrap();
    mesh.join(vec![spec("d")], &invite).await.unwrap();
    for index in [LEADER, ORPHAN] {
        until(&mut mesh, index, "four members", |status| status.nodes.len() == 4).await;
    }
    for index in 0..4 {
        mesh.node(index).kill();
    }
    for (index, data, backup) in &restored {
        restore(data, backup);
        mesh.node(*index).start(&Start::Again).await.unwrap();
    }
    until(&mut mesh, 1, "a leader", |status| status.leader.is_some()).await;
    for _ in 0..10 {
        coel_at(&restored[0].1, ["invite"]).await.printed();
    }

    mesh.node(LEADER).start(&Start::Again).await.unwrap();
    mesh.node(ORPHAN).start(&Start::Again).await.unwrap();
    until(&mut mesh, LEADER, "a new id", |status| status.node_id > before.node_id && status.leader.is_some()).await;
    let told = until(&mut mesh, ORPHAN, "the cause", |status| warns(status, "has no record of this node")).await;
    assert!(!warns(&told, "rejoins under a new id"), "{:?}", told.warnings);
    mesh.node(ORPHAN).stop().await;
    let invite = mesh.invite(1).await.unwrap();
    mesh.node(ORPHAN).start(&Start::Join(invite)).await.unwrap();
    until(&mut mesh, ORPHAN, "four members again", |status| status.nodes.len() == 4).await;
    coel_at(&mesh.nodes()[ORPHAN].data(), ["invite"]).await.printed();
}

const LAPTOP: usize = 1;

/// A mesh of three: the founder, a stopped laptop, and a successor that joined after the laptop stopped.
async fn mesh_with_an_outdated_laptop() -> Mesh {
    let mut mesh = lone_node().await;
    let invite = mesh.invite(2).await.unwrap();
    mesh.join(vec![spec("laptop")], &invite).await.unwrap();
    until(&mut mesh, LAPTOP, "two members", |status| status.nodes.len() == 2).await;
    coel_at(&mesh.nodes()[LAPTOP].data(), ["invite"]).await.printed();
    mesh.node(LAPTOP).stop().await;
    mesh.join(vec![spec("successor")], &invite).await.unwrap();
    until(&mut mesh, 2, "three members", |status| status.nodes.len() == 3).await;
    mesh
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_member_keeps_its_id_if_another_vouches_for_the_issuer_of_its_invite() {
    let _turn = turn().await;
    let mut mesh = mesh_with_an_outdated_laptop().await;
    let invite = coel_at(&mesh.nodes()[2].data(), ["invite"]).await.printed().trim().to_owned();
    mesh.node(LAPTOP).start(&Start::Join(invite)).await.unwrap();
    assert_eq!(until(&mut mesh, LAPTOP, "three members", |status| status.nodes.len() == 3).await.node_id.0, 2);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_member_that_was_offline_while_the_founder_was_replaced_can_rejoin() {
    let _turn = turn().await;
    let mut mesh = mesh_with_an_outdated_laptop().await;
    let (founder, successor) = (mesh.nodes()[0].data(), mesh.nodes()[2].data());
    coel_at(&successor, ["invite"]).await.printed();
    coel_at(&founder, ["leave"]).await.refused(1, &["laptop missed a change of members", "coel forget"]);

    // Unlike `leave`, a kick does not wait for the laptop, which then needs a new invite.
    coel_at(&successor, ["kick", "1"]).await.printed();
    until(&mut mesh, 2, "a new leader", |status| status.leader == Some(status.node_id)).await;
    mesh.node(0).kill();
    let invite = coel_at(&successor, ["invite"]).await.printed().trim().to_owned();
    mesh.node(LAPTOP).start(&Start::Join(invite)).await.unwrap();
    let knows =
        |status: &StatusDocument| status.nodes.len() == 2 && status.nodes.iter().any(|node| node.name == "successor");
    until(&mut mesh, LAPTOP, "the new members", knows).await;
    coel_at(&mesh.nodes()[LAPTOP].data(), ["invite"]).await.printed();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_restarted_founder_may_leave_once_the_offline_member_has_seen_its_successor() {
    let _turn = turn().await;
    let mut mesh = mesh_with_an_outdated_laptop().await;
    let (founder, laptop) = (mesh.nodes()[0].data(), mesh.nodes()[LAPTOP].data());
    mesh.node(LAPTOP).start(&Start::Again).await.unwrap();
    until(&mut mesh, LAPTOP, "three members", |status| status.nodes.len() == 3).await;
    coel_at(&laptop, ["invite"]).await.printed();
    mesh.node(LAPTOP).stop().await;
    coel_at(&founder, ["invite"]).await.printed();
    mesh.node(0).stop().await;
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(&mut mesh, 0, "only the laptop is away", |status| {
        let has_successor = status.nodes.iter().any(|node| node.name == "successor" && node.liveness == "up");
        status.leader.is_some() && has_successor && is_down(status, "laptop")
    })
    .await;
    coel_at(&founder, ["leave"]).await.printed();
}
