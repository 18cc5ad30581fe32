//! The steps that add and remove named API keys.

use super::{Step, at_most};
use crate::ids::TokenHash;
use crate::state::access::{ApiKey, KEY_NAME_BYTES_MAX, KEYS_MAX};
use crate::state::command::Origin;
use crate::state::extensions::UpdateRefusal;
use crate::state::mesh::MeshState;
use std::sync::Arc;

pub(super) fn add(state: &mut MeshState, name: &str, key: ApiKey, origin: Option<Origin>) -> Step<()> {
    at_most("bytes of the key's name", name.len(), KEY_NAME_BYTES_MAX)?;
    if name.is_empty() || name.trim() != name || name.contains(char::is_control) {
        return Err(UpdateRefusal::InvalidKeyName(name.into()));
    }
    match state.access.keys.get(name) {
        Some(known) if *known == key => return Ok(()),
        Some(_) => return Err(UpdateRefusal::KeyExists(name.into())),
        None => {}
    }
    // A key under two names would outlive the removal of one.
    if let Some((other, _)) = state.access.key_with(&key.hash) {
        return Err(UpdateRefusal::KeyExists(other.into()));
    }
    at_most("API keys of the mesh", state.access.keys.len() + 1, KEYS_MAX)?;
    let issuer = origin.and_then(|origin| state.members.get(&origin.author));
    let access = Arc::make_mut(&mut state.access);
    access.keys.insert(name.into(), key);
    access.key_issuers.extend(issuer.map(|member| (key.hash, member.peer.clone())));
    Ok(())
}

pub(super) fn remove(state: &mut MeshState, hash: &TokenHash) {
    let access = Arc::make_mut(&mut state.access);
    access.keys.retain(|_, key| key.hash != *hash);
    access.key_issuers.remove(hash);
}
