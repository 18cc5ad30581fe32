//! Opens the node's log by creating a mesh, joining one, or resuming its membership.
//!
//! Invariants: an interrupted join or readmission resumes; a superseded log is kept under another name.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coel_gossip::Handle;
use coel_store::{
    BlobError, Blobs, Log, LogError, MemberInfo, MeshId, NodeId, OpenError, Peer, Recovery, Timing, replace_file,
};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::catalog::records;
use crate::config::{NodeConfig, stored_formats};
use crate::mesh::admission::handshake::{Greeted, Newcomer};
use crate::mesh::admission::protocol::{self, Admitted, JoinError};
use crate::mesh::consensus::raft_network;
use crate::mesh::membership::former_member::LEFT_MARKER;
use crate::mesh::membership::readmission::{Readmitted, remove_note};
use crate::mesh::membership::{bootstrap, members, orphan, removal};
use crate::util::ids;

use super::{Origin, PORT_RETRY, RunError, io, mark_as_left};

/// Time that an existing member waits for the inviter's reply.
const REJOIN_DEADLINE: Duration = Duration::from_secs(5);

/// Opens the node's log and blob store. If the folder belongs to no mesh yet, first creates or joins one.
pub(super) async fn open(
    config: &NodeConfig,
    origin: Origin,
    gossip: &Handle,
    data: &Path,
) -> Result<(Log, Arc<Blobs>), RunError> {
    let log = open_log(config, origin, gossip, data).await?;
    Ok((log, Arc::new(open_blobs(data, config.limits.disk_bytes).await?)))
}

/// Waits for the folder's previous node, whose threads can hold the blob store after it has released the folder.
async fn open_blobs(data: &Path, disk_bytes: Option<u64>) -> Result<Blobs, BlobError> {
    const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        match Blobs::open_within(data, disk_bytes) {
            Err(BlobError::Open(OpenError::InUse { .. })) if Instant::now() < deadline => sleep(PORT_RETRY).await,
            opened => return opened,
        }
    }
}

/// Like [`open`], without the blob store.
pub(super) async fn open_log(
    config: &NodeConfig,
    origin: Origin,
    gossip: &Handle,
    data: &Path,
) -> Result<Log, RunError> {
    stored_formats::record(data).map_err(|error| RunError::Fatal(error.to_string()))?;
    let transport = Arc::new(raft_network::RaftNetwork(gossip.clone()));
    let timing = Timing::default();
    let log = match origin {
        Origin::New => {
            if removal::of_folder(data).await.is_some() {
                keep_model_records(data).await?;
                let kept = Log::set_aside(data).await?;
                info!(kept = %kept.display(), "this node was removed from its former mesh, whose log is kept");
            }
            let me = MemberInfo {
                peer: ids::peer_key(gossip.local_peer_id()),
                name: config.name.clone(),
                addresses: members::own_addresses(gossip, &config.announce),
            };
            Log::create(data, me, transport, timing).await?
        }
        Origin::Existing => open_existing(gossip, data, transport, timing).await?,
        Origin::Join(invite) => {
            let own = if Log::exists(data) { own_membership(data).await? } else { None };
            let removed = removal::of_folder(data).await;
            let was_removed = removed.is_some();
            // No member depends on a node that was removed, so it is free to join any mesh.
            let former = if was_removed { None } else { former_mesh(data, own, invite.mesh).await? };
            let resumes_join = own.is_none() && was_join_interrupted(data, invite.mesh);
            // An orphan's log has diverged. The node therefore starts with an empty log, even if it gets its old id
            // back. The old log is set aside only after the admission has succeeded.
            let is_orphan = orphan::is_marked(data);
            let is_member = own.is_some_and(|(_, mesh)| mesh == invite.mesh);
            let keeps_id = is_member || resumes_join;
            let me = Newcomer {
                name: config.name.clone(),
                addresses: members::own_addresses(gossip, &config.announce),
                former,
                anew: is_orphan || !keeps_id,
            };
            let joining = protocol::join(gossip, &invite, me);
            // A node that is already a member can start without the inviter's reply, so it waits only briefly.
            let joined = if is_member && !is_orphan && !was_removed {
                timeout(REJOIN_DEADLINE, joining).await.unwrap_or_else(|_| Err(JoinError::Broken("timed out".into())))
            } else {
                joining.await
            };
            if joined.is_ok() {
                removal::clear(data).map_err(io("the removal record"))?;
            }
            match joined {
                // The next two arms handle a member that is restarted with its original `coel join` command. It resumes
                // with its log even if the join fails, because the mesh may be down or the invite used up.
                Ok(Admitted { node, members, .. }) if own == Some((node, invite.mesh)) && !is_orphan => {
                    let log = open_existing(gossip, data, transport, timing).await?;
                    if !can_follow(&log, gossip, &ids::peer_key(invite.peer), &members).await {
                        info!(
                            "no member that this node knows can vouch for the invite's issuer; joining with an empty log"
                        );
                        log.shutdown().await;
                        // As an orphan, the node joins with an empty log in the second attempt.
                        orphan::mark(data).map_err(io("the join record"))?;
                        return Box::pin(open_log(config, Origin::Join(invite), gossip, data)).await;
                    }
                    log
                }
                Err(error) if is_member && !was_removed => {
                    if is_orphan {
                        warn!(%error, "this node cannot rejoin, and resumes with its outdated log; it needs a new invite");
                    } else {
                        info!(%error, "this node has joined before; resuming with its log");
                    }
                    match open_existing(gossip, data, transport, timing).await {
                        // The node had left the mesh, so the join error is the one to report.
                        Err(RunError::NoMesh(_)) => return Err(error.into()),
                        opened => opened?,
                    }
                }
                Err(error) => {
                    if let Some(removed) = removed {
                        warn!("{}", removed.cause());
                    }
                    return Err(error.into());
                }
                Ok(admitted) => {
                    if own.is_some() {
                        keep_model_records(data).await?;
                    }
                    create_joined(gossip, data, &admitted, invite.mesh, transport, timing).await?
                }
            }
        }
    };
    remove_note(&data.join(LEFT_MARKER)).map_err(io("the record of leaving"))?;
    // Commands trust this record without opening the log, so one about a former log must go too.
    removal::clear(data).map_err(io("the removal record"))?;
    info!(node = %log.node_id(), mesh = %log.mesh_id(), peer = %gossip.local_peer_id(), "in the mesh");
    Ok(log)
}

/// Copies the models' records out of a log that is about to be set aside. An earlier release has kept their names only
/// there.
async fn keep_model_records(data: &Path) -> Result<(), RunError> {
    let Ok(former_log) = Recovery::open(data).await else { return Ok(()) };
    let state = former_log.into_state().await;
    records::write(data, records::of_state(&state)).map_err(io("the records of the models"))
}

/// The mesh that the data folder belongs to, unless it is the `invited` one. Also `None` for the sole member of a mesh,
/// which can abandon it since no other node depends on it.
async fn former_mesh(data: &Path, own: Option<(NodeId, MeshId)>, invited: MeshId) -> Result<Option<MeshId>, LogError> {
    let Some((_, mesh)) = own else { return Ok(None) };
    if mesh == invited || Log::is_alone(data).await? { Ok(None) } else { Ok(Some(mesh)) }
}

/// Whether a join of `mesh` was interrupted after the admission, and can be resumed. A member with neither a `joining`
/// file nor a log has lost its log, and must join as a new node.
fn was_join_interrupted(data: &Path, mesh: MeshId) -> bool {
    let Ok(bytes) = std::fs::read(joining_path(data)) else { return false };
    serde_json::from_slice::<Readmitted>(&bytes).is_ok_and(|note| note.mesh == mesh)
}

/// Creates the empty log of a node that was just admitted to `mesh`. A former log is set aside.
async fn create_joined(
    gossip: &Handle,
    data: &Path,
    admitted: &Admitted,
    mesh: MeshId,
    transport: Arc<raft_network::RaftNetwork>,
    timing: Timing,
) -> Result<Log, RunError> {
    if Log::exists(data) {
        let kept = Log::set_aside(data).await?;
        info!(kept = %kept.display(), "this node is rejoining; its former log is kept");
    }
    bootstrap::write(data, &admitted.members).map_err(io("the members of the mesh"))?;
    let note = Readmitted { node: admitted.node, mesh };
    write_joining(data, note).map_err(io("the join record"))?;
    bootstrap::admit(gossip, &admitted.members);
    let members = bootstrap::peers(&admitted.members);
    let log = Log::join(data, admitted.node, mesh, members, transport, timing).await?;
    remove_note(&joining_path(data)).map_err(io("the join record"))?;
    Ok(log)
}

/// Whether this node, whose log may be outdated, would accept Raft RPCs from the invite's `issuer`. Also true if the
/// issuer is not among the current `members`.
async fn can_follow(log: &Log, gossip: &Handle, issuer: &Peer, members: &[Greeted]) -> bool {
    let state = log.state().borrow().clone();
    let is_issuer_unknown = state.members.contains_key(&log.node_id()) && state.node_of(issuer).is_none();
    if !is_issuer_unknown || members.iter().all(|member| member.peer != *issuer) {
        return true;
    }
    bootstrap::admit(gossip, members);
    log.admits(issuer).await
}

/// The node and mesh that the data folder belongs to; `None` if its log is damaged.
async fn own_membership(data: &Path) -> Result<Option<(NodeId, MeshId)>, LogError> {
    match Log::membership(data).await {
        Ok(own) => Ok(Some(own)),
        Err(LogError::Damaged(log)) => {
            warn!(damage = %log.damage, "this node cannot continue as {}; rejoining", log.member);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Opens the log of a node that is a member already.
async fn open_existing(
    gossip: &Handle,
    data: &Path,
    transport: Arc<raft_network::RaftNetwork>,
    timing: Timing,
) -> Result<Log, RunError> {
    if let Some(Readmitted { node, mesh }) = Readmitted::read(data) {
        let members = bootstrap::read(data);
        bootstrap::admit(gossip, &members);
        let log = match Log::membership(data).await {
            Ok(own) if own == (node, mesh) => Log::open(data, transport, timing).await?,
            _ => {
                if Log::exists(data) {
                    let kept = Log::set_aside(data).await?;
                    info!(kept = %kept.display(), "the former log is kept");
                }
                Log::join(data, node, mesh, bootstrap::peers(&members), transport, timing).await?
            }
        };
        Readmitted::done(data).map_err(io("the readmission record"))?;
        return Ok(log);
    }
    let log = Log::open(data, transport, timing).await?;
    remove_note(&joining_path(data)).map_err(io("the join record"))?;
    let state = log.state().borrow().clone();
    let node = log.node_id();
    let own_peer = ids::peer_key(gossip.local_peer_id());
    let is_listed = state.members.contains_key(&node);
    if state.members.get(&node).is_some_and(|member| member.peer != own_peer) {
        log.shutdown().await;
        return Err(RunError::OtherIdentity(data.to_owned()));
    }
    // The node was readmitted but stopped before adopting its new id. It keeps the old id until it requests readmission
    // again.
    let has_newer_id = state.node_of(&own_peer).is_some_and(|current| current != node);
    if has_newer_id {
        return Ok(log);
    }
    let is_voter = log.voters().borrow().contains(&node);
    // Ids are issued in order, so a lower one than the next has been a member's.
    let is_former_member = !is_listed && state.next_node_id > node.0;
    // A node that another member has removed keeps its log, and stops with the reason as soon as its tasks run.
    let has_left = is_former_member && state.removal_of(node).is_none();
    if has_left && !is_voter {
        // The node left the mesh and stopped before it had deleted its log, or the record of its removal has expired.
        retire(log, data).await?;
        return Err(RunError::NoMesh(data.to_owned()));
    }
    if !is_listed {
        // The node stopped before its log included its own admission, so use the member list saved from the join.
        bootstrap::admit(gossip, &bootstrap::read(data));
    }
    Ok(log)
}

/// Closes the log of a former member, and keeps it under another name.
async fn retire(log: Log, data: &Path) -> Result<(), RunError> {
    log.shutdown().await;
    mark_as_left(data);
    let kept = Log::set_aside(data).await?;
    info!(kept = %kept.display(), "this node is no longer a member; its former log is kept");
    Ok(())
}

fn write_joining(data: &Path, note: Readmitted) -> std::io::Result<()> {
    replace_file(&joining_path(data), &serde_json::to_vec(&note)?)
}

/// The file that records the node id and mesh of an admission until the log has been created.
fn joining_path(data: &Path) -> PathBuf {
    data.join("joining")
}

#[cfg(test)]
mod tests {
    use coel_store::{Transport, Unreachable};
    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;
    use crate::runtime::has_left;

    struct Nobody;

    impl Transport for Nobody {
        fn call(&self, _: Peer, _: NodeId, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>> {
            std::future::ready(Err(Unreachable("nobody is there".into()))).boxed()
        }
    }

    #[tokio::test]
    async fn the_log_of_a_former_member_is_set_aside_intact() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let log = Log::create(data, MemberInfo::default(), Arc::new(Nobody), Timing::default()).await.unwrap();
        let (node, mesh) = (log.node_id(), log.mesh_id());
        retire(log, data).await.unwrap();
        assert!(has_left(data) && !Log::exists(data));
        std::fs::rename(data.join(format!("log-of-{mesh}")), data.join("log")).unwrap();
        assert_eq!(Log::membership(data).await.unwrap(), (node, mesh));
    }

    #[tokio::test]
    async fn a_start_waits_for_the_previous_nodes_blob_store() {
        let folder = tempfile::tempdir().unwrap();
        let previous = Blobs::open(folder.path()).unwrap();
        // The start is polled first, and the store is released only once it has been refused.
        let (opened, ()) = futures::join!(open_blobs(folder.path(), None), async move { drop(previous) });
        opened.unwrap();
    }
}
