//! The stored rows that one row of a batch attends to.

use std::ops::Range;

use crate::cpu::kv_cache::{Half, SessionRows};

/// A row's entries, in the order that [`Groups::pooled`](crate::groups::Groups::pooled) describes.
#[derive(Clone, Copy)]
pub(super) struct List<'a> {
    pub(super) session: SessionRows<'a>,
    pub(super) pooled: Option<SessionRows<'a>>,
    pub(super) chosen: Option<&'a [f32]>,
    pub(super) ratio: usize,
    /// One past the row's position.
    pub(super) end: usize,
    pub(super) window: Option<usize>,
}

impl<'a> List<'a> {
    /// The number of entries that come from groups.
    fn grouped(&self) -> usize {
        let groups = self.chosen.map_or(usize::MAX, <[f32]>::len).min(self.end / self.ratio);
        if self.pooled.is_some() { groups } else { groups * self.ratio }
    }

    /// The number of other entries, which are the latest positions.
    fn recent(&self) -> usize {
        if self.pooled.is_some() { self.window.unwrap_or(self.end).min(self.end) } else { self.end % self.ratio }
    }

    pub(super) fn entries(&self) -> usize {
        self.grouped() + self.recent()
    }

    /// The keys or values of `entries`.
    pub(super) fn rows(&self, entries: Range<usize>, half: Half, kv_head: usize) -> Vec<&'a [u8]> {
        let grouped = self.grouped();
        let recent = self.recent();
        let group = |at: usize| self.chosen.map_or(at, |chosen| chosen[at] as usize);
        // With pooled rows, the recent positions come before the groups. Without, they come after them.
        let places = entries.map(|at| match self.pooled {
            Some(_) if at < recent => (self.session, self.end - recent + at),
            Some(pooled) => (pooled, group(at - recent)),
            None if at < grouped => (self.session, group(at / self.ratio) * self.ratio + at % self.ratio),
            None => (self.session, self.end - recent + at - grouped),
        });
        places.map(|(rows, position)| rows.row(position, half, kv_head)).collect()
    }
}
