//! Brings the rows of a request's images from its entry node to the engines that compute their positions.
//!
//! An engine asks by key, and only for an image that its prefix cache does not cover. A stage on another node opens a
//! stream for each image. The wait has no timeout, since encoding can take minutes: it ends with the session or the link.

mod store;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coel_gossip::{Frame, FrameStream, Incoming, Protocol};
use coel_kernels::images::{ImageLayout, ImageSpan, ImageStyle};
use coel_model::nn::images::ImageRows;
use coel_model::serve::images::{ImageReply, ImageSource};
use coel_model::serve::requests::SessionOptions;
use coel_os::sync::lock;
use coel_pipeline::{Fault, Images, Resume, Span};
use coel_store::{ModelId, NodeId};
pub(crate) use store::{ImageStore, Offer};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Stages;
use super::link::{HEADER_TIMEOUT, LinkError, peer_of};
use crate::deployment::hosting::loans::Charge;
use crate::mesh::ModelView;
use crate::mesh::rpc::fan_out::{model_header, model_of};

/// The question's header names the model. Its payload is a byte that allows encoding if it is 1, then the key. The reply
/// is the rows as little-endian `f32` in frames without a header, then a frame with [`END`] and the error, if any.
pub(crate) const PROTOCOL: Protocol = Protocol::new("/coel/image-rows/1", 4 * FRAME_VALUES as u32 + 64);
const FRAME_VALUES: usize = 1 << 16;
const END: &[u8] = b"end";
/// Twice the values of 1,024 tokens with three deepstack outputs, for a hidden size of 8,192.
const VALUES_MAX: usize = 1 << 26;
/// A stream that breaks is opened again this many times.
const RETRIES_MAX: usize = 30;
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A failure to get an image's rows from the entry node.
#[derive(Debug, thiserror::Error)]
enum PullError {
    /// The last error of a link that failed on every attempt.
    #[error("cannot get an image from the request's entry node: {0}")]
    Link(Box<LinkError>),
    /// The entry node's message.
    #[error("{0}")]
    Refused(String),
    #[error("an image has more than {} values", VALUES_MAX)]
    TooLarge,
}

/// The stage protocol's form of a request's images.
pub(super) fn describe(layout: &ImageLayout) -> Images {
    let ImageStyle { mrope, deepstack, bidirectional } = layout.style();
    let span = |&ImageSpan { start, grid, key, first_row }: &ImageSpan| Span { start, grid, key, first_row };
    Images { spans: layout.spans().iter().map(span).collect(), mrope, deepstack, bidirectional }
}

/// The inverse of [`describe`].
pub(super) fn layout(images: &Images) -> Result<ImageLayout, Fault> {
    let Images { ref spans, mrope, deepstack, bidirectional } = *images;
    let span = |&Span { start, grid, key, first_row }: &Span| ImageSpan { start, grid, key, first_row };
    let style = ImageStyle { mrope, deepstack, bidirectional };
    ImageLayout::new(style, spans.iter().map(span).collect()).map_err(Fault::Internal)
}

impl Stages {
    /// The images of the requests whose entry is this node.
    pub fn images(&self) -> &ImageStore {
        &self.0.images
    }

    /// Gives a stage's session the images of its request.
    pub(super) fn with_images(&self, options: SessionOptions, job: &Resume) -> Result<SessionOptions, Fault> {
        let layout = layout(&job.images)?;
        let source = FromEntry {
            view: self.0.node.view.clone(),
            own: self.images().clone(),
            entry: job.entry,
            // A standby's job has no `stages`. It is not worth encoding an image again.
            may_encode: job.stages.is_some(),
            runtime: Handle::current(),
            charge: Arc::default(),
        };
        options.with_images(layout.style(), layout.spans().into(), Arc::new(source)).map_err(Fault::Internal)
    }
}

/// The source of one stage session's rows.
#[derive(Clone)]
struct FromEntry {
    view: ModelView,
    own: ImageStore,
    entry: NodeId,
    may_encode: bool,
    runtime: Handle,
    /// The memory charge for the latest image only, since a session holds one at a time.
    charge: Arc<Mutex<Option<Charge>>>,
}

impl ImageSource for FromEntry {
    fn fetch(&self, key: [u8; 32], mut reply: ImageReply) {
        if self.entry == self.view.node() {
            return self.own.ask(key, self.may_encode, reply);
        }
        let source = self.clone();
        self.runtime.spawn(async move {
            let rows = tokio::select! {
                rows = source.pull(key) => rows,
                () = reply.closed() => return,
            };
            *lock(&source.charge) = rows.as_ref().ok().map(|rows| source.own.charge(rows));
            drop(reply.send(rows.map_err(|error| error.to_string())));
        });
    }
}

impl FromEntry {
    async fn pull(&self, key: [u8; 32]) -> Result<ImageRows, PullError> {
        let mut retries_left = RETRIES_MAX;
        loop {
            match self.pull_once(key).await {
                Ok(answer) => return answer,
                Err(_) if retries_left > 0 => {
                    retries_left -= 1;
                    sleep(RETRY_AFTER).await;
                }
                Err(error) => return Err(PullError::Link(Box::new(error))),
            }
        }
    }

    /// An outer error is a failure of the link, and may be retried. The inner result is final.
    async fn pull_once(&self, key: [u8; 32]) -> Result<Result<ImageRows, PullError>, LinkError> {
        let view = &self.view;
        let peer = peer_of(view, self.entry).ok_or(LinkError::NotMember)?;
        let mut stream = view.gossip().open(peer, PROTOCOL).await?;
        let question = Frame::new(model_header(view.id()), [&[u8::from(self.may_encode)][..], &key].concat());
        stream.send(&question).await?;
        let mut rows = Vec::new();
        while rows.len() <= VALUES_MAX {
            let frame = stream.recv().await?.ok_or(LinkError::Unanswered)?;
            match (&frame.header[..], &frame.payload[..]) {
                (END, []) => return Ok(Ok(rows.into())),
                (END, why) => {
                    let message = String::from_utf8_lossy(why).replace(char::is_control, " ");
                    return Ok(Err(PullError::Refused(message)));
                }
                (_, values) => rows.extend(values.as_chunks().0.iter().map(|value| f32::from_le_bytes(*value))),
            }
        }
        Ok(Err(PullError::TooLarge))
    }
}

/// Answers stages until the swarm stops. `find` returns the stages of a model.
pub(crate) async fn serve(mut incoming: Incoming, find: impl Fn(ModelId) -> Option<Stages> + Clone + Send + 'static) {
    let mut answers = JoinSet::new();
    while let Some((_, stream)) = incoming.next().await {
        while answers.try_join_next().is_some() {}
        answers.spawn(answer(stream, find.clone()));
    }
}

async fn answer(mut stream: FrameStream, find: impl Fn(ModelId) -> Option<Stages>) -> Option<()> {
    let Ok(Ok(Some(question))) = timeout(HEADER_TIMEOUT, stream.recv()).await else { return None };
    let (&may_encode, key) = question.payload.split_first()?;
    let (reply, rows) = oneshot::channel();
    let model = model_of(&question)?;
    find(model)?.images().ask(key.try_into().ok()?, may_encode == 1, reply);
    // The stage writes nothing more, so `recv` returns when it has dropped the stream.
    let rows = tokio::select! {
        rows = rows => rows.ok()?,
        _ = stream.recv() => return None,
    };
    for values in rows.as_deref().unwrap_or_default().chunks(FRAME_VALUES) {
        let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        stream.send(&Frame::new(Bytes::new(), bytes)).await.ok()?;
    }
    stream.send(&Frame::new(END, rows.err().unwrap_or_default())).await.ok()?;
    // Dropping the stream now could discard frames in flight.
    stream.recv().await.ok().map(drop)
}
