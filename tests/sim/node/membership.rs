//! How a simulated process creates, joins, rejoins and leaves a mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coel_gossip::PeerId;
use coel_node::mesh::admission::handshake::{self, Greeted, Handshake, Newcomer, accept_hello};
use coel_node::util::ids::{peer_id, peer_key};
use coel_store::simulation::{self, Simulation};
use coel_store::{
    Command, Log, MemberInfo, MeshId, MeshState, NodeId, Outcome, Peer, Refusal, Standing, Timing, TokenHash, Transport,
};
use futures::FutureExt;

use super::{Ended, Endings, Folder, INVITE_TTL_MS, Members, Node, Origin, PROPOSE_DEADLINE, Setup};
use crate::checker::trace;
use crate::network::{LogTransport, Port};

/// The time that the others have to take over a leaving node's experts.
const HANDOVER_DEADLINE: Duration = Duration::from_secs(60);

fn timing() -> Timing {
    Timing { snapshot_after: 40, entries_kept: 10, digests_kept: 100, ..Timing::default() }
}

pub(super) async fn open(setup: &Setup, node: &Node, origin: Origin, members: &Members) -> Result<Log, String> {
    let transport: Arc<dyn Transport> = Arc::new(LogTransport {
        network: setup.network.clone(),
        port: node.port.clone(),
        refusals: node.refusals.clone(),
        fakes_responses: setup.faults.promotes_dead_learners,
        skips_author_check: setup.faults.skips_author_check,
        skips_pre_vote: setup.faults.skips_pre_vote,
        counts_absent_voters: setup.faults.counts_absent_voters,
        skips_log_comparison: setup.faults.skips_log_comparison,
    });
    let failed = |error: coel_store::LogError| error.to_string();
    let me = peer_key(setup.identity.peer_id());
    let folder = setup.folder.lock().unwrap().clone();
    if folder.belongs {
        let log = simulation::open(&setup.disk, transport, timing()).await.map_err(failed)?;
        let log = log.ok_or("the folder has no log")?;
        if !log.state().borrow().members.contains_key(&log.node_id()) {
            *members.lock().unwrap() = Some(folder.welcome.values().filter_map(peer_id).collect());
        }
        return Ok(log);
    }
    if let Some((id, mesh)) = folder.readmitted {
        *members.lock().unwrap() = Some(folder.welcome.values().filter_map(peer_id).collect());
        let log = simulation::join(&setup.disk, id, mesh, folder.welcome.clone(), transport, timing());
        let log = log.await.map_err(failed)?;
        *setup.folder.lock().unwrap() = Folder { belongs: true, readmitted: None, welcome: folder.welcome };
        return Ok(log);
    }
    match origin {
        Origin::New => {
            *members.lock().unwrap() = Some(BTreeSet::new());
            let info = MemberInfo { peer: me, name: setup.machine.0.to_string(), addresses: vec![] };
            let log = simulation::create(&setup.disk, info, transport, timing()).await.map_err(failed)?;
            setup.folder.lock().unwrap().belongs = true;
            Ok(log)
        }
        Origin::Join { mesh, via, fallbacks, token } => {
            // Like `coel join`, ask the invite's members in turn.
            let mut hosts = [vec![via], fallbacks].concat();
            let (id, welcome) = loop {
                members.lock().unwrap().get_or_insert_default().insert(hosts[0]);
                if let Ok(admitted) = admission(setup, node, mesh, hosts[0], token).await {
                    break admitted;
                }
                hosts.rotate_left(1);
                setup.simulation.sleep(Duration::from_millis(500)).await;
            };
            // As on a real disk: write the welcome before the log, and the marker last.
            setup.folder.lock().unwrap().welcome.clone_from(&welcome);
            *members.lock().unwrap() = Some(welcome.values().filter_map(peer_id).collect());
            setup.simulation.sleep(Duration::from_millis(5)).await;
            let log = simulation::join(&setup.disk, id, mesh, welcome, transport, timing()).await.map_err(failed)?;
            setup.folder.lock().unwrap().belongs = true;
            Ok(log)
        }
    }
}

/// A joiner's node id, and the members in its welcome.
type Admitted = (NodeId, BTreeMap<NodeId, Peer>);

/// The newcomer's side of a handshake with `via`.
async fn admission(
    setup: &Setup,
    node: &Node,
    mesh: MeshId,
    via: PeerId,
    token: TokenHash,
) -> Result<Admitted, String> {
    let hello = handshake::Message::hello(mesh);
    let mut nonce = [0; 32];
    nonce[..8].copy_from_slice(&setup.simulation.random().to_le_bytes());
    let greet = move |there: Port| {
        async move {
            let log = there.log.lock().unwrap().clone()?;
            let greeted = accept_hello(&hello, log.mesh_id(), &log.state().borrow());
            greeted.ok().map(|()| nonce)
        }
        .boxed()
    };
    let nonce = setup.network.ask(&node.port, via, greet).await?;
    let handshake = Handshake { mesh, joiner: setup.identity.peer_id(), host: via, nonce };
    // The joiner has no log of this mesh, so it joins as a new member, even if an earlier admission never reached it.
    let me = Newcomer { name: setup.machine.0.to_string(), addresses: vec![], former: None, anew: true };
    let answer = handshake::Message::proof(me);
    setup.network.ask(&node.port, via, move |there| admit(there, handshake, answer, token).boxed()).await
}

/// The member's side of the join handshake, for a joiner that has proved the invite `token`.
async fn admit(there: Port, handshake: Handshake, answer: handshake::Message, token: TokenHash) -> Option<Admitted> {
    let log = there.log.lock().unwrap().clone()?;
    let now_ms = there.clock.now_ms();
    let join = handshake.admission(answer, Some(token), &log.state().borrow(), now_ms);
    let outcome = match join {
        Ok(join) => log.propose(join, PROPOSE_DEADLINE).await,
        Err(_) => Ok(Outcome::Refused(Refusal::UsedUpInvite)),
    };
    match outcome {
        Ok(Outcome::Joined { node }) => Some((node, welcome(&log))),
        // Simulate the operator requesting another invite.
        Ok(Outcome::Refused(Refusal::ExpiredInvite { .. } | Refusal::UsedUpInvite)) => {
            let invite = Command::Invite { token, uses: 1, expires_at_ms: now_ms + INVITE_TTL_MS };
            let _ = log.propose(invite, PROPOSE_DEADLINE).await;
            None
        }
        _ => None,
    }
}

/// The members that a log lists in a joiner's welcome.
fn welcome(log: &Log) -> BTreeMap<NodeId, Peer> {
    Greeted::all(log).into_iter().map(|greeted| (greeted.node, greeted.peer)).collect()
}

/// Rejoins under a new id if the log turns out to be rolled back or replaced, after handing over the vote.
pub(super) async fn rejoin_after_rollback(setup: Setup, log: Log) {
    let mut standing = log.standing();
    trace(&format!("{:?} node {}: {:?}", setup.simulation.elapsed(), log.node_id(), *standing.borrow()));
    while !standing.borrow_and_update().is_lost() {
        if standing.changed().await.is_err() {
            return;
        }
        trace(&format!("{:?} node {}: {:?}", setup.simulation.elapsed(), log.node_id(), *standing.borrow()));
    }
    let node = log.node_id();
    let lost = *standing.borrow();
    // A machine that was invited twice has two ids, and continues under the later one.
    if !matches!(lost, Standing::Replaced { .. }) {
        setup.checker.rollback_detected(&format!("node {node}: {lost:?}"));
    }
    let mut known_as = node;
    let id = loop {
        match log.propose(Command::Readmit { node: known_as }, PROPOSE_DEADLINE).await {
            Ok(Outcome::Joined { node }) => break node,
            Ok(Outcome::Refused(Refusal::SpeaksForAnother { author, .. })) => known_as = author,
            _ => setup.simulation.sleep(Duration::from_millis(500)).await,
        }
    };
    log.vote_passed_on().await;
    let (mesh, welcome) = (log.mesh_id(), welcome(&log));
    *setup.folder.lock().unwrap() = Folder { belongs: false, readmitted: Some((id, mesh)), welcome };
    setup.ended.lock().unwrap().push((setup.machine, setup.process, Ended::Restart));
}

/// `coel leave`: hands over the node's experts, then leaves.
pub async fn leave(simulation: Simulation, node: Node, ended: Endings, leaves_at_once: bool) {
    let Some(log) = node.log() else { return };
    let id = log.node_id();
    if node.departs.swap(true, Ordering::Relaxed) {
        return;
    }
    let stays = || node.departs.store(false, Ordering::Relaxed);
    if log.propose(Command::Leaving { node: id, leaving: true }, PROPOSE_DEADLINE).await != Ok(Outcome::Done) {
        return stays();
    }
    let until = simulation.now() + HANDOVER_DEADLINE;
    let holds = || {
        let state = log.state().borrow().clone();
        state.default_record().placement.as_ref().is_some_and(|placement| placement.of(id).next().is_some())
    };
    while holds() {
        if simulation.now() > until {
            return stays();
        }
        simulation.sleep(Duration::from_millis(100)).await;
    }
    let left = log.propose(Command::Leave { node: id }, PROPOSE_DEADLINE).await;
    let is_member = log.state().borrow().members.contains_key(&id);
    if is_member && !matches!(left, Ok(Outcome::Done | Outcome::Epoch(_))) {
        return stays();
    }
    if !leaves_at_once {
        log.vote_passed_on().await;
    }
    ended.lock().unwrap().push((node.port.machine, node.port.process, Ended::Left));
}

/// Clears this node's `awaited` or `leaving` flag, after its admission or an interrupted or abandoned departure.
pub(super) async fn stay(setup: Setup, node: Node, log: Log) {
    let (mut states, id) = (log.state(), log.node_id());
    loop {
        let is_untrue = |member: &coel_store::Member| member.leaving || member.awaited;
        let is_untrue = states.borrow_and_update().members.get(&id).is_some_and(is_untrue);
        if is_untrue && !node.departs() {
            let _ = log.propose(Command::Leaving { node: id, leaving: false }, PROPOSE_DEADLINE).await;
        }
        if is_untrue {
            setup.simulation.sleep(Duration::from_secs(1)).await;
        } else if states.changed().await.is_err() {
            return;
        }
    }
}

/// Stops a node that is no longer a member, once it has handed over its vote. This applies to a removed node, and to
/// one that left but was stopped before the handover.
pub(super) async fn stop_if_removed(setup: Setup, node: Node, log: Log) {
    let (mut states, id, me) = (log.state(), log.node_id(), peer_key(setup.identity.peer_id()));
    let is_removed = |state: &Arc<MeshState>| state.next_node_id > id.0 && state.node_of(&me).is_none();
    if states.wait_for(is_removed).await.is_ok() && !node.departs() {
        log.vote_passed_on().await;
        setup.ended.lock().unwrap().push((setup.machine, setup.process, Ended::Removed));
    }
}
