//! The tags of the call formats whose values are raw text, and their spelling in each family.
//!
//! The `markup` module puts a break (U+FDD0) before each control token, so that ordinary text cannot spell a tag that
//! contains one.

use super::{NoCall, WRAPPER, after_tag, is_name};

pub(crate) const KEY: (&str, &str) = ("<arg_key>", "</arg_key>");
pub(crate) const VALUE: (&str, &str) = ("<arg_value>", "</arg_value>");
/// The characters that a tag can begin with.
pub(super) const TAG_STARTS: [char; 2] = ['<', crate::text::tokenizer::BREAK];
/// A tag with a longer name is text.
const NAME_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Syntax {
    /// `<function=NAME><parameter=KEY>VALUE</parameter></function>`, with each value on lines of its own.
    Qwen,
    /// `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`.
    Glm,
    /// `<invoke name="NAME"><parameter name="KEY">VALUE</parameter></invoke>`.
    MiniMax,
    /// Like MiniMax's, with a control token in each tag and a `string` attribute that gives a value's type.
    Dsml,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Tag<'a> {
    /// Begins a block of calls.
    Block,
    BlockEnd,
    /// Begins a call of this tool. In GLM's format, the name follows the tag instead.
    Call(&'a str),
    CallEnd,
    /// Begins a value.
    Open {
        key: &'a str,
        attributes: &'a str,
    },
    Close,
}

/// Of `call` and `open`, only the text before the name is given.
pub(super) struct Spelling {
    pub blocks: &'static [&'static str],
    pub block_ends: &'static [&'static str],
    pub call: &'static str,
    pub call_end: &'static str,
    pub open: &'static str,
    pub close: &'static str,
}

/// A tag and the text after it.
pub(super) type Found<'a> = Result<(Tag<'a>, &'a str), NoCall>;

impl Syntax {
    pub const ALL: [Self; 4] = [Self::Qwen, Self::Glm, Self::MiniMax, Self::Dsml];

    pub const fn spelling(self) -> Spelling {
        match self {
            Self::Qwen => Spelling {
                blocks: &[WRAPPER.0],
                block_ends: &[WRAPPER.1],
                call: "<function=",
                call_end: "</function>",
                open: "<parameter=",
                close: "</parameter>",
            },
            Self::Glm => Spelling {
                blocks: &[],
                block_ends: &[],
                call: WRAPPER.0,
                call_end: WRAPPER.1,
                open: KEY.0,
                close: VALUE.1,
            },
            Self::MiniMax => Spelling {
                blocks: &["\u{fdd0}<minimax:tool_call>"],
                block_ends: &["\u{fdd0}</minimax:tool_call>"],
                call: "<invoke name=\"",
                call_end: "</invoke>",
                open: "<parameter name=\"",
                close: "</parameter>",
            },
            Self::Dsml => Spelling {
                blocks: &["<\u{fdd0}｜DSML｜tool_calls>", "<\u{fdd0}｜DSML｜function_calls>"],
                block_ends: &["</\u{fdd0}｜DSML｜tool_calls>", "</\u{fdd0}｜DSML｜function_calls>"],
                call: "<\u{fdd0}｜DSML｜invoke name=\"",
                call_end: "</\u{fdd0}｜DSML｜invoke>",
                open: "<\u{fdd0}｜DSML｜parameter name=\"",
                close: "</\u{fdd0}｜DSML｜parameter>",
            },
        }
    }

    /// The tag that `text` begins with, after any white space.
    pub fn tag(self, text: &str) -> Found<'_> {
        let Spelling { blocks, block_ends, call, call_end, open, close } = self.spelling();
        let named_open = Tag::Open { key: "", attributes: "" };
        let single = [(call, Tag::Call("")), (call_end, Tag::CallEnd), (open, named_open), (close, Tag::Close)];
        let blocks = blocks.iter().map(|block| (*block, Tag::Block));
        let block_ends = block_ends.iter().map(|end| (*end, Tag::BlockEnd));
        let text = text.trim_start();
        let mut missing = NoCall::Never;
        for (spelled, tag) in single.into_iter().chain(blocks).chain(block_ends) {
            match (after_tag(text, spelled), tag) {
                (Ok(_), Tag::Open { .. }) if self == Self::Glm => return keyed(text),
                (Ok(rest), Tag::Open { .. }) => {
                    return self.named(rest).map(|(key, attributes, rest)| (Tag::Open { key, attributes }, rest));
                }
                (Ok(rest), Tag::Call(_)) if self != Self::Glm => {
                    return self.named(rest).map(|(name, _, rest)| (Tag::Call(name), rest));
                }
                (Ok(rest), _) => return Ok((tag, rest)),
                (Err(NoCall::Yet), _) => missing = NoCall::Yet,
                (Err(NoCall::Never), _) => {}
            }
        }
        Err(missing)
    }

    /// Like [`tag`](Self::tag), where an argument may begin. There, GLM's key need not have its opening tag.
    pub fn tag_between_values(self, text: &str) -> Found<'_> {
        match self.tag(text) {
            Err(NoCall::Never) if self == Self::Glm => keyed(text.trim_start()),
            found => found,
        }
    }

    /// The name in a tag, its other attributes, and the text after the tag.
    fn named(self, text: &str) -> Result<(&str, &str, &str), NoCall> {
        let (inside, rest) = until(text, &['>', '<', '\n'])?;
        let rest = rest.strip_prefix('>').ok_or(NoCall::Never)?;
        let (name, attributes) = if self == Self::Qwen { Some((inside, "")) } else { inside.split_once('"') }
            .filter(|(name, _)| !name.is_empty())
            .ok_or(NoCall::Never)?;
        Ok((name, attributes, rest))
    }
}

/// Splits `text` before the first of `ends`, which must be within the length of a name.
pub(super) fn until<'a>(text: &'a str, ends: &[char]) -> Result<(&'a str, &'a str), NoCall> {
    let window = &text[..text.floor_char_boundary(NAME_BYTES_MAX)];
    match window.find(ends) {
        Some(end) => Ok(text.split_at(end)),
        None if window.len() == text.len() => Err(NoCall::Yet),
        None => Err(NoCall::Never),
    }
}

/// Reads GLM's `<arg_key>KEY</arg_key><arg_value>`, in which one tag may be missing and a key's tag repeated. If the
/// value's tag is missing, the `attributes` are the key's closing tag.
fn keyed(text: &str) -> Found<'_> {
    let (is_opened, rest) = skip_all(text, KEY.0)?;
    let (key, rest) = until(rest.trim_start(), &['<'])?;
    let key = key.trim();
    if key.is_empty() || key.contains('\n') || !(is_opened || is_name(key)) {
        return Err(NoCall::Never);
    }
    let (is_closed, rest) = skip_all(rest, KEY.1)?;
    match after_tag(rest, VALUE.0) {
        Ok(rest) if is_opened || is_closed => Ok((Tag::Open { key, attributes: "" }, rest)),
        Err(NoCall::Never) if is_opened && is_closed => Ok((Tag::Open { key, attributes: KEY.1 }, rest)),
        Err(NoCall::Yet) => Err(NoCall::Yet),
        _ => Err(NoCall::Never),
    }
}

/// Checks that the name that `text` begins with is followed by nothing but whole arguments, up to the closing marker.
pub(super) fn require_closed_glm_call(text: &str) -> Result<(), NoCall> {
    let (_, mut rest) = until(text.trim_start(), &['<'])?;
    loop {
        match Syntax::Glm.tag(rest)? {
            (Tag::CallEnd, _) => return Ok(()),
            (Tag::Open { .. }, value) => rest = after_glm_value(value)?,
            _ => return Err(NoCall::Never),
        }
    }
}

/// The text after the value that `text` begins with. The value may contain pairs of its own tags.
fn after_glm_value(text: &str) -> Result<&str, NoCall> {
    let mut rest = text;
    let mut open_values = 1;
    while open_values > 0 {
        let (content, after) = rest.split_once(VALUE.1).ok_or(NoCall::Yet)?;
        open_values = open_values + content.matches(VALUE.0).count() - 1;
        rest = after;
    }
    Ok(rest)
}

/// Skips every `tag` at the start of `text`. Returns whether there was one, and the text after the last.
pub(super) fn skip_all<'a>(text: &'a str, tag: &str) -> Result<(bool, &'a str), NoCall> {
    let mut rest = text;
    loop {
        match after_tag(rest, tag) {
            Ok(after) => rest = after,
            Err(NoCall::Never) => return Ok((rest.len() < text.len(), rest)),
            Err(NoCall::Yet) => return Err(NoCall::Yet),
        }
    }
}
