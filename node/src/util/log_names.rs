//! The names of members for log lines. Gossip, the store and transfers know members only by their ids, so the log's
//! formatter looks the names up here. Like the log itself, the table belongs to the process.

use std::collections::BTreeMap;
use std::sync::Mutex;

use coel_os::sync::lock;
use coel_store::{Log, MeshState};

use super::ids;

/// The fields of log events that hold a node id or a peer id.
pub const MEMBER_FIELDS: [&str; 3] = ["node", "peer", "host"];

/// `NAME#ID` by the text of each node id and peer id. Former members stay, because their departure is logged too.
static NAMES: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// `NAME#ID`, if `field` is about a member and `value` is the id of one.
pub fn name_of(field: &str, value: &str) -> Option<String> {
    if MEMBER_FIELDS.contains(&field) { lock(&NAMES).get(value).cloned() } else { None }
}

pub fn learn(state: &MeshState) {
    let mut names = lock(&NAMES);
    for (node, member) in &state.members {
        let name = format!("{}#{node}", member.name);
        names.extend(ids::peer_id(&member.peer).map(|peer| (peer.to_string(), name.clone())));
        names.insert(node.to_string(), name);
    }
}

/// Keeps the names current until the node stops.
pub async fn follow(log: Log) {
    let mut states = log.state();
    loop {
        let state = states.borrow_and_update().clone();
        learn(&state);
        if states.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
