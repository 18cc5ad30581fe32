//! `coel weights push`: asks another member to fetch slices from this one ahead of need.
//!
//! The sender issues a [`PushRequest`]. The receiver checks its own disk space, fetches as `coel weights fetch --from`
//! would, and streams its progress back. Invariant: a request is bounded, and costs the receiver no more than the
//! sender uploads. The protocol also carries the [`Sweep`] of `coel weights gc`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use coel_gossip::{Frame, FrameStream, Incoming, PeerId, Protocol};
use coel_os::sync::lock;
use coel_store::cbor::CborError;
use coel_store::{Deployment, ModelId, NodeId, Precision, cbor};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::{debug, info};

use super::fetching::{fetch, fetch_tower};
use super::stock::Stock;
use super::{Details, FetchFrom, Report, Shares, Talk, TaskReply, ToolHandles, leftovers, until_removed};
use crate::catalog::inventory::parts::{ModelPart, Selection};
use crate::catalog::progress::Phase;
use crate::mesh::MeshView;
use crate::util::ids;

/// Sent in every request. Other versions are refused.
const VERSION: u32 = 1;
const FRAME_BYTES_MAX: usize = 60 << 10;
pub const PROTOCOL: Protocol = Protocol::new("/coel/push/1", 64 << 10);
/// Maximum parts in one request.
pub(super) const PARTS_MAX: usize = 4096;
/// Maximum concurrent pushes to this node.
const PUSHES_MAX: usize = 4;
/// Timeout for the receiver's next message. It reports progress four times a second.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Asks a member to fetch parts from the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PushRequest {
    version: u32,
    model: ModelId,
    which: Selection,
    precision: Option<Precision>,
    /// Parts by their index in [`ModelPart::all`]. If not empty, this overrides `which` and `precision`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<(u32, Precision)>,
    /// Set if `parts` are those of the model's encoder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_encoder: bool,
    /// Set if `parts` are those of [`Stock::extras`]. This overrides `is_encoder`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_extra: bool,
}

/// Asks a member to delete the files that belong to no model.
#[derive(Serialize, Deserialize)]
pub(super) struct Sweep {
    pub dry_run: bool,
}

/// A message that cannot be written to a frame, or read from one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum MessageError {
    #[error(transparent)]
    Unencodable(CborError),
    #[error("the request is too large; specify layers instead of experts")]
    TooLarge,
    #[error("malformed message: {0}")]
    Malformed(CborError),
}

fn encode(message: &impl Serialize) -> Result<Frame, MessageError> {
    let header = cbor::to_vec(message).map_err(MessageError::Unencodable)?;
    if header.len() > FRAME_BYTES_MAX {
        return Err(MessageError::TooLarge);
    }
    Ok(Frame { header: header.into(), payload: Bytes::new() })
}

fn decode<T: serde::de::DeserializeOwned>(frame: &Frame) -> Result<T, MessageError> {
    cbor::from_slice(&frame.header, FRAME_BYTES_MAX).map_err(MessageError::Malformed)
}

/// Has the member called `to` fetch the parts from this node.
///
/// # Errors
/// There is no such member, it is this node, or it fails to reply or refuses the push.
pub(crate) async fn push_to(
    stock: &Stock,
    to: &str,
    which: Selection,
    precision: Option<Precision>,
    talk: &Talk,
) -> anyhow::Result<Report> {
    stock.running()?;
    let request = PushRequest {
        version: VERSION,
        model: stock.model,
        which,
        precision,
        parts: Vec::new(),
        is_encoder: false,
        is_extra: false,
    };
    let receiver = stock.member(to)?;
    let report = ask(stock, receiver, &request, talk).await?;
    lock(&talk.details).receiver = Some(stock.name(receiver));
    Ok(report)
}

/// Has `node` fetch up to [`PARTS_MAX`] parts from this one, each at its precision.
pub(super) async fn push_parts(
    stock: &Stock,
    node: NodeId,
    parts: &[(u32, Precision)],
    talk: &Talk,
) -> anyhow::Result<Report> {
    let model = stock.model;
    let which = Selection::All;
    let parts = parts.to_vec();
    let is_encoder = stock.is_encoder();
    let is_extra = stock.extras().is_some_and(|extras| extras.manifest.same_content(&stock.manifest));
    let request = PushRequest { version: VERSION, model, which, precision: None, parts, is_encoder, is_extra };
    ask(stock, node, &request, talk).await
}

async fn ask(stock: &Stock, node: NodeId, request: &PushRequest, talk: &Talk) -> anyhow::Result<Report> {
    let running = stock.running()?;
    if Some(node) == stock.node {
        bail!("this node cannot push to itself; `coel weights fetch` gets weights here");
    }
    let peer = stock.state.members.get(&node).and_then(|member| ids::peer_id(&member.peer));
    let peer = peer.with_context(|| format!("node {node} has no address"))?;
    converse(&running.view, peer, &stock.name(node), request, talk).await
}

/// Sends a request to the member called `name`, and forwards its progress and its [`Details`] to `talk`.
pub(super) async fn converse(
    view: &MeshView,
    peer: PeerId,
    name: &str,
    request: &(impl Serialize + Sync),
    talk: &Talk,
) -> anyhow::Result<Report> {
    let broken =
        |error: &dyn std::fmt::Display| anyhow!("{name} cannot be reached: {error}; `coel status` shows its state");
    let mut stream = view.gossip().open(peer, PROTOCOL).await.map_err(|error| broken(&error))?;
    stream.send(&encode(request)?).await.map_err(|error| broken(&error))?;
    loop {
        let heard = timeout(REPLY_TIMEOUT, stream.recv()).await.map_err(|_| broken(&"it has stopped responding"))?;
        let frame = heard
            .map_err(|error| broken(&error))?
            .ok_or_else(|| broken(&"it is not accepting more pushes at the moment"))?;
        match decode(&frame)? {
            TaskReply::Progress { what, done, total } => {
                let phase = Phase::parse(&what);
                talk.progress(&phase.renamed(format!("{name} is {}", phase.name)), done, total);
            }
            TaskReply::Step(step) => talk.did(step).await,
            TaskReply::Done(report) => {
                let mut report: Report = serde_json::from_value(report).map_err(|error| broken(&error))?;
                *lock(&talk.details) = std::mem::take(&mut report.details);
                return Ok(Report { fault: report.fault.map(|fault| format!("{name}: {fault}")), ..report });
            }
            TaskReply::Failed(why) => bail!("{name}: {why}"),
        }
    }
}

/// Serves push requests until the swarm stops.
pub(crate) async fn accept(mut incoming: Incoming, node: ToolHandles) {
    let permits = Arc::new(Semaphore::new(PUSHES_MAX));
    while let Some((peer, stream)) = incoming.next().await {
        // Dropping the stream tells the sender that this node takes no more pushes at the moment.
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };
        let node = node.clone();
        tokio::spawn(async move {
            if let Err(error) = answer(stream, &node).await {
                debug!(%peer, error = error.to_string(), "a push ended early");
            }
            drop(permit);
        });
    }
}

async fn answer(mut stream: FrameStream, node: &ToolHandles) -> anyhow::Result<()> {
    let Some(frame) = stream.recv().await? else { return Ok(()) };
    let peer = stream.peer();
    let (talk, mut heard) = Talk::new();
    // The work is cancelled as soon as a send to the other node fails.
    let work = async {
        let from = node.view.mesh().node_of(&ids::peer_key(peer)).context("the pushing node is not a member")?;
        if let Ok(Sweep { dry_run }) = decode(&frame) {
            return leftovers::sweep(&node.importer, dry_run, &talk).await;
        }
        let request: PushRequest = decode(&frame)?;
        if request.version != VERSION {
            bail!("push protocol version {}; this node uses version {VERSION}", request.version);
        }
        let model = node.deployments.all().into_iter().find(|model| model.view.id() == request.model);
        let model = model.with_context(|| format!("this node does not know the model {} yet", request.model))?;
        let mut stock = Stock::of(node, &model).await?;
        if request.is_extra {
            stock = stock.extras().context("this node does not know the model's frame or MTP layer yet")?;
        } else if request.is_encoder && !stock.is_encoder() {
            stock = stock.tower().context("this node does not know the model's vision tower yet")?;
        }
        let PushRequest { which, precision, parts, .. } = request;
        info!(%peer, "receiving weights pushed by another node");
        let shares = Shares::of(&stock, Deployment::default()).await;
        let all = ModelPart::all(&stock.manifest);
        let chosen = if parts.is_empty() {
            which.choose_for(&stock.manifest, &shares.own(&stock), precision)?
        } else {
            let listed = parts.iter().map(|(index, precision)| Some((all.get(*index as usize)?.clone(), *precision)));
            listed.collect::<Option<Vec<_>>>().context("the model has no such part")?
        };
        let fetching = async {
            let report = fetch(&stock, &shares, &chosen, FetchFrom::Node(from.to_string()), &talk).await?;
            // Fetch the tower from any peer, because the sender may have the whole language model without it.
            let is_whole = parts.is_empty() && which == Selection::All;
            if is_whole { fetch_tower(&stock, FetchFrom::Peers, report, &talk).await } else { Ok(report) }
        };
        let report = tokio::select! {
            report = fetching => report?,
            why = until_removed(&stock) => return Err(why),
        };
        let mut details = Details::default();
        details.add_sources(&lock(&stock.running()?.received));
        details.count_resumed(&report);
        Ok(serde_json::to_value(Report { details, ..report })?)
    };
    tokio::pin!(work);
    let done = loop {
        tokio::select! {
            done = &mut work => break done,
            Some(reply) = heard.recv() => send(&mut stream, &reply).await?,
        }
    };
    while let Ok(reply) = heard.try_recv() {
        send(&mut stream, &reply).await?;
    }
    send(&mut stream, &done.map_or_else(|error| TaskReply::Failed(error.to_string()), TaskReply::Done)).await
}

async fn send(stream: &mut FrameStream, reply: &TaskReply) -> anyhow::Result<()> {
    Ok(stream.send(&encode(reply)?).await?)
}

#[cfg(test)]
mod tests {
    use super::super::{Did, Step, Tally};
    use super::*;

    #[test]
    fn messages_round_trip() {
        let which = Selection::These { experts: vec!["3.17".parse().unwrap()], layers: vec![2] };
        let (precision, parts) = (Some(Precision::Q8), vec![(u16::MAX.into(), Precision::Exact); PARTS_MAX]);
        let request = PushRequest {
            version: VERSION,
            model: ModelId([1; 32]),
            which,
            precision,
            parts,
            is_encoder: true,
            is_extra: true,
        };
        assert_eq!(decode(&encode(&request).unwrap()), Ok(request));
        let report = Report { did: [(Did::Fetched, Tally { blobs: 2, bytes: 1 << 40 })].into(), ..Report::default() };
        let step = Step { did: Did::Failed, part: "3.17".into(), slice: None, bytes: 3, note: Some("why".into()) };
        for reply in [
            TaskReply::Step(step),
            TaskReply::Progress { what: "fetching".into(), done: 1, total: 2 },
            TaskReply::Done(serde_json::to_value(report).unwrap()),
        ] {
            assert_eq!(decode(&encode(&reply).unwrap()), Ok(reply));
        }
    }

    #[test]
    fn a_list_that_does_not_fit_a_message_is_refused() {
        let experts = (0..60_000).map(|index| coel_store::ExpertId::new(0, index)).collect();
        let which = Selection::These { experts, layers: Vec::new() };
        assert!(encode(&which).unwrap_err().to_string().contains("specify layers"));
    }
}
