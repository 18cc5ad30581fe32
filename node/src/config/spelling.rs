//! Lenient parsers for counts, booleans, durations and number lists, shared by flags, variables and files.
//!
//! Every error quotes the input and suggests a fix. `docs/values.md` lists the accepted spellings.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use coel_placement::size::number::{BadNumber, Decimal, is_blank, unquote};
use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

/// Text that is not a value of the expected kind.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadValue {
    #[error("'{text}' is not {expected}; {hint}")]
    Malformed { text: String, expected: &'static str, hint: &'static str },
    #[error("'{text}' is not {expected}: {cause}")]
    Number { text: String, expected: &'static str, cause: BadNumber },
    #[error("'{text}' may mean minutes or months; write min or months")]
    AmbiguousUnit { text: String },
    #[error("'{item}' lacks an end; numbers start at 0, and a range is FIRST-LAST")]
    OpenRange { item: String },
    #[error("'{item}' may or may not include {last}; write {first}-{last}, which includes both ends")]
    AmbiguousRange { item: String, first: String, last: String },
    #[error("{first}-{last} runs backwards; write {last}-{first}")]
    BackwardsRange { first: u64, last: u64 },
    #[error("the list is empty")]
    EmptyList,
}

impl BadValue {
    pub(super) fn malformed(text: &str, expected: &'static str, hint: &'static str) -> Self {
        Self::Malformed { text: text.to_owned(), expected, hint }
    }
}

fn bad(text: &str, expected: &'static str, error: BadNumber, hint: &'static str) -> BadValue {
    match error {
        BadNumber::Malformed => BadValue::malformed(text.trim(), expected, hint),
        cause => BadValue::Number { text: text.trim().to_owned(), expected, cause },
    }
}

/// A whole number, with or without thousands separators.
pub(crate) fn whole_number(text: &str) -> Result<u64, BadValue> {
    let read = Decimal::split(text).and_then(|(number, unit)| {
        if unit.is_empty() && is_integer(number, text) { number.times(1) } else { Err(BadNumber::Malformed) }
    });
    read.map_err(|error| bad(text, "a whole number of 0 or more", error, "write digits only"))
}

/// Whether the text is an integer. `32.000` is 32000 in some locales, so it must not pass as 32.
fn is_integer(number: Decimal, text: &str) -> bool {
    number.is_whole() && !(text.matches('.').count() == 1 && unquote(text).ends_with(".000"))
}

/// A number of tokens. `k` is 1024 and `M` is 1024², as in model cards.
pub fn tokens(text: &str) -> Result<u64, BadValue> {
    let read = Decimal::split(text).and_then(|(number, unit)| {
        match unit.to_ascii_lowercase().trim_end_matches("tokens").trim_end() {
            "" if is_integer(number, text) => number.times(1),
            "k" | "ki" => number.times(1 << 10),
            "m" | "mi" => number.times(1 << 20),
            _ => Err(BadNumber::Malformed),
        }
    });
    read.map_err(|error| bad(text, "a number of tokens", error, "write e.g. 4096 or 32k"))
}

/// A number with a decimal point or comma, and optionally `unit` after it.
///
/// # Errors
/// The text has another unit, or a comma that may be a thousands separator.
pub fn decimal(text: &str, unit: &str) -> Result<f64, BadValue> {
    let bare = unquote(text);
    let bare = bare.strip_suffix(unit).unwrap_or(bare).trim_matches(is_blank);
    let with_point = decimal_point(bare).map_err(|error| bad(text, "a number", error, ""))?;
    with_point.parse().map_err(|_| bad(text, "a number", BadNumber::Malformed, "write e.g. 0.5"))
}

/// If `text` starts with a number that has a decimal comma, replaces the comma with a point. Fails if the comma could
/// be a thousands separator.
fn decimal_point(text: &str) -> Result<String, BadNumber> {
    let Some((whole, rest)) = text.split_once(',') else { return Ok(text.to_owned()) };
    let decimals = rest.bytes().take_while(u8::is_ascii_digit).count();
    if decimals == 0 || !whole.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(text.to_owned());
    }
    let may_separate_thousands = decimals == 3 && !whole.starts_with('0');
    if may_separate_thousands {
        return Err(BadNumber::Ambiguous(format!("{whole}{rest}"), format!("{whole}.{rest}")));
    }
    Ok(format!("{whole}.{rest}"))
}

pub(crate) fn boolean(text: &str) -> Result<bool, BadValue> {
    match unquote(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err(BadValue::malformed(text.trim(), "a boolean", "write true or false")),
    }
}

/// A time with units, such as `20ms`, `1.5 hours` or `1h 30m`. A bare number has `default_unit`, if given.
pub fn duration(text: &str, default_unit: Option<&str>) -> Result<Duration, BadValue> {
    let hint = "write a number with a unit, e.g. 20ms, 1.5s, 30m, 24h or 7d";
    let refuse = |error| bad(text, "a time", error, hint);
    let bare = unquote(text).replace(is_blank, " ").replace('_', "").replace(['µ', 'μ'], "u");
    if bare.split(|c: char| !c.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err(BadValue::AmbiguousUnit { text: text.trim().to_owned() });
    }
    let mut bare = decimal_point(&bare).map_err(refuse)?.to_ascii_lowercase();
    if bare.starts_with('.') {
        bare.insert(0, '0');
    }
    if !bare.contains(char::is_alphabetic) {
        bare.push_str(default_unit.unwrap_or_default());
    }
    humantime::parse_duration(&bare).map_err(|error| match error {
        _ if Decimal::split(&bare) == Err(BadNumber::Negative) => refuse(BadNumber::Negative),
        // Exclude fractions: humantime also reports `NumberOverflow` when it cannot represent one, however small.
        humantime::DurationError::NumberOverflow if !bare.contains('.') => refuse(BadNumber::TooLarge),
        _ => refuse(BadNumber::Malformed),
    })
}

/// Splits a list such as `0-3,5` into items, each as the text of its start and end. Ranges include both ends.
pub(crate) fn range_texts(text: &str) -> Result<Vec<(String, String)>, BadValue> {
    let list = unquote(text).trim_start_matches(['[', '{']).trim_end_matches([']', '}']);
    let list = list.replace(is_blank, " ").replace(['‐', '‑', '–', '—', '−'], "-").replace("..=", "-");
    // Remove the spaces around dashes, because a space also separates items.
    let list = list.split('-').map(str::trim).collect::<Vec<_>>().join("-");
    let items = list.split([',', ';', ' ']).filter(|item| !item.is_empty()).map(|item| {
        // With dots or a colon, it is unclear whether the range includes its end.
        let ambiguous_ends = ["...", "…", "..", ":"].into_iter().find_map(|dots| item.split_once(dots));
        match ambiguous_ends.or_else(|| item.split_once('-')) {
            Some((first, last)) if first.is_empty() || last.is_empty() => {
                Err(BadValue::OpenRange { item: item.to_owned() })
            }
            Some((first, last)) if ambiguous_ends.is_some() => {
                Err(BadValue::AmbiguousRange { item: item.to_owned(), first: first.to_owned(), last: last.to_owned() })
            }
            Some((first, last)) => Ok((first.to_owned(), last.to_owned())),
            None => Ok((item.to_owned(), item.to_owned())),
        }
    });
    let items = items.collect::<Result<Vec<_>, _>>()?;
    if items.is_empty() { Err(BadValue::EmptyList) } else { Ok(items) }
}

/// A list of numbers and ranges, such as `0-3,5`.
pub fn ranges(text: &str) -> Result<Vec<RangeInclusive<u64>>, BadValue> {
    let number = |text: &str| {
        if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'+') {
            whole_number(text)
        } else {
            Err(BadValue::malformed(text, "a whole number", "write a number, a list or a range, e.g. 3 or 0-3,5"))
        }
    };
    let range = |(first, last): (String, String)| match (number(&first)?, number(&last)?) {
        (first, last) if first > last => Err(BadValue::BackwardsRange { first, last }),
        (first, last) => Ok(first..=last),
    };
    range_texts(text)?.into_iter().map(range).collect()
}

/// Deserializes a string, number or boolean as text, and parses it like the value of a flag.
///
/// # Errors
/// The value is a list or a table, or `parse` fails.
pub fn parsed<'de, D: Deserializer<'de>, T, E: fmt::Display>(
    deserializer: D,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, D::Error> {
    parse(&Scalar::deserialize(deserializer)?.0).map_err(D::Error::custom)
}

/// Like [`parsed`], for an optional value.
///
/// # Errors
/// As for [`parsed`].
pub fn optional<'de, D: Deserializer<'de>, T, E: fmt::Display>(
    deserializer: D,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, D::Error> {
    let text = Option::<Scalar>::deserialize(deserializer)?;
    text.map(|text| parse(&text.0)).transpose().map_err(D::Error::custom)
}

/// Like [`parsed`], for a list, a single value, or a string of values separated by commas.
///
/// # Errors
/// As for [`parsed`].
pub fn list<'de, D: Deserializer<'de>, T, E: fmt::Display>(
    deserializer: D,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, D::Error> {
    let texts = deserializer.deserialize_any(Texts { is_list: true, splits_strings: true })?;
    texts.iter().map(|text| parse(text).map_err(D::Error::custom)).collect()
}

/// Like [`list`], for values that may have a decimal comma, so a string is always one value.
///
/// # Errors
/// As for [`parsed`].
pub(crate) fn one_or_more<'de, D: Deserializer<'de>, T, E: fmt::Display>(
    deserializer: D,
    parse: impl Fn(&str) -> Result<T, E>,
) -> Result<Vec<T>, D::Error> {
    let texts = deserializer.deserialize_any(Texts { is_list: true, splits_strings: false })?;
    if texts.is_empty() {
        return Err(D::Error::custom("expected at least one value"));
    }
    texts.iter().map(|text| parse(text).map_err(D::Error::custom)).collect()
}

/// A string, number or boolean, as text.
struct Scalar(String);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(deserializer.deserialize_any(Texts { is_list: false, splits_strings: false })?.concat()))
    }
}

/// A visitor that reads a value as text: one text, or with `is_list` one for each item.
struct Texts {
    is_list: bool,
    /// Whether commas separate the items of a string.
    splits_strings: bool,
}

macro_rules! visit_as_text {
    ($($method:ident: $type:ty),*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<Vec<String>, E> {
            Ok(vec![value.to_string()])
        }
    )*};
}

impl<'de> Visitor<'de> for Texts {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_list { "a value or a list of values" } else { "a single value" })
    }

    visit_as_text!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128, visit_f64: f64);

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<String>, E> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned);
        Ok(if self.splits_strings { items.collect() } else { vec![text.to_owned()] })
    }

    fn visit_unit<E: Error>(self) -> Result<Vec<String>, E> {
        Ok(Vec::new())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<String>, A::Error> {
        if !self.is_list {
            return Err(A::Error::custom("expected a single value, not a list"));
        }
        let mut texts = Vec::new();
        while let Some(Scalar(text)) = items.next_element::<Scalar>()? {
            texts.push(text);
        }
        Ok(texts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn refused<T: fmt::Debug>(result: Result<T, impl fmt::Display>, fix: &str) {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(fix), "{error}");
    }

    #[test]
    fn counts_accept_separators_and_tokens_accept_k_and_m() {
        for text in ["32768", "32k", "32K", "32 Ki", "32,768", "32_768", "32 768 tokens", "\"32k\"\r", "0.03125M"] {
            assert_eq!(tokens(text), Ok(32768), "{text}");
        }
        for text in ["32.768", "32.000", "32kB", "many", ""] {
            refused(tokens(text), "32k");
        }
        assert_eq!(["1,000", "1e3", "1000.0"].map(whole_number), [Ok(1000), Ok(1000), Ok(1000)]);
        refused(whole_number("1k"), "digits only");
        refused(whole_number("-1"), "negative");
    }

    #[test]
    fn a_decimal_comma_is_read_unless_it_is_ambiguous() {
        assert_eq!(["0,5", "0,500", "0.5 ms", "5e-1"].map(|text| decimal(text, "ms")), [0.5; 4].map(Ok));
        refused(decimal("1,500", ""), "1500 or 1.500");
        refused(decimal("5s", "ms"), "not a number");
    }

    #[test]
    fn booleans_accept_common_spellings() {
        assert_eq!(["1", "True", "YES", "on\r", "'true'"].map(boolean), [true; 5].map(Ok));
        assert_eq!(["0", "False", "no", "OFF"].map(boolean), [false; 4].map(Ok));
        refused(boolean("maybe"), "true or false");
    }

    #[test]
    fn times_are_read_with_their_unit() {
        for text in ["5400", "90m", "90 min", "1.5h", "1,5 H", "1h30m", "1 hour 30\u{a0}minutes", "'5_400s'\r"] {
            assert_eq!(duration(text, Some("s")), Ok(Duration::from_secs(5400)), "{text}");
        }
        assert_eq!(["500µs", ".5ms"].map(|text| duration(text, None)), [Duration::from_micros(500); 2].map(Ok));
        for (text, fix) in [
            ("20", "with a unit"),
            ("", "with a unit"),
            ("30M", "minutes or months"),
            ("-1h", "negative"),
            ("1,500s", "1500s or 1.500s"),
            ("99999999999999999999d", "too large"),
        ] {
            refused(duration(text, None), fix);
        }
    }

    #[test]
    fn ranges_include_both_ends() {
        for text in ["0-3,5", "0–3, 5", "0 - 3 5", "0..=3;5", "[0-3, 5,]", "\"0-3,5\"\r"] {
            assert_eq!(ranges(text), Ok(vec![0..=3, 5..=5]), "{text}");
        }
        for (text, fix) in [
            ("0..3", "write 0-3"),
            ("0:3", "write 0-3"),
            ("3-0", "write 0-3"),
            ("3-", "FIRST-LAST"),
            ("-1", "start at 0"),
            ("1.5", "0-3,5"),
            ("1-2-3", "0-3,5"),
            (",", "empty"),
        ] {
            refused(ranges(text), fix);
        }
    }
}
