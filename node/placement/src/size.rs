//! Parses and formats human-readable sizes and rates: `8G`, `1.5 GB`, `4096`, `100Mbps`. `docs/values.md` lists the
//! spellings.

pub mod number;

use std::fmt;
use std::str::FromStr;

use coel_store::Rounded;
use number::{BadNumber, Decimal, is_blank, unquote};
use serde::{Deserialize, Serialize};

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Size(pub u64);

/// A text that is not a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadSize(String);

/// Bytes per second, parsed from forms such as `12.5MB/s` or `100Mbit/s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Rate(pub u64);

/// A text that is not a rate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadRate(String);

const SIZE_HINT: &str = "write bytes or a unit, e.g. 70MiB, 1.5GB, 4096";
const RATE_HINT: &str = "write bytes or bits a second, e.g. 12.5MB/s or 100Mbit/s";

/// The reason that a text is not a size or a rate. `written` is the number as it was written.
#[derive(Debug, thiserror::Error)]
enum Misspelling {
    #[error("{hint}")]
    Unrecognized { hint: &'static str },
    #[error(transparent)]
    Number(#[from] BadNumber),
    #[error("a percentage is not accepted here; write an amount, e.g. 8GiB")]
    Percentage,
    #[error("it has no unit; write {written}GiB or {written}MiB")]
    NoUnit { written: String },
    #[error("it counts bits; for bytes, write {written}{prefix}B")]
    Bits { written: String, prefix: String },
    #[error("it is a rate; write an amount, e.g. 8GiB")]
    RateAsSize,
    #[error("{unit} is not a unit of size; {SIZE_HINT}")]
    UnknownUnit { unit: String },
    #[error("{why}; write {written}{prefix}B/s for bytes or {written}{prefix}bit/s for bits")]
    AmbiguousRate { why: &'static str, written: String, prefix: String },
    #[error("it is less than one byte a second; omit the setting for no limit")]
    ZeroRate,
}

/// Each prefix as a letter, a decimal word and a binary word, in ascending order.
const PREFIXES: [(&str, &str, &str); 6] = [
    ("k", "kilo", "kibi"),
    ("m", "mega", "mebi"),
    ("g", "giga", "gibi"),
    ("t", "tera", "tebi"),
    ("p", "peta", "pebi"),
    ("e", "exa", "exbi"),
];

/// A unit without its `/s`.
struct Unit<'a> {
    factor: u64,
    /// As written: `Mi` of `MiB`.
    prefix: &'a str,
    /// As written: `B` of `MiB`.
    base: &'a str,
    is_bits: bool,
}

impl<'a> Unit<'a> {
    fn parse(unit: &'a str) -> Option<Self> {
        let lower = unit.to_ascii_lowercase();
        let bases = ["bytes", "byte", "bits", "bit", "b", ""];
        bases.into_iter().find_map(|name| {
            let prefix = lower.strip_suffix(name)?;
            let factor = PREFIXES.into_iter().zip(1..).find_map(|((letter, decimal, binary), power)| {
                // A letter alone is binary, as for Docker and systemd.
                let is_bare_letter = prefix == letter && name.is_empty();
                if prefix == binary || prefix.strip_suffix('i') == Some(letter) || is_bare_letter {
                    Some(1024u64.pow(power))
                } else if prefix == letter || prefix == decimal {
                    Some(1000u64.pow(power))
                } else {
                    None
                }
            });
            let factor = if prefix.is_empty() { 1 } else { factor? };
            let (prefix, base) = unit.split_at(prefix.len());
            Some(Self { factor, prefix, base, is_bits: name.starts_with("bit") })
        })
    }
}

/// Splits `MB/s` into `MB` and `/s`. The second part is in lower case and without spaces.
fn per_second(unit: &str) -> Option<(&str, &'static str)> {
    ["/s", "/sec", "/second", "persecond", "ps"].into_iter().find_map(|suffix| {
        let (amount, end) = unit.split_at_checked(unit.len().checked_sub(suffix.len())?)?;
        end.eq_ignore_ascii_case(suffix).then_some((amount, suffix))
    })
}

/// The number, the number as it was written, and the unit without spaces.
fn split(text: &str, hint: &'static str) -> Result<(Decimal, String, String), Misspelling> {
    let (number, unit) = Decimal::split(text).map_err(|error| match error {
        BadNumber::Malformed => Misspelling::Unrecognized { hint },
        other => Misspelling::Number(other),
    })?;
    let written = unquote(text).strip_suffix(unit).unwrap_or_default().trim_end_matches(is_blank);
    Ok((number, written.to_owned(), unit.replace(is_blank, "")))
}

impl Size {
    /// Parses a budget or limit. Unlike [`str::parse`], it refuses a number from 1 to 1023 without a unit.
    ///
    /// # Errors
    /// [`BadSize`], whose message gives the cause and a correct spelling.
    pub fn parse_limit(text: &str) -> Result<Self, BadSize> {
        match text.parse()? {
            Self(bytes @ 1..1024) if Decimal::split(text).is_ok_and(|(_, unit)| unit.is_empty()) => {
                let why = format!("it has no unit, and would be {bytes} bytes; write {bytes}GiB or {bytes}MiB");
                Err(BadSize(format!("'{}' is not a size: {why}", text.trim())))
            }
            size => Ok(size),
        }
    }

    fn read(text: &str) -> Result<u64, Misspelling> {
        let (number, written, unit) = split(text, SIZE_HINT)?;
        if unit == "%" {
            return Err(Misspelling::Percentage);
        }
        // A large number with a fraction is accepted as a byte count computed by a script.
        if unit.is_empty() && !number.is_whole() && number.times(1).is_ok_and(|bytes| bytes < 1 << 20) {
            return Err(Misspelling::NoUnit { written });
        }
        match Unit::parse(&unit) {
            Some(Unit { is_bits: true, prefix, .. }) => Err(Misspelling::Bits { written, prefix: prefix.to_owned() }),
            Some(Unit { factor, .. }) => Ok(number.times(factor)?),
            None if text.parse::<Rate>().is_ok() => Err(Misspelling::RateAsSize),
            None => Err(Misspelling::UnknownUnit { unit }),
        }
    }
}

impl FromStr for Size {
    type Err = BadSize;

    fn from_str(text: &str) -> Result<Self, BadSize> {
        Self::read(text).map(Self).map_err(|why| BadSize(format!("'{}' is not a size: {why}", text.trim())))
    }
}

impl Rate {
    fn read(text: &str) -> Result<u64, Misspelling> {
        let (number, written, unit) = split(text, RATE_HINT)?;
        let is_ethernet = ["gbe", "gige"].iter().any(|name| unit.eq_ignore_ascii_case(name));
        let (amount, per) = if is_ethernet { ("Gbit", "") } else { per_second(&unit).unwrap_or((&unit, "")) };
        let Unit { factor, prefix, base, is_bits: says_bits } =
            Unit::parse(amount).ok_or(Misspelling::Unrecognized { hint: RATE_HINT })?;
        // The prefix for the spellings that an error message suggests.
        let shown = if prefix.is_empty() && base.is_empty() { "M" } else { prefix };
        let ambiguous = |why: &'static str| Err(Misspelling::AmbiguousRate { why, written, prefix: shown.to_owned() });
        let counts_bits = match (per, base) {
            _ if says_bits => true,
            ("", "") if prefix.is_empty() => return ambiguous("it has no unit"),
            ("", "") => return ambiguous("it may count bytes or bits"),
            ("", _) => return ambiguous("it is a size"),
            ("ps", "b") => true,
            ("ps", "") => return ambiguous("it may count bytes or bits"),
            ("ps", "B") if unit.ends_with("PS") => return ambiguous("it may count bytes or bits"),
            // `Mb/s` is bits. In all-lowercase `mb/s` the case carries no information, so it is read as megabytes.
            (_, "b") if prefix.starts_with(|c: char| c.is_ascii_uppercase()) => true,
            _ => false,
        };
        let units_per_byte = if counts_bits { 8 } else { 1 };
        match number.times(factor)? / units_per_byte {
            0 => Err(Misspelling::ZeroRate),
            bytes => Ok(bytes),
        }
    }
}

impl FromStr for Rate {
    type Err = BadRate;

    fn from_str(text: &str) -> Result<Self, BadRate> {
        Self::read(text).map(Self).map_err(|why| BadRate(format!("'{}' is not a rate: {why}", text.trim())))
    }
}

impl TryFrom<String> for Rate {
    type Error = BadRate;

    fn try_from(text: String) -> Result<Self, BadRate> {
        text.parse()
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Rounded::Nearest(self.0).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_in_many_spellings() {
        let spellings: [(u64, &[&str]); 12] = [
            (8 << 30, &["8G", "8g", "8Gi", "8GiB", "8 gib", "8\u{a0}GiB", "8\u{202f}G", "8 gibibytes", "+8G", "8.G"]),
            (8 << 30, &["\"8G\"", "'8G'\r", "“8 GiB”", "\u{feff}8G\u{200b}", "8_192M", "8 192 MiB", "8'192Mi"]),
            (8_000_000_000, &["8GB", "8gb", "8Gb", "8 GByte", "8 gigabytes", "8e9", "8E+9", "8_000_000_000"]),
            (8_000_000_000, &["8,000,000,000", "8.000.000.000", "8 000 000 000 B", "8,000.0MB", "8.000,0 MB"]),
            (1_500_000_000, &["1.5 GB", "1,5GB", "1,50 GB", "1.500GB", "0,0015TB", "1500,000MB"]),
            (500_000_000, &["0.5GB", ".5GB", "0,500GB"]),
            (3 << 39, &["1.5T", "1.5TiB"]),
            (1_000_000_000_000, &["1TB", "0.001PB"]),
            (4_100_000_000, &["4.1GB", "4100000000.8"]),
            (4096, &["4096", "4,096", "4k", "4KiB", "4096 bytes", "4.096kB"]),
            (0, &["0", "0G", "1e-300GB"]),
            (u64::MAX, &["18446744073709551615"]),
        ];
        for (bytes, texts) in spellings {
            texts.iter().for_each(|text| assert_eq!(Size::parse_limit(text), Ok(Size(bytes)), "{text}"));
        }
    }

    #[test]
    fn invalid_size_error_suggests_a_correction() {
        for (text, fix) in [
            ("", "70MiB"),
            ("MiB", "70MiB"),
            ("NaN", "70MiB"),
            ("1.2.3", "70MiB"),
            ("8 16GB", "70MiB"),
            ("12 parsecs", "parsecs is not a unit"),
            ("8 Gö", "Gö is not a unit"),
            ("-3", "negative"),
            ("999999999999TiB", "too large"),
            ("16EiB", "too large"),
            ("1e99999", "too large"),
            ("1,500 MB", "1500MB or 1.500MB"),
            ("8", "8GiB or 8MiB"),
            ("7.5", "7.5GiB"),
            ("50%", "percentage"),
            ("8Gbit", "8GB"),
            ("100MB/s", "a rate"),
            ("100Mbps", "a rate"),
        ] {
            let error = Size::parse_limit(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("'{text}'")) && error.contains(fix), "{error}");
        }
        assert_eq!(("8".parse(), Size::parse_limit("8B")), (Ok(Size(8)), Ok(Size(8))));
    }

    #[test]
    fn rates_parse_as_bytes_or_bits_per_second() {
        let spellings: [(u64, &[&str]); 6] = [
            (12_500_000, &["12.5MB/s", "12,5 MB/s", "12.5MBps", "12.5mb/s", "12.5 MB / sec", "12500000/s"]),
            (12_500_000, &["100Mbit/s", "100 MBit/s", "0.1Gbit/s", "100Mbit", "100mbit", "100Mb/s", "\"100Mbps\"\r"]),
            (12_500_000, &["100mbps", "100000kbps", "100 megabits per second", "100 Mbits/sec"]),
            (312_500_000, &["2.5GbE", "2.5 GigE", "2.5Gbps"]),
            (10 << 20, &["10MiB/s", "10M/s", "10Mi/s", "80Mibit/s"]),
            (1, &["8bps", "1B/s"]),
        ];
        for (bytes, texts) in spellings {
            texts.iter().for_each(|text| assert_eq!(text.parse(), Ok(Rate(bytes)), "{text}"));
        }
        for (text, fix) in [
            ("12.5MB", "a size; write 12.5MB/s"),
            ("100M", "100MB/s for bytes or 100Mbit/s for bits"),
            ("100MBPS", "bytes or bits"),
            ("100", "no unit"),
            ("0/s", "less than one byte"),
            ("7bit/s", "less than one byte"),
            ("-1MB/s", "negative"),
            ("1,000Mbps", "1000Mbps or 1.000Mbps"),
            ("1GB/h", "100Mbit/s"),
            ("fast/s", "100Mbit/s"),
            ("Mbit/s", "100Mbit/s"),
        ] {
            let error = text.parse::<Rate>().unwrap_err().to_string();
            assert!(error.contains(text) && error.contains(fix), "{error}");
        }
    }

    #[test]
    fn printed_sizes_and_rates_parse_back() {
        for bytes in (0..40).map(|power| 3u64.pow(power)) {
            let printed = Size(bytes).to_string();
            let Size(read) = Size::parse_limit(&printed).unwrap();
            assert!(read.abs_diff(bytes) <= bytes / 20, "{printed}");
            assert_eq!(format!("{printed}/s").parse(), Ok(Rate(read)));
        }
    }
}
