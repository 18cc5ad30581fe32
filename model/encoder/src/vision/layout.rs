//! How an image is resized and cut, and what it becomes in a prompt. Both follow from its size alone.
//!
//! Below the cap on tokens, sizes equal those of transformers' processors, whose order of floating-point operations
//! decides the rounding.

use coel_image::{Image, Pixels, Size};

use super::config::{Family, TowerConfig};

/// A bound on any cap: the most tokens that a published processor makes.
const TOKENS_MAX: usize = 1 << 14;
/// An image with a bidirectional mask must fit in one chunk between stages.
const BIDIRECTIONAL_TOKENS_MAX: usize = 280;

/// A rectangle of tokens or tiles, in row-major order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grid {
    pub rows: usize,
    pub columns: usize,
}

impl Grid {
    const ONE: Self = Self { rows: 1, columns: 1 };

    pub(super) fn count(self) -> usize {
        self.rows * self.columns
    }

    /// The row and column of each cell.
    pub(super) fn cells(self) -> impl Iterator<Item = [usize; 2]> {
        (0..self.count()).map(move |cell| [cell / self.columns, cell % self.columns])
    }

    fn size(self, cell: usize) -> Size {
        Size { width: self.columns * cell, height: self.rows * cell }
    }
}

/// An image in a prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    /// A hash of everything that the rows depend on, except for the tower's weights.
    pub key: [u8; 32],
    /// The special tokens and line breaks that replace the template's one placeholder.
    pub text: String,
    /// The runs of placeholders in `text`.
    pub runs: Vec<Grid>,
}

impl Layout {
    /// The number of placeholders, and of rows.
    pub fn tokens(&self) -> usize {
        self.runs.iter().map(|run| run.count()).sum()
    }
}

/// The views of an image that the tower encodes: its tiles, if it has several, and then the whole of it.
pub(super) struct Views {
    /// The image is resized to each of these sizes in turn, and then cut into `tiles`.
    sizes: [Size; 2],
    tiles: Grid,
    /// The tokens of one view.
    pub tokens: Grid,
}

impl Views {
    pub fn count(&self) -> usize {
        self.tiles.count() + usize::from(self.tiles != Grid::ONE)
    }
}

impl TowerConfig {
    /// The token whose embedding a row replaces.
    pub fn placeholder(&self) -> &'static str {
        match self.family {
            Family::Qwen { .. } => "<|image_pad|>",
            Family::Idefics { .. } => "<image>",
            Family::Gemma { .. } => "<|image|>",
        }
    }

    /// The image marker of the published chat template.
    pub fn marker(&self) -> &'static str {
        match self.family {
            Family::Qwen { .. } => "<|vision_start|><|image_pad|><|vision_end|>",
            _ => self.placeholder(),
        }
    }

    /// The default cap on an image's tokens. It allows at most about a megapixel: for Idefics, four tiles and the whole.
    pub fn tokens_default(&self) -> usize {
        match self.family {
            Family::Idefics { .. } => (5 * self.view_tokens_max(1)).max(320),
            _ => self.view_tokens_max(1024),
        }
    }

    /// The most tokens of one view under a cap.
    pub(super) fn view_tokens_max(&self, tokens_max: usize) -> usize {
        let family_max = match self.family {
            Family::Qwen { pixels_max, .. } => pixels_max / (self.patch * self.merge).pow(2),
            Family::Idefics { .. } => return (self.positions / self.merge).pow(2),
            Family::Gemma { tokens, .. } => tokens,
        };
        let hard_max = if self.is_bidirectional { BIDIRECTIONAL_TOKENS_MAX } else { TOKENS_MAX };
        family_max.min(tokens_max).clamp(1, hard_max)
    }

    /// The layout with at most `tokens_max` tokens, or else the smallest one.
    pub fn layout(&self, image: &Image, tokens_max: usize) -> Layout {
        let views = self.views(image.size(), tokens_max);
        let run = self.placeholder().repeat(views.tokens.count());
        let text = match self.family {
            Family::Qwen { .. } => run,
            Family::Gemma { .. } => format!("<|image>{run}<image|>"),
            Family::Idefics { .. } => {
                const BORDER: &str = "<fake_token_around_image>";
                let tile = |[row, column]: [usize; 2]| {
                    let end = if column + 1 == views.tiles.columns { "\n" } else { "" };
                    format!("{BORDER}<row_{}_col_{}>{run}{end}", row + 1, column + 1)
                };
                let tiles = (views.count() > 1).then(|| views.tiles.cells().map(tile).collect::<String>() + "\n");
                format!("{}{BORDER}<global-img>{run}{BORDER}", tiles.unwrap_or_default())
            }
        };
        let settings = format!("{:?}{}", views.sizes.map(|size| [size.width, size.height]), self.to_json());
        let key = blake3::keyed_hash(&image.hash(), settings.as_bytes()).into();
        Layout { key, text, runs: vec![views.tokens; views.count()] }
    }

    pub(super) fn views(&self, size: Size, tokens_max: usize) -> Views {
        let token_side = self.patch * self.merge;
        let cap = self.view_tokens_max(tokens_max);
        let area = size.pixels() as f64;
        let token_side_f64 = token_side as f64;
        // The short side of a very thin image grows to one token, so the long side needs its own bound.
        let grid = |side_max: usize, tokens: &dyn Fn(f64) -> f64| {
            let [rows, columns] =
                [size.height, size.width].map(|side| (tokens(side as f64) as usize).clamp(1, side_max));
            Grid { rows, columns }
        };
        let tokens = match self.family {
            Family::Qwen { pixels_min, pixels_max, .. } => {
                let nearest = |side: f64| (side / token_side_f64).round_ties_even();
                let grown = |side: f64| (side * (pixels_min as f64 / area).sqrt() / token_side_f64).ceil();
                let is_small =
                    nearest(size.height as f64) * nearest(size.width as f64) * token_side_f64 * token_side_f64
                        < pixels_min as f64;
                let wanted = if is_small { grid(TOKENS_MAX, &grown) } else { grid(TOKENS_MAX, &nearest) };
                // Under the processor's own cap, use its exact pixel limit, so that sizes round as they do there.
                let is_processor_cap = cap == pixels_max / token_side.pow(2);
                let pixels = if is_processor_cap { pixels_max } else { cap * token_side.pow(2) };
                if wanted.count() <= cap {
                    wanted
                } else {
                    grid(cap, &|side| side / (area / pixels as f64).sqrt() / token_side_f64)
                }
            }
            Family::Gemma { .. } => {
                let scale = ((cap * token_side.pow(2)) as f64 / area).sqrt();
                grid(cap.min(self.positions / self.merge), &|side| scale * side / token_side_f64)
            }
            Family::Idefics { mut edge, tile, is_split } => loop {
                let (scaled, tiles) = tiling(size, edge, tile);
                let tiles = if is_split { tiles } else { Grid::ONE };
                let side = self.positions / self.merge;
                let views =
                    Views { sizes: [scaled, tiles.size(tile)], tiles, tokens: Grid { rows: side, columns: side } };
                if views.count() == 1 || views.count() * cap <= tokens_max.min(TOKENS_MAX) {
                    return views;
                }
                // Too many tokens: try the next lower multiple of the tile size.
                edge = (edge - 1) / tile * tile;
            },
        };
        Views { sizes: [tokens.size(token_side); 2], tiles: Grid::ONE, tokens }
    }

    /// The pixels of each view.
    pub(super) fn cut(&self, image: Pixels, views: &Views) -> Vec<Pixels> {
        let whole = views.sizes.iter().fold(image, |image, size| image.resized(*size, self.filter));
        let size = Size { width: whole.size.width / views.tiles.columns, height: whole.size.height / views.tiles.rows };
        let tile = |[row, column]: [usize; 2]| Pixels {
            size,
            rgb: whole.lines([row, column], size).collect::<Vec<_>>().concat(),
        };
        // The last view is the whole image. An image of a single tile has no other.
        let mut cut: Vec<_> = views.tiles.cells().take(views.count() - 1).map(tile).collect();
        cut.push(whole.resized(size, self.filter));
        cut
    }
}

/// Idefics' size for a longest side of `edge`, and the tiles that it is stretched over.
fn tiling(size: Size, edge: usize, tile: usize) -> (Size, Grid) {
    let scaled = |size: Size, long: usize, multiple: usize| {
        let ratio = size.width as f64 / size.height as f64;
        let short = |side: f64| (side as usize).next_multiple_of(multiple).clamp(1, long);
        if size.width >= size.height {
            Size { width: long, height: short(long as f64 / ratio) }
        } else {
            Size { width: short(long as f64 * ratio), height: long }
        }
    };
    let at_edge = scaled(size, edge, 2);
    let at_whole_tiles = scaled(at_edge, edge.next_multiple_of(tile), 1);
    (at_edge, Grid { rows: at_whole_tiles.height.div_ceil(tile), columns: at_whole_tiles.width.div_ceil(tile) })
}
