//! Logs on simulated disks, for [`crate::simulation`].

use super::recover::Survivor;
use crate::disk::simulated::SimulatedDisk;
use crate::ids::{MeshId, NodeId, Peer};
use crate::log::error::LogError;
use crate::log::handle::Log;
use crate::log::raft::network::Transport;
use crate::log::raft::sled_log::{Identity, SledLog};
use crate::log::timing::Timing;
use crate::runtime;
use crate::state::MemberInfo;
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::Arc;

/// [`Log::create`] on an empty simulated disk.
///
/// # Errors
/// [`LogError`].
pub async fn create(
    disk: &SimulatedDisk,
    me: MemberInfo,
    transport: Arc<dyn Transport>,
    timing: Timing,
) -> Result<Log, LogError> {
    Log::create_on(disk.disk(), me, transport, timing).await
}

/// [`Log::join`] on an empty simulated disk.
///
/// # Errors
/// [`LogError`].
pub async fn join(
    disk: &SimulatedDisk,
    node: NodeId,
    mesh: MeshId,
    members: BTreeMap<NodeId, Peer>,
    transport: Arc<dyn Transport>,
    timing: Timing,
) -> Result<Log, LogError> {
    Log::join_on(disk.disk(), Identity { node, mesh }, members, transport, timing).await
}

/// [`Log::open`] on a simulated disk. Returns `None` if the log has no identity.
///
/// # Errors
/// [`LogError`].
pub async fn open(
    disk: &SimulatedDisk,
    transport: Arc<dyn Transport>,
    timing: Timing,
) -> Result<Option<Log>, LogError> {
    let disk = disk.disk();
    let log = SledLog::open(disk.clone()).await?;
    let Some(identity) = log.identity()? else { return Ok(None) };
    Log::start(disk, log, identity, false, transport, timing).await.map(Some)
}

/// `coel recover` on a simulated disk, which must not be in use. Returns `None` if the log is empty.
///
/// # Errors
/// [`LogError`].
pub async fn recover(disk: &SimulatedDisk, peer: Peer) -> Result<Option<MeshId>, LogError> {
    let disk = disk.disk();
    let log = SledLog::open(disk.clone()).await?;
    let Some(identity) = log.identity()? else { return Ok(None) };
    let Some(survivor) = Survivor::of(&disk, &log, identity)? else { return Ok(None) };
    let mesh = MeshId(runtime::rng().random());
    survivor.begin(&disk, &log, mesh, peer).await?;
    Ok(Some(mesh))
}
