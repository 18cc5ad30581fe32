//! The executors that an engine can run on.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The implementation that computes a model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExecutorKind {
    /// coel's own kernels. A row's result is bit-identical whether it is computed alone or in any batch.
    #[default]
    Tuned,
    /// burn's tensor operations. The last bits of a result may depend on its batch.
    Burn,
}

/// The error from parsing an unknown [`ExecutorKind`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not an executor; expected tuned or burn")]
pub struct UnknownExecutor(String);

impl ExecutorKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tuned => "tuned",
            Self::Burn => "burn",
        }
    }
}

impl fmt::Display for ExecutorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for ExecutorKind {
    type Err = UnknownExecutor;

    fn from_str(text: &str) -> Result<Self, UnknownExecutor> {
        let found = [Self::Tuned, Self::Burn].into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| UnknownExecutor(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executors_are_parsed_by_name() {
        assert_eq!(["tuned", "burn"].map(|name| name.parse()), [Ok(ExecutorKind::Tuned), Ok(ExecutorKind::Burn)]);
        let error = "Burn".parse::<ExecutorKind>().unwrap_err();
        assert_eq!(error.to_string(), r#""Burn" is not an executor; expected tuned or burn"#);
    }
}
