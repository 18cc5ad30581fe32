//! A session's images: the source of their rows, and their part, with its owner's, in the keys of the prefix cache.

use std::{borrow::Cow, fmt, ops::Range, panic::AssertUnwindSafe, sync::Arc};

use coel_kernels::images::{ImageLayout, ImageSpan, ImageStyle};
use coel_weights::config::{LayerSpec, Mixer, ModelSpec};
use tokio::sync::oneshot;

use crate::nn::images::ImageRows;

/// The most tokens of a bidirectional span. It is computed as one chunk, which must fit a frame between stages.
pub(crate) const BIDIRECTIONAL_TOKENS_MAX: usize = 280;
/// Set in every word of a page that is replaced by a hash. No token id is this large.
const HASH_BIT: u32 = 1 << 31;

/// Identifies a client. Sessions share cached pages only if they have the same owner, or both have none.
pub type CacheOwner = [u8; 32];

/// Takes an image's rows, or the reason why there are none. It closes when they are no longer needed.
pub type ImageReply = oneshot::Sender<Result<ImageRows, String>>;

/// Supplies an image's rows when the engine has to compute some of its positions.
pub trait ImageSource: Send + Sync {
    /// Runs on the compute thread, so it must not block. The engine waits for `reply` without a timeout.
    fn fetch(&self, key: [u8; 32], reply: ImageReply);
}

/// An [`ImageSource`] with the traits that session options have.
pub(crate) struct SharedSource(pub(crate) AssertUnwindSafe<Arc<dyn ImageSource>>);

impl fmt::Debug for SharedSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ImageSource")
    }
}

/// The form of `tokens` that keys the prefix cache, in memory and on disk.
///
/// Each full page that overlaps an image becomes a hash of its tokens and its spans. The hash fills the page, so it has
/// its full strength even where only one position belongs to the image. The first page is also hashed with the `owner`,
/// which sets all later pages apart too, since a page is found only through those before it. Other pages are unchanged.
pub fn cache_tokens<'a>(
    tokens: &'a [u32],
    images: &ImageLayout,
    owner: Option<CacheOwner>,
    page_tokens: usize,
) -> Cow<'a, [u32]> {
    if images.spans().is_empty() && owner.is_none() {
        return tokens.into();
    }
    let mut keyed = tokens.to_vec();
    for (index, page) in keyed.chunks_exact_mut(page_tokens).enumerate() {
        key_page(page, index, images, owner);
    }
    keyed.into()
}

/// Applies [`cache_tokens`] to a sequence's page `index`.
pub(super) fn key_page(page: &mut [u32], index: usize, images: &ImageLayout, owner: Option<CacheOwner>) {
    if let (0, Some(owner)) = (index, owner) {
        let mut hasher = blake3::Hasher::new_derive_key("coel prefix cache first page of an owner");
        hasher.update(&owner).update(&Vec::from_iter(page.iter().flat_map(|token| token.to_le_bytes())));
        fill_with_hash(page, &hasher);
    }
    let spans = images.overlapping(index * page.len()..(index + 1) * page.len());
    if spans.is_empty() {
        return;
    }
    let mut hasher = blake3::Hasher::new_derive_key("coel prefix cache page with an image");
    let mut numbers = Vec::from_iter(page.iter().map(|token| *token as usize));
    for &ImageSpan { start, grid: [height, width], key, first_row } in spans {
        hasher.update(&key);
        numbers.extend([start, height, width, first_row]);
    }
    hasher.update(&Vec::from_iter(numbers.into_iter().flat_map(|number| (number as u64).to_le_bytes())));
    fill_with_hash(page, &hasher);
}

fn fill_with_hash(page: &mut [u32], hasher: &blake3::Hasher) {
    let mut hash = vec![[0; 4]; page.len()];
    hasher.finalize_xof().fill(hash.as_flattened_mut());
    page.iter_mut().zip(hash).for_each(|(word, bytes)| *word = u32::from_le_bytes(bytes) | HASH_BIT);
}

/// The reason that a model cannot compute a request's images.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnsupportedImages {
    #[error("this model cannot take {rows} deepstack rows for each token of an image")]
    Deepstack { rows: usize },
    #[error("this model's layers cannot attend in both directions within an image")]
    Bidirectional,
    #[error("a bidirectional image has {tokens} tokens; the limit is {limit}")]
    TooLong { tokens: usize, limit: usize },
    #[error("the tokens end at position {end}, inside the bidirectional image at {positions:?}")]
    Truncated { end: usize, positions: Range<usize> },
}

/// Checks that a model can compute `images` up to position `end`, in batches of `rows_max` rows.
pub(super) fn check_images(
    images: &ImageLayout,
    spec: &ModelSpec,
    end: usize,
    rows_max: usize,
) -> Result<(), UnsupportedImages> {
    let ImageStyle { deepstack, bidirectional, .. } = images.style();
    if deepstack > 0 && (deepstack >= spec.layers().len() || spec.streams().is_some()) {
        return Err(UnsupportedImages::Deepstack { rows: deepstack });
    }
    let is_ordinary = |layer: &LayerSpec| matches!(layer.mixer, Mixer::Attention(_)) && layer.indexer().is_none();
    if bidirectional && !spec.layers().iter().all(is_ordinary) {
        return Err(UnsupportedImages::Bidirectional);
    }
    let limit = rows_max.min(BIDIRECTIONAL_TOKENS_MAX);
    for positions in images.bidirectional(0..end).iter().map(ImageSpan::positions) {
        if positions.len() > limit {
            return Err(UnsupportedImages::TooLong { tokens: positions.len(), limit });
        }
        if positions.end > end {
            return Err(UnsupportedImages::Truncated { end, positions });
        }
    }
    Ok(())
}
