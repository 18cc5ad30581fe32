//! Parses GLM's tool calls: `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`. GLM-4.5
//! puts line breaks between the tags.

use super::{CALLS, HERMES, NoCall, after_tag, closed_value};

pub(crate) const KEY: (&str, &str) = ("<arg_key>", "</arg_key>");
pub(crate) const VALUE: (&str, &str) = ("<arg_value>", "</arg_value>");
const END: &str = CALLS[HERMES].1;

/// A call with its raw argument values.
pub(super) struct Keyed<'a> {
    pub name: &'a str,
    pub arguments: Vec<(&'a str, &'a str)>,
    /// The text after the call.
    pub rest: &'a str,
}

/// Reads what follows `<tool_call>`.
pub(super) fn read(text: &str, is_tool: impl Fn(&str) -> bool) -> Result<Keyed<'_>, NoCall> {
    let text = text.trim_start();
    let (name, mut rest) = text.split_at(text.find(['<', '\n']).ok_or(NoCall::Yet)?);
    let name = name.trim_end();
    if !is_tool(name) {
        return Err(NoCall::Never);
    }
    let (open_key, close_key) = KEY;
    let (open_value, close_value) = VALUE;
    let mut arguments = Vec::new();
    loop {
        match after_tag(rest, END) {
            Ok(rest) => return Ok(Keyed { name, arguments, rest }),
            Err(NoCall::Yet) => return Err(NoCall::Yet),
            Err(NoCall::Never) => {}
        }
        let (key, after_key) = after_tag(rest, open_key)?.split_once(close_key).ok_or(NoCall::Yet)?;
        let (text, after_value) = closed_value(after_tag(after_key, open_value)?, close_value, [open_key, END])?;
        arguments.push((key.trim(), text));
        rest = after_value;
    }
}
