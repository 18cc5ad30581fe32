//! Finds the user's messages in a tokenized prompt, so that the prefix cache can keep resume points there.
//!
//! The search needs only token ids, so every pipeline stage can run it. The tokens around a message are detected by
//! rendering chats that differ in that message alone. A wrong result causes extra prefill, but never changes an output.

use std::ops::Range;

use chrono::NaiveDateTime;
use serde_json::json;

use super::TextModel;
use crate::text::chat::{Delimiters, Message, ToolCall};

impl TextModel {
    /// The position of the first user message's text, and the range of the last one's, or zeros if they are unknown.
    pub fn turns(&self, prompt: &[u32]) -> (usize, Range<usize>) {
        self.user_messages(prompt).unwrap_or_default()
    }

    /// The position of the first user message's text, and the range of the last one's. `None` if `tokens` has no such
    /// message in this model's chat format.
    pub(crate) fn user_messages(&self, tokens: &[u32]) -> Option<(usize, Range<usize>)> {
        let Delimiters { open, close, result } =
            self.chat.delimiters.get_or_init(|| self.detect_delimiters()).as_ref()?;
        let is_user = |at: &usize| result.as_ref().is_none_or(|result| !tokens[*at..].starts_with(result));
        let mut starts = occurrences(tokens, open).filter(is_user).map(|at| at + open.len());
        let first = starts.next()?;
        let last = starts.next_back().unwrap_or(first);
        let end = occurrences(&tokens[last..], close).next().map_or(tokens.len(), |length| last + length);
        Some((first, last..end))
    }

    fn detect_delimiters(&self) -> Option<Delimiters> {
        let user = Message::user("Hi");
        let reply = Message::new("assistant", "Hello");
        let chat = [user.clone(), reply.clone(), user.clone()];
        let [before_first, after_first] = self.around(&chat, 0)?;
        let [before_last, after_last] = self.around(&chat, 2)?;
        // A delimiter that is not a special token may merge with the punctuation before it.
        let [after_period, _] = self.around(&[user.clone(), Message::new("assistant", "Hello."), user.clone()], 2)?;
        let open = common_suffix(&common_suffix(&before_first, &before_last), &after_period);
        let close = common_prefix(&after_first, &after_last);
        // Whitespace alone also occurs within messages.
        let is_blank = |token: &u32| self.tokenizer.token_bytes(*token).trim_ascii().is_empty();
        if open.iter().all(is_blank) || close.iter().all(is_blank) {
            return None;
        }

        // Mistral's templates require ids of nine characters.
        let call = ToolCall { id: "call00001".into(), name: "look_up".into(), arguments: json!({}) };
        let result = Message { call_id: Some(call.id.clone()), ..Message::new("tool", "") };
        let chat_with_result = [user, Message { calls: vec![call], ..reply }, result];
        // A tool's result may open like a user message. Record its longer opening, to tell the two apart.
        let result = self.around(&chat_with_result, 2).and_then(|[before, _]| {
            let start = occurrences(&before, &open).nth(1)?;
            (start + open.len() < before.len()).then(|| before[start..].to_vec())
        });
        Some(Delimiters { open, close, result })
    }

    /// The prompt's tokens before and after the text of message `index`.
    fn around(&self, messages: &[Message], index: usize) -> Option<[Vec<u32>; 2]> {
        let prompt = |text: &str| {
            let mut messages = messages.to_vec();
            messages[index].content = text.into();
            let text = self.render_at(&messages.into(), NaiveDateTime::default()).ok()?;
            self.tokenizer.encode_prompt(&text, false, usize::MAX).ok()
        };
        let one = prompt("a")?;
        let other = prompt("7.")?;
        Some([common_prefix(&one, &other), common_suffix(&one, &other)])
    }
}

/// The positions of `part`, which must not be empty.
fn occurrences(tokens: &[u32], part: &[u32]) -> impl DoubleEndedIterator<Item = usize> {
    (0..tokens.len()).filter(move |at| tokens[*at] == part[0] && tokens[*at..].starts_with(part))
}

fn common_prefix(one: &[u32], other: &[u32]) -> Vec<u32> {
    let length = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    one[..length].to_vec()
}

fn common_suffix(one: &[u32], other: &[u32]) -> Vec<u32> {
    let length = one.iter().rev().zip(other.iter().rev()).take_while(|(a, b)| a == b).count();
    one[one.len() - length..].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::model::tests::load;

    #[test]
    fn user_messages_are_found_among_replies_and_tool_results() {
        let call = ToolCall { id: "1".into(), name: "read".into(), arguments: json!({"path": "a"}) };
        let messages = vec![
            Message::new("system", "Be brief."),
            Message::user("Find the bug."),
            Message::new("assistant", "Found it."),
            Message::user("Now fix it."),
            Message { calls: vec![call], ..Message::new("assistant", "") },
            Message { call_id: Some("1".into()), ..Message::new("tool", "Some code.") },
        ];
        for family in ["qwen3_5", "gemma4", "glm", "gpt-oss"] {
            let path = format!("{}/weights/src/gguf/ollama/{family}.jinja", env!("CARGO_MANIFEST_DIR"));
            let template = std::fs::read_to_string(path).unwrap();
            let model = load(&[("chat_template.jinja", &template)], 0).unwrap();
            let tokens = model.chat_prompt(&messages.clone().into()).unwrap();
            let (first, last) = model.user_messages(&tokens).expect(family);
            assert!(model.tokenizer.decode(&tokens[first..]).starts_with("Find the bug."), "{family}");
            // This tokenizer has one token for `.<|`.
            assert_eq!(model.tokenizer.decode(&tokens[last]).trim_end_matches("<|"), "Now fix it.", "{family}");
            assert_eq!(model.user_messages(&tokens[..first - 1]), None, "{family}");
        }
    }

    #[test]
    fn a_template_without_delimiters_finds_no_messages() {
        for template in ["{% for m in messages %}{{ '\n' + m.content }}{% endfor %}", "{{ raise_exception('no') }}"] {
            let model = load(&[("chat_template.jinja", template)], 0).unwrap();
            assert_eq!(model.user_messages(&model.tokenizer.encode("\nHi\nHello\nHi", false).unwrap()), None);
        }
    }
}
