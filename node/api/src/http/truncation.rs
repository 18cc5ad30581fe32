//! Drops the oldest messages of a chat that outgrows the context, for clients that leave that to the server.
//!
//! Dropping a message invalidates the prefix cache from its position on. Messages are therefore dropped in blocks, whose
//! bounds are measured from the start of the chat, so that the following requests of a conversation drop the same ones.
//!
//! Invariant: however long the chat is, no more than a few contexts of it are rendered.

use coel_model::text::chat::{Conversation, Message};
use coel_model::text::images::ChatImages;

use super::answer::{Target, prompt_tokens_max, until_closing};
use super::body::Turn;
use super::error::ApiError;
use super::ignored::Entry;
use super::request::ParsedRequest;
use super::routes::App;
use crate::service::{ModelState, Prompt, Service, ServiceError};

/// The usual length of a token, for the first guess of how much fits.
const TOKEN_BYTES: usize = 4;
/// The approximate number of bytes that a chat template adds to each message.
const MESSAGE_BYTES: usize = 32;

/// Drops old messages until the reply has space, and lists their number in `coel.ignored`. System messages, the last
/// user message and the last step after it (an assistant message with its tool results) are always kept. If the chat's
/// tokens cannot be counted, it is left unchanged for the service to refuse. The request may shorten the context to
/// `context_max`.
///
/// # Errors
/// If the model has to be loaded to learn its context length, and loading fails.
pub(super) async fn truncate(
    app: &App,
    target: &Target,
    asked: &mut ParsedRequest,
    images: &ChatImages,
    context_max: Option<usize>,
    turn: &mut Turn,
) -> Result<(), ApiError> {
    let Some(Prompt::Chat(chat)) = asked.prompts.first_mut() else { return Ok(()) };
    let service = &*app.service;
    let search = Search { service, target, chat, images, context_max, max_tokens: asked.params.max_tokens };
    let finding = async {
        let start = search.first_kept().await;
        // Until a model is loaded, only the minimum size of its KV cache is known.
        if start.is_none() || service.model_state(&target.id) == ModelState::Loaded {
            return Ok::<_, ServiceError>(start);
        }
        if let Some(turn) = turn {
            turn.park();
        }
        service.load(&target.id).await?;
        Ok(search.first_kept().await)
    };
    let Some(start) = until_closing(app, finding).await.map_err(|error| target.refusal(app, &error))? else {
        return Ok(());
    };
    let kept = kept(&chat.messages, start);
    asked.ignored.push(Entry::dropped_messages(chat.messages.len() - kept.len()));
    chat.messages = kept;
    Ok(())
}

struct Search<'a> {
    service: &'a dyn Service,
    target: &'a Target,
    chat: &'a Conversation,
    images: &'a ChatImages,
    context_max: Option<usize>,
    max_tokens: Option<usize>,
}

/// A place where the chat can be cut.
#[derive(Clone, Copy)]
struct Cut {
    /// The index of the first message after it.
    start: usize,
    /// The approximate lengths of the chat before and after it, without system messages.
    bytes_before: usize,
    bytes_after: usize,
}

impl Search<'_> {
    /// The index from which on the messages are kept. `None` if the whole chat fits or its tokens cannot be counted.
    async fn first_kept(&self) -> Option<usize> {
        let context = self.service.max_model_len(&self.target.id)?.min(self.context_max.unwrap_or(usize::MAX));
        let limit = prompt_tokens_max(context, self.max_tokens);
        let cuts = cuts(&self.chat.messages);
        // The first cut that fits is in `low..=high`, or is the last one if none does.
        let mut low = 0;
        let mut high = cuts.len() - 1;
        // Try ever longer ends of the chat until one is too long, and then bisect. Most chats fit at the first try.
        let mut bytes_max = limit.max(1).saturating_mul(TOKEN_BYTES);
        while low < high {
            let tried = match low {
                0 => cuts.partition_point(|cut| cut.bytes_after > bytes_max).min(high - 1),
                _ => low.midpoint(high),
            };
            if self.fits(cuts[tried], limit).await? {
                high = tried;
                bytes_max = bytes_max.max(cuts[tried].bytes_after).saturating_mul(2);
            } else {
                low = tried + 1;
            }
        }
        (low > 0).then(|| block_end(&cuts[low - 1..]).start)
    }

    /// `None` if the tokens cannot be counted.
    async fn fits(&self, cut: Cut, limit: usize) -> Option<bool> {
        let Conversation { messages, tools, variables } = self.chat;
        let chat =
            Conversation { messages: kept(messages, cut.start), tools: tools.clone(), variables: variables.clone() };
        match self.service.count(&self.target.pinned_id, Prompt::Chat(chat), self.images.clone()).await {
            Ok(tokens) => Some(tokens <= limit),
            // A template may fail on a long chat because it exceeds the limits of rendering.
            Err(ServiceError::Invalid { .. }) if cut.bytes_after > limit => Some(false),
            Err(_) => None,
        }
    }
}

/// The cut to take, where `cuts[0]` is the last one that leaves too much.
///
/// It is the first one after a multiple of the block length. That length is a power of two, so that it rarely changes
/// as the chat grows, and lies between a third and two thirds of what fits.
fn block_end(cuts: &[Cut]) -> Cut {
    let fitting = cuts[1];
    let block_bytes = 1 << (fitting.bytes_after / 3 * 2).max(1).ilog2();
    let bound = (cuts[0].bytes_before + 1).next_multiple_of(block_bytes);
    cuts[cuts.partition_point(|cut| cut.bytes_before < bound).min(cuts.len() - 1)]
}

fn cuts(messages: &[Message]) -> Vec<Cut> {
    let mut offsets = vec![0];
    let mut total = 0;
    for message in messages {
        total += if message.role == "system" { 0 } else { bytes(message) };
        offsets.push(total);
    }
    let cut = |start| Cut { start, bytes_before: offsets[start], bytes_after: total - offsets[start] };
    starts(messages).into_iter().map(cut).collect()
}

fn bytes(message: &Message) -> usize {
    let calls: usize = message.calls.iter().map(|call| call.name.len() + call.arguments.to_string().len()).sum();
    MESSAGE_BYTES + message.content.len() + message.reasoning.as_ref().map_or(0, String::len) + calls
}

/// The indices at which the chat can be cut: its start, a user message, or between two steps of a turn. A call is never
/// separated from its results.
fn starts(messages: &[Message]) -> Vec<usize> {
    let first = messages.iter().position(|message| message.role != "system").unwrap_or_default();
    let is_start = |&at: &usize| {
        let follows_step = messages[at - 1].role != "user" && messages[at - 1].calls.is_empty();
        match messages[at].role.as_str() {
            "user" => true,
            // A final assistant message is continued, so it keeps the step before it.
            "assistant" => follows_step && at + 1 < messages.len(),
            // Some clients send results without their calls.
            "tool" => follows_step && messages[at].call_id.is_none(),
            _ => false,
        }
    };
    [0].into_iter().chain((first + 1..messages.len()).filter(is_start)).collect()
}

/// The messages from `start` on, plus all system messages and the user message that began the turn containing `start`.
/// Ollama drops that user message too, but it states the task, and many templates require it.
fn kept(messages: &[Message], start: usize) -> Vec<Message> {
    let task = messages[..=start].iter().rposition(|message| message.role == "user");
    let stays = |&(at, message): &(usize, &Message)| at >= start || Some(at) == task || message.role == "system";
    messages.iter().enumerate().filter(stays).map(|(_, message)| message.clone()).collect()
}
