//! [`Access`], the part of the state that says who may join the mesh or use its API, and who removed whom.
//!
//! Invariant: nothing here is a secret, or can be turned into one.

use super::mesh::MeshState;
use crate::ids::{NodeId, Peer, TokenHash};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of named API keys.
pub const KEYS_MAX: usize = 256;
/// Longest name of an API key, in bytes.
pub(super) const KEY_NAME_BYTES_MAX: usize = 64;
/// The number of removals that are remembered, for members that were off when they were removed.
pub(super) const REMOVALS_KEPT: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The issuer of each invite whose key in [`MeshState::invites`] is a verifier. The keys of all other invites are
    /// hashes of tokens, and admit nobody.
    pub issuers: BTreeMap<TokenHash, NodeId>,
    /// The API keys that every node accepts, by name.
    pub keys: BTreeMap<String, ApiKey>,
    /// The latest removals, oldest first. No refusal may depend on them: a snapshot of format 8 lacks those that a
    /// replay of its entries records.
    pub removals: VecDeque<Removal>,
    /// The machines that have joined with each invite that has a verifier. No transition may depend on them, because
    /// a snapshot of an earlier release lacks them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub joiners: BTreeMap<TokenHash, BTreeSet<Peer>>,
    /// The machine that added each API key, by the key's hash. A snapshot may lack these too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub key_issuers: BTreeMap<TokenHash, Peer>,
}

impl Access {
    /// The name and the record of the key that has this hash.
    pub fn key_with(&self, hash: &TokenHash) -> Option<(&str, &ApiKey)> {
        self.keys.iter().find(|(_, key)| key.hash == *hash).map(|(name, key)| (name.as_str(), key))
    }
}

/// A named API key, without its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// The hash of its text, which is random and too long to guess.
    pub hash: TokenHash,
    pub inference_only: bool,
    /// The proposer's clock, in milliseconds since the Unix epoch.
    pub created_ms: u64,
}

/// A member that another member has removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub node: NodeId,
    pub peer: Peer,
    /// The label that the removing member had at the time. Early releases recorded no author.
    pub by: Option<String>,
    pub kind: RemovalKind,
}

/// The command that removed a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalKind {
    Kick,
    Forget,
}

impl MeshState {
    /// The removal of `node`, if it is among the latest. A node that has left by itself has none.
    pub fn removal_of(&self, node: NodeId) -> Option<&Removal> {
        self.access.removals.iter().find(|removal| removal.node == node)
    }

    /// Whether the key of an invite is a verifier, as opposed to the hash of its token.
    pub fn is_verifier(&self, invite: &TokenHash) -> bool {
        self.access.issuers.contains_key(invite)
    }
}
