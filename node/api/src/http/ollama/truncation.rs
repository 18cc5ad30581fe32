//! Drops the oldest turns of a chat that outgrows the context, because Ollama's clients leave that to the server.

use coel_model::text::chat::{Conversation, Message};

use crate::service::{ModelState, Prompt, Service, ServiceError};

/// The reply gets a quarter of the context, but no more than this.
const REPLY_TOKENS_MAX: usize = 2048;

/// Drops as few turns as leave room for the reply, and returns the number of messages dropped. System messages and the last user
/// turn always stay. A chat that cannot be counted is left for the service to refuse.
///
/// # Errors
/// The model had to be loaded to know its context, and could not be.
pub(super) async fn truncate(
    service: &dyn Service,
    model: &str,
    chat: &mut Conversation,
    max_tokens: Option<usize>,
) -> Result<usize, ServiceError> {
    let mut kept = fitting(service, model, chat, max_tokens).await;
    // Until a model is loaded, only the minimum size of its KV cache is known.
    if kept.is_some() && service.model_state(model) != ModelState::Loaded {
        service.load(model).await?;
        kept = fitting(service, model, chat, max_tokens).await;
    }
    Ok(kept.map_or(0, |kept| std::mem::replace(&mut chat.messages, kept).len() - chat.messages.len()))
}

/// The messages that fit, unless all do.
async fn fitting(
    service: &dyn Service,
    model: &str,
    chat: &Conversation,
    max_tokens: Option<usize>,
) -> Option<Vec<Message>> {
    let first = chat.messages.iter().position(|message| message.role != "system").unwrap_or_default();
    let turns = (first + 1..chat.messages.len()).filter(|at| chat.messages[*at].role == "user");
    let starts: Vec<_> = [0].into_iter().chain(turns).collect();
    let context = service.max_model_len(model)?;
    let limit = context - (context / 4).min(REPLY_TOKENS_MAX).min(max_tokens.unwrap_or(usize::MAX));
    let kept = |start: usize| -> Vec<Message> {
        let (before, after) = chat.messages.split_at(start);
        before.iter().filter(|message| message.role == "system").chain(after).cloned().collect()
    };
    // A binary search that tries the whole chat first, since most fit.
    let (mut low, mut high, mut tried) = (0, starts.len() - 1, 0);
    while low < high {
        let (tools, variables) = (chat.tools.clone(), chat.variables.clone());
        let prompt = Prompt::Chat(Conversation { messages: kept(starts[tried]), tools, variables });
        match service.count(model, prompt).await {
            Ok(tokens) if tokens <= limit => high = tried,
            Ok(_) => low = tried + 1,
            Err(_) => return None,
        }
        tried = low.midpoint(high);
    }
    (low > 0).then(|| kept(starts[low]))
}
