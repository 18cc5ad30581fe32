//! The node's ledger of host memory outside its engines and encoders.
//!
//! Invariant: bytes are counted, unclamped, for as long as their [`Charge`] lives. The ledger frees nothing itself. The
//! node tells it how much the weights leave, and reclaims memory when the charges exceed that.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::watch;

/// The purpose of a [`Charge`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryUse {
    Tokenizers,
    EmbeddingTokenizers,
    ImageRows,
    Bodies,
    StoredResponses,
    StageQueues,
    Downloads,
    Calibration,
    Resizes,
    /// A device's benchmark, and a GPU's self-check.
    DeviceChecks,
    Manifests,
    Scratch,
    Logits,
    PromptCache,
    Slices,
}

impl MemoryUse {
    pub const ALL: [Self; 15] = [
        Self::Tokenizers,
        Self::EmbeddingTokenizers,
        Self::ImageRows,
        Self::Bodies,
        Self::StoredResponses,
        Self::StageQueues,
        Self::Downloads,
        Self::Calibration,
        Self::Resizes,
        Self::DeviceChecks,
        Self::Manifests,
        Self::Scratch,
        Self::Logits,
        Self::PromptCache,
        Self::Slices,
    ];

    /// Its name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tokenizers => "tokenizers",
            Self::EmbeddingTokenizers => "embedding_tokenizers",
            Self::ImageRows => "image_rows",
            Self::Bodies => "bodies",
            Self::StoredResponses => "stored_responses",
            Self::StageQueues => "stage_queues",
            Self::Downloads => "downloads",
            Self::Calibration => "calibration",
            Self::Resizes => "resizes",
            Self::DeviceChecks => "device_checks",
            Self::Manifests => "manifests",
            Self::Scratch => "scratch",
            Self::Logits => "logits",
            Self::PromptCache => "prompt_cache",
            Self::Slices => "slices",
        }
    }
}

/// The charges of one use.
#[derive(Debug, Default)]
struct Account {
    bytes: u64,
    /// The number of charges of each nonzero size.
    sizes: BTreeMap<u64, usize>,
}

/// The state of a [`MemoryLedger`].
#[derive(Debug, Default)]
pub struct Balances {
    accounts: [Account; MemoryUse::ALL.len()],
    /// `None` is unlimited.
    room_bytes: Option<u64>,
    released_bytes: u64,
}

impl Balances {
    fn total_bytes(&self) -> u64 {
        self.accounts.iter().map(|account| account.bytes).sum()
    }

    fn free_bytes(&self) -> u64 {
        self.room_bytes.unwrap_or(u64::MAX).saturating_sub(self.total_bytes())
    }

    fn admits(&self, purpose: MemoryUse, bytes: u64) -> bool {
        let account = &self.accounts[purpose as usize];
        let largest = account.sizes.last_key_value().map_or(0, |(size, _)| *size);
        // The account's bytes with the new charge, less its largest charge, which may be the new one.
        let beside_largest = account.bytes - largest + bytes.min(largest);
        bytes <= self.free_bytes() || beside_largest <= MemoryLedger::SLACK_BYTES
    }

    fn resize(&mut self, purpose: MemoryUse, from: u64, to: u64) {
        let account = &mut self.accounts[purpose as usize];
        account.bytes = account.bytes - from + to;
        let count = account.sizes.remove(&from).unwrap_or(0);
        if count > 1 {
            account.sizes.insert(from, count - 1);
        }
        if to > 0 {
            *account.sizes.entry(to).or_default() += 1;
        }
        self.released_bytes = self.released_bytes.saturating_add(from.saturating_sub(to));
    }
}

/// A handle to the ledger. Clones share it, and the default has unlimited room.
#[derive(Debug, Clone, Default)]
pub struct MemoryLedger(Arc<watch::Sender<Balances>>);

impl MemoryLedger {
    /// Without free memory, a use may still reserve one charge of any size and this much beside it. A full node thus
    /// serves every request eventually, and small ones do not wait for a large one.
    pub const SLACK_BYTES: u64 = 32 << 20;

    /// Counts `bytes` whether or not they fit.
    pub fn charge(&self, purpose: MemoryUse, bytes: u64) -> Charge {
        let mut charge = Charge { ledger: self.clone(), purpose, bytes: 0 };
        charge.resize(bytes);
        charge
    }

    /// Counts `bytes` if they fit the free memory or the [slack](Self::SLACK_BYTES).
    fn try_reserve(&self, purpose: MemoryUse, bytes: u64) -> Option<Charge> {
        let is_admitted = self.0.send_if_modified(|balances| {
            let is_admitted = balances.admits(purpose, bytes);
            if is_admitted {
                balances.resize(purpose, 0, bytes);
            }
            is_admitted
        });
        is_admitted.then(|| Charge { ledger: self.clone(), purpose, bytes })
    }

    /// Waits until [`Self::try_reserve`] succeeds. A cancelled wait reserves nothing.
    pub async fn reserve(&self, purpose: MemoryUse, bytes: u64) -> Charge {
        let mut changes = self.changes();
        loop {
            if let Some(charge) = self.try_reserve(purpose, bytes) {
                return charge;
            }
            // This cannot fail, because `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    /// Sets the part of the budget that engines and encoders leave.
    pub fn set_room(&self, bytes: u64) {
        self.0.send_if_modified(|balances| balances.room_bytes.replace(bytes) != Some(bytes));
    }

    pub fn bytes(&self, purpose: MemoryUse) -> u64 {
        self.0.borrow().accounts[purpose as usize].bytes
    }

    pub fn total_bytes(&self) -> u64 {
        self.0.borrow().total_bytes()
    }

    pub fn free_bytes(&self) -> u64 {
        self.0.borrow().free_bytes()
    }

    /// The charged bytes beyond the budget.
    pub fn excess_bytes(&self) -> u64 {
        let balances = self.0.borrow();
        balances.room_bytes.map_or(0, |room| balances.total_bytes().saturating_sub(room))
    }

    /// The sum of all releases so far.
    pub fn released_bytes(&self) -> u64 {
        self.0.borrow().released_bytes
    }

    pub fn changes(&self) -> watch::Receiver<Balances> {
        self.0.subscribe()
    }
}

/// Memory that is counted until this is dropped.
#[derive(Debug)]
pub struct Charge {
    ledger: MemoryLedger,
    purpose: MemoryUse,
    bytes: u64,
}

impl Charge {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the size, whether or not the new one fits.
    pub fn resize(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before != bytes {
            self.ledger.0.send_modify(|balances| balances.resize(self.purpose, before, bytes));
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::MemoryUse::{Bodies, Tokenizers};
    use super::*;

    const SLACK: u64 = MemoryLedger::SLACK_BYTES;

    #[test]
    fn a_full_node_admits_one_large_charge_and_small_ones_and_shows_the_excess() {
        let ledger = MemoryLedger::default();
        ledger.set_room(SLACK);
        let tokenizer = ledger.charge(Tokenizers, 2 * SLACK);
        let bodies = [SLACK / 2, 9 * SLACK, SLACK / 2].map(|bytes| ledger.try_reserve(Bodies, bytes).unwrap());
        assert!(ledger.try_reserve(Bodies, 1).is_none());
        assert_eq!((ledger.bytes(Bodies), ledger.excess_bytes()), (10 * SLACK, 11 * SLACK));
        drop((tokenizer, bodies));
        assert_eq!((ledger.free_bytes(), ledger.released_bytes()), (SLACK, 12 * SLACK));
    }

    #[test]
    fn a_reservation_waits_until_another_use_has_freed_memory() {
        let ledger = MemoryLedger::default();
        ledger.set_room(5 * SLACK);
        let mut tokenizer = ledger.charge(Tokenizers, 2 * SLACK);
        let _first = ledger.charge(Bodies, 2 * SLACK);
        let mut second = pin!(ledger.reserve(Bodies, 2 * SLACK));
        let mut context = Context::from_waker(Waker::noop());
        assert!(second.as_mut().poll(&mut context).is_pending());
        tokenizer.resize(SLACK);
        assert!(second.poll(&mut context).is_ready());
    }
}
