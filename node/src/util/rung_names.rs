//! Names a model's precisions in commands, text and JSON.
//!
//! A *ladder* is a model made of several GGUF quantizations, its *rungs*. Each rung occupies one [`Precision`] slot and
//! is named after its quantization type.

use std::collections::BTreeMap;

use coel_placement::budget::ModelSizes;
use coel_store::{Bounds, ParseIdError, Precision, Rungs};
use serde::{Deserialize, Serialize};

/// The name of the rung in each precision slot. Empty for a model without a ladder.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RungNames(pub BTreeMap<Precision, String>);

/// Text that names no precision bounds of a model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadBounds {
    /// For a model without a ladder.
    #[error(transparent)]
    Malformed(#[from] ParseIdError),
    #[error("'{text}' is not auto, a rung, or a range such as LOW.. or ..HIGH; the model's rungs are {rungs}")]
    NoSuchRung { text: String, rungs: String },
}

/// The type of a quantized model, such as `Q4_K_M`, or `Q2_K..Q8_0` for a ladder.
pub(crate) fn source_type(sizes: &ModelSizes) -> Option<String> {
    match sizes.rungs() {
        rungs if rungs.is_empty() => sizes.spec().quantization().map(Into::into),
        rungs => Some(format!("{}..{}", rungs.name(Precision::Q4), rungs.name(Precision::Exact))),
    }
}

impl RungNames {
    pub(crate) fn of(rungs: &Rungs) -> Self {
        Self(rungs.iter().map(|(slot, rung)| (slot, rung.name.clone())).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn name(&self, precision: Precision) -> &str {
        self.0.get(&precision).map_or(precision.name(), String::as_str)
    }

    /// The rung names as a list, such as `Q2_K, Q4_K_M, Q8_0`. `None` if the model has no ladder.
    pub(crate) fn list(&self) -> Option<String> {
        self.0.values().cloned().reduce(|list, name| format!("{list}, {name}"))
    }

    /// Formats `bounds` in the syntax of [`parse`](Self::parse).
    pub(crate) fn bounds_text(&self, bounds: Bounds) -> String {
        map_ends(&bounds.to_string(), |end| end.parse().ok().map(|slot| self.name(slot)))
    }

    /// Parses bounds whose ends are rung names (case-insensitive), or `q4`, `q8` and `exact`.
    pub(crate) fn parse(&self, text: &str) -> Result<Bounds, BadBounds> {
        let slot = |end: &str| self.0.iter().find(|(_, name)| name.eq_ignore_ascii_case(end)).map(|(at, _)| at.name());
        let bounds = map_ends(text, slot).parse::<Bounds>();
        let Some(rungs) = self.list() else { return Ok(bounds?) };
        let are_rungs = |bounds: &Bounds| [bounds.lowest(), bounds.highest()].iter().all(|at| self.0.contains_key(at));
        bounds.ok().filter(are_rungs).ok_or_else(|| BadBounds::NoSuchRung { text: text.to_owned(), rungs })
    }
}

/// Applies `rename` to each end of a range. An end for which it returns `None` is unchanged.
fn map_ends<'a>(range: &str, rename: impl Fn(&str) -> Option<&'a str>) -> String {
    range.split("..").map(|end| rename(end).unwrap_or(end)).collect::<Vec<_>>().join("..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_read_and_written_with_the_names_of_rungs() {
        let mut names: RungNames = serde_json::from_str(r#"{"q4": "Q2_K", "q8": "Q4_K_M", "exact": "Q8_0"}"#).unwrap();
        for (typed, slots, shown) in [
            ("q4_k_m", "q8", "Q4_K_M"),
            ("Q4_K_M..", "q8..", "Q4_K_M.."),
            ("Q2_K..Q4_K_M", "..q8", "..Q4_K_M"),
            ("Q2_K..Q8_0", "auto", "auto"),
            ("exact", "exact", "Q8_0"),
        ] {
            let bounds = names.parse(typed).unwrap();
            assert_eq!([bounds.to_string(), names.bounds_text(bounds)], [slots, shown]);
        }
        names.0.remove(&Precision::Q8);
        for wrong in ["Q4_K_M", "q8", "Q8_0..Q2_K", "..", ""] {
            assert!(names.parse(wrong).unwrap_err().to_string().ends_with("rungs are Q2_K, Q8_0"), "{wrong}");
        }
        let none = RungNames::default();
        assert_eq!(none.bounds_text(none.parse("q8..").unwrap()), "q8..");
        assert!(none.parse("Q8_0").unwrap_err().to_string().contains("q4, q8, exact"));
    }
}
