//! The positions of a request's images among its tokens. Their rows do not travel in this protocol: a stage that needs
//! them asks the entry node by key.

use crate::settings::{LONG_CHUNK_ROWS_MAX, TOKENS_MAX};

/// Maximum spans of one request.
pub(crate) const SPANS_MAX: usize = 4096;

/// A run of placeholder tokens: an image, or one of its tiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: usize,
    /// Height and width, in tokens.
    pub grid: [usize; 2],
    /// Identifies the image's rows.
    pub key: [u8; 32],
    /// The index of its first token among those rows.
    pub first_row: usize,
}

impl Span {
    fn end(&self) -> usize {
        self.start.saturating_add(self.grid[0].saturating_mul(self.grid[1]))
    }
}

/// The images of a request, and how its model reads them. They are the same in all attempts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Images {
    /// In order of position.
    pub spans: Vec<Span>,
    /// The M-RoPE sections, for the engine.
    pub mrope: Option<[usize; 3]>,
    /// The number of layers to whose output the engine adds further rows.
    pub deepstack: usize,
    /// Whether a span's tokens attend to later ones of that span, so that no chunk may end inside it.
    pub bidirectional: bool,
}

impl Images {
    /// Whether the spans are nonempty, ordered, disjoint and within the protocol's limits.
    pub(crate) fn is_valid(&self) -> bool {
        let length_max = if self.bidirectional { LONG_CHUNK_ROWS_MAX } else { TOKENS_MAX };
        let lengths = 1..=length_max;
        let fits =
            |span: &Span| lengths.contains(&(span.end() - span.start)) && span.end().max(span.first_row) <= TOKENS_MAX;
        self.spans.iter().all(fits) && self.spans.is_sorted_by(|span, next| span.end() <= next.start)
    }

    /// The span that forbids a chunk to end at `end`.
    fn split_by(&self, end: usize) -> Option<&Span> {
        self.spans.iter().find(|span| self.bidirectional && span.start < end && end < span.end())
    }

    /// The last position up to `end` at which a chunk may end.
    pub(crate) fn floor(&self, end: usize) -> usize {
        self.split_by(end).map_or(end, |span| span.start)
    }

    /// The end of a chunk that starts at `position` and would end at `end`.
    pub(crate) fn chunk_end(&self, position: usize, end: usize) -> usize {
        self.split_by(end).map_or(end, |span| if span.start > position { span.start } else { span.end() })
    }

    /// 64 bits of the key of the span that starts at `position`, or 0.
    pub(crate) fn salt(&self, position: usize) -> u64 {
        let index = self.spans.binary_search_by_key(&position, |span| span.start).ok();
        index.and_then(|index| self.spans[index].key.first_chunk().copied()).map_or(0, u64::from_le_bytes)
    }
}
