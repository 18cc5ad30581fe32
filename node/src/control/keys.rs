//! Handles the requests of `coel key`. The text of a key never reaches the node.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail};
use coel_api::http::keys::KEY_PREFIX;
use coel_store::{Access, ApiKey, NodeId, Peer, TokenHash, Update};
use serde::{Deserialize, Serialize};

use super::commands::check_quorum;
use crate::mesh::keys::{KeyReport, MeshKeys};
use crate::mesh::{MeshView, now_ms};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyListing {
    pub keys: Vec<KeyInfo>,
    /// The members that did not reply, whose uses are missing.
    pub absent: Vec<String>,
}

/// A key's public details. Times are in seconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyInfo {
    pub name: String,
    pub inference_only: bool,
    pub created_at: u64,
    pub last_used_at: Option<u64>,
}

/// The members that may still serve the holder of a removed key.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct KeyRemoval {
    /// Those whose API needs no key.
    pub open: Vec<String>,
    /// Those that have not confirmed the removal.
    pub pending: Vec<String>,
}

pub(super) async fn add(view: &MeshView, name: String, hash: TokenHash, inference_only: bool) -> anyhow::Result<()> {
    view.until_level_with_peers().await;
    let key = ApiKey { hash, inference_only, created_ms: now_ms() };
    commit(view, Update::AddKey { name, key }).await
}

/// The keys, with any that another member has just added or removed.
async fn current(view: &MeshView) -> MeshKeys {
    view.until_level_with_peers().await;
    MeshKeys::new(view.clone())
}

/// Commits an update, and waits for the live members, since the client's next request may go to any of them.
async fn commit(view: &MeshView, update: Update) -> anyhow::Result<()> {
    check_quorum(view)?;
    view.update_for_person(update).await.map_err(|error| anyhow!(error.describe(view)))?;
    view.until_applied_everywhere().await;
    Ok(())
}

pub(super) async fn list(view: &MeshView) -> KeyListing {
    let keys = current(view).await;
    let reports = keys.reports().await;
    KeyListing { keys: describe(&keys.access(), &reports), absent: members(view, |node| !reports.contains_key(node)) }
}

fn describe(access: &Access, reports: &BTreeMap<NodeId, KeyReport>) -> Vec<KeyInfo> {
    let info = |(name, key): (&String, &ApiKey)| {
        let uses_ms = reports.values().filter_map(|report| *report.last_used_ms.get(&key.hash)?);
        KeyInfo {
            name: name.clone(),
            inference_only: key.inference_only,
            created_at: key.created_ms / 1000,
            last_used_at: uses_ms.max().map(|ms| ms / 1000),
        }
    };
    access.keys.iter().map(info).collect()
}

pub(super) async fn remove(view: &MeshView, name: &str) -> anyhow::Result<KeyRemoval> {
    let keys = current(view).await;
    let Some(key) = keys.access().keys.get(name).copied() else {
        if name.contains(KEY_PREFIX) {
            bail!("give the key's name instead of the key itself; `coel key ls` lists the names");
        }
        bail!("the mesh has no key named '{name}'; `coel key ls` lists them");
    };
    commit(view, Update::RemoveKey(key.hash)).await?;
    let reports = keys.reports().await;
    let is_open = |node: &NodeId| reports.get(node).is_some_and(|report| !report.requires_key);
    let is_pending = |node: &NodeId| reports.get(node).is_none_or(|report| report.last_used_ms.contains_key(&key.hash));
    Ok(KeyRemoval { open: members(view, is_open), pending: members(view, is_pending) })
}

/// The names of the keys with this recorded issuer, or with none.
pub(super) fn issued_by(access: &Access, issuer: Option<&Peer>) -> Vec<String> {
    let keys = access.keys.iter().filter(|(_, key)| access.key_issuers.get(&key.hash) == issuer);
    keys.map(|(name, _)| name.clone()).collect()
}

/// Removes the keys that a machine has added, except those named in `keep`. Returns notes.
pub(super) async fn revoke_issued(view: &MeshView, issuer: &Peer, keep: &[String]) -> anyhow::Result<Vec<String>> {
    let access = view.mesh().access.clone();
    let mut revoked = issued_by(&access, Some(issuer));
    revoked.retain(|name| !keep.contains(name));
    for name in &revoked {
        commit(view, Update::RemoveKey(access.keys[name].hash)).await?;
    }
    Ok(note("revoked the API keys that it added", &revoked))
}

/// Notes on the keys that [`revoke_issued`] leaves, although the machine may know them.
pub(super) fn still_valid(access: &Access, issuer: &Peer, keep: &[String]) -> Vec<String> {
    let mut kept = issued_by(access, Some(issuer));
    kept.retain(|name| keep.contains(name));
    let unrecorded = "API keys without a recorded issuer stay valid until `coel key rm NAME`";
    [note("kept these API keys that it added", &kept), note(unrecorded, &issued_by(access, None))].concat()
}

/// A sentence that lists `names`, unless there are none.
pub(super) fn note(what: &str, names: &[String]) -> Vec<String> {
    if names.is_empty() { Vec::new() } else { vec![format!("{what}: {}.", names.join(", "))] }
}

/// The labels of the members that are `chosen`.
fn members(view: &MeshView, chosen: impl Fn(&NodeId) -> bool) -> Vec<String> {
    let labels = view.mesh().labels().into_map();
    labels.into_iter().filter(|(node, _)| chosen(node)).map(|(_, label)| label).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_was_last_used_on_whichever_member_saw_it_latest() {
        let key = |byte| ApiKey { hash: TokenHash([byte; 32]), inference_only: false, created_ms: 0 };
        let access = Access { keys: [("busy".into(), key(1)), ("idle".into(), key(2))].into(), ..Access::default() };
        let report = |used_ms| KeyReport { requires_key: true, last_used_ms: [(key(1).hash, used_ms)].into() };
        let reports = [(NodeId(1), report(Some(9_000))), (NodeId(2), report(Some(5_000))), (NodeId(3), report(None))];
        let times: Vec<_> = describe(&access, &reports.into()).iter().map(|key| key.last_used_at).collect();
        assert_eq!(times, [Some(9), None]);
    }
}
