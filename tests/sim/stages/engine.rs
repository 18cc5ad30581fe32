//! A mock engine whose rows are hashes. Each row depends on every earlier row of its layer, so a wrong, missing or
//! stale position changes all later outputs.

use std::collections::BTreeMap;
use std::ops::Range;

use coel_pipeline::{Fault, Job, Outcome, Run, SessionKey};

use super::Bug;

pub const LAYERS: u16 = 6;
pub const PAGE_TOKENS: usize = 4;
pub const VOCABULARY: u32 = 50;
/// Wrong drafts are outside the vocabulary, so that an engine can tell when one is marked final.
pub const WRONG_DRAFT: u32 = VOCABULARY;

/// A 24-bit hash, which an f32 holds exactly.
fn mix(a: u32, b: u32) -> u32 {
    let mixed = (u64::from(a) << 32 | u64::from(b)).wrapping_add(0x9e37_79b9).wrapping_mul(0xff51_afd7_ed55_8ccd);
    ((mixed ^ mixed >> 32).wrapping_mul(0xc4ce_b9fe_1a85_ec53) >> 40) as u32
}

#[derive(Clone, Default)]
struct Position {
    token: u32,
    /// For each layer, a hash of its inputs up to here.
    kv: [u32; LAYERS as usize],
    output: u32,
    /// Whether the stage has been told that its token is final.
    is_final: bool,
}

fn append(positions: &mut Vec<Position>, layers: Range<u16>, token: u32, input: u32) {
    let mut next = Position { token, output: input, is_final: false, ..positions.last().cloned().unwrap_or_default() };
    for layer in layers {
        let kv = &mut next.kv[usize::from(layer)];
        *kv = mix(*kv, next.output);
        next.output = mix(*kv, layer.into());
    }
    positions.push(next);
}

fn mark_final(positions: &mut [Position], rows: usize) {
    positions.iter_mut().take(rows).for_each(|position| position.is_final = true);
}

/// The outputs of one undisturbed engine with all layers.
pub fn reference(tokens: &[u32]) -> Vec<u32> {
    let mut positions = Vec::new();
    tokens.iter().for_each(|&token| append(&mut positions, 0..LAYERS, token, token));
    positions.iter().map(|position| position.output).collect()
}

pub struct Engine {
    pub layers: Range<u16>,
    bug: Option<Bug>,
    sessions: BTreeMap<SessionKey, Vec<Position>>,
    /// Whole pages of released sessions.
    cache: Vec<Vec<Position>>,
    pub positions_computed: usize,
    pub has_cached_wrong_draft: bool,
}

impl Engine {
    pub fn new(layers: Range<u16>, bug: Option<Bug>) -> Self {
        Self {
            layers,
            bug,
            sessions: BTreeMap::new(),
            cache: Vec::new(),
            positions_computed: 0,
            has_cached_wrong_draft: false,
        }
    }

    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    pub fn open(&mut self, key: SessionKey) {
        self.sessions.entry(key).or_default();
    }

    pub fn confirm(&mut self, key: SessionKey, rows: usize) {
        if let Some(positions) = self.sessions.get_mut(&key) {
            mark_final(positions, rows);
            self.has_cached_wrong_draft |= positions.iter().any(|it| it.is_final && it.token == WRONG_DRAFT);
        }
    }

    pub fn release(&mut self, key: SessionKey) {
        if let Some(mut positions) = self.sessions.remove(&key) {
            positions.truncate(positions.len() / PAGE_TOKENS * PAGE_TOKENS);
            self.cache.push(positions);
        }
    }

    /// Empties the prefix cache, and truncates each session to `kept` positions.
    pub fn evict(&mut self, kept: usize) {
        self.cache.clear();
        self.sessions.values_mut().for_each(|positions| positions.truncate(kept));
    }

    /// Runs a job. Returns `None` if the session was released meanwhile.
    pub fn run(&mut self, key: SessionKey, job: &Job) -> Option<Result<Outcome, Fault>> {
        let mut positions = self.sessions.remove(&key)?;
        let result = match job {
            Job::Resume(resume) => Ok(self.resume(&mut positions, &resume.tokens)),
            Job::Run(run) => self.compute(&mut positions, run),
        };
        self.sessions.insert(key, positions);
        let verified = match job {
            Job::Run(run) if result.is_err() || run.compute.is_empty() => Some(0),
            Job::Run(run) if self.bug != Some(Bug::CachesDrafts) => run.verified,
            _ => None,
        };
        self.confirm(key, verified.unwrap_or(usize::MAX));
        Some(result)
    }

    fn resume(&self, positions: &mut Vec<Position>, tokens: &[u32]) -> Outcome {
        let is_same =
            |(held, token): &(&Position, &u32)| held.token == **token || self.bug == Some(Bug::CacheIgnoresTokens);
        let common = |held: &[Position]| held.iter().zip(tokens).take_while(is_same).count();
        positions.truncate(common(positions));
        for other in self.cache.iter().chain(self.sessions.values()) {
            let shared = common(other).min(other.partition_point(|it| it.is_final)) / PAGE_TOKENS * PAGE_TOKENS;
            if shared > positions.len() {
                *positions = other[..shared].to_vec();
            }
        }
        Outcome { held: positions.len(), lineage: Some(1), ..Outcome::default() }
    }

    fn compute(&mut self, positions: &mut Vec<Position>, run: &Run) -> Result<Outcome, Fault> {
        let needed = if run.compute.is_empty() { run.saved.end } else { run.compute.start };
        if positions.len() < needed {
            if self.bug != Some(Bug::IgnoresEviction) {
                return Err(Fault::Evicted);
            }
            positions.resize(needed, Position::default());
        }
        if !run.compute.is_empty() {
            let stale = positions.last().filter(|_| self.bug == Some(Bug::KeepsRolledBackRows)).map(|last| last.kv);
            positions.truncate(needed);
            if let Some((last, stale)) = positions.last_mut().zip(stale) {
                last.kv = stale;
            }
        }
        for (row, &token) in run.tokens[run.compute.clone()].iter().enumerate() {
            let input = if self.layers.start == 0 { token } else { run.rows[row] as u32 };
            append(positions, self.layers.clone(), token, input);
        }
        self.positions_computed += run.compute.len();
        let rows = run.saved.clone().chain(run.compute.clone()).map(|at| positions[at].output as f32).collect();
        let mut outcome = Outcome { rows, ..Outcome::default() };
        // The query is the number of trailing rows whose outputs are returned.
        if let Some(query) = &run.query {
            let rows = &positions[run.compute.clone()][run.compute.len() - usize::from(query[0])..];
            outcome.answer = rows.iter().flat_map(|row| row.output.to_le_bytes()).collect();
        }
        Ok(outcome)
    }
}
