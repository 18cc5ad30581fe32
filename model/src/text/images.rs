//! The images of a prompt: where they stand in its messages, and the placeholder tokens that they become.
//!
//! Only image headers are read here. Invariant: every placeholder token of a prompt belongs to a span, and a span's key
//! binds everything that its rows depend on.

#[cfg(test)]
mod tests;

use chrono::Local;
use coel_encoder::vision::{Layout, TowerConfig};
use coel_image::Image;
use coel_kernels::images::{ImageLayout, ImageSpan, ImageStyle};

use crate::text::chat::parts::{ImageMarks, References};
use crate::text::chat::{ChatError, Conversation};
use crate::text::model::TextModel;
use crate::text::tokenizer::{BREAK, Tokenizer, TokenizerError};

/// The image files of one request, which its text refers to. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct ChatImages {
    references: References,
    files: Vec<Image>,
}

impl ChatImages {
    /// Keeps an image, and returns the reference to put at its position in a message's content.
    pub fn add(&mut self, image: Image) -> String {
        self.files.push(image);
        self.references.to(self.files.len() - 1)
    }

    pub fn len(&self) -> usize {
        self.files.len()
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub fn get(&self, index: usize) -> Option<&Image> {
        self.files.get(index)
    }

    /// Replaces each reference in `text`, given the index of its image.
    pub fn replace(&self, text: &str, mut with: impl FnMut(usize) -> String) -> String {
        self.references.replace(text, &mut with)
    }
}

/// The settings of a model's vision tower that lay out a prompt.
#[derive(Debug, Clone)]
pub struct Vision {
    tower: TowerConfig,
    /// The hash of the tower's weights.
    pub weights: [u8; 32],
    pub placeholder: u32,
    /// The cap on the placeholder tokens of one image.
    pub tokens_max: usize,
    /// The client that sends the images. It is part of their keys, so that clients share no encoded rows.
    pub owner: Option<[u8; 32]>,
}

/// The language model's tokenizer lacks the token that stands for a tower's rows.
#[derive(Debug, thiserror::Error)]
#[error("its tokenizer has no token {name}")]
pub struct MissingPlaceholder {
    name: &'static str,
}

impl Vision {
    pub fn new(tower: TowerConfig, weights: [u8; 32], tokenizer: &Tokenizer) -> Result<Self, MissingPlaceholder> {
        let name = tower.placeholder();
        let placeholder = tokenizer.token_named(name).ok_or(MissingPlaceholder { name })?;
        Ok(Self { weights, placeholder, tokens_max: tower.tokens_default(), tower, owner: None })
    }

    fn style(&self) -> ImageStyle {
        let tower = &self.tower;
        ImageStyle { mrope: tower.mrope, deepstack: tower.deepstack(), bidirectional: tower.is_bidirectional }
    }

    fn layout(&self, image: &Image) -> Layout {
        let layout = self.tower.layout(image, self.tokens_max);
        let key = blake3::keyed_hash(&self.weights, &layout.key);
        let key = self.owner.map_or(key, |owner| blake3::keyed_hash(&owner, key.as_bytes()));
        Layout { key: key.into(), ..layout }
    }

    /// Makes the placeholder's name plain text, even if the tokenizer does not declare it special.
    fn plain(&self, text: &str) -> String {
        let name = self.tower.placeholder();
        text.replace(name, &name.replacen('<', &format!("<{BREAK}"), 1))
    }
}

/// The images of one prompt for one model.
#[derive(Debug)]
pub struct ImagePrompt {
    pub vision: Vision,
    images: ChatImages,
    /// Set by [`encode`](Self::encode), like `files`.
    pub layout: ImageLayout,
    /// The key and the file of each image that the prompt shows, in order.
    pub files: Vec<([u8; 32], Image)>,
}

impl ImagePrompt {
    pub fn new(vision: Vision, images: ChatImages) -> Self {
        Self { vision, images, layout: ImageLayout::default(), files: Vec::new() }
    }

    fn marks(&self) -> ImageMarks<'_> {
        let tower = &self.vision.tower;
        ImageMarks { references: &self.images.references, placeholder: tower.placeholder(), marker: tower.marker() }
    }

    /// Like [`TextModel::render`]. Pass the text to [`encode`](Self::encode).
    pub fn render(&self, model: &TextModel, chat: &Conversation) -> Result<String, ChatError> {
        model.render_marked(&chat.map(|text| self.vision.plain(text)), Some(self.marks()), Local::now().naive_local())
    }

    /// Like [`render`](Self::render), for a prompt without a template.
    pub fn render_text(&self, text: &str) -> String {
        self.marks().mark(text)
    }

    /// Expands the images of a rendered prompt, tokenizes it, and finds the spans.
    pub fn encode(&mut self, tokenizer: &Tokenizer, text: &str, add_special: bool) -> Result<Vec<u32>, TokenizerError> {
        // For each image, its key and the grid of each run of consecutive placeholders.
        let mut runs = Vec::new();
        let mut spans = Vec::new();
        let text = self.images.replace(&self.vision.plain(text), |index| {
            let Some(image) = self.images.get(index) else { return String::new() };
            let layout = self.vision.layout(image);
            self.files.push((layout.key, image.clone()));
            runs.push((layout.key, layout.runs));
            layout.text
        });
        let tokens = tokenizer.encode_in_pieces(&text, add_special)?;

        let mut positions = (0..tokens.len()).filter(|&at| tokens[at] == self.vision.placeholder);
        let name = self.vision.tower.placeholder();
        let mismatch = || TokenizerError::Encode(format!("its {name} tokens do not match its images"));
        for (key, grids) in runs {
            let mut first_row = 0;
            for grid in grids {
                let start = positions.next().ok_or_else(mismatch)?;
                let len = grid.rows * grid.columns;
                let is_contiguous = positions.by_ref().take(len - 1).eq(start + 1..start + len);
                if !is_contiguous {
                    return Err(mismatch());
                }
                spans.push(ImageSpan { start, grid: [grid.rows, grid.columns], key, first_row });
                first_row += len;
            }
        }
        self.layout = ImageLayout::new(self.vision.style(), spans).map_err(TokenizerError::Encode)?;
        let has_extra_placeholder = positions.next().is_some();
        if has_extra_placeholder { Err(mismatch()) } else { Ok(tokens) }
    }
}
