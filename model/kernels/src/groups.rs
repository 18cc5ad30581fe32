//! Types for attention over groups of consecutive positions: the paging of group rows, and the arguments of pooling and
//! attention.
//!
//! Group `g` has the positions `g * ratio..(g + 1) * ratio`, and a row at position `p` sees the first `(p + 1) / ratio`
//! groups. A cache with a row per group is a latent cache in which group `g` takes the place of position `g`.

use std::borrow::Cow;

use crate::kv::{CacheShape, Span};

/// Maps a session's pages to those of a cache with one row per group.
///
/// A group's row belongs to the page of its last position. It depends on no later position, so it is shared,
/// overwritten and freed with that page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupPages {
    page_tokens: usize,
    ratio: usize,
}

impl GroupPages {
    pub fn new(page_tokens: usize, ratio: usize) -> Self {
        Self { page_tokens, ratio }
    }

    /// The most groups that end on one page.
    pub fn rows_per_page(self) -> usize {
        self.page_tokens.div_ceil(self.ratio)
    }

    /// Whether pages hold whole groups. If not, the group cache uses one page per row.
    fn is_aligned(self) -> bool {
        self.page_tokens.is_multiple_of(self.ratio)
    }

    /// The cache to allocate, given the shape that it would have with a row per position.
    pub fn shape(self, shape: CacheShape) -> CacheShape {
        if self.is_aligned() {
            CacheShape { page_tokens: self.rows_per_page(), ..shape }
        } else {
            CacheShape { pages: shape.pages * self.rows_per_page(), page_tokens: 1, ..shape }
        }
    }

    /// Translates a session's `pages` to its page table in the group cache.
    pub fn table(self, pages: &[u32]) -> Cow<'_, [u32]> {
        if self.is_aligned() {
            return Cow::Borrowed(pages);
        }
        let Self { page_tokens, ratio } = self;
        let rows = self.rows_per_page() as u32;
        let last_positions = (ratio - 1..pages.len() * page_tokens).step_by(ratio);
        last_positions.map(|last| pages[last / page_tokens] * rows + (last % page_tokens / ratio) as u32).collect()
    }
}

/// The groups whose last position is in `span`, as a span whose `past` and `rows` count groups. It may be empty.
pub fn completed<'a>(span: &Span<'a>, ratio: usize) -> Span<'a> {
    let past = span.past / ratio;
    Span { rows: (span.past + span.rows) / ratio - past, past, pages: span.pages }
}

/// Parameters for pooling the stored rows of a group into one row.
pub struct Pooling<'a, V> {
    pub ratio: usize,
    /// Whether values and logits have two halves. A group then pools the first half at the previous group's positions,
    /// and the second half at its own. Requires a `bias`.
    pub overlap: bool,
    /// Without a bias, pooling is the mean. With one, a stored row is `width` values followed by their logits, and each
    /// column is weighted by a softmax over positions. The bias is `[ratio, width]`, and is added to the logits by
    /// position in the group.
    pub bias: Option<&'a V>,
}

impl<V> Pooling<'_, V> {
    /// The width of the result for stored rows of `stored` values.
    pub fn dim(&self, stored: usize) -> usize {
        let values = if self.bias.is_some() { stored / 2 } else { stored };
        if self.overlap { values / 2 } else { values }
    }
}

/// The groups that rows attend to.
pub struct Groups<'a, R, C> {
    pub ratio: usize,
    /// The result of `top_groups`. `None` gives the same bits as a list of all groups that a row sees.
    pub chosen: Option<&'a R>,
    /// The cache of pooled rows, the layer's index in it, and spans with its page tables. This cache has the same width
    /// and precision as the main one. A row attends to its sliding window and then to the groups' pooled rows.
    ///
    /// If `None`, a row attends to every position of the groups, and then to the positions of its own incomplete group.
    pub pooled: Option<(&'a C, usize, &'a [Span<'a>])>,
}
