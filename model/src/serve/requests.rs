//! The requests that sessions and peers send to an engine.

use std::{ops::Range, panic::AssertUnwindSafe, sync::Arc};

use coel_common::codec::RowFormat;
use coel_kernels::{
    images::{ImageLayout, ImageSpan, ImageStyle},
    low_rank::GatedPairs,
};

use super::{
    ids::SessionId,
    images::{CacheOwner, ImageSource, SharedSource},
    lineage::Input,
    prompt_watch::PromptWatch,
    verify::Verify,
};
use crate::{
    lossy::ReducedPrompt,
    nn::{adapter::RowAdapter, batch::Want, cost_gate::CostGate},
};

/// Records which rows of a session's prompt were [fused and pruned](crate::lossy), if any.
#[derive(Clone, Copy, Debug)]
pub struct PromptTreatment(pub(super) Option<ReducedPrompt>);

/// Message boundaries in a chat's prompt, as token positions. All are 0 if they are unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Turns {
    /// The end of the system prompt and tools, where the text of the first user message starts.
    pub(crate) system_end: usize,
    /// The start of the last user message's text.
    pub(crate) user_start: usize,
    pub(crate) user_end: usize,
}

/// Options that are fixed for a session's lifetime.
#[derive(Clone, Debug, Default)]
pub struct SessionOptions {
    /// `None` is the base model.
    pub adapter: RowAdapter,
    /// Replaces the router's choice of experts.
    pub(super) gate: Option<Arc<CostGate>>,
    /// The prompt's fusion and pruning, which the session sets on its first advance.
    pub(super) prompt: Option<ReducedPrompt>,
    is_uncached: bool,
    owner: Option<CacheOwner>,
    /// See [`skipping`](Self::skipping).
    pub(super) skipped: usize,
    /// Keeps the session's pages off the disk.
    pub(crate) is_memory_only: bool,
    /// Allows a capacity beyond the KV pool, which the caller enlarges in time.
    pub(crate) may_outgrow_pool: bool,
    pub(super) continues: Option<PromptTreatment>,
    pub(super) turns: Turns,
    pub(crate) watch: Option<PromptWatch>,
    pub(crate) images: ImageLayout,
    /// Set if there are images.
    pub(crate) image_source: Option<Arc<SharedSource>>,
}

impl SessionOptions {
    #[must_use]
    pub fn with_adapter(mut self, adapter: RowAdapter) -> Self {
        self.adapter = adapter;
        self
    }

    /// `gate` must have been fitted for the engine's model.
    #[must_use]
    pub fn with_gate(mut self, gate: Option<Arc<CostGate>>) -> Self {
        self.gate = gate;
        self
    }

    /// Makes the session fuse and prune exactly the same rows as an `earlier` one, whose prompt and reply it
    /// recomputes.
    #[must_use]
    pub fn continuing(mut self, earlier: Option<PromptTreatment>) -> Self {
        self.continues = earlier;
        self
    }

    /// The session neither reads nor fills the prefix cache, so background work does not evict the pages of real
    /// requests.
    #[must_use]
    pub(crate) fn uncached(mut self) -> Self {
        self.is_uncached = true;
        self
    }

    /// The session's first `positions` get random cache rows instead of being computed, and return no logits. Its
    /// outputs are useful only for timing, so it is [uncached](Self::uncached).
    #[must_use]
    pub(crate) fn skipping(mut self, positions: usize) -> Self {
        self.skipped = positions;
        self.uncached()
    }

    /// Makes the prefix cache keep resume points after the system prompt and around the last user message.
    #[must_use]
    pub fn with_turns(mut self, (system_end, user): (usize, Range<usize>)) -> Self {
        self.turns = Turns { system_end, user_start: user.start, user_end: user.end };
        self
    }

    /// Gives the session the images of its prompt. The error says what is wrong with `spans`.
    pub fn with_images(
        mut self,
        style: ImageStyle,
        spans: Vec<ImageSpan>,
        source: Arc<dyn ImageSource>,
    ) -> Result<Self, String> {
        if !spans.is_empty() {
            self.images = ImageLayout::new(style, spans)?;
            self.image_source = Some(Arc::new(SharedSource(AssertUnwindSafe(source))));
        }
        Ok(self)
    }

    /// Makes the session share cached pages only with sessions of the same `owner`.
    #[must_use]
    pub fn owned_by(mut self, owner: Option<CacheOwner>) -> Self {
        self.owner = owner;
        self
    }

    /// Keeps the pages that the session computes off the disk.
    #[must_use]
    pub fn memory_only(mut self) -> Self {
        self.is_memory_only = true;
        self
    }

    /// Lets the session's capacity exceed the KV pool. A step that ends beyond the pool still fails.
    #[must_use]
    pub fn outgrowing_pool(mut self) -> Self {
        self.may_outgrow_pool = true;
        self
    }

    /// Makes the session report its cache lookup and its progress to `watch`.
    #[must_use]
    pub fn with_watch(mut self, watch: PromptWatch) -> Self {
        self.watch = Some(watch);
        self
    }

    /// The terms of a request with these options, whose input is `upstream`.
    pub(super) fn terms(&self, upstream: Input) -> Terms {
        let mut upstream = if self.is_uncached { Input::UNCACHEABLE } else { upstream };
        if let Some(ReducedPrompt { reduction, .. }) = self.prompt {
            upstream = upstream.under("reduction", format!("{} {}", reduction.fuse(), reduction.prune()).as_bytes());
        }
        if let Some(gate) = &self.gate {
            upstream = upstream.under("gate", &gate.to_bytes());
        }
        if let Some(adapter) = &self.adapter {
            upstream = upstream.under("adapter", &adapter.version());
        }
        let cache_end = self.prompt.map(|prompt| prompt.end);
        Terms {
            upstream,
            owner: self.owner,
            cache_end,
            is_stored: !self.is_memory_only,
            turns: self.turns,
            ..Terms::LOCAL
        }
    }
}

/// A request's admission parameters, besides its tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    /// A lower value counts as older. Sessions of equal priority are ordered by their ids.
    pub(crate) priority: u64,
    /// The origin of the input, and the options that key the session's pages.
    pub(crate) upstream: Input,
    /// The same in all requests of a session.
    pub(crate) owner: Option<CacheOwner>,
    /// Whether the session's pages may be written to disk.
    pub(crate) is_stored: bool,
    /// Pages that reach past this position are neither cached nor looked up. Fusion and pruning end there, so a longer
    /// prompt with the same tokens would compute those pages differently.
    pub(crate) cache_end: Option<usize>,
    /// See [`Verify::floor`]. The prefix cache, sliding windows and committed recurrent state never advance past it.
    pub(crate) floor: Option<usize>,
    /// The number of trailing rows to compute even if they are cached. The last row is always computed.
    pub(crate) sampled: usize,
    /// Where later prompts are likely to diverge. It affects only what stays cached.
    pub(crate) turns: Turns,
}

impl Terms {
    /// For a session that runs on one engine.
    pub(crate) const LOCAL: Self = Self {
        priority: 0,
        upstream: Input::TOKENS,
        owner: None,
        is_stored: true,
        cache_end: None,
        floor: None,
        sampled: 0,
        turns: Turns { system_end: 0, user_start: 0, user_end: 0 },
    };
}

/// A request to restore the longest available prefix of `tokens`.
pub(crate) struct Resume {
    pub(crate) session: SessionId,
    pub(crate) capacity: usize,
    pub(crate) terms: Terms,
    pub(crate) tokens: Vec<u32>,
    pub(crate) images: ImageLayout,
}

/// A request to append tokens to a session.
pub(crate) struct Advance {
    pub(crate) session: SessionId,
    /// The session's maximum length, in tokens.
    pub(crate) capacity: usize,
    pub(crate) terms: Terms,
    pub(crate) options: SessionOptions,
    /// Position of the first new token.
    pub(crate) past: usize,
    pub(crate) tokens: Vec<u32>,
    /// The hidden row of each token, if the engine does not have the model's first layer.
    pub(crate) rows: Option<Vec<f32>>,
    pub(crate) kind: StepKind,
}

/// Selects the outputs of an [`Advance`], and whether its tokens are final.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StepKind {
    /// With `watch`, the routes of all rows are returned.
    Final {
        want: Want,
        watch: bool,
    },
    Verify(Verify),
}

impl StepKind {
    /// The number of final tokens, for a step up to `end`.
    pub(super) fn verified(self, end: usize) -> usize {
        match self {
            Self::Final { .. } => end,
            Self::Verify(verify) => verify.verified.min(end),
        }
    }

    /// See [`Verify::floor`].
    pub(super) fn floor(self, end: usize) -> Option<usize> {
        match self {
            Self::Final { .. } => None,
            Self::Verify(verify) => verify.floor(end),
        }
    }

    /// The number of trailing `rows` that yield logits.
    pub(super) fn sampled(self, rows: usize) -> usize {
        match self {
            Self::Final { want, .. } => want.of(rows),
            Self::Verify(verify) => verify.sampled,
        }
    }

    /// The number of top logits needed per row, or `None` for all.
    pub(super) fn top(self) -> Option<usize> {
        match self {
            Self::Final { want: Want::Top(count), .. } => Some(count),
            Self::Final { .. } => None,
            Self::Verify(verify) => verify.top,
        }
    }

    /// The first position of a step over `past..end` whose routes are returned.
    pub(super) fn first_watched(self, past: usize, end: usize) -> usize {
        match self {
            Self::Final { watch: true, .. } => past,
            Self::Final { .. } => end,
            Self::Verify(_) => self.verified(end).saturating_sub(1).max(past),
        }
    }
}

/// A peer's request to compute experts of one layer.
pub(crate) struct RemoteCall {
    pub(crate) layer: u16,
    /// `[n, hidden]`
    pub(crate) rows: Vec<f32>,
    /// The wire format of `rows`. Experts that read floats refuse [quantized](RowFormat::Quantized) rows.
    pub(crate) format: RowFormat,
    /// Expert indices, each with its row indices.
    pub(crate) experts: Vec<(u16, Vec<u32>)>,
    /// The low-rank terms of each of `experts`. It may be empty if none has any.
    pub(crate) terms: Vec<Option<Arc<GatedPairs>>>,
}
