//! Prevents text in a request from becoming control tokens in the prompt.
//!
//! A control token's name is disabled by inserting a break, a Unicode noncharacter that the tokenizer later drops. A
//! request's string may also be a fragment of a name that the template's surrounding text completes, so fragments need
//! breaks too. But fragments are common (`name` is part of `<filename>`), and a break changes how a template trims,
//! sorts, looks up and compares a string. So a fragment gets breaks only if it would otherwise become part of a control
//! token in the prompt.

use std::collections::BTreeSet;

use chrono::NaiveDateTime;
use serde_json::Value;

use super::TextModel;
use crate::text::chat::parts::ImageMarks;
use crate::text::chat::{ChatError, Conversation, as_one_request};

/// Surrounds a word in a trial rendering, to show where the template prints it. A Unicode noncharacter.
const MARK: char = '\u{fdd1}';
/// The maximum number of trial renderings for one request. If a request needs more, all of its fragments get breaks.
const TRIALS_MAX: usize = 32;

/// The location of a string in the tools or the variables. Array indices are not part of it, so one site covers all
/// items of an array.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Site<'a> {
    /// The object keys that lead to the string.
    path: Vec<&'a str>,
    is_key: bool,
    word: &'a str,
}

impl TextModel {
    pub(crate) fn render_at(&self, conversation: &Conversation, now: NaiveDateTime) -> Result<String, ChatError> {
        self.render_marked(conversation, None, now)
    }

    pub(crate) fn render_marked(
        &self,
        conversation: &Conversation,
        images: Option<ImageMarks<'_>>,
        now: NaiveDateTime,
    ) -> Result<String, ChatError> {
        as_one_request(|| self.render_with_breaks(conversation, images, now))
    }

    fn render_with_breaks(
        &self,
        conversation: &Conversation,
        images: Option<ImageMarks<'_>>,
        now: NaiveDateTime,
    ) -> Result<String, ChatError> {
        let tokenizer = &self.tokenizer;
        let repairs = self.chat.repairs(conversation)?;
        let render = |conversation: &Conversation| match images {
            Some(marks) => self.chat.render_images(conversation, &repairs, marks, now),
            None => self.chat.render_at(conversation, &repairs, true, now),
        };
        // Use the fewest breaks that are safe: first only in complete names, then in the fragments that the template
        // does not mention, and as a last resort in all fragments.
        let names_broken = conversation.map(|text| tokenizer.break_names(text));
        let mut prompt = render(&names_broken)?;
        let guarded = self.guard_all_but_mentioned(conversation);
        if guarded != names_broken {
            let safer = render(&guarded)?;
            let fragment_forms_token = tokenizer.control_names(&prompt).ne(tokenizer.control_names(&safer));
            if fragment_forms_token {
                prompt = safer;
            }
        }
        if self.has_token_from_mentioned_word(&guarded, &prompt, render) {
            return render(&conversation.map(|text| tokenizer.plain(text)));
        }
        Ok(prompt)
    }

    /// Adds breaks to all fragments, except for words that the template's source mentions, since it may look them up or
    /// compare them.
    fn guard_all_but_mentioned(&self, conversation: &Conversation) -> Conversation {
        let tokenizer = &self.tokenizer;
        let guard =
            |text: &str| if self.chat.mentions(text) { tokenizer.break_names(text) } else { tokenizer.plain(text) };
        let Conversation { messages, tools, variables } = conversation;
        let options = Conversation { messages: Vec::new(), tools: tools.clone(), variables: variables.clone() };
        let messages = messages.iter().map(|message| message.map(&|text| tokenizer.plain(text))).collect();
        let mut guarded = Conversation { messages, ..options.map(guard) };
        // A document's fields are content, so they get breaks even if the template mentions them.
        let documents = guarded.variables.get_mut("documents").and_then(Value::as_array_mut).into_iter().flatten();
        for field in documents.filter_map(Value::as_object_mut).flat_map(|document| document.values_mut()) {
            if let Value::String(text) = field {
                *text = tokenizer.plain(text);
            }
        }
        guarded
    }

    /// Whether a word that `guarded` left without breaks is part of a control token in `prompt`. Each suspect word is
    /// marked in a separate trial rendering, since a mark may also change what else the template prints.
    fn has_token_from_mentioned_word(
        &self,
        guarded: &Conversation,
        prompt: &str,
        render: impl Fn(&Conversation) -> Result<String, ChatError>,
    ) -> bool {
        if guarded.tools.is_empty() && guarded.variables.is_empty() {
            return false;
        }
        let names: BTreeSet<_> = self.tokenizer.control_names(prompt).collect();
        let is_suspect = |word: &str| self.chat.mentions(word) && names.iter().any(|name| overlaps(word, name));
        let mut sites = BTreeSet::new();
        let tools = guarded.tools.iter().map(|tool| ("tools", tool));
        for (name, value) in tools.chain(guarded.variables.iter().map(|(name, value)| (name.as_str(), value))) {
            find_sites(value, &mut vec![name], &is_suspect, &mut sites);
        }
        let is_in_token = |site: &Site<'_>| {
            let mut trial = guarded.clone();
            let root = site.path[0];
            let rest = &site.path[1..];
            if root == "tools" {
                trial.tools.iter_mut().for_each(|tool| mark(tool, rest, site));
            }
            if let Some(variable) = trial.variables.get_mut(root) {
                mark(variable, rest, site);
            }
            // If the template rejects the marked word, it accepts only fixed values at this site, which is safe.
            render(&trial).is_ok_and(|marked| {
                let count = |text: &str| self.tokenizer.control_names(text).count();
                // A name that appears only once the marks are removed contains a part of the word.
                count(&marked.replace(MARK, "")) > count(&marked)
            })
        };
        sites.len() > TRIALS_MAX || sites.iter().any(is_in_token)
    }
}

/// Whether `word` can supply a part of `name`: its middle, its beginning or its end.
fn overlaps(word: &str, name: &str) -> bool {
    let mut halves = name.char_indices().skip(1).map(|(at, _)| name.split_at(at));
    !word.is_empty()
        && (name.contains(word) || halves.any(|(head, tail)| word.ends_with(head) || word.starts_with(tail)))
}

/// Adds the sites of the suspect strings in `value`, until there are too many.
fn find_sites<'a>(
    value: &'a Value,
    path: &mut Vec<&'a str>,
    is_suspect: &impl Fn(&str) -> bool,
    sites: &mut BTreeSet<Site<'a>>,
) {
    match value {
        _ if sites.len() > TRIALS_MAX => {}
        Value::String(word) if is_suspect(word) => {
            sites.insert(Site { path: path.clone(), is_key: false, word });
        }
        Value::Array(items) => items.iter().for_each(|item| find_sites(item, path, is_suspect, sites)),
        Value::Object(fields) => {
            for (key, field) in fields {
                if is_suspect(key) {
                    sites.insert(Site { path: path.clone(), is_key: true, word: key });
                }
                path.push(key);
                find_sites(field, path, is_suspect, sites);
                path.pop();
            }
        }
        _ => {}
    }
}

/// Follows `path` into `value`, and surrounds the word of `site` with [`MARK`] there. A marked key is added beside the
/// original, which the template may look up.
fn mark(value: &mut Value, path: &[&str], site: &Site<'_>) {
    let marked = || format!("{MARK}{}{MARK}", site.word);
    match (value, path) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| mark(item, path, site)),
        (Value::Object(fields), [key, rest @ ..]) => {
            if let Some(field) = fields.get_mut(*key) {
                mark(field, rest, site);
            }
        }
        (Value::Object(fields), []) if site.is_key => {
            if let Some(field) = fields.get(site.word).cloned() {
                fields.insert(marked(), field);
            }
        }
        (Value::String(text), []) if !site.is_key && text == site.word => *text = marked(),
        _ => {}
    }
}
