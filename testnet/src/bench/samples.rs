//! Repeated measurements of one figure.

use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

use crate::laboratory::report::quantile;

/// In JSON, its median, quartiles and samples.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Samples(pub Vec<f64>);

impl Samples {
    pub fn push(&mut self, sample: f64) {
        self.0.push(sample);
    }

    pub fn median(&self) -> Option<f64> {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        Some((sorted.get(sorted.len() / 2)? + sorted[(sorted.len() - 1) / 2]) / 2.0)
    }

    /// The lower and the upper quartile.
    pub fn quartiles(&self) -> Option<[f64; 2]> {
        Some([quantile(&self.0, 0.25)?, quantile(&self.0, 0.75)?])
    }

    /// The ratio of the medians.
    pub fn over(&self, other: &Self) -> Option<f64> {
        Some(self.median()? / other.median()?)
    }
}

impl Serialize for Samples {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_struct("Samples", 3)?;
        fields.serialize_field("median", &self.median())?;
        fields.serialize_field("quartiles", &self.quartiles())?;
        fields.serialize_field("samples", &self.0)?;
        fields.end()
    }
}

/// A table cell: the value with this many decimals, or a dash.
pub(super) fn cell(value: Option<f64>, decimals: usize) -> String {
    value.map_or_else(|| "-".into(), |value| format!("{value:.decimals$}"))
}
