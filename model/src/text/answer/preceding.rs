//! Whether the text so far can be followed by a GLM call that lacks its opening marker.

use super::continues_name;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Preceding {
    last: Option<char>,
    /// Whether the last word follows a space and has no punctuation.
    is_in_plain_word: bool,
    /// Whether `last` is a full stop or a colon after such a word. A call never follows a space, so that word is no
    /// namespace of the tool, as `fs` is in `fs.read`.
    ends_sentence: bool,
}

impl Preceding {
    #[must_use]
    pub fn then(self, character: char) -> Self {
        Self {
            last: Some(character),
            is_in_plain_word: character == ' ' || (self.is_in_plain_word && character.is_alphanumeric()),
            ends_sentence: self.is_in_plain_word && self.last != Some(' ') && ".:".contains(character),
        }
    }

    /// A call never continues a name or a sentence, and is not the content of inline code or of a tag.
    pub fn allows_call(self) -> bool {
        self.ends_sentence || self.last.is_none_or(|last| !continues_name(last) && !" `>".contains(last))
    }
}
