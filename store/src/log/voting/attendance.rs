//! Tracks the members' availability and answers roll calls (liveness probes).
//!
//! Updates [`Absences`] and stores them on disk. They only guide the choice of voters, so losing them is harmless.

use super::absences::Absences;
use crate::cbor;
use crate::disk::{Disk, WriteBatch};
use crate::ids::NodeId;
use crate::log::local::LocalMember;
use crate::log::raft::rpc::RollReply;
use crate::log::raft::sled_log::ABSENCES;
use crate::runtime::{self, timeout_near};
use coel_os::sync::lock;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// Maximum time counted in one step. A longer step means that this process was suspended.
const STEP: Duration = Duration::from_secs(10);
/// Interval between saves while a member is offline. A crash loses at most this much of the recorded offline time.
const SAVE_PERIOD: Duration = Duration::from_secs(60);

pub(in crate::log) struct Attendance {
    /// Set before a stopping node sends any request, so that of two nodes stopping at once, at least one sees the
    /// other's flag.
    pub is_stopping: AtomicBool,
    pub down: watch::Sender<BTreeSet<NodeId>>,
    pub absences: Mutex<Absences>,
}

impl Attendance {
    pub fn load(disk: &Disk) -> Self {
        let stored = disk.get(ABSENCES).ok().flatten().and_then(|bytes| cbor::from_slice(&bytes, bytes.len()).ok());
        let absences = Mutex::new(stored.unwrap_or_default());
        Self { is_stopping: AtomicBool::new(false), down: watch::Sender::default(), absences }
    }
}

/// This node's reply to a roll call by `asker`.
pub(in crate::log) fn reply(local: &LocalMember, asker: Option<NodeId>) -> RollReply {
    let leads = *local.leader.borrow() == Some(local.identity.node);
    RollReply {
        is_sound: !local.has_ended() && !local.rollback.is_lost() && local.full_disk().is_none(),
        may_vote: local.rollback.may_vote(),
        is_stopping: local.attendance.is_stopping.load(Ordering::SeqCst),
        led_term: leads.then(|| local.rollback.term()),
        missed_s: asker.map_or(0, |asker| lock(&local.attendance.absences).seconds(asker)),
    }
}

/// Counts absences until the log stops.
pub(in crate::log) async fn count(member: Weak<LocalMember>) {
    let Some(mut changes) = member.upgrade().map(|local| local.attendance.down.subscribe()) else { return };
    let mut unsaved = Duration::ZERO;
    loop {
        let down = changes.borrow_and_update().clone();
        let since = runtime::now();
        let has_changed = timeout_near(STEP, changes.changed()).await.is_ok();
        let Some(local) = member.upgrade().filter(|local| !local.has_ended()) else { return };
        let elapsed = STEP.min(runtime::now() - since);
        let has_newcomer = admit_newcomers(&local);
        lock(&local.attendance.absences).advance(&down, elapsed);
        if !down.is_empty() {
            unsaved += elapsed;
        }
        let unsaved_max = if has_changed { STEP } else { SAVE_PERIOD };
        if has_newcomer || unsaved >= unsaved_max {
            unsaved = Duration::ZERO;
            save(&local).await;
        }
    }
}

/// Adds new members to the absences, and returns whether there were any.
fn admit_newcomers(local: &LocalMember) -> bool {
    let state = local.state.borrow().clone();
    let mut absences = lock(&local.attendance.absences);
    let mut is_any_new = false;
    for node in state.members.keys().filter(|node| **node > local.identity.node) {
        is_any_new |= absences.admit(*node);
    }
    is_any_new
}

pub(super) async fn save(local: &LocalMember) {
    let disk = lock(&local.disk).clone().filter(|_| local.full_disk().is_none());
    let bytes = cbor::to_vec(&*lock(&local.attendance.absences));
    let (Some(disk), Ok(bytes)) = (disk, bytes) else { return };
    let mut batch = WriteBatch::default();
    batch.put(ABSENCES, &bytes);
    if let Err(error) = disk.write_then(batch, Box::new(|_| ())).await {
        tracing::debug!(%error, "cannot save the members' absences");
    }
}
