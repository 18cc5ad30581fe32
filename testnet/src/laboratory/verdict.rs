//! Says whether a run met its expectations: in its report, in its JSON document and in its exit status. Pure.

use std::fmt;

use anyhow::{Result, ensure};
use serde::Serialize;
use serde_json::Value;

/// The result of a run.
#[derive(Debug, Clone, Copy)]
pub struct Verdict<'a> {
    /// Descriptions of the unmet expectations.
    pub failures: &'a [String],
}

impl Verdict<'_> {
    fn has_passed(self) -> bool {
        self.failures.is_empty()
    }

    /// The JSON document of `report`, with the field `passed`.
    pub fn document(self, report: &impl Serialize) -> Result<Value> {
        let mut document = serde_json::to_value(report)?;
        document["passed"] = self.has_passed().into();
        Ok(document)
    }

    /// The outcome of the command. Its error lists the unmet expectations.
    pub fn outcome(self) -> Result<()> {
        ensure!(self.has_passed(), "not as the scenario expects:\n- {}", self.failures.join("\n- "));
        Ok(())
    }
}

/// The last line of a report.
impl fmt::Display for Verdict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.failures.len() {
            0 => write!(f, "Passed: the run met all its expectations."),
            1 => write!(f, "Failed: 1 expectation was not met."),
            count => write!(f, "Failed: {count} expectations were not met."),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_json_and_outcome_agree() {
        let report = json!({ "seed": 1 });
        let passed = Verdict { failures: &[] };
        assert_eq!(passed.to_string(), "Passed: the run met all its expectations.");
        assert_eq!(passed.document(&report).unwrap(), json!({ "seed": 1, "passed": true }));
        assert!(passed.outcome().is_ok());

        let failures = ["too slow".to_owned(), "b could not leave".to_owned()];
        let failed = Verdict { failures: &failures };
        assert_eq!(failed.to_string(), "Failed: 2 expectations were not met.");
        assert_eq!(failed.document(&report).unwrap(), json!({ "seed": 1, "passed": false }));
        assert!(failed.outcome().unwrap_err().to_string().ends_with(":\n- too slow\n- b could not leave"));
    }
}
