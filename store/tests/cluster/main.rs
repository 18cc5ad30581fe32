//! Multi-node tests of the log, with all members in one process.
//!
//! Election timeouts are short, and waits have generous deadlines. No test asserts on timing.

mod extensions;
mod mesh;
mod models;

use coel_store::{
    Assignment, Command, Epoch, Log, LogError, MemberInfo, ModelId, NodeId, OpenError, Outcome, Peer, Presence,
    ProposeError, Recovery, Refusal, Standing, Timing, TokenHash, Transport, Unreachable,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use mesh::{GUARD, Mesh, info, peer, timing};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

fn rename(node: NodeId, name: &str) -> Command {
    Command::Readdress { node, name: name.into(), addresses: vec![] }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_members_reach_the_same_state() {
    let mut mesh = Mesh::new("a").await;
    assert_eq!(mesh.join("a", "b").await, NodeId(2));
    assert_eq!(mesh.voters(), 1, "two members have one voter");
    assert_eq!(mesh.join("b", "c").await, NodeId(3), "a follower forwards");
    assert_eq!(mesh.voters(), 3);
    for (name, node) in [("a", NodeId(1)), ("b", NodeId(2)), ("c", NodeId(3))] {
        assert_eq!(mesh.propose(name, rename(node, &format!("{name} renamed"))).await, Outcome::Done);
    }
    mesh.until_equal().await;
    let state = mesh.state("b");
    assert_eq!(state.members[&NodeId(3)].name, "c renamed");
    assert_eq!(state.mesh, mesh.log("a").mesh_id());
    assert!(mesh.log("b").state().borrow().applied.index > 0 && mesh.log("b").term() > 0);
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entrys_author_is_the_authenticated_sender() {
    let mesh = Mesh::of(&["a", "b", "c"]).await;
    let mut plans_refused = 0;
    for name in ["a", "b", "c"] {
        let author = mesh.log(name).node_id();
        for node in (1..=3).map(NodeId).filter(|node| *node != author) {
            let refused = Outcome::Refused(Refusal::SpeaksForAnother { author, node });
            assert_eq!(mesh.propose(name, Command::Leave { node }).await, refused);
            assert_eq!(mesh.propose(name, rename(node, "forged name")).await, refused);
        }
        let plan = Command::Place { expect: Epoch(0), model: ModelId([1; 32]), replicas: Assignment::new() };
        match mesh.propose(name, plan).await {
            Outcome::Refused(Refusal::NotTheLeader { author: planner, leader }) => {
                assert!(planner == author && leader != author, "{planner} planned under {leader}");
                plans_refused += 1;
            }
            // Only the leader's plan passes authorization and reaches the check of the model.
            outcome => assert_eq!(outcome, Outcome::Refused(Refusal::UnknownModel(ModelId([1; 32])))),
        }
        assert_eq!(mesh.propose(name, rename(author, "chosen name")).await, Outcome::Done);
    }
    assert!(plans_refused > 0, "some plans came from followers");
    mesh.until_equal().await;
    assert!(mesh.state("a").members.values().all(|member| member.name == "chosen name"));
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_is_replaced_and_catches_up_after_restart() {
    let mut mesh = Mesh::of(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let before = mesh.log(&leader).term();
    mesh.stop(&leader).await;
    let others: Vec<String> = mesh.nodes.keys().cloned().collect();
    for (round, name) in others.iter().cycle().take(4).enumerate() {
        let node = mesh.log(name).node_id();
        assert_eq!(mesh.propose(name, rename(node, &format!("round {round}"))).await, Outcome::Done);
    }
    assert!(mesh.log(&others[0]).term() > before);
    mesh.start(&leader).await;
    mesh.until_equal().await;
    let last = mesh.log(&others[1]).node_id();
    assert_eq!(mesh.state(&leader).members[&last].name, "round 3");
    let back = mesh.log(&leader).node_id();
    assert_eq!(mesh.propose(&leader, rename(back, "back")).await, Outcome::Done);
    mesh.until_equal().await;
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_refuses_writes_and_keeps_committed_entries() {
    let mesh = Mesh::of(&["a", "b", "c"]).await;
    mesh.until_equal().await;
    let leader = mesh.leader().await;
    mesh.wires.cut(&leader);
    let agreed = mesh.state(&leader);
    let short = Duration::from_millis(2_500);
    let own = mesh.log(&leader).node_id();
    let error = mesh.log(&leader).propose(rename(own, "alone"), short).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoLeader | ProposeError::TimedOut { .. }), "{error}");
    mesh.until("the leader notices that it has no quorum", |mesh| mesh.log(&leader).leader().borrow().is_none()).await;
    let error = mesh.log(&leader).propose(rename(own, "alone"), short).await.unwrap_err();
    assert_eq!(error, ProposeError::NoLeader);
    assert_eq!(mesh.state(&leader), agreed);

    let other = mesh.nodes.keys().find(|name| **name != leader).unwrap().clone();
    let others = mesh.log(&other).node_id();
    assert_eq!(mesh.propose(&other, rename(others, "majority")).await, Outcome::Done);
    mesh.wires.heal(&leader);
    mesh.until_equal().await;
    assert_eq!(mesh.state(&leader).members[&others].name, "majority");
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_mesh_keeps_its_state_across_a_restart() {
    let mut mesh = Mesh::new("a").await;
    let id = mesh.log("a").mesh_id();
    mesh.propose("a", rename(NodeId(1), "kept")).await;
    let path = mesh.dir.path().join("a");
    assert!(Log::exists(&path));
    let second = Log::open(&path, mesh.wires.port("a"), timing()).await;
    assert!(matches!(second, Err(LogError::Open(OpenError::InUse { .. }))));
    let created = Log::create(&path, info("a"), mesh.wires.port("a"), timing()).await;
    assert!(matches!(created, Err(LogError::AlreadyMember { .. })));
    let agreed = mesh.state("a");
    mesh.stop("a").await;
    mesh.start("a").await;
    assert_eq!(mesh.state("a"), agreed, "the state is available right after opening");
    assert_eq!((mesh.log("a").mesh_id(), mesh.log("a").node_id()), (id, NodeId(1)));
    assert_eq!(mesh.propose("a", rename(NodeId(1), "again")).await, Outcome::Done);
    let nowhere = Log::open(mesh.dir.path().join("nowhere"), mesh.wires.port("x"), timing()).await;
    assert!(matches!(nowhere, Err(LogError::NotAMember { .. })));
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_without_a_marker_does_not_block_a_new_mesh() {
    let mesh = Mesh::new("a").await;
    let path = mesh.dir.path().join("b");
    let log = Log::create(&path, info("b"), mesh.wires.port("b"), timing()).await.unwrap();
    let first = log.mesh_id();
    log.shutdown().await;
    std::fs::remove_file(path.join("log/member")).unwrap();
    assert!(!Log::exists(&path));
    let log = Log::create(&path, info("b"), mesh.wires.port("b"), timing()).await.unwrap();
    assert_ne!(log.mesh_id(), first);
    log.shutdown().await;
    // A corrupt log without a marker does not block creation either.
    std::fs::remove_file(path.join("log/member")).unwrap();
    std::fs::write(path.join("log/conf"), [0; 64]).unwrap();
    Log::create(&path, info("b"), mesh.wires.port("b"), timing()).await.unwrap().shutdown().await;
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_and_malformed_rpcs_are_refused() {
    let mesh = Mesh::of(&["a", "b"]).await;
    let other = Mesh::new("x").await;
    let said = |reply: Vec<u8>| String::from_utf8_lossy(&reply).into_owned();
    let log = mesh.log("a");

    // Capture a real request from another mesh.
    let caught: Arc<Mutex<Vec<Vec<u8>>>> = Arc::default();
    struct Catch(Arc<Mutex<Vec<Vec<u8>>>>);
    impl Transport for Catch {
        fn call(&self, _: Peer, _: NodeId, rpc: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
            self.0.lock().unwrap().push(rpc);
            async { Err(Unreachable("caught".into())) }.boxed()
        }
    }
    let catch = Arc::new(Catch(Arc::clone(&caught)));
    let thief = Log::create(mesh.dir.path().join("thief"), info("thief"), catch, timing()).await.unwrap();
    assert!(!mesh.log("a").admits(&peer("stranger")).await);
    let token = TokenHash([1; 32]);
    let invite = Command::Invite { token, uses: 1, expires_at_ms: 10 };
    thief.propose(invite, GUARD).await.unwrap();
    let join = Command::Join {
        peer: peer("a"),
        name: "a".into(),
        addresses: vec![],
        token,
        now_ms: 1,
        anew: false,
        speaks: false,
    };
    thief.propose(join, GUARD).await.unwrap();
    thief.reconcile(Presence::default()).await.unwrap();
    mesh.until("a request is captured", |_| !caught.lock().unwrap().is_empty()).await;
    let question = caught.lock().unwrap()[0].clone();
    thief.shutdown().await;

    let reply = said(log.handle(peer("b"), question.clone()).await);
    assert!(reply.contains("OtherMesh"), "{reply}");
    let reply = said(log.handle(peer("stranger"), question.clone()).await);
    assert!(reply.contains("OtherMesh"), "{reply}");

    // The same request, addressed to this mesh by a peer that it does not know.
    let mut forged = question.clone();
    let theirs = other.log("x").mesh_id();
    assert_ne!(theirs, log.mesh_id());
    // The mesh id follows the version byte, the CBOR array header and the byte string header. The target node id comes
    // next.
    let (at, to) = (3, 3 + 16);
    forged[at..at + 16].copy_from_slice(&log.mesh_id().0);
    forged[to] = 1;
    let reply = said(log.handle(peer("stranger"), forged.clone()).await);
    assert!(reply.contains("NotAMember"), "{reply}");
    forged[to] = 7;
    let reply = said(log.handle(peer("b"), forged).await);
    assert!(reply.contains("OtherNode"), "{reply}");

    for garbage in
        [vec![], vec![1], vec![coel_store::RPC_VERSION; 40], vec![1; 9 << 20], question[..question.len() / 2].to_vec()]
    {
        let reply = said(log.handle(peer("b"), garbage).await);
        assert!(reply.contains("Malformed") || reply.contains("Version"), "{reply}");
    }
    assert_eq!(mesh.propose("b", rename(NodeId(2), "well")).await, Outcome::Done, "nothing was harmed");
    other.close().await;
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_voter_is_replaced_and_can_then_leave() {
    let mut mesh = Mesh::of(&["a", "b", "c", "d"]).await;
    assert_eq!(mesh.voters(), 3);
    // A voter stays down, and the fourth member takes its place.
    let leader = mesh.leader().await;
    let voting = mesh.log(&leader).voters().borrow().clone();
    let is_voter = |name: &&String| **name != leader && voting.contains(&mesh.nodes[*name].node_id());
    let lost = mesh.nodes.keys().find(is_voter).unwrap().clone();
    let lost_id = mesh.log(&lost).node_id();
    mesh.stop(&lost).await;
    let down = BTreeSet::from([lost_id]);
    let of_leader = |mesh: &Mesh| mesh.log(&leader).voters().borrow().clone();
    mesh.reconcile_until("the voter is replaced", &down, |m| {
        let voters = of_leader(m);
        voters.len() == 3 && !voters.contains(&lost_id)
    })
    .await;
    // The lost member restarts, proposes its own departure and stops at once.
    mesh.start(&lost).await;
    assert_eq!(mesh.propose(&lost, Command::Leave { node: lost_id }).await, Outcome::Done);
    mesh.stop(&lost).await;
    mesh.until_equal_after_reconcile(&BTreeSet::new()).await;
    assert_eq!(mesh.voters(), 3);
    assert!(!mesh.log(&leader).admits(&peer(&lost)).await);
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_hands_over_and_leaves() {
    let mut mesh = Mesh::of(&["a", "b"]).await;
    assert_eq!(mesh.propose("a", Command::Leave { node: NodeId(1) }).await, Outcome::Done);
    let nobody = BTreeSet::new();
    let b_alone = |mesh: &Mesh| *mesh.log("b").voters().borrow() == BTreeSet::from([NodeId(2)]);
    mesh.reconcile_until("b votes alone", &nobody, |m| b_alone(m) && m.voters() == 1).await;
    mesh.stop("a").await;
    assert_eq!(mesh.propose("b", rename(NodeId(2), "heir")).await, Outcome::Done);
    assert_eq!(mesh.state("b").members.len(), 1);
    mesh.reconcile_until("b has applied its rename", &nobody, |m| m.state("b").members[&NodeId(2)].name == "heir")
        .await;
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_admits_a_member_that_joined_while_it_was_down() {
    let mut mesh = Mesh::of(&["a", "b", "c"]).await;
    // c is down while d joins, so it can learn of d only from the other members.
    mesh.until_equal().await;
    mesh.stop("c").await;
    let token = TokenHash::of(b"d");
    mesh.propose("a", Command::Invite { token, uses: 1, expires_at_ms: 1_000 }).await;
    let MemberInfo { peer: id, name, addresses } = info("d");
    let join = Command::Join { peer: id, name, addresses, token, now_ms: 1, anew: false, speaks: false };
    let Outcome::Joined { node } = mesh.propose("a", join).await else { panic!("not admitted") };
    let (dir, members) = (mesh.dir.path().join("d"), BTreeMap::from([(NodeId(1), peer("a"))]));
    let log = Log::join(dir, node, mesh.log("a").mesh_id(), members, mesh.wires.port("d"), timing()).await.unwrap();
    mesh.wires.plug("d", &log);
    mesh.nodes.insert("d".into(), log);
    mesh.until_equal_after_reconcile(&BTreeSet::from([NodeId(3)])).await;
    mesh.start("c").await;
    assert!(mesh.log("c").admits(&peer("d")).await, "a member vouches for it");
    assert!(!mesh.log("c").admits(&peer("stranger")).await);
    mesh.until_equal().await;
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_replaces_a_long_log() {
    let mut mesh = Mesh::new("a").await;
    mesh.stop("a").await;
    let quick = Timing { snapshot_after: 20, entries_kept: 2, ..timing() };
    let start = |mesh: &Mesh, name: &str| Log::open(mesh.dir.path().join(name), mesh.wires.port(name), quick);
    let log = start(&mesh, "a").await.unwrap();
    mesh.wires.plug("a", &log);
    mesh.nodes.insert("a".into(), log);
    for round in 0..120 {
        mesh.propose("a", rename(NodeId(1), &format!("{round} {}", "x".repeat(100)))).await;
    }
    mesh.join("a", "b").await;
    mesh.until_equal().await;
    assert!(mesh.state("b").members[&NodeId(1)].name.starts_with("119 "));
    let agreed = mesh.state("b");
    mesh.stop("b").await;
    mesh.start("b").await;
    assert_eq!(mesh.state("b").members, agreed.members, "the installed snapshot was kept");
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_learner_is_not_promoted() {
    let mut mesh = Mesh::of(&["a", "b"]).await;
    // c joins, has the whole log, and dies; nobody has noticed yet.
    let admitted = mesh.admit("a", "c").await;
    let log = mesh.log("c");
    mesh.reconcile_until("c has the state", &BTreeSet::from([admitted]), |mesh| {
        mesh.state("c").members.contains_key(&admitted)
    })
    .await;
    assert_eq!(mesh.voters(), 1, "c is reported as down, so it is not promoted");
    mesh.wires.unplug("c");
    let everyone = mesh.without(&BTreeSet::new());
    for _ in 0..3 {
        mesh.log("a").reconcile(everyone.clone()).await.unwrap();
    }
    assert_eq!(mesh.voters(), 1, "c does not answer");
    assert_eq!(mesh.propose("a", rename(NodeId(1), "alive")).await, Outcome::Done);
    mesh.wires.plug("c", &log);
    mesh.reconcile_until("c is back, and votes", &BTreeSet::new(), |mesh| mesh.voters() == 3).await;
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mesh_that_lost_its_only_voter_is_recovered_from_a_learner() {
    let mut mesh = Mesh::of(&["a", "b"]).await;
    let former = mesh.log("a").mesh_id();
    assert_eq!(mesh.propose("a", rename(NodeId(1), "lost")).await, Outcome::Done);
    mesh.until_equal().await;
    let agreed = mesh.state("b");
    mesh.stop("a").await;
    let nobody = mesh.log("b").propose(rename(NodeId(2), "alone"), Duration::from_secs(1)).await;
    assert!(nobody.is_err(), "b has no vote");
    mesh.stop("b").await;

    let folder = mesh.dir.path().join("b");
    let recovery = Recovery::open(&folder).await.unwrap();
    assert_eq!((recovery.node(), recovery.state()), (NodeId(2), &*agreed), "the whole log counts");
    let id = recovery.commit(peer("b")).await.unwrap();
    assert!(id != former && folder.join(format!("log-of-{former}")).is_dir(), "the former log is kept");
    assert_eq!(Log::membership(&folder).await.unwrap(), (NodeId(2), id));
    mesh.start("b").await;
    mesh.until("b leads", |mesh| *mesh.log("b").leader().borrow() == Some(NodeId(2))).await;
    assert_eq!(mesh.state("b").members.len(), 1);
    assert!(mesh.state("b").follows(former));
    assert_eq!(mesh.propose("b", rename(NodeId(2), "heir")).await, Outcome::Done);

    // The lost voter returns, and the two meshes ignore each other.
    mesh.start("a").await;
    mesh.until("a leads the former mesh", |mesh| *mesh.log("a").leader().borrow() == Some(NodeId(1))).await;
    let refused = String::from_utf8_lossy(&mesh.log("b").handle(peer("a"), Vec::new()).await).into_owned();
    assert!(refused.contains("Malformed"), "{refused}");
    assert_eq!(mesh.state("b").members[&NodeId(2)].name, "heir");
    assert_eq!(mesh.state("a").members[&NodeId(2)].name, "b");
    mesh.stop("a").await;

    // It archives its log and rejoins under a new id.
    let kept = Log::set_aside(mesh.dir.path().join("a")).await.unwrap();
    assert!(kept.is_dir() && !Log::exists(mesh.dir.path().join("a")));
    assert_eq!(mesh.join("b", "a").await, NodeId(3));
    assert!(mesh.state("b").former[0].members.is_empty(), "all former members have rejoined");
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_log_is_reported_with_its_path_and_can_be_archived() {
    let mut mesh = Mesh::of(&["a"]).await;
    for step in 0..50 {
        assert_eq!(mesh.propose("a", rename(NodeId(1), &format!("step {step}"))).await, Outcome::Done);
    }
    let id = mesh.state("a").mesh;
    mesh.stop("a").await;
    let folder = mesh.dir.path().join("a");
    let database = folder.join("log/db");
    let bytes = std::fs::metadata(&database).unwrap().len();
    std::fs::File::options().write(true).open(&database).unwrap().set_len(bytes / 2).unwrap();
    let error = Log::membership(&folder).await.unwrap_err();
    assert!(matches!(error, LogError::Damaged(_)), "{error}");
    let said = error.to_string();
    for part in
        [&database.display().to_string(), "is damaged", &format!("node 1 of mesh {id}"), "coel join", "damaged-log"]
    {
        assert!(said.contains(part), "no {part:?} in {said}");
    }
    let error = Recovery::open(&folder).await.err().unwrap();
    assert!(matches!(error, LogError::Damaged(_)), "{error}");
    let kept = Log::set_aside(&folder).await.unwrap();
    assert!(kept == folder.join("damaged-log") && kept.join("db").is_file() && !Log::exists(&folder));
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgetting_a_dead_member_removes_its_vote() {
    let mut mesh = Mesh::of(&["a", "b", "c"]).await;
    assert_eq!(
        mesh.propose("b", Command::Leave { node: NodeId(3) }).await,
        Outcome::Refused(Refusal::SpeaksForAnother { author: NodeId(2), node: NodeId(3) })
    );
    // The leader still sees c as up, so it refuses, regardless of what the proposer sees.
    let follower = if mesh.leader().await == "a" { "b" } else { "a" };
    let still_up = Outcome::Refused(Refusal::StillUp(NodeId(3)));
    assert_eq!(mesh.propose(follower, Command::Forget { node: NodeId(3) }).await, still_up);
    mesh.stop("c").await;
    let ghost = BTreeSet::from([NodeId(3)]);
    for log in mesh.nodes.values() {
        log.reconcile(mesh.without(&ghost)).await.unwrap();
    }
    assert_eq!(mesh.propose(follower, Command::Forget { node: NodeId(3) }).await, Outcome::Done);
    mesh.reconcile_until("one of the two members votes", &ghost, |mesh| mesh.voters() == 1).await;
    assert_eq!(mesh.state("a").members.len(), 2);
    assert!(!mesh.log("a").admits(&peer("c")).await);
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_voter_does_not_disrupt_the_leader() {
    let mesh = Mesh::of(&["a", "b", "c"]).await;
    let leader = mesh.leader().await;
    let away = ["a", "b", "c"].into_iter().find(|name| *name != leader).unwrap();
    let log = mesh.log(away);
    let term = mesh.log(&leader).term();
    mesh.wires.unplug(away);
    // The unplugged node receives no calls for several election timeouts, but its own calls still arrive.
    for step in 0..5 {
        assert_eq!(mesh.propose(&leader, rename(NodeId(1), &format!("step {step}"))).await, Outcome::Done);
        // Each pre-vote asks both other voters.
        mesh.wires.until_calls_from(away, 2).await;
    }
    assert_eq!(log.term(), term, "it requests pre-votes first");
    mesh.wires.plug(away, &log);
    mesh.until_equal().await;
    assert_eq!((mesh.log(&leader).term(), mesh.leader().await), (term, leader), "the leader is unchanged");
    mesh.close().await;
}

/// Copies the log of a node that is stopped.
fn copy(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to)
        } else {
            drop(std::fs::copy(entry.path(), to))
        }
    }
}

/// Rolls back the sole voter's log while the other member is disconnected, and commits `written` new entries before
/// they reconnect.
async fn roll_back_sole_voter(written: usize) {
    let mut mesh = Mesh::of(&["a", "b"]).await;
    mesh.until_equal().await;
    mesh.stop("a").await;
    let (folder, backup) = (mesh.dir.path().join("a/log"), mesh.dir.path().join("backup"));
    copy(&folder, &backup);
    mesh.start("a").await;
    for round in 0..5 {
        mesh.propose("a", rename(NodeId(1), &format!("lost {round}"))).await;
    }
    mesh.until_equal().await;
    let agreed = mesh.state("b");
    mesh.log("b").heard(NodeId(1), mesh.log("a").progress());
    mesh.stop("a").await;
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&backup, &folder).unwrap();

    // With b cut off, no member can reveal the rollback, so a becomes leader.
    mesh.wires.cut("b");
    mesh.start("a").await;
    for round in 0..written {
        assert_eq!(mesh.propose("a", rename(NodeId(1), &format!("other {round}"))).await, Outcome::Done);
    }
    mesh.until("a leads", |mesh| *mesh.log("a").leader().borrow() == Some(NodeId(1))).await;
    mesh.wires.heal("b");
    mesh.log("a").heard(NodeId(2), mesh.log("b").progress());
    mesh.until("a detects the rollback", |mesh| mesh.log("a").standing().borrow().is_lost()).await;
    mesh.until("a steps down", |mesh| mesh.log("a").leader().borrow().is_none()).await;
    mesh.until("b reports that a has diverged", |mesh| mesh.log("b").parted().borrow().contains_key(&NodeId(1))).await;
    assert!(mesh.log("a").propose(rename(NodeId(1), "more"), Duration::from_millis(300)).await.is_err());
    assert_eq!(mesh.state("b"), agreed, "committed entries are kept");
    assert!(!mesh.log("b").standing().borrow().is_lost());
    mesh.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_sole_voter_leads_until_a_member_detects_it() {
    roll_back_sole_voter(0).await;
    roll_back_sole_voter(20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_log_is_detected_as_a_rollback() {
    let mut mesh = Mesh::of(&["a", "b"]).await;
    mesh.until_equal().await;
    mesh.log("a").heard(NodeId(2), mesh.log("b").progress());
    mesh.stop("b").await;
    let folder = mesh.dir.path().join("b");
    std::fs::remove_dir_all(&folder).unwrap();
    // As if restored from a VM snapshot taken before the log was created.
    let (members, port) = (BTreeMap::from([(NodeId(1), peer("a"))]), mesh.wires.port("b"));
    let log = Log::join(&folder, NodeId(2), mesh.log("a").mesh_id(), members, port, timing()).await.unwrap();
    mesh.wires.plug("b", &log);
    mesh.nodes.insert("b".into(), log);
    mesh.until("b detects the rollback", |mesh| {
        matches!(*mesh.log("b").standing().borrow(), Standing::WentBack { .. })
    })
    .await;
    mesh.close().await;
}
