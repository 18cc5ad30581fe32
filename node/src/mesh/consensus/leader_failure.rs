//! Connects gossip's failure detector to Raft, so that a dead leader is replaced before the election timeout.
//!
//! When Raft misses the leader's heartbeat, gossip probes the leader. Raft is told which members gossip has marked
//! down, including the leader.

use crate::mesh::MeshView;
use crate::util::ids;

/// Watches the leader until the node stops.
pub async fn follow(view: MeshView) {
    let mut peers = view.gossip().peers();
    let mut leader = view.log().leader();
    let mut missed = view.log().missed_leader();
    loop {
        peers.borrow_and_update();
        let known = *leader.borrow_and_update();
        let down = view.down();
        view.log().set_down(&down);
        if let Some(gone) = known.filter(|leader| down.contains(leader)) {
            view.log().suspect(gone);
        }
        let changed = tokio::select! {
            changed = peers.changed() => changed,
            changed = leader.changed() => changed,
            changed = missed.changed() => {
                let missed = *missed.borrow_and_update();
                let state = view.mesh();
                let member = missed.and_then(|missed| state.members.get(&missed));
                if let Some(peer) = member.and_then(|member| ids::peer_id(&member.peer)) {
                    view.gossip().doubt(peer);
                }
                changed
            }
        };
        if changed.is_err() {
            return;
        }
    }
}
