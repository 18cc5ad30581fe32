//! Omits undecodable images and the oldest ones of a prompt that has too many, and lists them in `coel.ignored`.
//!
//! Omitting an image invalidates the prefix cache from its position on. Images are therefore omitted several at a time,
//! so that the following turns of the conversation omit the same ones.

use std::collections::BTreeSet;

use coel_image::Image;

use super::{Images, PLACEHOLDER};
use crate::http::answer::{Target, prompt_tokens_max};
use crate::http::body::{self, Turn};
use crate::http::ignored::{Entry, abridge};
use crate::http::request::ParsedRequest;
use crate::http::routes::App;
use crate::service::{ModelState, Prompt, Service, ServiceError};

/// Maximum number of images that reach the model in one prompt.
pub(in crate::http) const IMAGES_MAX: usize = 64;

impl Images {
    /// Omits the images beyond [`IMAGES_MAX`] and the damaged ones, and lists those that could not be read. With a
    /// `target`, whose tower this may load, it also omits those that no node has the memory to decode.
    ///
    /// An image that is too large to be verified here is omitted once the tower has failed on it.
    pub async fn limit(&mut self, app: &App, target: Option<&Target>, asked: &mut ParsedRequest, turn: &mut Turn) {
        asked.ignored.append(&mut self.omitted);
        let counts = self.counts(asked);
        let over_limit = counts.all.saturating_sub(IMAGES_MAX);
        self.omit(asked, counts.rounded(over_limit));
        if let Some(target) = target {
            self.find_refused(&*app.service, target).await;
        }
        if self.refused_bytes.is_some() {
            self.omit_undecodable(asked);
        }
        // Verify the other optional images, which are those whose damage does not fail the request, and omit the
        // damaged ones.
        for index in 0..self.origins.len() {
            if let Some(image) = self.optional(index).filter(|image| image.verdict().is_none()).cloned() {
                body::run_if_fits(&app.turns, turn, image.decode_bytes(), move || image.verify()).await;
            }
        }
        self.omit_undecodable(asked);
    }

    /// Omits only the images that are known to be undecodable.
    fn omit_undecodable(&mut self, asked: &mut ParsedRequest) {
        self.omit(asked, 0);
    }

    /// Asks the service about the optional images, from the largest down to the first that it accepts.
    async fn find_refused(&mut self, service: &dyn Service, target: &Target) {
        let sizes: BTreeSet<u64> =
            (0..self.origins.len()).filter_map(|index| self.optional(index)).map(Image::decode_bytes).collect();
        for bytes in sizes.into_iter().rev() {
            if !service.refuses_image(&target.id, bytes).await {
                break;
            }
            self.refused_bytes = Some(bytes);
        }
    }

    /// The reason that the image at `index` cannot be decoded, if it is optional and one is known.
    fn obstacle(&self, index: usize) -> Option<String> {
        let image = self.optional(index)?;
        if self.refused_bytes.is_some_and(|bytes| image.decode_bytes() >= bytes) {
            return Some("no node has the memory to decode it".into());
        }
        image.verdict()?.err().map(|damage| damage.to_string())
    }

    /// The image at `index`, unless the request fails without it.
    fn optional(&self, index: usize) -> Option<&Image> {
        let image = self.files.get(index)?;
        if self.origins[index].is_required { None } else { Some(image) }
    }

    /// Omits images until the prompt leaves space for the reply.
    ///
    /// # Errors
    /// If the model has to be loaded to learn its context length, and loading fails.
    pub async fn fit(
        &mut self,
        service: &dyn Service,
        target: &Target,
        asked: &mut ParsedRequest,
        turn: &mut Turn,
    ) -> Result<(), ServiceError> {
        let mut excess = self.excess(service, target, asked).await;
        // Until a model is loaded, only the minimum size of its KV cache is known.
        if excess > 0 && service.model_state(&target.id) != ModelState::Loaded {
            if let Some(turn) = turn {
                turn.park();
            }
            service.load(&target.id).await?;
            excess = self.excess(service, target, asked).await;
        }
        self.omit(asked, excess);
        Ok(())
    }

    /// The number of images to omit for the context, which never includes the newest. It is 0 if the tokens cannot be
    /// counted, so that the service reports the error.
    pub async fn excess(&self, service: &dyn Service, target: &Target, asked: &ParsedRequest) -> usize {
        let counts = self.counts(asked);
        if counts.all <= 1 {
            return 0;
        }
        let Some(context) = service.max_model_len(&target.id) else { return 0 };
        let limit = prompt_tokens_max(context, asked.params.max_tokens);
        // A binary search for the fewest images to omit. It tries the whole prompt first, since most fit.
        let mut low = 0;
        let mut high = counts.all - 1;
        let mut tried = 0;
        while low < high {
            let mut prompt = asked.prompts[0].clone();
            let files = self.without_oldest(&mut prompt, tried).files;
            let counted = service.count(&target.pinned_id, prompt, files).await;
            let Ok(tokens) = counted else { return 0 };
            // An image of the current turn matters more than space for a long reply.
            let has_only_current_images = tried >= counts.earlier;
            let fits = tokens <= limit || (has_only_current_images && tokens < context);
            if fits {
                high = tried;
            } else {
                low = tried + 1;
            }
            tried = low.midpoint(high);
        }
        counts.rounded(low)
    }

    /// Omits the oldest `count` images and the undecodable ones, and frees the files that the prompt no longer refers
    /// to.
    pub fn omit(&mut self, asked: &mut ParsedRequest, count: usize) {
        if !self.files.is_empty()
            && let Some(prompt) = asked.prompts.first_mut()
        {
            *self = self.without_oldest(prompt, count);
            asked.ignored.append(&mut self.omitted);
        }
        abridge(&mut asked.ignored);
    }

    /// Replaces the first `count` optional images and the undecodable ones with placeholders, and returns the others.
    fn without_oldest(&self, prompt: &mut Prompt, count: usize) -> Self {
        let texts = match prompt {
            Prompt::Chat(chat) => chat.messages.iter_mut().map(|message| &mut message.content).collect(),
            Prompt::Text(text) => vec![text],
            Prompt::Tokens(_) => Vec::new(),
        };
        let mut kept = Self { are_taken: self.are_taken, ..Self::default() };
        for text in texts {
            *text = self.files.replace(text, |index| {
                let obstacle = self.obstacle(index);
                let is_kept = self.optional(index).is_none() || (obstacle.is_none() && kept.omitted.len() >= count);
                if is_kept && let Some(image) = self.files.get(index) {
                    kept.origins.push(self.origins[index].clone());
                    return kept.files.add(image.clone());
                }
                kept.omitted.push(Entry::omitted_image(
                    &self.origins[index].path,
                    obstacle.as_deref().unwrap_or("too many images"),
                ));
                PLACEHOLDER.into()
            });
        }
        kept
    }

    fn counts(&self, asked: &ParsedRequest) -> Counts {
        let chat = match asked.prompts.first() {
            Some(Prompt::Chat(chat)) if !self.files.is_empty() => chat,
            _ => return Counts { all: self.origins.len(), earlier: 0 },
        };
        let mut counts = Counts { all: 0, earlier: 0 };
        for (index, message) in chat.messages.iter().enumerate() {
            // `replace` only serves to visit the message's images.
            self.files.replace(&message.content, |_| {
                counts.all += 1;
                String::new()
            });
            // A final assistant message is the beginning of the reply.
            if message.role == "assistant" && index + 1 < chat.messages.len() {
                counts.earlier = counts.all;
            }
        }
        counts
    }
}

/// The numbers of images in a prompt.
#[derive(Clone, Copy)]
struct Counts {
    all: usize,
    /// Those that the model has already replied to.
    earlier: usize,
}

impl Counts {
    /// Rounds up the number of images that must be omitted, by less than half of those that fit and only among the
    /// earlier ones. The step is a power of two, so that it rarely changes as the text grows.
    fn rounded(self, needed: usize) -> usize {
        let half_of_kept = ((self.all - needed) / 2).max(1);
        let step = 1 << half_of_kept.ilog2();
        needed.next_multiple_of(step).min(self.earlier).max(needed)
    }
}
