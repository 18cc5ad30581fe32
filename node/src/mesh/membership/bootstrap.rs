//! Stores the member list from the admission handshake, which the node uses until its log has caught up.
//!
//! The file is written before the log is created, so that a node stopped in between can still find the mesh.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coel_gossip::Handle;
use coel_store::{NodeId, Peer, replace_file};

use super::members::parse_addresses;
use crate::mesh::admission::handshake::Greeted;
use crate::util::ids;

fn path(data: &Path) -> PathBuf {
    data.join("welcome.json")
}

/// Saves the members in the data folder.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn write(data: &Path, members: &[Greeted]) -> std::io::Result<()> {
    replace_file(&path(data), &serde_json::to_vec(members)?)
}

/// The saved members; empty if the file is missing or damaged.
pub(crate) fn read(data: &Path) -> Vec<Greeted> {
    let read = std::fs::read(path(data)).ok();
    read.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Tells gossip to accept these members, until the log's member list takes over.
pub fn admit(gossip: &Handle, members: &[Greeted]) {
    let known =
        members.iter().filter_map(|member| Some((ids::peer_id(&member.peer)?, parse_addresses(&member.addresses))));
    gossip.set_members(known.collect());
}

/// The members' identities by node id, for the log.
pub(crate) fn peers(members: &[Greeted]) -> BTreeMap<NodeId, Peer> {
    members.iter().map(|member| (member.node, member.peer.clone())).collect()
}
