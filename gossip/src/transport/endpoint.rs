//! State shared by the driver, the handles and the stream tasks of one node.
//!
//! Each value has one writer. Handles write the members; the driver writes the links, listen addresses, peer view and
//! duplicate status. No value is borrowed across an await.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use libp2p::{Multiaddr, PeerId};
use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::link::Link;
use super::substreams::Substreams;
use crate::error::Duplicate;
use crate::membership::counts::UpdateCounts;
use crate::membership::identified::IdentifiedPeers;
use crate::membership::view::Peers;

/// Time after which a pending request triggers a probe of its peer's connections.
const SLOW_REQUEST: Duration = Duration::from_secs(1);

/// Result of the check for other processes with this identity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DuplicateStatus {
    /// The check has not finished.
    #[default]
    Unknown,
    /// No earlier process was found.
    Confirmed,
    /// An earlier process is alive.
    Duplicate(Duplicate),
}

/// Reports the peer to the driver if an exchange is cancelled.
struct ReportOnCancel<'a> {
    wanted: &'a mpsc::Sender<PeerId>,
    /// `None` once the exchange has finished.
    peer: Option<PeerId>,
}

impl Drop for ReportOnCancel<'_> {
    fn drop(&mut self) {
        if let Some(peer) = self.peer {
            // If the queue is full, a later exchange reports it.
            let _ = self.wanted.try_send(peer);
        }
    }
}

pub(crate) struct Endpoint {
    pub me: PeerId,
    pub streams: Substreams,
    /// Peers allowed on members-only protocols, excluding this node.
    pub members: watch::Sender<Arc<BTreeSet<PeerId>>>,
    links: watch::Sender<HashMap<PeerId, Arc<Link>>>,
    /// Addresses this node listens on.
    pub listening: watch::Sender<Vec<Multiaddr>>,
    /// The members as the rest of the node sees them.
    pub peers: watch::Sender<Peers>,
    /// The latest identify message of each peer; written by the driver.
    pub identified: Mutex<IdentifiedPeers>,
    /// Written by the driver.
    pub update_counts: Mutex<UpdateCounts>,
    /// Members that a caller is waiting for. The driver connects to them or probes their connections.
    pub wanted: mpsc::Sender<PeerId>,
    /// Non-members that tried a members-only protocol.
    pub unauthorized: broadcast::Sender<PeerId>,
    /// Whether this process may act as the node.
    pub duplicate_status: watch::Sender<DuplicateStatus>,
    /// Cancelled when the driver ends.
    pub stopped: CancellationToken,
    pub runtime: tokio::runtime::Handle,
}

impl Endpoint {
    /// Creates an endpoint on the current runtime. `unauthorized_max` is the capacity of the `unauthorized` channel.
    pub fn new(
        me: PeerId,
        streams: Substreams,
        members: watch::Sender<Arc<BTreeSet<PeerId>>>,
        listening: Vec<Multiaddr>,
        wanted: mpsc::Sender<PeerId>,
        unauthorized_max: usize,
    ) -> Endpoint {
        Endpoint {
            me,
            streams,
            members,
            links: watch::Sender::default(),
            listening: watch::Sender::new(listening),
            peers: watch::Sender::default(),
            identified: Mutex::default(),
            update_counts: Mutex::default(),
            wanted,
            unauthorized: broadcast::Sender::new(unauthorized_max),
            duplicate_status: watch::Sender::default(),
            stopped: CancellationToken::new(),
            runtime: tokio::runtime::Handle::current(),
        }
    }

    pub fn is_member(&self, peer: &PeerId) -> bool {
        self.members.borrow().contains(peer)
    }

    pub fn link(&self, peer: &PeerId) -> Option<Arc<Link>> {
        self.links.borrow().get(peer).cloned()
    }

    /// Records that the duplicate check found no earlier process.
    pub fn confirm(&self) {
        self.duplicate_status.send_if_modified(|status| {
            let is_news = *status == DuplicateStatus::Unknown;
            if is_news {
                *status = DuplicateStatus::Confirmed;
            }
            is_news
        });
    }

    /// Records that an earlier process is alive. This is final.
    pub fn set_duplicate(&self, earlier_ms: u64) {
        self.duplicate_status.send_replace(DuplicateStatus::Duplicate(Duplicate { peer: self.me, earlier_ms }));
    }

    pub fn duplicate(&self) -> Option<Duplicate> {
        match *self.duplicate_status.borrow() {
            DuplicateStatus::Duplicate(duplicate) => Some(duplicate),
            DuplicateStatus::Unknown | DuplicateStatus::Confirmed => None,
        }
    }

    /// Runs `exchange`, and has the driver probe the peer's connections if it is slow or cancelled.
    pub async fn watching<T>(&self, peer: PeerId, exchange: impl Future<Output = T>) -> T {
        let mut exchange = std::pin::pin!(exchange);
        let mut on_cancel = ReportOnCancel { wanted: &self.wanted, peer: Some(peer) };
        loop {
            tokio::select! {
                biased;
                done = &mut exchange => {
                    on_cancel.peer.take();
                    return done;
                }
                () = tokio::time::sleep(SLOW_REQUEST) => {
                    // If the queue is full, the next iteration retries.
                    let _ = self.wanted.try_send(peer);
                }
            }
        }
    }

    /// Waits until the driver has registered a connection to `peer`.
    pub async fn linked(&self, peer: &PeerId) -> Option<Arc<Link>> {
        let mut links = self.links.subscribe();
        // An error would mean that this endpoint is gone.
        let links = links.wait_for(|links| links.contains_key(peer)).await.ok()?;
        links.get(peer).cloned()
    }

    /// Creates the peer's link if it has none.
    pub fn ensure_link(&self, peer: PeerId) {
        self.links.send_if_modified(|links| {
            let is_new = !links.contains_key(&peer);
            links.entry(peer).or_default();
            is_new
        });
    }

    /// Removes the peer's link, which fails all pending operations on its streams.
    pub fn cut_link(&self, peer: &PeerId) {
        let mut link = None;
        self.links.send_if_modified(|links| {
            link = links.remove(peer);
            link.is_some()
        });
        if let Some(link) = link {
            link.cut.cancel();
        }
    }
}
