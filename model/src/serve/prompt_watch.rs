//! Reports on a running prompt: the result of its cache lookup, and its prefill progress.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use coel_os::sync::lock;

/// The fewest computed tokens for which a prompt counts as a long miss.
pub const LONG_MISS_TOKENS: usize = 256;

/// The result of looking up a prompt in the prefix cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lookup {
    /// The cached tokens that were restored from disk.
    pub disk_tokens: usize,
    /// The cached tokens that an earlier precision plan computed.
    pub earlier_tokens: usize,
    pub obstacle: Obstacle,
}

/// The reason that a lookup did not find a longer prefix, if the engine knows one. Stages exchange the numeric codes,
/// and report the highest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Obstacle {
    #[default]
    None = 0,
    /// The disk tier is off, or the request opted out.
    MemoryOnly = 1,
    /// Many more pages matched, but had no recurrent state or window pages to resume from.
    NoResumePoint = 2,
    /// An entry on disk could not be read or authenticated.
    Damaged = 3,
}

impl Obstacle {
    /// `unresumable` is the number of tokens that matched beyond the resume point.
    pub(crate) fn of(is_damaged: bool, unresumable: usize, uses_disk: bool) -> Self {
        if is_damaged {
            Self::Damaged
        } else if unresumable >= LONG_MISS_TOKENS {
            Self::NoResumePoint
        } else if uses_disk {
            Self::None
        } else {
            Self::MemoryOnly
        }
    }

    /// An unknown number, as from a later release, gives `None`.
    pub fn from_code(code: u8) -> Self {
        let known = [Self::MemoryOnly, Self::NoResumePoint, Self::Damaged];
        known.into_iter().find(|obstacle| *obstacle as u8 == code).unwrap_or_default()
    }
}

/// Shows the progress of one session to other threads. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct PromptWatch(Arc<Mutex<Watched>>);

#[derive(Debug, Default)]
struct Watched {
    lookup: Option<Lookup>,
    position: Option<usize>,
    admitted_at: Option<Instant>,
}

impl PromptWatch {
    fn lock(&self) -> MutexGuard<'_, Watched> {
        lock(&self.0)
    }

    /// Records that the session starts to compute at `position`. Only its first lookup is kept.
    pub(crate) fn start(&self, position: usize, lookup: Lookup) {
        self.lock().lookup.get_or_insert(lookup);
        self.lock().admitted_at.get_or_insert_with(Instant::now);
        self.advance(position);
    }

    pub(crate) fn advance(&self, position: usize) {
        self.lock().position = Some(position);
    }

    /// The time at which the session first left the engine's queue.
    pub fn admitted_at(&self) -> Option<Instant> {
        self.lock().admitted_at
    }

    pub fn lookup(&self) -> Lookup {
        self.lock().lookup.unwrap_or_default()
    }

    /// The number of positions that are cached or computed. `None` until the session has been admitted.
    pub fn position(&self) -> Option<usize> {
        self.lock().position
    }
}
