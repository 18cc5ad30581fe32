//! Wraps text between words as it arrives.

use comfy_table::Table;
use unicode_width::UnicodeWidthChar;

const TAB_COLUMNS: usize = 8;

/// The width of the terminal on stdout. `None` for a pipe or a file.
pub(super) fn terminal_columns() -> Option<usize> {
    // A table without a set width has that of the terminal.
    Table::new().width().map(usize::from).filter(|columns| *columns > 0)
}

/// Replaces the space before a word that does not fit its line with a line break. A word is held back until it ends.
pub(super) struct WordWrap {
    columns: usize,
    /// The width of the current line, without the held text.
    column: usize,
    /// The spaces before `word`.
    spaces: String,
    word: String,
    word_columns: usize,
}

impl WordWrap {
    pub fn new(columns: usize) -> Self {
        Self { columns, column: 0, spaces: String::new(), word: String::new(), word_columns: 0 }
    }

    /// Returns the text to write for the next piece.
    pub fn push(&mut self, piece: &str) -> String {
        let mut out = String::new();
        for character in piece.chars() {
            let width = character.width().unwrap_or(0);
            match character {
                '\n' => {
                    out += &self.finish();
                    out.push('\n');
                    self.column = 0;
                }
                ' ' | '\t' => {
                    self.release_word(&mut out);
                    self.spaces.push(character);
                }
                _ => {
                    // A word that is longer than a line has to be broken.
                    if self.word_columns + width > self.columns {
                        self.release_word(&mut out);
                    }
                    self.word.push(character);
                    self.word_columns += width;
                    // Chinese and Japanese have no spaces, and may break after any character.
                    if width > 1 {
                        self.release_word(&mut out);
                    }
                }
            }
        }
        out
    }

    /// Returns the text that is still held back.
    pub fn finish(&mut self) -> String {
        let mut out = String::new();
        self.release_word(&mut out);
        self.spaces.clear();
        out
    }

    fn release_word(&mut self, out: &mut String) {
        if self.word.is_empty() {
            return;
        }
        let advance = |column: usize, space: char| match space {
            '\t' => (column + 1).next_multiple_of(TAB_COLUMNS),
            _ => column + 1,
        };
        let start = self.spaces.chars().fold(self.column, advance);
        if start + self.word_columns <= self.columns {
            out.push_str(&self.spaces);
            self.column = start;
        } else if self.column > 0 {
            out.push('\n');
            self.column = 0;
        }
        out.push_str(&self.word);
        self.column += self.word_columns;
        self.spaces.clear();
        self.word.clear();
        self.word_columns = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_between_words_wherever_the_text_is_split() {
        for (text, wrapped) in [
            ("one two three four", "one two\nthree four"),
            ("a\n  b c\n\n\td e", "a\n  b c\n\n\td\ne"),
            ("see 0123456789abcdef x", "see\n0123456789\nabcdef x"),
            ("日本語のテキスト", "日本語のテ\nキスト"),
        ] {
            for (split, _) in text.char_indices() {
                let mut wrap = WordWrap::new(10);
                assert_eq!(
                    [&text[..split], &text[split..]].map(|piece| wrap.push(piece)).concat() + &wrap.finish(),
                    wrapped
                );
            }
        }
    }
}
