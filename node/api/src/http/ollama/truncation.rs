//! Drops the oldest messages of a chat that outgrows the context, because Ollama's clients leave that to the server.

use coel_model::internal::ChatImages;
use coel_model::text::chat::{Conversation, Message};

use crate::http::answer::{Target, prompt_tokens_max};
use crate::service::{ModelState, Prompt, Service, ServiceError};

/// Drops the fewest messages needed to leave space for the reply, and returns how many were dropped. System messages,
/// the last user message and the last step after it (an assistant message with its tool results) are always kept. If
/// the chat's tokens cannot be counted, it is left unchanged for the service to refuse.
///
/// # Errors
/// If the model has to be loaded to learn its context length, and loading fails.
pub(super) async fn truncate(
    service: &dyn Service,
    target: &Target,
    chat: &mut Conversation,
    images: &ChatImages,
    max_tokens: Option<usize>,
) -> Result<usize, ServiceError> {
    let mut kept = fitting(service, target, chat, images, max_tokens).await;
    // Until a model is loaded, only the minimum size of its KV cache is known.
    if kept.is_some() && service.model_state(&target.id) != ModelState::Loaded {
        service.load(&target.id).await?;
        kept = fitting(service, target, chat, images, max_tokens).await;
    }
    let Some(kept) = kept else { return Ok(0) };
    let dropped = chat.messages.len() - kept.len();
    chat.messages = kept;
    Ok(dropped)
}

/// The messages to keep, or `None` if the whole chat fits or its tokens cannot be counted.
async fn fitting(
    service: &dyn Service,
    target: &Target,
    chat: &Conversation,
    images: &ChatImages,
    max_tokens: Option<usize>,
) -> Option<Vec<Message>> {
    let starts = starts(&chat.messages);
    let limit = prompt_tokens_max(service.max_model_len(&target.id)?, max_tokens);
    // A binary search that tries the whole chat first, since most fit.
    let mut low = 0;
    let mut high = starts.len() - 1;
    let mut tried = 0;
    while low < high {
        let tools = chat.tools.clone();
        let variables = chat.variables.clone();
        let prompt = Prompt::Chat(Conversation { messages: kept(&chat.messages, starts[tried]), tools, variables });
        match service.count_with_images(&target.id, &target.pinned_id, prompt, images.clone()).await {
            Ok(tokens) if tokens <= limit => high = tried,
            Ok(_) => low = tried + 1,
            Err(_) => return None,
        }
        tried = low.midpoint(high);
    }
    (low > 0).then(|| kept(&chat.messages, starts[low]))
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
