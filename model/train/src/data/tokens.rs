//! Turns records into examples.
//!
//! The tokens before an assistant's turn are exactly those that serving computes for the messages before it. Control
//! tokens come from the chat template alone, never from a record's content.

use std::collections::BTreeMap;

use coel_model::text::{
    chat::{ChatError, Conversation, Message},
    model::TextModel,
    tokenizer::{TokenizerError, without_breaks},
};
use serde_json::Value;

use super::{
    Dataset, Example, Problem,
    error::EncodeError,
    fields::LeftOut,
    record::{self, Content, Reading},
};
use crate::{Overlong, Settings};

/// Plain text is split into windows of at most this many tokens.
const WINDOW_TOKENS_MAX: usize = 512;
/// A few short texts are split into about this many windows, so that one can be held out.
const WINDOWS_MIN: usize = 10;
const WINDOW_TOKENS_MIN: usize = 32;
/// Finding out whether a template uses a variable takes another encoding of the chat.
const CHECKED_VARIABLES_MAX: usize = 16;
/// A chat with more than twice this many trained turns is encoded in blocks of this many.
const BLOCK_TURNS: usize = 8;
const THINK_OPEN: &str = "<think>";
const THINK_CLOSE: &str = "</think>";

/// Turns records into examples, and collects errors and warnings about them.
pub(crate) struct Encoder<'a> {
    text: &'a TextModel,
    length_max: usize,
    overlong: Overlong,
    reading: Reading,
    pub problems: Vec<Problem>,
    pub notes: Vec<String>,
    /// Ignored fields, each with the number of records that have it.
    pub left_out: BTreeMap<String, usize>,
}

impl<'a> Encoder<'a> {
    pub fn new(text: &'a TextModel, settings: &Settings, context: usize) -> Self {
        Self {
            text,
            length_max: settings.max_length.min(context),
            overlong: settings.overlong,
            reading: Reading { has_template: text.chat.is_present(), chat: settings.chat },
            problems: Vec::new(),
            notes: Vec::new(),
            left_out: BTreeMap::new(),
        }
    }

    /// The examples of `dataset`, in groups that a validation split must keep together. `what` names it in notes.
    pub fn encode(&mut self, dataset: &Dataset, what: &str) -> Vec<Vec<Example>> {
        let mut groups = Vec::new();
        let mut overlong = 0;
        let mut with_control_names = 0;
        self.problems.extend_from_slice(&dataset.problems);
        for record in &dataset.records {
            with_control_names += usize::from(self.text.tokenizer.plain(&record.json) != record.json);
            let value: Value = serde_json::from_str(&record.json).unwrap_or_default();
            let left_out = LeftOut::default();
            let parsed = record::parse(&value, self.reading, &left_out).map_err(EncodeError::Record);
            let encoded = parsed.and_then(|content| {
                let examples = match content {
                    Content::Text(text) => return self.document(&text, dataset.records.len()),
                    Content::Undesirable => Vec::new(),
                    Content::Chat(conversation, trained) => {
                        let examples = self.chat_up_to_limit(&conversation, &trained)?;
                        if !self.is_overlong(&examples) {
                            left_out.borrow_mut().extend(self.unrendered(&conversation, &trained, &examples));
                        }
                        examples
                    }
                    Content::Completion { prompt, completion } => vec![self.completion(&prompt, &completion)?],
                };
                overlong += usize::from(self.is_overlong(&examples));
                Ok(vec![self.limited(examples)?])
            });
            for what in left_out.into_inner() {
                *self.left_out.entry(what).or_default() += 1;
            }
            match encoded {
                Ok(encoded) => groups.extend(encoded.into_iter().filter(|group| !group.is_empty())),
                Err(error) => {
                    self.problems.push(Problem::new(record.file.clone(), Some(record.place), error.to_string()))
                }
            }
        }
        if overlong > 0 {
            let verb = if self.overlong == Overlong::Skip { "Skipped" } else { "Truncated" };
            self.notes
                .push(format!("{verb} {overlong} of the {what} records, which have over {} tokens.", self.length_max));
        }
        if with_control_names > 0 {
            self.notes.push(format!(
                "The names of control tokens appear in {with_control_names} of the {what} records. They are \
                 trained as plain text; give chats as `messages`, not with a template applied."
            ));
        }
        for file in &dataset.named_splits {
            self.notes.push(format!(
                "{file} is named like a held-out split, but is used as {what} data. Give its folder instead to keep \
                 the splits apart."
            ));
        }
        groups
    }

    /// The examples of an earlier run, whose `--chat` setting was `chat`. Call it last, since it changes the encoder's
    /// settings.
    pub fn encode_earlier(&mut self, dataset: &Dataset, chat: bool) -> Vec<Example> {
        self.overlong = Overlong::Skip;
        self.reading.chat = chat;
        self.encode(dataset, "earlier").concat()
    }

    fn is_overlong(&self, examples: &[Example]) -> bool {
        examples.iter().any(|example| example.tokens.len() > self.length_max)
    }

    /// Applies the [`Overlong`] policy to one record's examples.
    fn limited(&self, examples: Vec<Example>) -> Result<Vec<Example>, EncodeError> {
        let length = examples.iter().map(|example| example.tokens.len()).max().unwrap_or(0);
        let limit = self.length_max;
        match self.overlong {
            _ if length <= limit => Ok(examples),
            Overlong::Skip => Ok(Vec::new()),
            Overlong::Truncate => Ok(examples.into_iter().filter_map(|example| example.truncated(limit)).collect()),
            Overlong::Refuse => Err(EncodeError::TooLong { length, limit }),
        }
    }

    /// Tokenizes trusted text, in which special tokens are recognized.
    fn tokens(&self, text: &str, add_special: bool) -> Result<Vec<u32>, TokenizerError> {
        self.text.tokenizer.encode_in_pieces(text, add_special)
    }

    /// The tokens of a user's text that begins a sequence.
    pub fn plain(&self, text: &str) -> Result<Vec<u32>, TokenizerError> {
        self.tokens(&self.text.tokenizer.plain(text), true)
    }

    /// The tokens of `more` after the prompt `before`. They are those of the joined text, unless a token would span the
    /// join.
    fn continuation(&self, before: &str, more: &str) -> Result<Vec<u32>, TokenizerError> {
        let joined = self.tokens(&format!("{before}{more}"), false)?;
        match joined.strip_prefix(&self.tokens(before, false)?[..]) {
            Some(rest) => Ok(rest.to_vec()),
            None => self.tokens(more, false),
        }
    }

    /// The token that ends a text outside a chat.
    fn end_token(&self) -> Option<u32> {
        self.text.tokenizer.eos_tokens().next()
    }

    /// Splits a text into windows, each a group of its own. `records` is the dataset's size, since small datasets get
    /// shorter windows.
    fn document(&self, text: &str, records: usize) -> Result<Vec<Vec<Example>>, EncodeError> {
        let mut tokens = self.plain(text)?;
        if let Some(end) = self.end_token()
            && tokens.last() != Some(&end)
        {
            tokens.push(end);
        }
        let window = if records < WINDOWS_MIN {
            (tokens.len() * records / WINDOWS_MIN).clamp(WINDOW_TOKENS_MIN, WINDOW_TOKENS_MAX)
        } else {
            WINDOW_TOKENS_MAX
        };
        Ok(windows(&tokens, window.min(self.length_max)).map(|example| vec![example]).collect())
    }

    fn completion(&self, prompt: &str, completion: &str) -> Result<Example, EncodeError> {
        let tokenizer = &self.text.tokenizer;
        let mut tokens = self.plain(prompt)?;
        // The first token has nothing before it, so it cannot be a target.
        let start = tokens.len().max(1);
        tokens.extend(self.continuation(&tokenizer.plain(prompt), &tokenizer.plain(completion))?);
        tokens.extend(self.end_token());
        if tokens.len() > start { Ok(Example::after(start, tokens)) } else { Err(EncodeError::NoTargets) }
    }

    /// One example for all `trained` turns, or several if the template renders earlier turns differently from how they
    /// were generated, for example by dropping their reasoning.
    pub fn chat(&self, conversation: &Conversation, trained: &[usize]) -> Result<Vec<Example>, EncodeError> {
        match self.in_blocks(conversation, trained) {
            Some(example) => Ok(vec![example]),
            None => self.turn_by_turn(conversation, trained),
        }
    }

    /// The one example of a long chat, in linear time. Each block of turns is encoded right after the chat's opening,
    /// starting with the last turn of the block before. `None` for a short chat, and unless the blocks add up to the
    /// tokens of the whole chat.
    fn in_blocks(&self, conversation: &Conversation, trained: &[usize]) -> Option<Example> {
        if trained.len() <= 2 * BLOCK_TURNS {
            return None;
        }
        let Conversation { messages, tools, variables } = conversation;
        let opening = &messages[..trained[0]];
        let mut whole = self.turn_by_turn(conversation, &trained[..1]).ok()?.pop()?;
        for start in (0..trained.len() - 1).step_by(BLOCK_TURNS) {
            let block = &trained[start..trained.len().min(start + BLOCK_TURNS + 1)];
            let messages = [opening, &messages[block[0]..=*block.last()?]].concat();
            let short = Conversation { messages, tools: tools.clone(), variables: variables.clone() };
            let turns = Vec::from_iter(block.iter().map(|index| index - block[0] + opening.len()));
            let [example] = <[Example; 1]>::try_from(self.turn_by_turn(&short, &turns).ok()?).ok()?;
            let known = example.trained[0].end;
            let moved = |position: usize| position - known + whole.tokens.len();
            whole.trained.extend(example.trained[1..].iter().map(|range| moved(range.start)..moved(range.end)));
            whole.tokens.extend(&example.tokens[known..]);
        }
        let (prompt, reply) = self.turn(conversation, *trained.last()?).ok()?;
        (whole.tokens == [prompt, reply].concat()).then_some(whole)
    }

    /// Renders all earlier messages for each turn, which takes quadratic time.
    fn turn_by_turn(&self, conversation: &Conversation, trained: &[usize]) -> Result<Vec<Example>, EncodeError> {
        let mut examples: Vec<Example> = Vec::new();
        for &index in trained {
            add_turn(&mut examples, self.turn(conversation, index)?);
        }
        Ok(examples)
    }

    /// Like [`chat`](Self::chat), but of an overlong chat only as much as [`limited`](Self::limited) needs.
    fn chat_up_to_limit(&self, conversation: &Conversation, trained: &[usize]) -> Result<Vec<Example>, EncodeError> {
        let Some((&last_index, earlier)) = trained.split_last() else { return Ok(Vec::new()) };
        let last_turn = self.turn(conversation, last_index)?;
        let is_overlong = last_turn.0.len() + last_turn.1.len() > self.length_max;
        if !is_overlong && let Some(example) = self.in_blocks(conversation, trained) {
            return Ok(vec![example]);
        }
        let needed = if is_overlong && self.overlong != Overlong::Truncate { &[] } else { earlier };
        let mut examples = Vec::new();
        let mut is_past_limit = false;
        for &index in needed {
            // Templates drop earlier reasoning at a user's message, so only there can a prompt become shorter.
            let follows_user = index > 0 && conversation.messages[index - 1].role == "user";
            if is_past_limit && !follows_user {
                continue;
            }
            let turn = self.turn(conversation, index)?;
            is_past_limit = turn.0.len() >= self.length_max;
            add_turn(&mut examples, turn);
            if is_past_limit && follows_user {
                break;
            }
        }
        add_turn(&mut examples, last_turn);
        Ok(examples)
    }

    /// The fields of a chat that have no effect on its `examples`.
    fn unrendered(&self, conversation: &Conversation, trained: &[usize], examples: &[Example]) -> Vec<String> {
        let mut unused = Vec::new();
        let mut try_without = |what: &str, remove: &dyn Fn(&mut Conversation)| {
            let mut without = conversation.clone();
            remove(&mut without);
            if without != *conversation && self.chat(&without, trained).is_ok_and(|others| others == examples) {
                unused.push(format!("{what}, which the chat template does not use"));
            }
        };
        try_without("the `name` of messages", &|chat| chat.messages.iter_mut().for_each(|message| message.name = None));
        try_without("the ids of tool calls", &|chat| {
            for message in &mut chat.messages {
                message.call_id = None;
                message.calls.iter_mut().for_each(|call| call.id.clear());
            }
        });
        try_without("the text beside tool calls", &|chat| {
            for message in &mut chat.messages {
                if !message.calls.is_empty() {
                    message.content.clear();
                }
            }
        });
        for (what, is_trained) in
            [("reasoning while thinking is off", true), ("the reasoning of untrained turns", false)]
        {
            try_without(what, &|chat| {
                for (index, message) in chat.messages.iter_mut().enumerate() {
                    if trained.binary_search(&index).is_ok() == is_trained {
                        message.reasoning = None;
                    }
                }
            });
        }
        for name in conversation.variables.keys().take(CHECKED_VARIABLES_MAX) {
            try_without(&format!("`{name}`"), &|chat| drop(chat.variables.remove(name)));
        }
        unused
    }

    /// Inserts the reasoning of `message` into `reply` if the template omitted it, as many do for finished turns. It
    /// goes between the tags that serving parses for every model. Nothing is inserted if `prompt` has turned thinking
    /// off.
    fn with_reasoning(&self, prompt: &str, reply: String, message: &Message) -> String {
        let [opening, closing] = self.text.think_tags();
        let (inline, answer) = message.content.split_once(THINK_CLOSE).unwrap_or(("", &message.content));
        let inline_reasoning = inline.trim_start().trim_start_matches(THINK_OPEN);
        let reasoning = message.reasoning.as_deref().unwrap_or(inline_reasoning).trim();
        let shown = without_breaks(&reply);
        // Search only before the answer, since the answer or the template's closing text may contain a short reasoning
        // by chance.
        let before_answer = &shown[..shown.rfind(answer.trim()).unwrap_or(shown.len())];
        let is_thinking_off = prompt.trim_end().ends_with(THINK_CLOSE);
        if before_answer.contains(reasoning) || is_thinking_off {
            return reply;
        }
        let opening = if prompt.trim_end().ends_with(THINK_OPEN) { "" } else { &opening };
        let mut rest = reply.trim_start();
        for tag in [THINK_OPEN, THINK_CLOSE] {
            rest = rest.strip_prefix(tag).unwrap_or(rest).trim_start();
        }
        [opening, &self.text.tokenizer.plain(reasoning), &closing, rest].concat()
    }

    /// The prompt for message `index`, and the tokens that the model would generate for it, including the end-of-turn
    /// token.
    fn turn(&self, conversation: &Conversation, index: usize) -> Result<(Vec<u32>, Vec<u32>), EncodeError> {
        let tokenizer = &self.text.tokenizer;
        let render = |count: usize| {
            let tools = conversation.tools.clone();
            let variables = conversation.variables.clone();
            let start = Conversation { messages: conversation.messages[..count].to_vec(), tools, variables };
            self.text.render(&start).map_err(|error| match error {
                ChatError::NoTemplate => EncodeError::NoTemplate,
                error => EncodeError::Render(error),
            })
        };
        let prompt = render(index)?;
        let whole = render(index + 1)?;
        let message = &conversation.messages[index];
        let reasoning = tokenizer.plain(message.reasoning.as_deref().unwrap_or_default());
        // Some templates open the reasoning in the prompt, and leave it out of the history.
        let (shared_prefix, thought) = match prompt.trim_end().strip_suffix(THINK_OPEN) {
            Some(before) if !whole.starts_with(&prompt) && !message.content.contains(THINK_CLOSE) => {
                let [_, closing] = self.text.think_tags();
                (before, reasoning + closing.as_str())
            }
            _ => (prompt.as_str(), String::new()),
        };
        if let Some(rest) = whole.strip_prefix(shared_prefix) {
            let reply_text = self.with_reasoning(&prompt, format!("{thought}{rest}"), message);
            let mut reply = self.continuation(&prompt, &reply_text)?;
            if let Some(end) = reply.iter().position(|token| tokenizer.is_eos(*token)) {
                reply.truncate(end + 1);
                return Ok((self.tokens(&prompt, false)?, reply));
            }
        }
        // The template rewrites the prompt once the turn follows, or writes no end token. Build the reply from the
        // message's content instead. That cannot be done for tool calls, whose format only the template knows.
        if !message.calls.is_empty() {
            return Err(EncodeError::UnknownGeneration { index });
        }
        let content = match message.content.strip_prefix(THINK_OPEN) {
            // The prompt has already opened the reasoning.
            Some(rest) if prompt.trim_end().ends_with(THINK_OPEN) => rest.trim_start(),
            _ => message.content.as_str(),
        };
        let content = tokenizer.plain(content);
        let reply_text = self.with_reasoning(&prompt, thought + &content, message);
        let mut reply = self.continuation(&prompt, &reply_text)?;
        let template_end = self.tokens(&whole, false)?.into_iter().rfind(|token| tokenizer.is_eos(*token));
        reply.extend(template_end.or(self.end_token()));
        Ok((self.tokens(&prompt, false)?, reply))
    }
}

/// Adds a prompt and its reply. A turn that continues the previous example replaces it, and takes over its targets.
fn add_turn(examples: &mut Vec<Example>, (mut tokens, reply): (Vec<u32>, Vec<u32>)) {
    let earlier = examples.pop_if(|last| tokens.starts_with(&last.tokens));
    let mut trained = earlier.map(|earlier| earlier.trained).unwrap_or_default();
    trained.push(tokens.len().max(1)..tokens.len() + reply.len());
    tokens.extend(reply);
    examples.push(Example { tokens, trained });
}

/// Windows of nearly equal size and at most `length` tokens. They overlap by one, so every token but the first is a
/// target.
pub(crate) fn windows(tokens: &[u32], length: usize) -> impl Iterator<Item = Example> + '_ {
    let targets = tokens.len().saturating_sub(1);
    let count = targets.div_ceil(length.max(2) - 1);
    (0..count).map(move |index| {
        let first = index * targets / count;
        let last = (index + 1) * targets / count;
        Example::text(tokens[first..=last].to_vec())
    })
}
