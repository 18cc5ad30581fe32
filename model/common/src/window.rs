//! Page arithmetic for layers that attend to a sliding window.
//!
//! Such layers keep their keys and values in a separate pool, and a session frees the pages that fall out of its
//! window.

use coel_kernels::side::SideShape;
use coel_weights::config::LayerSpec;

use crate::{CHUNK_ROWS, WHOLE_ROWS_MAX};

/// Beyond what one session needs, a window's pool gets one page for this many pages of the full pool. The extra pages
/// serve concurrent sessions and the prefix cache.
const EXTRA_SHARE: usize = 4;
/// A [costly](Window::is_costly) window's extra space is at most this many tokens, plus one page per `COSTLY_SHARE`
/// pages of the full pool.
const COSTLY_TOKENS: usize = 1024;
pub(crate) const COSTLY_SHARE: usize = 32;

/// A sliding window, measured in pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    /// Number of pages before its own that a row can attend to.
    behind: usize,
    page_tokens: usize,
    is_costly: bool,
}

impl Window {
    /// A window in which a row sees `tokens` positions, its own included.
    pub fn new(tokens: usize, page_tokens: usize) -> Self {
        Self { behind: tokens.saturating_sub(1).div_ceil(page_tokens), page_tokens, is_costly: false }
    }

    /// The window of a layer's main cache, if it has one.
    pub fn of_layer(layer: &LayerSpec, page_tokens: usize) -> Option<Self> {
        Some(Self { is_costly: layer.compressed().is_some(), ..Self::new(layer.cache.window()?, page_tokens) })
    }

    /// The window of a side cache, if it has one.
    pub fn of_side(side: SideShape, page_tokens: usize) -> Option<Self> {
        Some(Self { is_costly: true, ..Self::new(side.window?, page_tokens) })
    }

    /// Whether this is a short window that needs more memory per position than the full pool does. The pool of such a
    /// window is kept small.
    pub(crate) fn is_costly(self) -> bool {
        self.is_costly
    }

    /// The first page that any row on the page of `position` can see.
    pub fn first_page(self, position: usize) -> usize {
        (position / self.page_tokens).saturating_sub(self.behind)
    }

    /// The most pages that a session holds at once: its window and one batch of rows, which may start anywhere on a
    /// page.
    pub fn session_pages(self) -> usize {
        self.behind.saturating_add(1 + (CHUNK_ROWS - 1).div_ceil(self.page_tokens))
    }

    /// The size of this window's pool when full-attention layers have `pages`. It is never larger than their pool, and
    /// any session that fits there fits here, even with an image that is longer than a batch.
    pub fn pool_pages(self, pages: usize) -> usize {
        let session = self.session_pages().min(pages);
        let rest = pages - session;
        let most = if self.is_costly { COSTLY_TOKENS / self.page_tokens + rest / COSTLY_SHARE } else { rest };
        let image = if self.is_costly { 0 } else { (WHOLE_ROWS_MAX - CHUNK_ROWS).div_ceil(self.page_tokens) };
        session + most.min(image.max(rest / EXTRA_SHARE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sessions_pages_cover_every_batch() {
        for (tokens, page_tokens) in [(1, 1), (1, 32), (5, 4), (32, 32), (33, 32), (34, 32), (100, 7), (40, 300)] {
            let window = Window::new(tokens, page_tokens);
            let held = (0..700).map(|past: usize| {
                assert!(window.first_page(past) * page_tokens <= (past + 1).saturating_sub(tokens));
                (past + CHUNK_ROWS).div_ceil(page_tokens) - window.first_page(past)
            });
            assert_eq!(held.max(), Some(window.session_pages()), "{tokens} tokens on pages of {page_tokens}");
        }
    }

    #[test]
    fn a_pool_holds_one_session_and_a_quarter_of_the_rest() {
        let window = Window::new(4096, 32);
        assert_eq!([0, 100, 137, 141, 1024].map(|pages| window.pool_pages(pages)), [0, 100, 137, 138, 358]);
        assert_eq!(window.pool_pages(138), 138, "an image may need one more page");
        assert_eq!(Window::new(usize::MAX, 1).pool_pages(9), 9);
        let costly = Window { is_costly: true, ..Window::new(128, 32) };
        assert_eq!([13, 128, 4096].map(|pages| costly.pool_pages(pages)), [13, 13 + 28, 13 + 32 + 127]);
    }
}
