//! Where a sequence's images are, and the rotary positions and attention masks that follow from that.
//!
//! Caches are always addressed by a token's index in its sequence, its *position*. Under M-RoPE, rotary embeddings read
//! [`Coordinates`] instead, which fall behind the positions with every image.

use std::{ops::Range, sync::Arc};

use crate::kv::Span;

/// One run of placeholder tokens. An image has one, or one for each of its tiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageSpan {
    /// The position of the first placeholder.
    pub start: usize,
    /// Height and width, in tokens.
    pub grid: [usize; 2],
    /// A hash of the file, the resize settings, and the tower with its [`ImageStyle`].
    pub key: [u8; 32],
    /// The index of the run's first token among the image's rows.
    pub first_row: usize,
}

impl ImageSpan {
    pub fn end(&self) -> usize {
        self.start + self.grid[0] * self.grid[1]
    }

    pub fn positions(&self) -> Range<usize> {
        self.start..self.end()
    }
}

/// How a language model reads images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageStyle {
    /// The sections of interleaved M-RoPE: the number of frequencies for time, height and width.
    pub mrope: Option<[usize; 3]>,
    /// The number of leading layers to whose outputs the tower adds further rows.
    pub deepstack: usize,
    /// Whether a span's tokens also attend to its later tokens, in layers with a sliding window.
    pub bidirectional: bool,
}

/// A token's rotary position in time, height and width. For text, all three are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coordinates {
    axes: [usize; 3],
    sections: [usize; 3],
}

impl From<usize> for Coordinates {
    fn from(position: usize) -> Self {
        Self { axes: [position; 3], sections: [0; 3] }
    }
}

impl Coordinates {
    /// The first axis. For text, all axes are the token's position.
    pub fn time(self) -> usize {
        self.axes[0]
    }

    /// The angle at each of `frequencies`. The axes take turns, and time replaces one whose section is used up.
    pub fn angles(self, frequencies: &[f32]) -> impl Iterator<Item = f32> {
        frequencies.iter().enumerate().map(move |(pair, frequency)| {
            let axis_in_turn = pair % 3;
            let earlier_turns = pair / 3;
            let axis = if earlier_turns < self.sections[axis_in_turn] { axis_in_turn } else { 0 };
            self.axes[axis] as f32 * frequency
        })
    }
}

/// The images of one sequence. The default has none. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct ImageLayout {
    style: ImageStyle,
    spans: Arc<[ImageSpan]>,
}

impl ImageLayout {
    /// Validates `spans`, which may come from a peer.
    pub fn new(style: ImageStyle, spans: Vec<ImageSpan>) -> Result<Self, String> {
        let mut end = 0;
        for span @ ImageSpan { start, grid: [height, width], first_row, .. } in &spans {
            let tokens = height.saturating_mul(*width);
            if tokens == 0 || u32::try_from(start.max(first_row).saturating_add(tokens)).is_err() {
                return Err(format!("an image of {height} x {width} tokens at position {start} is out of range"));
            }
            if *start < end {
                return Err(format!("the image at position {start} starts before the previous one ends, at {end}"));
            }
            end = span.end();
        }
        Ok(Self { style, spans: spans.into() })
    }

    pub fn style(&self) -> ImageStyle {
        self.style
    }

    pub fn spans(&self) -> &[ImageSpan] {
        &self.spans
    }

    /// The spans that start before the end of `positions`, and end after their start.
    pub fn overlapping(&self, positions: Range<usize>) -> &[ImageSpan] {
        let later = &self.spans[self.spans.partition_point(|span| span.end() <= positions.start)..];
        &later[..later.partition_point(|span| span.start < positions.end)]
    }

    /// The [overlapping](Self::overlapping) spans, if they are bidirectional.
    pub fn bidirectional(&self, positions: Range<usize>) -> &[ImageSpan] {
        if self.style.bidirectional { self.overlapping(positions) } else { &[] }
    }

    fn coordinates(&self, position: usize) -> Coordinates {
        let Some(sections) = self.style.mrope else { return position.into() };
        // How far the time has fallen behind the position.
        let mut skipped = 0;
        for span in self.overlapping(0..position + 1) {
            let [height, width] = span.grid;
            let time = span.start - skipped;
            let index = position - span.start;
            if position < span.end() {
                return Coordinates { axes: [time, time + index / width, time + index % width], sections };
            }
            // An image advances the time by its longer side.
            skipped += height * width - height.max(width);
        }
        (position - skipped).into()
    }
}

/// The coordinates of the first token of each group of `ratio` positions that `spans` complete. With a ratio of 1, they
/// are those of the rows. `images` has a layout for each span, or is empty.
pub fn coordinates(spans: &[Span<'_>], images: &[ImageLayout], ratio: usize) -> Vec<Coordinates> {
    let mut all = Vec::new();
    for (index, span) in spans.iter().enumerate() {
        let starts = (span.past / ratio..(span.past + span.rows) / ratio).map(|group| group * ratio);
        all.extend(starts.map(|start| images.get(index).map_or(start.into(), |images| images.coordinates(start))));
    }
    all
}

/// Consecutive rows of a batch, for one call of causal attention.
#[derive(Debug)]
pub struct CausalPart<'a> {
    pub rows: Range<usize>,
    pub window: usize,
    pub spans: Vec<Span<'a>>,
}

/// Expresses sliding-window attention with bidirectional images as calls of causal attention. `None` if there is no
/// window, or no row is in such an image.
///
/// A query is already rotated, so its position only selects its keys. A row of an image therefore takes the position of
/// the image's last token, with a window that is longer by the distance.
pub fn causal_parts<'a>(
    spans: &[Span<'a>],
    images: &[ImageLayout],
    window: Option<usize>,
) -> Option<Vec<CausalPart<'a>>> {
    let has_image =
        |(span, images): (&Span<'_>, &ImageLayout)| !images.bidirectional(span.past..span.past + span.rows).is_empty();
    let window = window?;
    if !spans.iter().zip(images).any(has_image) {
        return None;
    }
    let mut parts = Vec::<CausalPart<'a>>::new();
    let mut row = 0;
    for (span, images) in spans.iter().zip(images) {
        for position in span.past..span.past + span.rows {
            // The last position that this row sees: the end of its image, or its own.
            let last = images.bidirectional(position..position + 1).first().map_or(position, |image| image.end() - 1);
            assert!(last < span.past + span.rows, "a chunk must not end inside a bidirectional image");
            // Rows that see the start of the sequence get the same window, so that they share a call.
            let row_window = if position < window { window.max(last + 1) } else { window + last - position };
            let moved = Span { rows: 1, past: last, pages: span.pages };
            match parts.last_mut().filter(|part| part.window == row_window) {
                Some(part) => {
                    part.rows.end += 1;
                    part.spans.push(moved);
                }
                None => parts.push(CausalPart { rows: row..row + 1, window: row_window, spans: vec![moved] }),
            }
            row += 1;
        }
    }
    Some(parts)
}
