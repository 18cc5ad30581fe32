//! Repeated measurements of a figure, and their comparison with its targets.

use coel_node::util::median::median;
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

use crate::laboratory::report::{quantile, table};

/// The measurements of one figure. Serialized as their median, quartiles and samples.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Samples(pub Vec<f64>);

impl Samples {
    pub fn push(&mut self, sample: f64) {
        self.0.push(sample);
    }

    pub fn median(&self) -> Option<f64> {
        median(&self.0)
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

/// A measured result with two targets: the `required` value, and a stricter `aim`.
#[derive(Debug, Serialize)]
pub(super) struct Figure {
    name: String,
    pub measured: f64,
    required: f64,
    aim: f64,
    /// The strictest target that is met: `aim`, `required` or `neither`.
    pub meets: &'static str,
}

impl Figure {
    pub fn new(name: String, measured: f64, required: f64, aim: f64, is_lower_better: bool) -> Self {
        let holds = |target| if is_lower_better { measured <= target } else { measured >= target };
        let meets = if holds(aim) {
            "aim"
        } else if holds(required) {
            "required"
        } else {
            "neither"
        };
        Self { name, measured, required, aim, meets }
    }

    pub fn table(figures: Vec<Self>) -> String {
        let rows = figures.into_iter().map(|Self { name, measured, required, aim, meets }| {
            vec![name, format!("{measured:.2}"), format!("{required:.2}"), format!("{aim:.2}"), meets.into()]
        });
        table(["figure", "measured", "required", "aim", "meets"], rows).to_string()
    }
}

/// A table cell: the value with this many decimals, or a dash.
pub(super) fn cell(value: Option<f64>, decimals: usize) -> String {
    value.map_or_else(|| "-".into(), |value| format!("{value:.decimals$}"))
}
