//! Detects at start-up that the data folder is a copy whose original is still running.
//!
//! It uses the listen addresses recorded in the folder, and a machine-wide lock on the identity. Gossip also detects
//! duplicates, but only through a common neighbour, which a single-node mesh lacks.

use std::path::{Path, PathBuf};

use coel_gossip::{Handle, Identity, Multiaddr, StartError, original_at};
use coel_os::file::Stamp;
use coel_store::replace_file;

use tracing::{info, warn};

use super::members::{own_addresses, parse_addresses};

fn path(data: &Path) -> PathBuf {
    data.join("listening.json")
}

fn fingerprint_path(data: &Path) -> PathBuf {
    data.join("fingerprint")
}

/// The identity file's inode and change time. Copying the file changes them, whereas a disk clone or snapshot preserves
/// them.
fn fingerprint(data: &Path) -> Option<String> {
    let Stamp { inode, changed_ns, .. } = Stamp::of(&data.join("identity.key")).ok()?;
    Some(format!("{inode} {}.{:09}\n", changed_ns / 1_000_000_000, changed_ns % 1_000_000_000))
}

/// Whether the folder was copied or restored since a node last ran on it.
fn was_copied(data: &Path) -> bool {
    std::fs::read_to_string(fingerprint_path(data)).is_ok_and(|recorded| Some(recorded) != fingerprint(data))
}

/// On a copied folder, gives the original more time to show that it still runs.
pub(crate) fn wait_longer_if_copied(data: &Path, gossip: &Handle) {
    if was_copied(data) {
        info!("the data folder was copied or restored; waiting a few seconds in case the original still runs");
        gossip.suspect_copy();
    }
}

/// Records that this folder is the original.
fn record_fingerprint(data: &Path) {
    let Some(text) = fingerprint(data) else { return };
    if let Err(error) = replace_file(&fingerprint_path(data), text.as_bytes()) {
        warn!(%error, "cannot record the data folder's fingerprint; copies of the folder will not be detected");
    }
}

/// Records this node's listen addresses in the data folder, and updates them as interfaces change.
pub async fn note(data: PathBuf, gossip: Handle) {
    let confirmed = async {
        if gossip.confirmed().await.is_ok() {
            record_fingerprint(&data);
        }
    };
    tokio::join!(confirmed, note_addresses(&data, &gossip));
}

async fn note_addresses(data: &Path, gossip: &Handle) {
    let mut listening = gossip.listen_address_changes();
    loop {
        listening.mark_unchanged();
        let written = serde_json::to_vec(&own_addresses(gossip, &[])).map_err(Into::into);
        if let Err(error) = written.and_then(|addresses| replace_file(&path(data), &addresses)) {
            warn!(%error, "cannot record the listen addresses; a copy of the data folder will not find this node");
        }
        if listening.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Returns the recorded listen address at which another process with this identity answers, if any.
///
/// # Errors
/// [`StartError`] if the transport cannot be set up.
pub async fn find(data: &Path, identity: &Identity) -> Result<Option<Multiaddr>, StartError> {
    let noted: Option<Vec<String>> =
        std::fs::read(path(data)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let addresses = parse_addresses(&noted.unwrap_or_default());
    if addresses.is_empty() {
        return Ok(None);
    }
    original_at(identity, &addresses).await
}

/// A machine-wide lock on an identity, released on drop.
pub struct Claim(#[expect(dead_code, reason = "it only has to be open")] coel_os::claim::Claim);

/// Locks an identity. `None` if another process on this machine holds it.
pub fn claim(identity: &Identity) -> Option<Claim> {
    coel_os::claim::Claim::new(&identity.peer_id().to_string()).map(Claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_recognized_until_a_node_has_run_on_it() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (original, copy) = (original.path(), copy.path());
        std::fs::write(original.join("identity.key"), "key").unwrap();
        assert!(!was_copied(original), "an earlier release records no fingerprint");
        record_fingerprint(original);
        for name in ["identity.key", "fingerprint"] {
            std::fs::copy(original.join(name), copy.join(name)).unwrap();
        }
        assert_eq!([original, copy].map(was_copied), [false, true]);
        record_fingerprint(copy);
        assert!(!was_copied(copy));
    }
}
