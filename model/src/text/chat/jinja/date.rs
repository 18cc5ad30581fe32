//! Python's `strftime` for a time without a zone, in the C locale.

use std::fmt::Write;

use chrono::NaiveDateTime;

/// The most bytes that one byte of a format becomes, as in `%+`.
pub(super) const GROWTH_MAX: usize = 20;

pub(super) fn strftime(time: NaiveDateTime, format: &str) -> String {
    let mut text = String::new();
    let mut rest = format;
    while let Some(start) = rest.find('%') {
        text.push_str(&rest[..start]);
        let flagged = &rest[start + 1..];
        let mut unflagged = flagged.strip_prefix(['-', '_', '0', '^']).unwrap_or(flagged).chars();
        unflagged.next();
        let directive = &rest[start..rest.len() - unflagged.as_str().len()];
        text.push_str(&formatted(time, directive).unwrap_or_else(|| directive.to_owned()));
        rest = unflagged.as_str();
    }
    text + rest
}

/// `None` for an unknown directive, which stays as it is.
fn formatted(time: NaiveDateTime, directive: &str) -> Option<String> {
    if let Some(letter) = directive.strip_prefix("%^") {
        return formatted(time, &format!("%{letter}")).map(|text| text.to_uppercase());
    }
    let directive = match directive {
        "%z" | "%Z" => "",
        "%f" => "%6f",
        other => other,
    };
    let mut text = String::new();
    write!(text, "{}", time.format(directive)).ok().map(|()| text)
}
