//! Rejoins the mesh under a new id after this node's log was rolled back or diverged.
//!
//! [`hear_others`] feeds the peers' advertised progress to the log, from which [`coel_store`] decides whether the log
//! is intact. If it is not, [`follow`] obtains a new id and records it in the data folder.
//!
//! A voter keeps running until it has been removed from the voters. A readmission that is interrupted resumes after a
//! restart.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_store::{Command, MeshId, NodeId, Outcome, Refusal, Standing, replace_file};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::{debug, error, info};

use super::{bootstrap, orphan};
use crate::mesh::admission::handshake::Greeted;
use crate::mesh::advert::log_of;
use crate::mesh::consensus::divergence;
use crate::mesh::{MeshView, PROPOSE_DEADLINE};
use crate::util::ids;
use crate::util::lifecycle::Lifecycle;

/// Retry delay for the readmission request.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The new id that the data folder takes at the next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmitted {
    /// The new node id.
    pub node: NodeId,
    /// Its mesh.
    pub mesh: MeshId,
}

impl Readmitted {
    fn path(data: &Path) -> PathBuf {
        data.join("readmitted.json")
    }

    /// Reads the record from a data folder, if there is one.
    pub fn read(data: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(Self::path(data)).ok()?).ok()
    }

    fn write(self, data: &Path) -> std::io::Result<()> {
        replace_file(&Self::path(data), &serde_json::to_vec(&self)?)
    }

    /// Deletes the record once the folder has taken the new id.
    ///
    /// # Errors
    /// If the file cannot be removed.
    pub fn done(data: &Path) -> std::io::Result<()> {
        remove_note(&Self::path(data))
    }
}

/// Marker file in a log folder that has committed entries which the mesh has lost.
const DIVERGED_MARKER: &str = "parted";

/// The archived logs in a data folder that have committed entries which the mesh has lost. They stay until the operator
/// deletes them.
pub fn lost_decisions(data: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data).into_iter().flatten().filter_map(Result::ok);
    let kept = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"log-of-"));
    kept.map(|entry| entry.path()).filter(|log| log.join(DIVERGED_MARKER).exists()).collect()
}

/// Durably removes a marker file, if it exists.
///
/// # Errors
/// If the file cannot be removed or its folder synced.
pub fn remove_note(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }
    path.parent().map_or(Ok(()), coel_os::durable::sync_folder)
}

/// Feeds the peers' advertised log progress to this node's log, until the node stops.
pub async fn hear_others(view: MeshView) {
    let mut peers = view.gossip().peers();
    let mut state = view.watch_mesh();
    // The version of each peer's advert that was last processed.
    let mut heard: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    loop {
        let current_peers = peers.borrow_and_update().clone();
        let applied = state.borrow_and_update().applied.index;
        for (peer, member) in &*current_peers {
            let version = (member.started_ms, member.facts_version);
            let is_new_version = heard.insert(*peer, version) != Some(version);
            if is_new_version
                && let Some((mesh, node, progress)) = log_of(member)
                && mesh == view.log().mesh_id()
                // Accept only a member's report about its own log.
                && view.mesh().node_of(&ids::peer_key(*peer)) == Some(node)
            {
                view.log().heard(node, progress);
                // Process this report again later. Its digest can be compared only once this node has caught up, and
                // the peer may not gossip again by then.
                if progress.applied.index > applied {
                    heard.remove(peer);
                }
            }
        }
        heard.retain(|peer, _| current_peers.contains_key(peer));
        let changed = tokio::select! {
            changed = peers.changed() => changed,
            changed = state.changed() => changed,
        };
        if changed.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits until this node's log is found rolled back or diverged, then obtains a new id and restarts the node.
pub async fn follow(view: MeshView, data: PathBuf, lifecycle: Lifecycle) {
    let mut standing = view.log().standing();
    let lost = loop {
        let now = *standing.borrow_and_update();
        if now.is_lost() {
            break now;
        }
        if standing.changed().await.is_err() {
            return std::future::pending().await;
        }
    };
    let node = view.node();
    // The removal of the old id is intentional, so it must not stop the node.
    lifecycle.set_leaving(true);
    let votes_alone = view.votes_alone();
    let explain = async {
        if !orphan::check(&view, &data).await {
            error!(%node, "{}", divergence::explain(lost, votes_alone));
        }
    };
    let (id, ()) = tokio::join!(new_id(&view), explain);
    view.log().vote_passed_on().await;
    let readmitted = Readmitted { node: id, mesh: view.log().mesh_id() };
    let has_diverged = matches!(lost, Standing::Parted { .. }) || !view.log().parted().borrow().is_empty();
    let marked = if has_diverged { replace_file(&data.join("log").join(DIVERGED_MARKER), &[]) } else { Ok(()) };
    let members_saved = marked.and_then(|()| bootstrap::write(&data, &Greeted::all(view.log())));
    match members_saved.and_then(|()| readmitted.write(&data)) {
        Ok(()) => {
            info!(%id, former = %node, "readmitted under a new id; restarting with an empty log");
            lifecycle.restart();
        }
        Err(error) => lifecycle.fail(format!("{}: {error}", data.display())),
    }
    // Never return, because a task that ends is treated as a failure.
    std::future::pending().await
}

/// Requests a new id, retrying until it is granted.
async fn new_id(view: &MeshView) -> NodeId {
    let mut known_as = view.node();
    loop {
        match view.log().propose(Command::Readmit { node: known_as }, PROPOSE_DEADLINE).await {
            Ok(Outcome::Joined { node }) => return node,
            // This node was readmitted before, but the log for that id is also lost or was never created.
            Ok(Outcome::Refused(Refusal::SpeaksForAnother { author, .. })) if author != known_as => {
                known_as = author;
                continue;
            }
            Ok(outcome) => debug!(?outcome, "this node is not readmitted yet"),
            Err(error) => debug!(%error, "this node is not readmitted yet"),
        }
        sleep(RETRY_DELAY).await;
    }
}
