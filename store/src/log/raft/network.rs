//! Sends openraft's RPCs over the node's [`Transport`].
//!
//! Wraps each request in an envelope and translates the reply. An unreachable member or an invalid reply makes openraft
//! back off.
//!
//! A call lasts until its reply arrives or [`Links`] abandons it. openraft's own time limits only make it log a
//! warning.

use super::chunks::{Chunk, split};
use super::links::{Call, Kind, Links};
use super::rpc::{AppendReply, Candidacy, Envelope, RpcReply, RpcRequest, check_vote};
use super::types::{RaftNode, Snapshot, TypeConfig, Vote};
use crate::ids::{MeshId, NodeId, Peer};
use crate::runtime;
use coel_os::sync::lock;
use futures::future::BoxFuture;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Delay before replication to an unreachable member is tried again.
const BACKOFF: Duration = Duration::from_millis(500);
/// Number of times that a lost chunk is resent before the whole snapshot is.
const CHUNK_RETRIES: usize = 4;

/// A member could not be called: there is no connection, or it broke before the whole reply arrived.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub String);

/// Request-reply transport between members, implemented by the node crate.
///
/// The future may be dropped at any time, because the log has its own timeouts. A late or duplicate reply must not be
/// matched to another call. The remote side must authenticate as `to`.
pub trait Transport: Send + Sync + 'static {
    /// Passes `rpc` and this node's authenticated identity to [`Log::handle`](crate::Log::handle) on member `target`,
    /// and returns the reply. Both are at most [`RPC_BYTES_MAX`](crate::RPC_BYTES_MAX) bytes.
    fn call(&self, to: Peer, target: NodeId, rpc: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, Unreachable>>;
}

/// Sends one request and returns its reply.
pub(in crate::log) async fn call(
    transport: &dyn Transport,
    mesh: MeshId,
    to: NodeId,
    peer: Peer,
    request: RpcRequest,
) -> Result<RpcReply, Unreachable> {
    let bytes = Envelope { mesh, to, request }.encode().map_err(|error| Unreachable(error.to_string()))?;
    let reply = transport.call(peer, to, bytes).await?;
    RpcReply::decode(&reply).map_err(|error| Unreachable(format!("reply of node {to}: {error}")))
}

/// Makes one [`PeerClient`] per member.
#[derive(Clone)]
pub(in crate::log) struct RaftNetwork {
    pub transport: Arc<dyn Transport>,
    pub mesh: MeshId,
    pub links: Arc<Mutex<Links>>,
    /// Interval between checks of an outstanding call against `links`.
    pub check_period: Duration,
}

/// Calls one member.
pub(in crate::log) struct PeerClient {
    network: RaftNetwork,
    to: NodeId,
    peer: Peer,
    /// The kind of its appends. openraft has a separate client for heartbeats.
    append_kind: Kind,
}

/// Keeps a call registered with [`Links`] until it is dropped.
struct Outstanding<'a> {
    links: &'a Mutex<Links>,
    call: Call,
    is_answered: bool,
}

impl Drop for Outstanding<'_> {
    fn drop(&mut self) {
        lock(self.links).end(&self.call, self.is_answered);
    }
}

impl RaftNetworkFactory<TypeConfig> for RaftNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &RaftNode) -> PeerClient {
        PeerClient { network: self.clone(), to: target, peer: node.peer.clone(), append_kind: Kind::Append }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &RaftNode) -> PeerClient {
        PeerClient { append_kind: Kind::Heartbeat, ..self.new_client(target, node).await }
    }
}

type Failure = RPCError<TypeConfig>;

impl PeerClient {
    async fn call(&self, kind: Kind, request: RpcRequest) -> Result<RpcReply, Failure> {
        let RaftNetwork { transport, mesh, links, check_period } = &self.network;
        let envelope = Envelope { mesh: *mesh, to: self.to, request };
        let bytes = envelope.encode().map_err(|error| self.back_off(Unreachable(error.to_string())))?;
        let call = lock(links).begin(self.to, kind, bytes.len(), runtime::now());
        let mut outstanding = Outstanding { links, call, is_answered: false };
        let mut pending = transport.call(self.peer.clone(), self.to, bytes);
        let reply = loop {
            if let Ok(reply) = runtime::timeout(*check_period, &mut pending).await {
                break reply.map_err(|error| self.back_off(error))?;
            }
            if let Some(why) = lock(links).abandons(&call, runtime::now()) {
                tracing::debug!(node = %self.to, ?kind, %why, "abandoned a call");
                // openraft retries the first few network errors without backoff.
                return Err(RPCError::Network(NetworkError::new(&why)));
            }
        };
        outstanding.is_answered = true;
        lock(links).heard(self.to, runtime::now());
        RpcReply::decode(&reply)
            .map_err(|error| self.back_off(Unreachable(format!("reply of node {}: {error}", self.to))))
    }

    /// Sends all chunks of a snapshot, unless the member replies with a higher vote.
    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Result<SnapshotResponse<TypeConfig>, Failure> {
        let mut theirs = vote;
        for chunk in split(vote, snapshot) {
            theirs = match self.send_chunk(chunk).await? {
                RpcReply::Snapshot(response) => response.vote,
                RpcReply::SnapshotRestart(gap) => return Err(RPCError::Network(NetworkError::new(&gap))),
                other => return Err(self.unexpected(other)),
            };
            self.check_term(&theirs, &vote)?;
            if theirs > vote {
                break;
            }
        }
        Ok(SnapshotResponse::new(theirs))
    }

    async fn send_chunk(&self, chunk: Chunk) -> Result<RpcReply, Failure> {
        for _ in 0..CHUNK_RETRIES {
            match self.call(Kind::Snapshot, RpcRequest::Snapshot(chunk.clone())).await {
                Err(RPCError::Network(_)) => {}
                ended => return ended,
            }
        }
        self.call(Kind::Snapshot, RpcRequest::Snapshot(chunk)).await
    }

    /// Rejects a reply whose term is implausibly far ahead of ours.
    fn check_term(&self, theirs: &Vote, ours: &Vote) -> Result<(), Failure> {
        check_vote(theirs, ours.leader_id.term).map_err(|error| self.back_off(Unreachable(error.to_string())))
    }

    /// Logs `error`, and wraps it in the failure that makes openraft wait before its next call.
    fn back_off(&self, error: Unreachable) -> Failure {
        tracing::debug!(node = %self.to, %error, "cannot call a member");
        RPCError::Unreachable(openraft::errors::Unreachable::new(&error))
    }

    fn unexpected(&self, reply: RpcReply) -> Failure {
        self.back_off(Unreachable(match reply {
            RpcReply::Refused(refusal) => format!("node {} refused: {refusal}", self.to),
            RpcReply::Failed(why) => format!("node {} failed: {why}", self.to),
            _ => format!("node {} sent an unexpected reply type", self.to),
        }))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, Failure> {
        let (vote, previous, last) = (rpc.vote, rpc.prev_log_id, rpc.last_log_id());
        let is_heartbeat = rpc.entries.is_empty();
        let sent = runtime::now();
        let result = match (self.call(self.append_kind, RpcRequest::Append(rpc)).await?, previous) {
            (RpcReply::Append(AppendReply::Success), _) => Ok(last),
            (RpcReply::Append(AppendReply::Conflict), Some(log_id)) => {
                Err(AppendError::Conflict { log_id, hint: None })
            }
            (RpcReply::Append(AppendReply::HigherVote(theirs)), _) => {
                self.check_term(&theirs, &vote)?;
                return Ok(Err(AppendError::HigherVote(theirs)));
            }
            (other, _) => return Err(self.unexpected(other)),
        };
        if is_heartbeat {
            lock(&self.network.links).acknowledged(self.to, vote, sent, runtime::now());
        }
        Ok(result)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => sent.map_err(StreamingError::from),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Failure> {
        let candidacy = Candidacy { vote: rpc.vote, last_log_id: rpc.last_log_id };
        match self.call(Kind::Vote, RpcRequest::Vote(candidacy)).await? {
            RpcReply::Vote(response) => {
                self.check_term(&response.vote, &candidacy.vote)?;
                Ok(response)
            }
            other => Err(self.unexpected(other)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(BACKOFF)))
    }
}
