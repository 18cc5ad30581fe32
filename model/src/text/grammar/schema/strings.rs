//! Keywords of strings: lengths, `format` and `pattern`.

use serde_json::{Value, json};

use super::pattern::{self, Patterns};
use super::{Attempt, Failure, GrammarError, Node, Rewriter, all_of, compile};

/// The formats that llguidance knows.
const FORMATS: [&str; 10] =
    ["date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri"];

/// The pattern for a format that llguidance lacks. `uuid` has one too, for places that need a pattern instead of a
/// `format`.
pub(super) fn format_pattern(format: &str) -> Option<String> {
    let uuid = |version: &str, variant: &str| {
        format!("^H{{8}}-H{{4}}-{version}H{{3}}-{variant}H{{3}}-H{{12}}$").replace('H', "[0-9a-fA-F]")
    };
    Some(match format {
        "uuid" | "guid" => uuid("H", "H"),
        "uuid1" | "uuid3" | "uuid4" | "uuid5" | "uuid6" | "uuid7" | "uuid8" => uuid(&format[4..], "[89abAB]"),
        "base64" | "byte" => "^(?:C{4})*(?:C{2}==|C{3}=)?$".replace('C', "[A-Za-z0-9+/]"),
        "base64url" => "^(?:C{4})*(?:C{2}(?:==)?|C{3}=?)?$".replace('C', "[A-Za-z0-9_-]"),
        "json-pointer" => "^(?:/(?:[^~/]|~[01])*)*$".into(),
        _ => return None,
    })
}

fn format_schema(format: &str) -> Option<Value> {
    match format {
        "url" => Some(json!({ "format": "uri" })),
        "ipvanyaddress" => Some(json!({ "anyOf": [{ "format": "ipv4" }, { "format": "ipv6" }] })),
        _ if FORMATS.contains(&format) => Some(json!({ "format": format })),
        _ => Some(json!({ "pattern": format_pattern(format)? })),
    }
}

impl<'a> Rewriter<'a> {
    pub(super) fn strings(&mut self, node: &mut Node<'a>) -> Result<(), GrammarError> {
        self.keep_counts(node, ["minLength", "maxLength"])?;
        let has_format = node.left.contains(&"format");
        let format = self.text(node, "format")?.filter(|_| has_format);
        let patterns = self.text(node, "pattern")?.map(|source| self.pattern("pattern", source)).transpose()?;
        if format.is_none() && patterns.is_none() {
            return Ok(());
        }
        let may_be_string = node.source["type"].as_str().is_none_or(|declared| declared == "string");
        let known_format = format.filter(|_| may_be_string).and_then(format_schema);
        let all: Vec<_> =
            patterns.iter().flat_map(|patterns| &patterns.all).map(|one| json!({ "pattern": one })).collect();
        let mut lengths = json!({ "type": "string" });
        for keyword in ["minLength", "maxLength"].into_iter().filter(|keyword| node.own.contains_key(*keyword)) {
            lengths[keyword] = node.own[keyword].clone();
        }

        // Fall back to fewer constraints if their intersection is too complex. A generated schema's pattern may also
        // contradict its format, and then the format is dropped.
        let choices = [(true, all.len()), (false, all.len()), (true, 1), (false, 1), (true, 0)];
        let chosen = |(with_format, count): (bool, usize)| {
            all.iter().take(count).chain(known_format.iter().filter(move |_| with_format)).cloned()
        };
        let compiles = |choice: &(bool, usize)| match compile(&all_of(
            [lengths.clone()].into_iter().chain(chosen(*choice)).collect(),
        )) {
            Ok(()) => true,
            Err(Failure::Unsatisfiable(_)) => !choice.0 || all.is_empty(),
            Err(Failure::Other(_)) => false,
        };
        let choice =
            choices.into_iter().filter(|_| self.attempt < Attempt::Minimal).find(compiles).unwrap_or((false, 0));
        node.also.extend(chosen(choice));
        if format.is_some() && !(choice.0 && known_format.is_some()) {
            self.lose("format");
        }
        if patterns.is_some_and(|patterns| !patterns.is_exact || choice.1 < all.len()) {
            self.lose("pattern");
        }
        Ok(())
    }

    fn text(&self, node: &mut Node<'a>, keyword: &str) -> Result<Option<&'a str>, GrammarError> {
        node.take(keyword)
            .map(|value| value.as_str().ok_or_else(|| self.invalid(keyword, "must be a string")))
            .transpose()
    }

    pub(super) fn pattern(&mut self, keyword: &str, source: &str) -> Result<Patterns, GrammarError> {
        let invalid = |cause| self.invalid(keyword, &format!("is not a valid regular expression: {cause}"));
        let patterns = pattern::read(source).map_err(invalid)?;
        self.grow(patterns.all.iter().map(String::len).sum())?;
        Ok(patterns)
    }
}
