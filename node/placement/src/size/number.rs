//! Decimal numbers with the separators of any locale: `1.5`, `1,5`, `1 024`, `1_000`, `1,000,000`, `8e9`.

/// Removes the surrounding whitespace, invisible characters and pairs of quotes that env files and word processors
/// leave in a value.
pub fn unquote(text: &str) -> &str {
    const SINGLE: [char; 4] = ['\'', '‘', '’', '‚'];
    const DOUBLE: [char; 4] = ['"', '“', '”', '„'];
    let mut text = text.trim_matches(is_blank);
    while let Some(inner) =
        [SINGLE, DOUBLE].into_iter().find_map(|quotes| text.strip_prefix(quotes)?.strip_suffix(quotes))
    {
        text = inner.trim_matches(is_blank);
    }
    text
}

/// Whether a character is whitespace or has no width.
pub fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

/// The reason that a text does not start with a usable number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadNumber {
    /// There are no digits, or the separators follow no convention.
    #[error("it does not start with a number")]
    Malformed,
    /// It has a minus sign.
    #[error("it is negative")]
    Negative,
    /// It does not fit 64 bits.
    #[error("it is too large")]
    TooLarge,
    /// A comma may separate thousands or decimals. Holds both readings, with the unit.
    #[error("the comma is ambiguous; write {0} or {1}")]
    Ambiguous(String, String),
}

/// A non-negative number, held exactly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decimal {
    digits: u128,
    /// The power of ten that `digits` is multiplied by.
    exponent: i32,
}

/// Further decimals cannot change a result in bytes, and would overflow the product with a unit.
const DECIMALS_MAX: usize = 18;

impl Decimal {
    /// Splits a text into its number and the unit after it, which may be empty.
    ///
    /// # Errors
    /// [`BadNumber`]. `1,500` is ambiguous only before a unit, because bytes and counts have no fractions.
    pub fn split(text: &str) -> Result<(Self, &str), BadNumber> {
        let text = unquote(text);
        if text.strip_prefix(['-', '−', '–']).is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit())) {
            return Err(BadNumber::Negative);
        }
        let text = text.strip_prefix('+').unwrap_or(text);
        let end = text.find(|c: char| !c.is_ascii_digit() && !matches!(c, '.' | ',' | '_') && !is_grouping(c));
        let (number, rest) = text.split_at(end.unwrap_or(text.len()));
        let (exponent, unit) = exponent(rest)?;
        let number = number.trim_end_matches(|c| is_blank(c) || c == '_').replace('_', "");
        let (whole, fraction) = separate(&number, unit)?;
        let fraction = &fraction[..fraction.len().min(DECIMALS_MAX)];
        let digits = format!("{whole}{fraction}").parse().map_err(|_| BadNumber::TooLarge)?;
        Ok((Self { digits, exponent: exponent - fraction.len() as i32 }, unit))
    }

    /// The product with `factor`, rounded down.
    ///
    /// # Errors
    /// [`BadNumber::TooLarge`].
    pub fn times(self, factor: u64) -> Result<u64, BadNumber> {
        let product = self.digits.checked_mul(factor.into()).ok_or(BadNumber::TooLarge)?;
        let power = 10u128.checked_pow(self.exponent.unsigned_abs());
        let scaled = if self.exponent < 0 {
            // A divisor that overflows exceeds every product.
            power.map_or(0, |power| product / power)
        } else {
            power.and_then(|power| product.checked_mul(power)).ok_or(BadNumber::TooLarge)?
        };
        u64::try_from(scaled).map_err(|_| BadNumber::TooLarge)
    }

    /// Whether it has no fraction.
    pub fn is_whole(self) -> bool {
        let power = 10u128.checked_pow(self.exponent.unsigned_abs());
        self.exponent >= 0 || power.map_or(self.digits, |power| self.digits % power) == 0
    }
}

/// Whether a character can only separate thousands.
fn is_grouping(c: char) -> bool {
    is_blank(c) || matches!(c, '\'' | '’')
}

/// Parses an exponent such as `e9` or `E-3` at the start of `rest`, and returns it with the unit after it. `EB` is a
/// unit, not an exponent.
fn exponent(rest: &str) -> Result<(i32, &str), BadNumber> {
    let Some(signed) = rest.strip_prefix(['e', 'E']) else { return Ok((0, rest)) };
    let digits = signed.strip_prefix(['+', '-']).unwrap_or(signed);
    let unit = digits.trim_start_matches(|c: char| c.is_ascii_digit());
    let has_no_digits = unit.len() == digits.len();
    if has_no_digits {
        return Ok((0, rest));
    }
    let exponent: i16 = signed[..signed.len() - unit.len()].parse().map_err(|_| BadNumber::TooLarge)?;
    Ok((exponent.into(), unit.trim_start_matches(is_blank)))
}

/// The digits before and after the decimal separator.
fn separate<'a>(number: &'a str, unit: &str) -> Result<(String, &'a str), BadNumber> {
    // The last separator is the decimal one, unless it is repeated.
    let point = number.rfind(['.', ',']).filter(|&at| !number[..at].contains(&number[at..=at]));
    let (whole, fraction) = point.map_or((number, ""), |at| (&number[..at], &number[at + 1..]));
    let groups: Vec<&str> = whole.split(|c: char| !c.is_ascii_digit()).collect();
    // In a number with thousands separators, the first group has one to three digits, and no leading zero.
    let is_leading_group = (1..=3).contains(&groups[0].len()) && !groups[0].starts_with('0');
    let is_grouped = groups.len() == 1 || (is_leading_group && groups[1..].iter().all(|group| group.len() == 3));
    let is_empty = whole.is_empty() && fraction.is_empty();
    if !is_grouped || !fraction.bytes().all(|byte| byte.is_ascii_digit()) || is_empty {
        return Err(BadNumber::Malformed);
    }
    let is_comma = point.is_some_and(|at| &number[at..=at] == ",");
    let may_separate_thousands = is_comma && groups.len() == 1 && is_leading_group && fraction.len() == 3;
    if !may_separate_thousands {
        return Ok((groups.concat(), fraction));
    }
    if unit.is_empty() {
        return Ok((format!("{whole}{fraction}"), ""));
    }
    Err(BadNumber::Ambiguous(format!("{whole}{fraction}{unit}"), format!("{whole}.{fraction}{unit}")))
}
