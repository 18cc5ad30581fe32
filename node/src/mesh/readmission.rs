//! A node whose log is not what it was comes back into the mesh under a new id.
//!
//! Owns [`follow`], which tells the log how far the others say that theirs have got, and the folder's note of who this node has become.
//! Invariant: a node whose vote counts goes on until it has passed on; a node that was stopped in between goes on from where it was.
//! What a log's standing is, [`coel_store`] decides.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_store::{Command, MeshId, NodeId, Outcome, Refusal, Standing, replace_file};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tracing::{debug, error, info};

use super::admission::handshake::Greeted;
use super::advert::log_of;
use super::{MeshView, orphan, standing, welcome};
use crate::base::ids;
use crate::base::lifecycle::Lifecycle;

/// Pause before the mesh is asked again.
const AGAIN: Duration = Duration::from_secs(1);

/// Which node of which mesh the data folder is to be that of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmitted {
    /// The node.
    pub node: NodeId,
    /// Its mesh.
    pub mesh: MeshId,
}

impl Readmitted {
    fn path(data: &Path) -> PathBuf {
        data.join("readmitted.json")
    }

    /// The note in a data folder, if there is one.
    pub fn read(data: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(Self::path(data)).ok()?).ok()
    }

    fn write(self, data: &Path) -> std::io::Result<()> {
        replace_file(&Self::path(data), &serde_json::to_vec(&self)?)
    }

    /// Takes the note away: the folder is that of this node now.
    ///
    /// # Errors
    /// The system's.
    pub fn done(data: &Path) -> std::io::Result<()> {
        remove_note(&Self::path(data))
    }
}

/// The note in a log that holds decisions which the mesh has lost.
const PARTED: &str = "parted";

/// The former logs in a data folder that hold decisions which the mesh has lost, until a person deletes them.
pub fn lost_decisions(data: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data).into_iter().flatten().filter_map(Result::ok);
    let kept = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(b"log-of-"));
    kept.map(|entry| entry.path()).filter(|log| log.join(PARTED).exists()).collect()
}

/// Removes a note in the data folder, for good, where there is one.
///
/// # Errors
/// The system's.
pub fn remove_note(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }
    path.parent().map_or(Ok(()), coel_os::durable::sync_folder)
}

/// Tells the log how far those of the others have got, as they say, until the node stops.
pub async fn hear_others(view: MeshView) {
    let (mut peers, mut state) = (view.gossip().peers(), view.watch_mesh());
    let mut heard: BTreeMap<_, (u64, u64)> = BTreeMap::new();
    loop {
        let (now, applied) = (peers.borrow_and_update().clone(), state.borrow_and_update().applied.index);
        for (peer, member) in &*now {
            let version = (member.started_ms, member.facts_version);
            if heard.insert(*peer, version) != Some(version)
                && let Some((mesh, node, progress)) = log_of(member)
                && mesh == view.log().mesh_id()
                // A member speaks for itself only.
                && view.mesh().node_of(&ids::peer_key(*peer)) == Some(node)
            {
                view.log().heard(node, progress);
                // Its digest can be compared only once this node has caught up, and it may not gossip again by then.
                if progress.applied.index > applied {
                    heard.remove(peer);
                }
            }
        }
        heard.retain(|peer, _| now.contains_key(peer));
        let changed = tokio::select! {
            changed = peers.changed() => changed,
            changed = state.changed() => changed,
        };
        if changed.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits until this node's log is not what it was, then has it admitted under a new id, and starts the node anew.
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
    // That this node is removed from the members is its own word.
    lifecycle.set_leaving(true);
    let votes_alone = view.votes_alone();
    let explain = async {
        if !orphan::check(&view, Some(&data)).await {
            error!(%node, "{}", standing::explain(lost, votes_alone));
        }
    };
    let (id, ()) = tokio::join!(new_id(&view), explain);
    view.log().vote_passed_on().await;
    let readmitted = Readmitted { node: id, mesh: view.log().mesh_id() };
    let has_parted = matches!(lost, Standing::Parted { .. }) || !view.log().parted().borrow().is_empty();
    let noted = if has_parted { replace_file(&data.join("log").join(PARTED), &[]) } else { Ok(()) };
    let noted = noted.and_then(|()| welcome::write(&data, &Greeted::all(view.log())));
    match noted.and_then(|()| readmitted.write(&data)) {
        Ok(()) => {
            info!(%id, former = %node, "readmitted under a new id; restarting with an empty log");
            lifecycle.restart();
        }
        Err(error) => lifecycle.fail(format!("{}: {error}", data.display())),
    }
    // A task that ends is a fault of its own.
    std::future::pending().await
}

/// Asks the mesh for a new id until it gives one.
async fn new_id(view: &MeshView) -> NodeId {
    let mut known_as = view.node();
    loop {
        match view.log().propose(Command::Readmit { node: known_as }, super::PROPOSE_DEADLINE).await {
            Ok(Outcome::Joined { node }) => return node,
            // It was admitted anew before, and the log of that is gone too, or was never begun.
            Ok(Outcome::Refused(Refusal::SpeaksForAnother { author, .. })) if author != known_as => {
                known_as = author;
                continue;
            }
            Ok(outcome) => debug!(?outcome, "this node is not readmitted yet"),
            Err(error) => debug!(%error, "this node is not readmitted yet"),
        }
        sleep(AGAIN).await;
    }
}
