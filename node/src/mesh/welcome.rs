//! The members that let this node in: all that it knows of the mesh until its log names them.
//!
//! Owns the data folder's note of them. It is written before the log is begun, so that a node which was stopped in between finds its
//! way.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use coel_gossip::Handle;
use coel_store::{NodeId, Peer, replace_file};

use super::admission::handshake::Greeted;
use super::members::parse_addresses;
use crate::base::ids;

fn path(data: &Path) -> PathBuf {
    data.join("welcome.json")
}

/// Notes them in the data folder.
///
/// # Errors
/// The system's.
pub fn write(data: &Path, members: &[Greeted]) -> std::io::Result<()> {
    replace_file(&path(data), &serde_json::to_vec(members)?)
}

/// Those that the data folder names.
pub fn read(data: &Path) -> Vec<Greeted> {
    let read = std::fs::read(path(data)).ok();
    read.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

/// Lets them call this node, until the log says who may.
pub fn admit(gossip: &Handle, members: &[Greeted]) {
    let known =
        members.iter().filter_map(|member| Some((ids::peer_id(&member.peer)?, parse_addresses(&member.addresses))));
    gossip.set_members(known.collect());
}

/// How the log calls them.
pub fn peers(members: &[Greeted]) -> BTreeMap<NodeId, Peer> {
    members.iter().map(|member| (member.node, member.peer.clone())).collect()
}
