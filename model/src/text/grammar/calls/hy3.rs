//! The grammar of Hy3's calls. Its tags are control tokens, which the reader rewrites as GLM's tags, so a value must
//! not spell GLM's closing tag.

use serde_json::Value;

use super::shape::{Member, Schema, Shape};
use super::{Rules, TAG_LENGTH_MAX, any_text, literal};
use crate::text::answer::ARGUMENT_VALUE;
use crate::text::markup::hy3::{CLOSE_CALL, CLOSE_KEY, CLOSE_VALUE, OPEN_CALL, OPEN_KEY, OPEN_VALUE, SEPARATOR};

impl Rules<'_> {
    pub(super) fn hy3_call(&mut self, tool: &str, schema: &Schema) -> String {
        let [open, close] = [OPEN_CALL, CLOSE_CALL].map(|name| self.tokens.marker(name));
        let native = self.hy3_arguments(tool, schema);
        let head = literal(&format!("\n{{\"name\": {}, \"arguments\": ", Value::from(tool)));
        let tail = literal("}\n");
        let body = self.or_json(native, schema, |json| format!("{head} {json} {tail}"));
        format!(r#"{open} ({body}) {close} "\n""#)
    }

    /// The tool's name and its arguments in tags, if tags can express its schema.
    fn hy3_arguments(&mut self, tool: &str, schema: &Schema) -> Option<String> {
        let Shape::Object { members, .. } = schema.shape(schema.root()) else { return None };
        let [separator, open_key, close_key, open_value, close_value] =
            [SEPARATOR, OPEN_KEY, CLOSE_KEY, OPEN_VALUE, CLOSE_VALUE].map(|name| self.tokens.marker(name));
        let mut parts = vec![format!(r#"{} {separator} "\n""#, literal(tool))];
        for Member { name, schema: value, is_required } in members {
            if !self.may_be_native() || name.is_empty() || name.contains(['<', '>']) || name.trim() != name {
                return None;
            }
            let value = if schema.allows_strings(value) {
                self.hy3_text(value, schema, false)?
            } else {
                self.json(&schema.part(value))
            };
            let key = literal(name);
            let optional = if is_required { "" } else { "?" };
            parts.push(format!(
                r#"({open_key} {key} {close_key} "\n" {open_value} ({value}) {close_value} "\n"){optional}"#
            ));
        }
        self.may_be_native().then(|| parts.join(" "))
    }

    /// Like [`text_in_tags`](Self::text_in_tags), without the closing tag.
    fn hy3_text<'s>(&mut self, value: &'s Value, schema: &Schema<'s>, is_in_union: bool) -> Option<String> {
        let close = ARGUMENT_VALUE.1;
        let mut text = |regex: &str| self.define("TEXT", &format!("{regex} & ~(ANY {} ANY)", literal(close)));
        let mut alternatives = Vec::new();
        match schema.shape(value) {
            Shape::Any => alternatives.push(format!("{}?", text(&any_text("+")))),
            Shape::Text { lengths, is_nullable }
                if lengths.most != Some(0) && lengths.most.unwrap_or(lengths.least) <= TAG_LENGTH_MAX =>
            {
                let optional = if lengths.least == 0 { "?" } else { "" };
                alternatives.push(format!("{}{optional}", text(&any_text(&lengths.at_least_one().repetition()))));
                alternatives.extend(is_nullable.then(|| literal("null")));
            }
            Shape::Pattern { regex, may_be_empty: false } => alternatives.push(text(&regex)),
            Shape::Listed(values) => {
                for listed in values {
                    let written = listed.as_str().map_or_else(|| listed.to_string(), str::to_owned);
                    if written.is_empty() || written.contains(close) {
                        return None;
                    }
                    alternatives.push(literal(&written));
                }
            }
            Shape::Union(all) if !is_in_union => {
                for one in all {
                    alternatives.push(self.hy3_text(one, schema, true)?);
                }
            }
            _ => return None,
        }
        Some(alternatives.join(" | "))
    }
}
