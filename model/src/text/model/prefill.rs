//! Writes the beginning of a reply into a prompt, as the model would have written it.

use super::TextModel;
use crate::text::answer::THOUGHT;
use crate::text::chat::Message;
use crate::text::markup::Markup;
use crate::text::markup::gemma::{CLOSE_CHANNEL, LABEL, OPEN_CHANNEL};
use crate::text::markup::harmony::{CHANNEL, END, MESSAGE, START};

impl TextModel {
    /// `<think>` and `</think>`, with the line breaks that the model writes around them.
    pub fn think_tags(&self) -> [String; 2] {
        let (open, close) = THOUGHT;
        let newline = if self.has_bare_tags() { "" } else { "\n" };
        [[open, newline].concat(), [newline, close, newline, newline].concat()]
    }

    fn has_bare_tags(&self) -> bool {
        self.tokenizer.markers().is_some_and(|markers| matches!(markers.markup, Markup::Kimi | Markup::Dsml(_)))
    }

    /// Appends the reasoning and the content of `prefill` to a prompt from [`render`](Self::render). Returns whether
    /// the prompt now ends inside `<think>`, in which case the reply's text has no opening tag.
    pub fn open_reply(&self, prompt: &mut String, prefill: Option<&Message>) -> bool {
        let markup = self.tokenizer.markers().map(|markers| markers.markup);
        let is_harmony = markup == Some(Markup::Harmony) && prompt.ends_with(&format!("{START}assistant"));
        let is_gemma = markup == Some(Markup::Gemma);
        let thought = markup.and_then(Markup::thought);
        // `open` and `close` surround the reasoning, and `open_text` precedes the content. `is_open` says whether the
        // prompt ends inside the reasoning.
        let (open, close, open_text, mut is_open) = if is_harmony {
            let open = |channel| format!("{CHANNEL}{channel}{MESSAGE}");
            (open("analysis"), format!("{END}{START}assistant"), open("final"), false)
        } else if is_gemma {
            let open = format!("{OPEN_CHANNEL}{LABEL}");
            let is_open = prompt.ends_with(&open);
            (open, format!("\n{CLOSE_CHANNEL}"), String::new(), is_open)
        } else if let Some([open, close]) = thought {
            (open.to_owned(), close.to_owned(), String::new(), prompt.ends_with(open))
        } else {
            if self.has_bare_tags() && prefill.is_some_and(|message| message.reasoning.is_some()) {
                prompt.truncate(prompt.trim_end_matches(THOUGHT.1).len());
            }
            let [open, close] = self.think_tags();
            (open, close, String::new(), prompt.trim_end().ends_with(THOUGHT.0))
        };
        if let Some(reasoning) = prefill.and_then(|message| message.reasoning.as_ref()) {
            if !is_open {
                prompt.push_str(&open);
                is_open = true;
            }
            prompt.push_str(&self.tokenizer.plain(reasoning));
        }
        if let Some(content) = prefill.map(|message| &message.content).filter(|content| !content.is_empty()) {
            if is_open {
                prompt.push_str(&close);
                is_open = false;
            }
            prompt.extend([open_text, self.tokenizer.plain(content)]);
        }
        is_open && !is_harmony && !is_gemma && thought.is_none()
    }
}
