//! The mesh's named API keys as one node sees them: looks them up in the log, and keeps the time of their last use.
//!
//! Invariant: a use never enters the log, so a request needs no quorum and causes no traffic, except that the first one
//! after a start brings the log up to date. Each node keeps the times of its own requests, and a command asks all members
//! for theirs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coel_api::http::keys::{KeyScope, NamedKeys};
use coel_base::system::run_blocking;
use coel_gossip::{Incoming, Protocol};
use coel_os::sync::lock;
use coel_store::{Access, KEYS_MAX, MeshState, NodeId, TokenHash, Update, cbor, replace_file};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, OnceCell, watch};
use tracing::warn;

use super::rpc::fan_out;
use super::{MeshView, now_ms};
use crate::config::OWNER_KEY;
use crate::util::beat;

/// A request is empty, and the reply is a [`KeyReport`].
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/keys/1", REPORT_BYTES_MAX as u32 + 64);
/// A key takes at most 43 bytes.
const REPORT_BYTES_MAX: usize = 64 * KEYS_MAX;
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two writes of [`USES_FILE`], and so the most that a restart can set a last use back.
const SAVE_PERIOD: Duration = Duration::from_secs(60);
const USES_FILE: &str = "key-uses.json";

/// The times of last uses in milliseconds since the Unix epoch, by the hash of the key.
type LastUses = BTreeMap<TokenHash, u64>;

/// How this node's API is used.
#[derive(Default)]
pub(crate) struct KeyUses {
    requires_key: bool,
    last_ms: Mutex<LastUses>,
    unsaved: Notify,
    /// Set once the log has caught up since the start, or has failed to.
    caught_up: OnceCell<()>,
}

impl KeyUses {
    /// Reads the times that the data folder has. A damaged file counts as empty.
    pub fn load(data: &Path, requires_key: bool) -> Self {
        let bytes = std::fs::read(data.join(USES_FILE)).unwrap_or_default();
        let last_ms = Mutex::new(serde_json::from_slice(&bytes).unwrap_or_default());
        Self { requires_key, last_ms, ..Self::default() }
    }
}

/// What one member knows of the keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyReport {
    /// Whether its API refuses a request without a valid key.
    pub requires_key: bool,
    /// The keys that it accepts, each with the time of its last use there.
    pub last_used_ms: BTreeMap<TokenHash, Option<u64>>,
}

#[derive(Clone)]
pub(crate) struct MeshKeys {
    view: MeshView,
    /// The log's own state. A local fork could keep a key that the mesh has removed.
    state: watch::Receiver<Arc<MeshState>>,
}

impl MeshKeys {
    pub fn new(view: MeshView) -> Self {
        Self { state: view.log().state(), view }
    }

    pub fn access(&self) -> Arc<Access> {
        self.state.borrow().access.clone()
    }

    /// The key for the owner's commands, if they need one.
    pub fn owner_key(&self) -> Option<String> {
        self.view.key_uses().requires_key.then(|| OWNER_KEY.clone())
    }

    /// The reports of this node and of the members that reply.
    pub async fn reports(&self) -> BTreeMap<NodeId, KeyReport> {
        let replies = fan_out::ask(&self.view, PROTOCOL, |_| Bytes::new(), REPLY_TIMEOUT).await;
        let decode = |(node, reply): (NodeId, Bytes)| Some((node, cbor::from_slice(&reply, REPORT_BYTES_MAX).ok()?));
        replies.into_iter().filter_map(decode).chain([(self.view.node(), self.report())]).collect()
    }

    fn report(&self) -> KeyReport {
        let access = self.access();
        let uses = self.view.key_uses();
        let last_ms = lock(&uses.last_ms);
        let last_used_ms = access.keys.values().map(|key| (key.hash, last_ms.get(&key.hash).copied())).collect();
        KeyReport { requires_key: uses.requires_key, last_used_ms }
    }

    /// Answers the members' requests for a report, until the swarm stops.
    pub async fn serve(self, incoming: Incoming) {
        let answer = move |_| std::future::ready(cbor::to_vec(&self.report()).expect("a report is plain data"));
        fan_out::serve(incoming, answer).await;
    }

    /// Writes the times to the data folder after keys were used, until the node stops.
    pub async fn save_uses(self, data: PathBuf) {
        loop {
            self.view.key_uses().unsaved.notified().await;
            let bytes = serde_json::to_vec(&self.uses_of_present_keys()).expect("times are plain data");
            let path = data.join(USES_FILE);
            if let Err(error) = run_blocking(move || replace_file(&path, &bytes)).await {
                warn!(%error, "cannot save when the API keys were last used");
            }
            beat::sleep(SAVE_PERIOD).await;
        }
    }

    /// Also drops the times of removed keys.
    fn uses_of_present_keys(&self) -> LastUses {
        let access = self.access();
        let mut last_ms = lock(&self.view.key_uses().last_ms);
        last_ms.retain(|hash, _| access.key_with(hash).is_some());
        last_ms.clone()
    }
}

impl NamedKeys for MeshKeys {
    fn scope(&self, hash: &TokenHash) -> Option<KeyScope> {
        let access = self.access();
        let (_, key) = access.key_with(hash)?;
        Some(if key.inference_only { KeyScope::Inference } else { KeyScope::Full })
    }

    fn name(&self, hash: &TokenHash) -> Option<String> {
        self.access().key_with(hash).map(|(name, _)| name.to_owned())
    }

    fn note_use(&self, hash: &TokenHash) {
        let uses = self.view.key_uses();
        lock(&uses.last_ms).insert(*hash, now_ms());
        uses.unsaved.notify_one();
    }

    fn until_current(&self) -> BoxFuture<'_, ()> {
        // A node that is cut off keeps serving, with the keys that it knows.
        let catch_up = move || async move {
            tokio::select! {
                _ = self.view.commit(Update::Sync) => {}
                () = self.view.until_fork(|fork| fork.lost_at.is_some()) => {}
            }
        };
        Box::pin(async move {
            self.view.key_uses().caught_up.get_or_init(catch_up).await;
        })
    }
}
