//! Incremental scanning of the JSON in tool calls.
//!
//! Invariant: the emitted pieces of an object concatenate to its compact JSON. Numbers keep their digits. Python's
//! literals and quotes, and control characters in strings, are converted to JSON. A backslash that begins no escape
//! stands for itself, unless that leaves two readings; then the JSON is invalid.

use super::MALFORMED;

/// Whether compact `json` is valid, or the start of valid JSON.
pub(super) fn may_become_json(json: &str) -> bool {
    // The start of a fraction or of an exponent is not yet a number.
    let json = json.trim_end_matches(['.', 'e', 'E', '+', '-']);
    serde_json::from_str::<serde::de::IgnoredAny>(json).map_or_else(|error| error.is_eof(), |_| true)
}

/// `text` as JSON, if all of it is one value.
pub(crate) fn whole_json(text: &str) -> Option<String> {
    // Wrap the text in an array, so that the closing bracket terminates a number or a literal.
    let listed = format!("[{text}]");
    let (json, rest) = Object::default().read(&listed);
    if rest != Some("") {
        return None;
    }
    let json = json.strip_prefix('[')?.strip_suffix(']')?;
    serde_json::from_str::<serde_json::Value>(json).is_ok().then(|| json.to_owned())
}

/// An object that is held back until it ends. The time to read it is linear, however its text is divided.
#[derive(Debug, Clone, Default)]
pub(super) struct Held {
    pub object: Object,
    /// The compact JSON so far.
    pub json: String,
    /// The length of the text that has been read.
    length: usize,
    has_ended: bool,
    /// The length of `json` when it was last found to be the start of valid JSON.
    checked: usize,
}

impl Held {
    /// The rest of an object, after the compact JSON of its opening brace and its `first` fields.
    pub fn after(first: &str) -> Self {
        Self { object: Object { depth: 1, ..Object::default() }, json: first.to_owned(), ..Self::default() }
    }

    /// Reads on in `text`, which extends that of the last call. Returns the text after the object, once it has ended.
    pub fn read<'a>(&mut self, text: &'a str) -> Option<&'a str> {
        if !self.has_ended {
            let (piece, rest) = self.object.read(&text[self.length..]);
            self.json.push_str(&piece);
            self.length = text.len() - rest.map_or(0, str::len);
            self.has_ended = rest.is_some();
        }
        self.has_ended.then(|| &text[self.length..])
    }

    /// Whether the object may still become JSON. A fault is found at the latest once the object has grown by a 64th.
    pub fn may_become_json(&mut self) -> bool {
        if self.json.len() - self.checked > self.checked / 64 {
            if !may_become_json(&self.json) {
                return false;
            }
            self.checked = self.json.len();
        }
        true
    }
}

/// The state of scanning a JSON object or array.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Object {
    depth: usize,
    /// The quote that began the current string.
    quote: Option<char>,
    /// Whether a backslash is held back.
    escaped: bool,
    /// The meaning of the backslashes so far.
    backslashes: Option<Backslash>,
    /// The first character and the length of the last number or literal, if only white space has followed it.
    word: Option<(char, usize)>,
    /// Whether white space was skipped since the last character that was written.
    after_space: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Backslash {
    Escape,
    /// It stands for itself, as in the regular expression `\d`.
    Literal,
}

impl Object {
    /// Whether every bracket and string so far has been closed.
    pub(crate) fn is_complete(self) -> bool {
        self.depth == 0 && self.quote.is_none()
    }

    pub(crate) fn is_in_string(self) -> bool {
        self.quote.is_some()
    }

    /// Returns the JSON that `text` adds, and the remaining text once the object is complete.
    pub(crate) fn read<'a>(&mut self, text: &'a str) -> (String, Option<&'a str>) {
        let mut piece = String::new();
        for (at, character) in text.char_indices() {
            if let Some(quote) = self.quote {
                self.read_in_string(character, quote, &mut piece);
                continue;
            }
            if character.is_whitespace() {
                self.after_space = true;
                continue;
            }
            let word = self.word.take();
            let after_space = std::mem::take(&mut self.after_space);
            let mut written = character;
            match character {
                // After a word, `'` is an apostrophe and does not open a string.
                '\'' if word.is_some() => {}
                '"' | '\'' => {
                    self.quote = Some(character);
                    written = '"';
                }
                '{' | '[' => self.depth += 1,
                '}' | ']' => self.depth = self.depth.saturating_sub(1),
                ',' | ':' => {}
                // This is not JSON: a brace is missing, and the call's closing marker follows.
                '<' => return (piece, Some(&text[at..])),
                _ => {
                    // `1 2` must not become `12`.
                    if word.is_some() && after_space {
                        piece.push(' ');
                    }
                    let (first, length) = word.unwrap_or((character, 0));
                    self.word = Some((first, length + 1));
                    written = json_letter(first, length, character);
                }
            }
            piece.push(written);
            if self.depth == 0 {
                return (piece, Some(&text[at + character.len_utf8()..]));
            }
        }
        (piece, None)
    }

    fn read_in_string(&mut self, character: char, quote: char, piece: &mut String) {
        match character {
            _ if self.escaped => self.read_after_backslash(character, quote, piece),
            '\\' => self.escaped = true,
            _ if character == quote => {
                self.quote = None;
                piece.push('"');
            }
            '"' => piece.push_str("\\\""),
            '\n' => piece.push_str("\\n"),
            ..' ' => piece.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => piece.push(character),
        }
    }

    fn read_after_backslash(&mut self, character: char, quote: char, piece: &mut String) {
        self.escaped = false;
        let is_escape = character == quote || "\"\\/bfnrtu".contains(character);
        let meaning = if is_escape { Backslash::Escape } else { Backslash::Literal };
        // A model that has left one backslash unescaped may have left all, as in `C:\data\new`.
        let is_mixed = *self.backslashes.get_or_insert(meaning) != meaning;
        match (meaning, character) {
            _ if is_mixed => piece.extend(['\\', MALFORMED]),
            // This is either a needless escape or a part of quoted code.
            (Backslash::Literal, '\'') => piece.extend(['\\', MALFORMED]),
            (Backslash::Escape, '\'') => piece.push(character),
            (Backslash::Escape, _) => piece.extend(['\\', character]),
            (Backslash::Literal, _) => {
                piece.push_str(r"\\");
                self.read_in_string(character, quote, piece);
            }
        }
    }
}

/// Converts the character at `index` of a word that began with `first` from a Python literal to the JSON one. This
/// works letter by letter, because `True`, `False` and `None` are as long as `true`, `false` and `null`.
fn json_letter(first: char, index: usize, character: char) -> char {
    let (python, json) = match first {
        'T' => ("True", "true"),
        'F' => ("False", "false"),
        'N' => ("None", "null"),
        _ => return character,
    };
    match python.chars().zip(json.chars()).nth(index) {
        Some((in_python, in_json)) if in_python == character => in_json,
        _ => character,
    }
}
