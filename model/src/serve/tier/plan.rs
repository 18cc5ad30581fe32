//! Lists the entries that a chat adds to the store. Does no I/O.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

use super::{
    backlog::Urgency,
    catalog::{Catalog, Tracks, new_run_end},
};
use crate::serve::{
    disk::{Kind, Prefix, Track},
    pools::{PageChain, Pools},
    retention::Forks,
    saved_rows::SavedRows,
};

/// An entry to write.
pub(super) struct Write {
    pub(super) kind: Kind,
    /// Empty for a resume point.
    pub(super) pages: Range<usize>,
    pub(super) tracks: Tracks,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) prefixes: Vec<Prefix>,
    /// Parents first.
    pub(super) writes: VecDeque<Write>,
    /// Records of this chat that are already stored and must be marked as used. Marking a record also marks its
    /// ancestors.
    pub(super) used: Vec<(Kind, Prefix, Track)>,
    /// Whether a resume point was skipped, to be written later at a higher urgency.
    pub(super) has_deferred: bool,
}

/// The page boundaries at which new runs end, because a later prompt may diverge soon after them.
fn cuts(forks: Forks, length: usize, page_tokens: usize) -> BTreeSet<usize> {
    let Forks { cached, prompt_end, turns } = forks;
    let near_end = [0, 1, 3].map(|pages_back| (forks.repeated() / page_tokens).saturating_sub(pages_back));
    let likely = [cached, prompt_end, turns.system_end, turns.user_start, turns.user_end].map(|at| at / page_tokens);
    likely.into_iter().chain(near_end).chain([length.saturating_sub(1)]).collect()
}

/// Lists the runs of pages and the resume points of `chain` that the store lacks, and the stored records that it uses.
pub(super) fn plan(
    chain: &PageChain,
    urgency: Urgency,
    catalog: &Catalog,
    pools: &Pools,
    rows: Option<&SavedRows>,
) -> Plan {
    let mut plan = Plan { prefixes: catalog.prefixes(&chain.tokens), ..Plan::default() };
    let fitting = &chain.numbers[..catalog.fitting(chain.numbers.len())];
    let pages = Vec::from_iter(fitting.iter().map_while(|number| pools.full().page_of(*number)));
    let points = plan.choose_points(chain, pages.len(), urgency, catalog, pools);
    let cuts = cuts(chain.forks, pages.len(), catalog.page_tokens);
    let mut page = 0;
    for same_keys in chain.keys[..pages.len()].chunk_by(u64::eq) {
        let Some(tracks) = catalog.tracks(same_keys[0]) else { break };
        let key_end = page + same_keys.len();
        let mut last_stored = None;
        while page < key_end {
            // End the run at the next resume point, because the store links each point to a run that ends at its
            // position.
            let next_point = points.range(page + 1..).next();
            let limit = next_point.map_or(key_end, |point| key_end.min(*point));
            let end_max = limit.min(new_run_end(page, catalog.rows_bytes));
            let next_cut = cuts.range(page + 1..).next();
            let end = next_cut.map_or(end_max, |cut| end_max.min(*cut));
            let has_rows = rows.is_some_and(|rows| pages[page..end].iter().all(|page| rows.page(*page).is_some()));
            match catalog.span(&plan.prefixes[..=limit], page, &tracks) {
                // A stored span is reused, unless it lacks the saved rows that are available now.
                Some(span) if span.extra.is_some() || !has_rows => {
                    page = span.pages.end;
                    last_stored = Some(span);
                }
                _ => {
                    plan.writes.push_back(Write { kind: Kind::Pages, pages: page..end, tracks: tracks.clone() });
                    page = end;
                }
            }
            if points.contains(&page) {
                plan.writes.push_back(Write { kind: Kind::State, pages: page..page, tracks: tracks.clone() });
            }
        }
        if let Some(span) = &last_stored {
            plan.used.extend(span.layers.iter().map(|source| (source.kind, source.end, source.track)));
        }
    }
    let pages = pages.len();
    let entries = plan.writes.len();
    tracing::debug!(
        ?urgency,
        pages,
        entries,
        ?points,
        deferred = plan.has_deferred,
        "writing a chat to the disk cache"
    );
    plan
}

impl Plan {
    /// The ends of the resume points to write, within the first `length` pages.
    fn choose_points(
        &mut self,
        chain: &PageChain,
        length: usize,
        urgency: Urgency,
        catalog: &Catalog,
        pools: &Pools,
    ) -> BTreeSet<usize> {
        let mut points = BTreeSet::new();
        let forks = chain.forks;
        let page_tokens = catalog.page_tokens;
        if !catalog.needs_points() {
            return points;
        }
        let tracks = |end: usize| catalog.tracks(*chain.keys[..end].last()?);
        let stored = |end: usize| catalog.point(&self.prefixes[end], &tracks(end)?);
        // Chats may share only a part of a system prompt, or a prefix that no template marks.
        let system_end = forks.turns.system_end;
        let shared = if system_end == 0 { forks.cached } else { forks.cached.min(system_end) };
        let chat_end = length * page_tokens;
        for fork in [forks.repeated(), chat_end, system_end, forks.turns.user_end, shared] {
            let wanted = length.min(fork / page_tokens);
            let end = pools.resumable(&chain.numbers[..wanted]);
            if let Some(sources) = stored(wanted).or_else(|| stored(end)) {
                self.used.extend(sources.iter().map(|source| (source.kind, source.end, source.track)));
                continue;
            }
            if tracks(end).is_none() {
                continue;
            }
            // A point is deferred if it saves fewer than `gain_min` tokens over an earlier point or the chat's start.
            let gain_min = urgency.gain_min(catalog.bytes(&catalog.point_parts(end)));
            let mut too_near = (0..end).rev().take_while(|earlier| (end - earlier) * page_tokens < gain_min);
            if too_near.any(|earlier| earlier == 0 || points.contains(&earlier) || stored(earlier).is_some()) {
                self.has_deferred = true;
            } else {
                points.insert(end);
            }
        }
        points
    }
}
