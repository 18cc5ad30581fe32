//! Weight precisions and their names.

/// The precision at which weights are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Precision {
    /// The base slice: 4.5 bits a weight.
    Q4,
    /// Base and refine: 8.5 bits a weight.
    Q8,
    /// The checkpoint's own type.
    Exact,
}

impl Precision {
    pub const ALL: [Precision; 3] = [Precision::Q4, Precision::Q8, Precision::Exact];

    /// The name in commands and reports.
    pub const fn name(self) -> &'static str {
        match self {
            Precision::Q4 => "q4",
            Precision::Q8 => "q8",
            Precision::Exact => "exact",
        }
    }
}

/// An unknown precision name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a precision; write q4, q8 or exact")]
pub struct BadPrecision(String);

impl std::str::FromStr for Precision {
    type Err = BadPrecision;

    fn from_str(text: &str) -> Result<Self, BadPrecision> {
        let found = Self::ALL.into_iter().find(|precision| precision.name() == text);
        found.ok_or_else(|| BadPrecision(text.to_owned()))
    }
}

impl std::fmt::Display for Precision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
