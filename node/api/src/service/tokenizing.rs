//! A request for the tokens of a text.

/// A text to tokenize.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tokenizing {
    pub text: String,
    /// Whether to add the tokens that the model puts around a text, such as BOS.
    pub adds_special: bool,
    /// Whether the names of special tokens in the text stand for those tokens.
    pub parses_special: bool,
}
