//! The public interface to a running gossip node.
//!
//! Members, status and facts are latest-value settings, so setting them never blocks. Commands go through a bounded
//! queue. The node stops when [`Handle::shutdown`] is called or the last handle is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coel_os::sync::lock;
use futures::future::BoxFuture;
use libp2p::{Multiaddr, PeerId};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use crate::config::Config;
use crate::driver::neighbours::{self, GOSSIP};
use crate::driver::{Command, DesiredState, Driver};
use crate::error::{DialError, Duplicate, FactsTooLarge, OpenError, RequestError, ServeError, StartError};
use crate::membership::counts::UpdateCounts;
use crate::membership::identified::{Identified, printable};
use crate::membership::message::FACTS_BYTES_MAX;
use crate::membership::status::Status;
use crate::membership::view::Peers;
use crate::transport::endpoint::{DuplicateStatus, Endpoint};
use crate::transport::frame::{Frame, Protocol};
use crate::transport::pool::StreamPool;
use crate::transport::stream::{self, Access, FrameStream, Incoming};
use crate::transport::swarm;
use crate::transport::tls::Tls;

/// Capacity of the driver's command queue.
const COMMANDS_CAPACITY: usize = 64;
/// Capacity of the driver's queue of gossip messages.
const EVENTS_CAPACITY: usize = 256;
/// Capacity of the queue of unauthorized attempts. Overflow is dropped; a real member retries.
const UNAUTHORIZED_CAPACITY: usize = 16;
/// Capacity of the queue of members that callers are waiting to reach.
const WANTED_CAPACITY: usize = 64;
/// Time for a new wildcard listener to report its other interfaces, after the first.
const INTERFACES_DELAY: Duration = Duration::from_millis(250);

/// A handle to a running node. Clones are cheap and refer to the same node.
#[derive(Clone)]
pub struct Handle {
    pub(crate) endpoint: Arc<Endpoint>,
    /// For outbound direct sockets.
    pub(crate) tls: Tls,
    pool: Arc<StreamPool>,
    desired: Arc<watch::Sender<DesiredState>>,
    commands: mpsc::Sender<Command>,
}

/// Listens on every address of `config` and starts the node on the current tokio runtime. It has no members yet.
///
/// # Errors
/// [`StartError`], naming the address that cannot be listened on and why.
pub async fn start(config: Config) -> Result<Handle, StartError> {
    start_as(config, swarm::DEFAULT_AGENT.to_owned()).await
}

/// Like [`start`], with the agent version that members read from [`Handle::identified`]. It is truncated to 200
/// characters.
///
/// # Errors
/// As for [`start`].
pub async fn start_as(config: Config, agent: String) -> Result<Handle, StartError> {
    start_boxed(config, agent).await
}

/// A future is compiled in the crate that polls it. Boxing keeps the swarm in this crate, at its optimization level.
#[inline(never)]
fn start_boxed(config: Config, agent: String) -> BoxFuture<'static, Result<Handle, StartError>> {
    Box::pin(listen_and_spawn(config, agent))
}

async fn listen_and_spawn(config: Config, agent: String) -> Result<Handle, StartError> {
    let members = watch::Sender::default();
    let at_start = config.at_start();
    let mut swarm = swarm::build(&at_start, &printable(&agent), &members.subscribe())?;
    let tls =
        Tls::new(config.identity.keypair()).map_err(|cause| StartError::Transport { cause: cause.to_string() })?;
    let listening = swarm::listen(&mut swarm, &at_start).await?;
    let me = *swarm.local_peer_id();
    let streams = swarm.behaviour().streams.clone();
    let (wanted, wanted_rx) = mpsc::channel(WANTED_CAPACITY);
    let endpoint =
        Arc::new(Endpoint::new(me, streams, members, listening.addresses.clone(), wanted, UNAUTHORIZED_CAPACITY));
    let pool = Arc::new(StreamPool::default());
    let incoming = stream::serve(&endpoint, GOSSIP, Access::Members).expect("a fresh swarm serves nothing yet");
    let (events, events_rx) = mpsc::channel(EVENTS_CAPACITY);
    tokio::spawn(neighbours::listen(incoming, events.clone()));
    let (desired, desired_rx) = watch::channel(DesiredState::default());
    let (commands, commands_rx) = mpsc::channel(COMMANDS_CAPACITY);
    let driver = Driver::new(config, swarm, endpoint.clone(), pool.clone(), events);
    tokio::spawn(driver.run(listening, commands_rx, desired_rx, events_rx, wanted_rx));
    Ok(Handle { endpoint, tls, pool, desired: Arc::new(desired), commands })
}

impl Handle {
    pub fn local_peer_id(&self) -> PeerId {
        self.endpoint.me
    }

    /// Concrete addresses this node listens on (port 0 resolved, interfaces enumerated), without `/p2p`.
    /// Never empty; more may appear as interfaces come up.
    pub fn listen_addresses(&self) -> Vec<Multiaddr> {
        self.endpoint.listening.borrow().clone()
    }

    /// Subscribes to [`Self::listen_addresses`].
    pub fn listen_address_changes(&self) -> watch::Receiver<Vec<Multiaddr>> {
        self.endpoint.listening.subscribe()
    }

    /// Ends [`Config::starts_closed`]. Does nothing for a node that is open or has stopped.
    ///
    /// # Errors
    /// As for [`start`].
    pub async fn open_to_network(&self) -> Result<(), StartError> {
        let (reply, has_opened) = oneshot::channel();
        // If the driver has stopped, the reply's sender is dropped with the command.
        let _ = self.commands.send(Command::Open { reply }).await;
        if has_opened.await.unwrap_or(Ok(false))? {
            tokio::time::sleep(INTERFACES_DELAY).await;
        }
        Ok(())
    }

    /// Replaces the members and their last known addresses. The map may include this node.
    ///
    /// A small mesh keeps a connection to every member; a larger one only to neighbours and members in use. A removed
    /// member is refused at once on members-only protocols, and is disconnected a few seconds later so that its leave
    /// request can still be answered.
    pub fn set_members(&self, members: BTreeMap<PeerId, Vec<Multiaddr>>) {
        let admitted: BTreeSet<PeerId> = members.keys().copied().filter(|peer| *peer != self.endpoint.me).collect();
        // Set here, not in the driver, so that a stream opened right after this call sees the new members.
        self.endpoint.members.send_replace(Arc::new(admitted));
        self.desired.send_modify(|desired| desired.members = Arc::new(members));
    }

    /// Marks this process as probably running on a copy of the data folder, so that [`Self::confirmed`] waits a few
    /// seconds for the original. Call it before [`Self::set_members`].
    pub fn suspect_copy(&self) {
        self.desired.send_modify(|desired| desired.suspects_copy = true);
    }

    /// Asks the failure detector to check a member that missed an expected message. A dead process is then detected
    /// quickly.
    pub fn doubt(&self, peer: PeerId) {
        // If the queue is full, the silence timeout still detects the failure.
        let _ = self.commands.try_send(Command::Doubt(peer));
    }

    /// Sets this node's load. It is published when the status policy finds the change significant.
    pub fn set_status(&self, status: Status) {
        self.desired.send_modify(|desired| desired.status = Some(status));
    }

    /// The load that was set last.
    pub fn status(&self) -> Option<Status> {
        self.desired.borrow().status
    }

    /// The status updates that this process has sent and suppressed.
    pub fn update_counts(&self) -> UpdateCounts {
        *lock(&self.endpoint.update_counts)
    }

    /// Sets this node's opaque metadata, at most [`FACTS_BYTES_MAX`] bytes. It is published if it has changed, which
    /// may take a minute in a large mesh unless it is `urgent`.
    pub fn set_facts(&self, facts: Bytes, urgent: bool) -> Result<(), FactsTooLarge> {
        if facts.len() > FACTS_BYTES_MAX {
            return Err(FactsTooLarge { bytes: facts.len() });
        }
        self.desired.send_modify(|desired| desired.facts = Some((facts, urgent)));
        Ok(())
    }

    /// Subscribes to the view of all other members. Liveness and connection changes appear at once, and other changes a
    /// few times a second. On an idle node, a change of `last_heard` alone may not wake receivers.
    pub fn peers(&self) -> watch::Receiver<Peers> {
        self.endpoint.peers.subscribe()
    }

    /// The member's latest identify message, even if it speaks another gossip protocol. `None` for a non-member, and
    /// for a member that has not been connected since this node started.
    pub fn identified(&self, peer: PeerId) -> Option<Identified> {
        if !self.endpoint.is_member(&peer) {
            return None;
        }
        lock(&self.endpoint.identified).get(&peer, Instant::now())
    }

    /// Connects to the first peer that answers at `addresses`. If `peer` is given or an address ends in `/p2p/ID`, only
    /// that peer is accepted.
    ///
    /// This is for joining a mesh. Members are connected automatically.
    ///
    /// # Errors
    /// [`DialError`], with one cause per address.
    pub async fn dial(
        &self,
        addresses: Vec<Multiaddr>,
        peer: Option<PeerId>,
        deadline: Duration,
    ) -> Result<PeerId, DialError> {
        if addresses.is_empty() {
            return Err(DialError::NoAddress);
        }
        let (reply, answer) = oneshot::channel();
        let asking = async {
            let command = Command::Dial { addresses, peer, reply };
            self.commands.send(command).await.map_err(|_| DialError::ShutDown)?;
            answer.await.unwrap_or(Err(DialError::ShutDown))
        };
        tokio::time::timeout(deadline, asking).await.unwrap_or(Err(DialError::TimedOut { after: deadline }))
    }

    /// Opens a stream to a connected peer. For a member that is disconnected but not down, waits a few seconds for a
    /// connection.
    ///
    /// # Errors
    /// [`OpenError`]; see its `is_retryable`.
    pub async fn open(&self, peer: PeerId, protocol: Protocol) -> Result<FrameStream, OpenError> {
        self.endpoint.watching(peer, stream::open(&self.endpoint, peer, protocol)).await
    }

    /// The speed at which large frames from `peer` have arrived, up to the latest one.
    pub fn inbound_bytes_s(&self, peer: PeerId) -> Option<f64> {
        self.endpoint.link(&peer)?.throughput().map(|(bytes_s, _)| bytes_s)
    }

    /// Sends one frame on a pooled stream and returns the reply.
    ///
    /// Requests must be idempotent: if a pooled stream fails before any byte of the reply arrives, the request is
    /// resent once on a new stream.
    ///
    /// # Errors
    /// [`RequestError`]. If the peer goes down, a pending request fails at once with a retryable error.
    pub async fn request(
        &self,
        peer: PeerId,
        protocol: Protocol,
        frame: Frame,
        deadline: Duration,
    ) -> Result<Frame, RequestError> {
        let exchange = self.pool.exchange(&self.endpoint, peer, protocol, &frame);
        let late = RequestError::TimedOut { peer, protocol: protocol.name, after: deadline };
        tokio::time::timeout(deadline, self.endpoint.watching(peer, exchange)).await.unwrap_or(Err(late))
    }

    /// Starts accepting streams of `protocol`. Streams per peer are bounded, so the server may spawn a task for each. A
    /// server open to non-members must bound what it keeps for them, since an open stream keeps their connection alive.
    ///
    /// # Errors
    /// [`ServeError`] if the protocol is served already.
    pub fn serve(&self, protocol: Protocol, access: Access) -> Result<Incoming, ServeError> {
        stream::serve(&self.endpoint, protocol, access)
    }

    /// Waits for the check that no earlier process with this identity is alive. Without other members, the check
    /// completes at once. If no member responds, it completes about a second after the first call of
    /// [`Self::set_members`].
    ///
    /// # Errors
    /// [`Duplicate`] if an earlier process is alive. This process must then not act as the node.
    pub async fn confirmed(&self) -> Result<(), Duplicate> {
        let mut duplicate_status = self.endpoint.duplicate_status.subscribe();
        tokio::select! {
            // Gossip has stopped, so the caller's next operation fails anyway.
            () = self.endpoint.stopped.cancelled() => {}
            _ = duplicate_status.wait_for(|status| *status != DuplicateStatus::Unknown) => {}
        }
        self.duplicate().map_or(Ok(()), Err)
    }

    /// The earlier live process with this identity, if one was detected. Gossip has stopped in that case.
    pub fn duplicate(&self) -> Option<Duplicate> {
        self.endpoint.duplicate()
    }

    /// Waits until gossip has stopped: by [`Self::shutdown`], or because this process is a [`Duplicate`].
    pub async fn stopped(&self) {
        self.endpoint.stopped.cancelled().await;
    }

    /// Subscribes to the non-members that are refused on members-only protocols. One of them may be a member that this
    /// node has not learned of yet. A slow receiver misses some, but a real member retries.
    pub fn unauthorized_attempts(&self) -> broadcast::Receiver<PeerId> {
        self.endpoint.unauthorized.subscribe()
    }

    /// Sends a goodbye, closes every connection so that peers notice at once, and stops the node for all handles.
    pub async fn shutdown(self) {
        let (done, stopped) = oneshot::channel();
        if self.commands.send(Command::Shutdown { done }).await.is_ok() {
            // An error means that the driver has already stopped.
            let _ = stopped.await;
        }
    }
}
