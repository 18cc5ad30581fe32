//! Assistant prefill: a chat whose last message is the beginning of the reply.
//!
//! As in transformers, a conversation asks for it through the template variable `continue_final_message`.

use coel_model::text::chat::{Conversation, Message};

use super::{GenerateRequest, Prompt, ServiceError};

/// The name of the variable, and of the request field.
pub const CONTINUE_FINAL_MESSAGE: &str = "continue_final_message";

/// Removes and returns the message that `request` asks to continue.
///
/// # Errors
/// If the last message cannot be continued, or if it has text and the request has a grammar. The grammar would start
/// over after that text.
pub fn take_prefill(request: &mut GenerateRequest) -> Result<Option<Message>, ServiceError> {
    let Prompt::Chat(conversation) = &mut request.prompt else { return Ok(None) };
    let prefill = take_final_message(conversation)?;
    if prefill.as_ref().is_some_and(|message| !message.content.is_empty()) && request.form.is_some() {
        return Err(refusal("structured output and required tool calls must start at the beginning of a reply"));
    }
    Ok(prefill)
}

/// Removes and returns the last message, if `conversation` asks to continue it.
///
/// # Errors
/// The last message is not one that can be continued.
pub fn take_final_message(conversation: &mut Conversation) -> Result<Option<Message>, ServiceError> {
    let variable = conversation.variables.remove(CONTINUE_FINAL_MESSAGE);
    if variable.is_none_or(|value| value != true) {
        return Ok(None);
    }
    match &conversation.messages[..] {
        [.., last] if last.role != "assistant" => Err(refusal(&format!("the last message has the role {}", last.role))),
        [.., last] if !last.calls.is_empty() => Err(refusal("it contains tool calls")),
        [] | [_] => Err(refusal("no message precedes it")),
        _ => Ok(conversation.messages.pop()),
    }
}

fn refusal(why: &str) -> ServiceError {
    let message = format!("cannot continue a final assistant message: {why}");
    ServiceError::Invalid { param: Some("messages"), message }
}

#[cfg(test)]
mod tests {
    use coel_model::text::chat::ToolCall;

    use super::*;

    #[test]
    fn only_an_assistant_text_after_another_message_is_continued() {
        let take = |messages: &[&Message], is_asked: bool| {
            let mut chat = Conversation::from(messages.iter().copied().cloned().collect::<Vec<_>>());
            chat.variables.insert(CONTINUE_FINAL_MESSAGE.into(), is_asked.into());
            let taken = take_final_message(&mut chat).map_err(|error| error.to_string())?;
            assert!(chat.variables.is_empty());
            Ok::<_, String>((taken, chat.messages.len()))
        };
        let (user, begun) = (Message::user("Hi"), Message::new("assistant", "Hel"));
        let call = ToolCall { id: "1".into(), name: "greet".into(), arguments: ().into() };
        assert_eq!(take(&[&user, &begun], true), Ok((Some(begun.clone()), 1)));
        assert_eq!(take(&[&user, &begun], false), Ok((None, 2)));
        assert!(take(&[&begun, &user], true).unwrap_err().contains("role user"));
        assert!(take(&[&begun], true).unwrap_err().contains("precedes"));
        assert!(take(&[&user, &Message { calls: vec![call], ..begun }], true).unwrap_err().contains("tool calls"));
    }
}
