//! The grammar of DeepSeek's DSML calls. Each parameter has an attribute that marks its value as a string or JSON,
//! and a closing tag that contains a control token.

use serde_json::Value;

use super::shape::{Member, Schema, Shape};
use super::{Rules, TAG_LENGTH_MAX, any_text, literal};
use crate::text::markup::dsml::PREFIX;

impl Rules<'_> {
    /// The Lark expression for `text`, with the DSML control token in place of each `@`.
    pub(super) fn dsml(&self, text: &str) -> String {
        let parts = text.split('@').map(|part| if part.is_empty() { String::new() } else { literal(part) });
        parts.collect::<Vec<_>>().join(&format!(" {} ", self.tokens.marker(PREFIX)))
    }

    pub(super) fn dsml_call(&mut self, tool: &str, schema: &Schema) -> String {
        let native = self.dsml_parameters(schema);
        let arguments = self.or_json(native, schema, |json| format!("{json} \"\\n\""));
        let name = literal(&format!("invoke name=\"{tool}\">\n"));
        format!("{} {name} ({arguments}) {}", self.dsml("<@"), self.dsml("</@invoke>\n"))
    }

    fn dsml_parameters(&mut self, schema: &Schema) -> Option<String> {
        let Shape::Object { members, .. } = schema.shape(schema.root()) else { return None };
        let open = self.dsml("<@");
        let close = self.dsml("@parameter>\n");
        let mut parts = Vec::new();
        for Member { name, schema: value, is_required } in members {
            if !self.may_be_native() || name.contains(['"', '\n']) {
                return None;
            }
            let name = literal(&format!("parameter name=\"{name}\" string=\""));
            let value = self.dsml_value(value, schema, 0);
            parts.push(format!("({open} {name} ({value}) {close}){}", if is_required { "" } else { "?" }));
        }
        // A call without arguments has an empty line.
        self.may_be_native().then(|| format!("{} \"\\n\"?", parts.join(" ")))
    }

    /// The grammar of a parameter, from the value of its `string` attribute up to the `</` of its closing tag.
    fn dsml_value<'s>(&mut self, value: &'s Value, schema: &Schema<'s>, depth: usize) -> String {
        let [as_text, as_json] = ["true\">", "false\">"].map(literal);
        let text =
            |this: &mut Self, regex: &str| format!("{as_text} {}", this.define("TEXT", &format!("{regex} \"</\"")));
        let json = |this: &mut Self| format!("{as_json} {} \"</\"", this.json(&schema.part(value)));
        let listed = |value: &Value| match value {
            Value::String(text) => format!("{as_text} {}", literal(&format!("{text}</"))),
            other => format!("{as_json} {} \"</\"", literal(&other.to_string())),
        };
        let alternatives = match schema.shape(value) {
            Shape::Any => vec![text(self, &any_text("*")), json(self)],
            Shape::Text { lengths, is_nullable } if lengths.most.unwrap_or(lengths.least) <= TAG_LENGTH_MAX => {
                let null = is_nullable.then(|| listed(&Value::Null));
                [text(self, &any_text(&lengths.repetition()))].into_iter().chain(null).collect()
            }
            Shape::Pattern { regex, .. } => vec![text(self, &regex)],
            Shape::Listed(values) => values.into_iter().map(listed).collect(),
            Shape::Union(all) if depth == 0 && schema.allows_strings(value) => {
                let (strings, others): (Vec<_>, Vec<_>) = all.iter().partition(|one| {
                    matches!(schema.shape(one), Shape::Text { .. } | Shape::Pattern { .. } | Shape::Listed(_))
                });
                let rest = (!others.is_empty()).then(|| json(self));
                strings.into_iter().map(|one| self.dsml_value(one, schema, 1)).chain(rest).collect()
            }
            _ => vec![json(self)],
        };
        alternatives.join(" | ")
    }
}
