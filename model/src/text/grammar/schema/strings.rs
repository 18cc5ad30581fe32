//! Keywords of strings: lengths, `format` and `pattern`.

use serde_json::{Value, json};

use super::pattern::{self, Patterns};
use super::{Attempt, Failure, GrammarError, Node, Rewriter, all_of, compile};

/// The formats that llguidance knows.
const FORMATS: [&str; 10] =
    ["date-time", "time", "date", "duration", "email", "hostname", "ipv4", "ipv6", "uuid", "uri"];
/// The standard's formats that are never enforced. Validators ignore a format that they do not know, such as `path`.
const OTHER_FORMATS: &str =
    "idn-email idn-hostname iri iri-reference uri-reference uri-template relative-json-pointer regex";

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

/// Which of a string's constraints are enforced.
#[derive(Clone, Copy, Default)]
struct Enforced {
    format: bool,
    /// The number of patterns, counted from the first.
    patterns: usize,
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
        let format = format.filter(|_| may_be_string);
        let known_format = format.and_then(format_schema);
        let pattern_schemas: Vec<_> =
            patterns.iter().flat_map(|patterns| &patterns.all).map(|one| json!({ "pattern": one })).collect();
        let mut lengths = json!({ "type": "string" });
        for keyword in ["minLength", "maxLength"].into_iter().filter(|keyword| node.own.contains_key(*keyword)) {
            lengths[keyword] = node.own[keyword].clone();
        }

        // Fall back to fewer constraints if their intersection is too complex. A generated schema's pattern may also
        // contradict its format, and then the format is dropped.
        let choices = [
            Enforced { format: true, patterns: pattern_schemas.len() },
            Enforced { format: false, patterns: pattern_schemas.len() },
            Enforced { format: true, patterns: 1 },
            Enforced { format: false, patterns: 1 },
            Enforced { format: true, patterns: 0 },
        ];
        let schemas = |choice: Enforced| {
            let format_schema = if choice.format { known_format.as_ref() } else { None };
            pattern_schemas.iter().take(choice.patterns).chain(format_schema).cloned()
        };
        let compiles = |choice: &Enforced| {
            let intersection = all_of([lengths.clone()].into_iter().chain(schemas(*choice)).collect());
            match compile(&intersection) {
                Ok(()) => true,
                Err(Failure::Unsatisfiable(_)) => !choice.format || pattern_schemas.is_empty(),
                Err(Failure::Other(_)) => false,
            }
        };
        let enforced = if self.attempt < Attempt::Minimal {
            choices.into_iter().find(compiles).unwrap_or_default()
        } else {
            Enforced::default()
        };
        node.also.extend(schemas(enforced));
        let is_other_format = OTHER_FORMATS.split(' ').any(|other| format == Some(other));
        if is_other_format || (known_format.is_some() && !enforced.format) {
            self.lose("format");
        }
        if patterns.is_some_and(|patterns| !patterns.is_exact || enforced.patterns < pattern_schemas.len()) {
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
