//! Submits an admitted request to the scheduler in segments, and fetches the image rows that each needs.
//!
//! A request without images is one segment. Otherwise a segment ends before an image whose rows have not arrived, and a
//! bidirectional span is a segment of its own. A request that waits for rows keeps its pages, and delays no batch.
//!
//! A session holds the rows of one image at a time, which bounds their memory however long its history is. If
//! experts are paged, each segment would read them again, so it first gathers the images of a whole long chunk.

use std::{
    collections::BTreeMap,
    pin::Pin,
    task::{Context, Poll, ready},
};

use coel_kernels::images::ImageLayout;
use tokio::sync::oneshot;

use super::{Batches, OpenRequest};
use crate::{
    lossy::ReducedPrompt,
    nn::images::ImageRows,
    serve::{
        expert_source::SourceError,
        ids::{RequestId, SessionId},
        images::SharedSource,
    },
};

/// The reason that an image has no usable rows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum FetchError {
    /// The source's message, which may come from a peer.
    #[error("{0}")]
    Source(String),
    #[error("the request for an image's rows was dropped")]
    Dropped,
    #[error("the vision tower returned {values} values for {count} rows of {width}")]
    Shape { values: usize, count: usize, width: usize },
    #[error("the vision tower returned values that are not finite")]
    NotFinite,
}

/// The rows of one of a session's next images.
pub(super) struct Fetch {
    key: [u8; 32],
    /// The number of rows that the image's spans read.
    count: usize,
    /// The number of values in a row.
    width: usize,
    reply: oneshot::Receiver<Result<ImageRows, String>>,
    result: Option<Result<ImageRows, FetchError>>,
}

impl Fetch {
    fn start(key: [u8; 32], source: &SharedSource, images: &ImageLayout, hidden: usize) -> Self {
        let spans = images.spans().iter().filter(|span| span.key == key);
        let count = spans.map(|span| span.first_row + span.positions().len()).fold(0, usize::max);
        let (sender, reply) = oneshot::channel();
        source.0.fetch(key, sender);
        let width = (1 + images.style().deepstack) * hidden;
        Self { key, count, width, reply, result: None }
    }

    /// Ready once, when the source replies.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.result.is_some() {
            return Poll::Pending;
        }
        let reply = ready!(Pin::new(&mut self.reply).poll(context));
        let Self { count, width, .. } = *self;
        self.result = Some(match reply {
            Err(_) => Err(FetchError::Dropped),
            Ok(Ok(rows)) if rows.len() / width < count || !rows.len().is_multiple_of(width) => {
                Err(FetchError::Shape { values: rows.len(), count, width })
            }
            Ok(Ok(rows)) if !rows.iter().all(|value| value.is_finite()) => Err(FetchError::NotFinite),
            Ok(result) => result.map_err(FetchError::Source),
        });
        Poll::Ready(())
    }

    fn rows(&self) -> Option<ImageRows> {
        self.result.clone()?.ok()
    }
}

impl Batches {
    /// Submits the request's next segment, unless it has to wait for an image.
    pub(super) fn submit(&mut self, id: RequestId) {
        let ready_end = self.fetch_image(id);
        let request = self.requests.get_mut(&id).expect("the request is open");
        let OpenRequest { session, position, .. } = *request;
        request.awaits_image = ready_end == Ok(position);
        let end = match ready_end {
            // Tell the scheduler not to wait for this session meanwhile.
            Ok(_) if request.awaits_image => return self.scheduler.gone(session),
            Ok(end) => end,
            Err(why) => {
                self.fetches.remove(&session);
                self.admission.cancel(session, id);
                let error = SourceError::Failed(why.to_string());
                return self.requests.remove(&id).expect("the request is open").fail(error.into());
            }
        };
        match request.options.images.bidirectional(position..end).first() {
            Some(span) if span.start <= position => self.scheduler.submit_whole(id, session, span.end() - position),
            Some(span) => self.scheduler.submit(id, session, span.start - position),
            // Drafts are scheduled as decode, unless earlier rows must be prefilled first, as after a preemption.
            None if request.kind.floor(request.end).is_some_and(|floor| position >= floor) => {
                self.scheduler.submit_drafts(id, session, end - position);
            }
            None => {
                let multiple = request.options.prompt.map_or(1, ReducedPrompt::chunk_multiple);
                self.scheduler.submit_in_multiples(id, session, end - position, multiple);
            }
        }
    }

    /// Submits the requests whose image has arrived.
    pub(super) fn submit_awaiting(&mut self) {
        let awaiting = self.requests.iter().filter(|(_, request)| request.awaits_image);
        let ids: Vec<_> = awaiting.map(|(id, _)| *id).collect();
        for id in ids {
            self.submit(id);
        }
    }

    /// The rows that have arrived for a session, by image.
    pub(super) fn image_rows(&self, session: SessionId) -> BTreeMap<[u8; 32], ImageRows> {
        let fetches = self.fetches.get(&session).into_iter().flatten();
        fetches.filter_map(|fetch| Some((fetch.key, fetch.rows()?))).collect()
    }

    /// The memory of all but the first image of each session that is not in a streamed chunk.
    pub(super) fn gathered_image_bytes(&self) -> u64 {
        let streamed = self.in_flight.iter().find(|batch| batch.stream.is_some()).map(|batch| batch.entries[0].session);
        let waiting = self.fetches.iter().filter(|(session, _)| Some(**session) != streamed);
        let gathered = waiting.flat_map(|(_, fetches)| fetches.iter().skip(1));
        gathered.map(|fetch| size_of::<f32>() as u64 * (fetch.count * fetch.width) as u64).sum()
    }

    /// The position up to which a submitted request lacks no image rows.
    pub(super) fn fetched_end(&self, request: &OpenRequest) -> usize {
        // Layers that read no rows fetch none.
        let Some(fetches) = self.fetches.get(&request.session) else { return request.end };
        let has_rows = |key: [u8; 32]| fetches.iter().any(|fetch| fetch.key == key && fetch.rows().is_some());
        let mut spans = request.options.images.overlapping(request.position..request.end).iter();
        spans.find(|span| !has_rows(span.key)).map_or(request.end, |span| span.start.max(request.position))
    }

    /// Fetches the request's next images one after another, and returns the position up to which it can run.
    fn fetch_image(&mut self, id: RequestId) -> Result<usize, FetchError> {
        let request = &self.requests[&id];
        let OpenRequest { session, position, end, ref options, .. } = *request;
        let images = &options.images;
        // Image rows enter at the embedding and after each of the first `deepstack` layers.
        let reads_rows = self.state.layers().start <= images.style().deepstack;
        if !reads_rows {
            return Ok(end);
        }
        let Some(source) = options.image_source.as_ref() else { return Ok(end) };
        let chunk_end = position + self.streamed_rows_max(request);
        // On a stage, an image may continue in a later request.
        let remaining = images.overlapping(position..usize::MAX);
        // Keep the images of the next streamed chunk, or at least the next image.
        let count = remaining.partition_point(|span| span.start < chunk_end).max(1);
        let next = &remaining[..count.min(remaining.len())];
        let fetches = self.fetches.entry(session).or_default();
        fetches.retain(|fetch| next.iter().any(|span| span.key == fetch.key));
        for span in next.iter().filter(|span| span.start < end) {
            let index = if let Some(index) = fetches.iter().position(|fetch| fetch.key == span.key) {
                index
            } else {
                fetches.push(Fetch::start(span.key, source, images, self.state.spec.hidden_size()));
                fetches.len() - 1
            };
            match &fetches[index].result {
                // A streamed chunk waits for all its images.
                None if span.start < chunk_end => return Ok(position),
                None => break,
                Some(Ok(_)) => {}
                Some(Err(why)) => return Err(why.clone()),
            }
        }
        Ok(self.fetched_end(request))
    }
}
