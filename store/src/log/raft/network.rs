//! Sends openraft's RPCs over the node's [`Transport`].
//!
//! Wraps each request in an envelope and translates the reply. An unreachable member or an invalid reply makes openraft
//! back off.
//!
//! A call lasts until its reply arrives or [`Links`] abandons it, regardless of openraft's timeouts. openraft therefore
//! sees each reply as the result of the request that caused it.

use super::async_runtime::without_timeout;
use super::links::{Call, Kind, Links};
use super::rpc::{Envelope, RpcReply, RpcRequest, check_vote};
use super::types::{RaftNode, TypeConfig, Vote};
use crate::ids::{MeshId, NodeId, Peer};
use crate::runtime;
use coel_os::sync::lock;
use futures::future::BoxFuture;
use openraft::RaftNetworkFactory;
use openraft::error::{
    InstallSnapshotError, NetworkError, PayloadTooLarge, RPCError, RaftError, RemoteError, SnapshotMismatch,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use std::sync::{Arc, Mutex};
use std::time::Duration;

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
        PeerClient { network: self.clone(), to: target, peer: node.peer.clone() }
    }
}

/// Rejects a reply whose term is implausibly far ahead of ours.
fn check_term(theirs: &Vote, ours: &Vote) -> Result<(), Unreachable> {
    check_vote(theirs, ours.leader_id.term).map_err(|error| Unreachable(error.to_string()))
}

type Failure<E = openraft::error::Infallible> = RPCError<NodeId, RaftNode, RaftError<NodeId, E>>;

#[allow(clippy::result_large_err, reason = "openraft defines the error")]
impl PeerClient {
    async fn call<E: std::error::Error>(&self, kind: Kind, request: RpcRequest) -> Result<RpcReply, Failure<E>> {
        let envelope = Envelope { mesh: self.network.mesh, to: self.to, request };
        let bytes = envelope.encode().map_err(|error| self.back_off(Unreachable(error.to_string())))?;
        self.send(kind, bytes).await
    }

    async fn send<E: std::error::Error>(&self, kind: Kind, bytes: Vec<u8>) -> Result<RpcReply, Failure<E>> {
        let RaftNetwork { transport, links, check_period, .. } = &self.network;
        let call = lock(links).begin(self.to, kind, bytes.len(), runtime::now());
        let mut outstanding = Outstanding { links, call, is_answered: false };
        let mut pending = transport.call(self.peer.clone(), self.to, bytes);
        let reply = loop {
            if let Ok(reply) = without_timeout(runtime::timeout(*check_period, &mut pending)).await {
                break reply.map_err(|error| self.back_off(error))?;
            }
            if let Some(why) = lock(links).abandons(&call, runtime::now()) {
                tracing::debug!(node = %self.to, ?kind, %why, "abandoned a call");
                // openraft retries a network error without backoff.
                return Err(RPCError::Network(NetworkError::new(&why)));
            }
        };
        outstanding.is_answered = true;
        lock(links).heard(self.to, runtime::now());
        RpcReply::decode(&reply)
            .map_err(|error| self.back_off(Unreachable(format!("reply of node {}: {error}", self.to))))
    }

    /// Logs `error`, and wraps it in the failure that makes openraft wait before its next call.
    fn back_off<E: std::error::Error>(&self, error: Unreachable) -> Failure<E> {
        tracing::debug!(node = %self.to, %error, "cannot call a member");
        RPCError::Unreachable(openraft::error::Unreachable::new(&error))
    }

    fn unexpected<E: std::error::Error>(&self, reply: RpcReply) -> Failure<E> {
        self.back_off(Unreachable(match reply {
            RpcReply::Refused(refusal) => format!("node {} refused: {refusal}", self.to),
            RpcReply::Failed(why) => format!("node {} failed: {why}", self.to),
            _ => format!("node {} sent an unexpected reply type", self.to),
        }))
    }
}

impl openraft::RaftNetwork<TypeConfig> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, Failure> {
        let vote = rpc.vote;
        let entries = rpc.entries.len() as u64;
        let envelope = Envelope { mesh: self.network.mesh, to: self.to, request: RpcRequest::Append(rpc) };
        let bytes = match envelope.encode() {
            Ok(bytes) => bytes,
            // The request is too large, so ask openraft to send half as many entries.
            Err(_) if entries > 1 => return Err(PayloadTooLarge::new_entries_hint(entries / 2).into()),
            Err(error) => return Err(RPCError::Network(NetworkError::new(&error))),
        };
        let sent = runtime::now();
        match self.send(Kind::Append, bytes).await? {
            RpcReply::Append(response) => {
                if let AppendEntriesResponse::HigherVote(theirs) = &response {
                    check_term(theirs, &vote).map_err(|error| self.back_off(error))?;
                } else if entries == 0 {
                    // An append without entries is a heartbeat.
                    lock(&self.network.links).acknowledged(self.to, vote, sent, runtime::now());
                }
                Ok(response)
            }
            other => Err(self.unexpected(other)),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, Failure<InstallSnapshotError>> {
        let vote = rpc.vote;
        match self.call(Kind::Snapshot, RpcRequest::Snapshot(rpc.into())).await? {
            RpcReply::Snapshot(response) => {
                check_term(&response.vote, &vote).map_err(|error| self.back_off(error))?;
                Ok(response)
            }
            RpcReply::SnapshotRestart { expect, got } => {
                let mismatch = InstallSnapshotError::SnapshotMismatch(SnapshotMismatch { expect, got });
                Err(RPCError::RemoteError(RemoteError::new(self.to, RaftError::APIError(mismatch))))
            }
            other => Err(self.unexpected(other)),
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<NodeId>, _option: RPCOption) -> Result<VoteResponse<NodeId>, Failure> {
        let vote = rpc.vote;
        match self.call(Kind::Vote, RpcRequest::Vote(rpc)).await? {
            RpcReply::Vote(response) => {
                check_term(&response.vote, &vote).map_err(|error| self.back_off(error))?;
                Ok(response)
            }
            other => Err(self.unexpected(other)),
        }
    }
}
