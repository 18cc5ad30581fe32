//! Maps the rows of an expert call to their requests and adapters. Pure.

use std::iter::repeat_n;

use coel_model::nn::adapter::RowAdapter;
use coel_model::nn::expert_call::ExpertCall;
use coel_store::BlobId;
use serde::{Deserialize, Serialize};

/// Consecutive rows of one request: the row count, and the request's adapter version. Serialized as a CBOR array.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Run(u16, Option<BlobId>);

/// Merges neighbouring runs that have the same adapter, in place.
fn merge_by_adapter(runs: &mut Vec<Run>) {
    let mut kept = 0;
    for index in 0..runs.len() {
        let Run(count, adapter) = runs[index];
        match runs[..kept].last_mut() {
            Some(Run(last_count, last_adapter)) if *last_adapter == adapter => *last_count += count,
            _ => {
                runs[kept] = Run(count, adapter);
                kept += 1;
            }
        }
    }
    runs.truncate(kept);
}

/// The request boundaries and adapters of a call's rows. The default is a *plain* call: no adapters and no difference
/// coding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRequests {
    #[serde(rename = "r")]
    runs: Vec<Run>,
    /// Whether rows and sums are encoded as [differences](coel_model::lossy::differences).
    #[serde(rename = "d")]
    differences: bool,
}

impl CallRequests {
    /// Takes the row count and adapter version of each request, in order.
    pub fn new(requests: impl IntoIterator<Item = (u16, Option<BlobId>)>, differences: bool) -> Self {
        let runs: Vec<_> = requests.into_iter().map(|(rows, adapter)| Run(rows, adapter)).collect();
        Self { runs, differences }
    }

    /// Builds the description of a call that the engine has made. A request's adapter is named only if it changes an
    /// expert that the request's rows are routed to, so hosts never load attention-only adapters. `adapters` has one
    /// entry for each row, or is empty.
    pub(crate) fn of(call: &ExpertCall, requests: &[usize], adapters: &[RowAdapter]) -> Self {
        let mut first = 0;
        let each = requests.iter().map(|&rows| {
            let adapter = adapters.get(first).and_then(Option::as_ref);
            let routes = &call.routes[first..][..rows];
            first += rows;
            let mut experts = routes.iter().flatten().map(|route| route.expert);
            let adapter = adapter.filter(|adapter| experts.any(|expert| adapter.adapts_expert(call.layer, expert)));
            (rows as u16, adapter.map(|adapter| BlobId(adapter.version())))
        });
        Self::new(each, false)
    }

    /// The requests of a subset of the call's `rows`, which must be ascending. `differences` takes effect only if some
    /// request keeps more than one row.
    pub(crate) fn part(&self, rows: &[u16], differences: bool) -> Self {
        let mut runs = self.runs_of(rows);
        if differences && runs.iter().any(|&Run(count, _)| count > 1) {
            return Self { runs, differences };
        }
        // Without difference coding, only the adapter of each row matters.
        merge_by_adapter(&mut runs);
        let has_adapters = runs.iter().any(|Run(_, adapter)| adapter.is_some());
        if has_adapters { Self { runs, differences: false } } else { Self::default() }
    }

    /// The runs restricted to the ascending `rows`. Runs that keep no row are left out.
    fn runs_of(&self, rows: &[u16]) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut end = 0;
        let mut rest = rows;
        for &Run(count, adapter) in &self.runs {
            end += count;
            let kept = rest.partition_point(|row| *row < end);
            rest = &rest[kept..];
            if kept > 0 {
                runs.push(Run(kept as u16, adapter));
            }
        }
        runs
    }

    pub(crate) fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the call is plain, or its runs are all non-empty and add up to exactly `rows` rows.
    pub(crate) fn fits(&self, rows: usize) -> bool {
        let counts = || self.runs.iter().map(|&Run(count, _)| usize::from(count));
        self.is_plain() || (counts().all(|count| count > 0) && counts().sum::<usize>() == rows)
    }

    pub(crate) fn has_differences(&self) -> bool {
        self.differences
    }

    /// The number of rows of each request.
    pub(crate) fn sizes(&self) -> Vec<usize> {
        self.runs.iter().map(|&Run(count, _)| count.into()).collect()
    }

    /// The adapter version of each row. Empty for a plain call.
    pub(crate) fn versions(&self) -> impl Iterator<Item = Option<BlobId>> + '_ {
        self.runs.iter().flat_map(|&Run(rows, adapter)| repeat_n(adapter, rows.into()))
    }

    /// The adapter of each row, from those that are `known`. `None` if one is missing.
    pub(crate) fn adapters(&self, known: &[RowAdapter]) -> Option<Vec<RowAdapter>> {
        let find = |version: BlobId| known.iter().flatten().find(|adapter| adapter.version() == version.0).cloned();
        let mut adapters = Vec::new();
        for version in self.versions() {
            let adapter = match version {
                Some(version) => Some(find(version)?),
                None => None,
            };
            adapters.push(adapter);
        }
        Some(adapters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADAPTER: Option<BlobId> = Some(BlobId([7; 32]));

    #[test]
    fn a_part_of_a_call_names_the_adapter_of_each_of_its_rows() {
        let whole = CallRequests::new([(2, None), (1, None), (3, ADAPTER), (1, ADAPTER), (1, None)], false);
        let part = whole.part(&[1, 2, 4, 5, 6], false);
        assert_eq!(part, CallRequests::new([(2, None), (3, ADAPTER)], false));
        assert_eq!(part.versions().collect::<Vec<_>>(), [None, None, ADAPTER, ADAPTER, ADAPTER]);
        assert_eq!(
            part.adapters(&[]).map(|adapters| adapters.len()),
            None,
            "a missing adapter must not fall back to the base model"
        );
        assert!(whole.part(&[0, 1, 7], false).is_plain());
    }

    #[test]
    fn difference_coding_keeps_request_boundaries_and_needs_a_multi_row_request() {
        let whole = CallRequests::new([(2, None), (3, None)], false);
        assert_eq!(whole.part(&[1, 2, 4], true), CallRequests::new([(1, None), (2, None)], true));
        assert!(whole.part(&[1, 2], true).is_plain());
    }
}
