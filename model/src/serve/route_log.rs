//! Holds back the routes of a session's drafts until they are accepted, so that rejected ones do not steer placement.

use std::{collections::VecDeque, slice};

use coel_common::{CHUNK_ROWS, router::Route};

use super::{results::Routes, state::EngineState};

/// The routes of one row, by layer.
type Row = Vec<Vec<Route>>;

#[derive(Debug, Default)]
pub(super) struct RouteLog {
    /// The number of leading rows of the session that are final.
    verified: usize,
    /// Unconfirmed rows with their positions, ascending. They are not in the engine's routing counts yet.
    drafts: VecDeque<(usize, Row)>,
    /// The latest final rows that have not been taken yet. Only the last [`CHUNK_ROWS`] are kept.
    decoded: VecDeque<Row>,
}

impl RouteLog {
    pub(super) fn verified(&self) -> usize {
        self.verified
    }

    /// Forgets the drafts from `position` on.
    pub(super) fn truncate(&mut self, position: usize) {
        self.verified = self.verified.min(position);
        self.drafts.retain(|(at, _)| *at < position);
    }

    /// Adds the drafts among the session's first `verified` rows to the engine's routing counts.
    pub(super) fn confirm(&mut self, verified: usize, state: &EngineState) {
        self.verified = self.verified.max(verified);
        let accepted = self.drafts.partition_point(|(position, _)| *position < verified);
        for (_, row) in self.drafts.drain(..accepted) {
            state.routed(|routed| {
                for (layer, routes) in (0..).zip(&row) {
                    routed.add(layer, slice::from_ref(routes));
                }
            });
            self.decoded.push_back(row);
        }
        self.decoded.drain(..self.decoded.len().saturating_sub(CHUNK_ROWS));
    }

    /// Records the `routes` of the last rows of a step that ends at `end`. The engine has already counted the rows
    /// before `verified`.
    pub(super) fn record(&mut self, routes: Routes, end: usize, verified: usize, state: &EngineState) {
        self.confirm(verified.min(end), state);
        let rows = routes.iter().map(Vec::len).max().unwrap_or(0);
        let mut layers: Vec<_> = routes.into_iter().map(Vec::into_iter).collect();
        for position in end - rows..end {
            let row: Row = layers.iter_mut().map(|layer| layer.next().unwrap_or_default()).collect();
            if position < verified {
                self.decoded.push_back(row);
            } else {
                self.drafts.push_back((position, row));
            }
        }
    }

    pub(super) fn take_decoded(&mut self) -> Routes {
        let mut layers = vec![Vec::new(); self.decoded.front().map_or(0, Vec::len)];
        for row in self.decoded.drain(..) {
            let sparse = layers.iter_mut().zip(row).filter(|(_, routes)| !routes.is_empty());
            sparse.for_each(|(layer, routes)| layer.push(routes));
        }
        layers
    }
}
