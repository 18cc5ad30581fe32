//! The published status after a restart during a membership change, and after a panic in openraft.

use crate::disk::Disk;
use crate::ids::{MeshId, NodeId, Peer, node_set as set};
use crate::log::raft::sled_log::{Identity, SledLog};
use crate::log::raft::types::{Entry, Membership, Payload, RaftNode, entry_id};
use crate::log::{Log, ProposeError, Timing, Transport, Unreachable};
use crate::state::MemberInfo;
use crate::state::command::Command;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A transport that reaches no node.
pub(super) struct Nobody;

impl Transport for Nobody {
    fn call(&self, _: Peer, _: NodeId, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
        async { Err(Unreachable("nobody is there".into())) }.boxed()
    }
}

/// Starts a log with these `configurations`, committed up to index `agreed`, and returns its current and settled
/// voters.
async fn voters(configurations: &[&[&[u64]]], agreed: usize) -> [BTreeSet<NodeId>; 2] {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::open(&dir.path().join("log"), None).unwrap();
    let mut store = SledLog::open(disk.clone()).await.unwrap();
    let identity = Identity { node: NodeId(1), mesh: MeshId([1; 16]) };
    store.begin(identity, &BTreeMap::new()).await.unwrap();
    let nodes: BTreeMap<_, _> = (1..=3).map(|id| (NodeId(id), RaftNode { peer: Peer(vec![id as u8]) })).collect();
    let membership = |(index, halves): (u64, &&[&[u64]])| {
        let membership = Membership::new(halves.iter().map(|half| set(half)).collect(), nodes.clone()).unwrap();
        Entry::new(entry_id(1, NodeId(2), index), Payload::Membership(membership), None)
    };
    let entries: Vec<_> = (0..).zip(configurations).map(membership).collect();
    store.blocking_append(entries.clone()).await.unwrap();
    store.save_committed(Some(entries[agreed].log_id)).await.unwrap();
    let log = Log::start(disk, store, identity, false, Arc::new(Nobody), Timing::default()).await.unwrap();
    // After the shutdown, no further update can arrive.
    log.clone().shutdown().await;
    log.voters().wait_for(|_| false).await.unwrap_err();
    [log.voters().borrow().clone(), log.settled_voters()]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_counts_until_its_removal_commits_across_restarts() {
    assert_eq!(voters(&[&[&[1, 2, 3]], &[&[2]]], 0).await, [set(&[1, 2, 3]), set(&[1, 2, 3])]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_voters_are_settled_only_when_the_final_configuration_commits() {
    let (old, new) = (&[2][..], &[1, 2, 3][..]);
    let change: [&[_]; 3] = [&[old], &[old, new], &[new]];
    for (last, agreed, settled) in [(1, 0, old), (1, 1, old), (2, 1, old), (2, 2, new)] {
        assert_eq!(voters(&change[..=last], agreed).await, [set(new), set(settled)], "{last} {agreed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_openraft_panic_is_reported_and_keeps_the_state_readable() {
    let dir = tempfile::tempdir().unwrap();
    let me = MemberInfo { peer: Peer(vec![1]), name: "attic".into(), addresses: vec![] };
    let log = Log::create(dir.path(), me, Arc::new(Nobody), Timing::default()).await.unwrap();
    let (mut leader, mut state) = (log.leader(), log.state());
    let agreed = state.borrow_and_update().clone();
    assert_eq!(log.fault(), None);
    log.0.raft.external_request(|_| panic!("on purpose")).await.unwrap();
    leader.wait_for(Option::is_none).await.expect("the log is not closed");
    let refused = log.propose(Command::Leave { node: NodeId(1) }, Duration::from_secs(60)).await.unwrap_err();
    let ProposeError::Fatal(why) = &refused else { panic!("{refused}") };
    assert!(refused.to_string().contains("restart the node"), "{refused}");
    assert_eq!(log.fault().as_ref(), Some(why));
    assert_eq!((state.has_changed().unwrap(), state.borrow().clone()), (false, agreed));
    log.shutdown().await;
    assert!(Log::membership(dir.path()).await.is_ok(), "its files are free");
}
