//! Drops the oldest turns of a chat that outgrows the context, because Ollama's clients leave that to the server.

use coel_model::text::chat::{Conversation, Message};

use crate::service::{Prompt, Service};

/// The reply gets a quarter of the context, but no more than this.
const REPLY_TOKENS_MAX: usize = 2048;

/// Drops as few turns as leave room for the reply, and returns the number of messages dropped. System messages and the last user
/// turn always stay. A chat that cannot be counted is left for the service to refuse.
pub(super) async fn truncate(
    service: &dyn Service,
    model: &str,
    chat: &mut Conversation,
    max_tokens: Option<usize>,
) -> usize {
    let first = chat.messages.iter().position(|message| message.role != "system").unwrap_or_default();
    let turns = (first + 1..chat.messages.len()).filter(|at| chat.messages[*at].role == "user");
    let starts: Vec<_> = [0].into_iter().chain(turns).collect();
    let Some(context) = service.max_model_len(model) else { return 0 };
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
            Err(_) => return 0,
        }
        tried = low.midpoint(high);
    }
    let messages = kept(starts[low]);
    std::mem::replace(&mut chat.messages, messages).len() - chat.messages.len()
}
