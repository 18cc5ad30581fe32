//! Builds and frees the tokenizers of embedding models on an entry node.
//!
//! Invariant: at most one tokenizer is beyond the budget. A further one waits until others are freed. A request holds
//! its tokenizer only while it tokenizes, so that wait never lasts as long as an indexing run.

use std::sync::Arc;
use std::time::Duration;

use coel_api::service::ServiceError;
use coel_model::text::embedding::EmbeddingTokenizer;
use coel_os::sync::lock;
use coel_placement::encoders::memory::Accounts;
use tokio::sync::{Mutex, Notify};

use super::job::{Registered, TOKENIZER_TOKEN_BYTES};
use super::{Encoders, Record};
use crate::deployment::hosting::loans::{Charge, Loans};

/// A tokenizer, which is counted until its last reference is dropped.
pub(super) struct ChargedTokenizer {
    pub tokenizer: EmbeddingTokenizer,
    charge: Charge,
}

/// The cached tokenizers that give way to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Eviction {
    /// Those of models without a running request.
    Idle,
    /// The others too. One that is in use is freed when that use ends.
    All,
}

/// The queue of tokenizers that wait for memory.
#[derive(Default)]
pub(super) struct TokenizerQueue {
    turn: Mutex<()>,
    /// Notified after a tokenizer was cached, because it cannot be evicted before.
    cached: Notify,
}

impl TokenizerQueue {
    /// Waits until a tokenizer of `bytes` would be the only one beyond the budget, and charges it.
    async fn reserve(&self, loans: &Loans, bytes: u64, evict: impl Fn(Eviction)) -> Charge {
        let _turn = self.turn.lock().await;
        let mut changes = loans.changes();
        let accounts = loans.accounts();
        if !fit(&accounts, accounts.tokenizer_bytes + bytes) {
            evict(Eviction::Idle);
        }
        loop {
            let cached = self.cached.notified();
            let accounts = loans.accounts();
            // Only the existing tokenizers must fit. The new one may be the one beyond the budget.
            if fit(&accounts, accounts.tokenizer_bytes) {
                return loans.charge_tokenizer(bytes);
            }
            evict(Eviction::All);
            tokio::select! {
                // This cannot fail, because `loans` holds the sender.
                _ = changes.changed() => {}
                () = cached => {}
            }
        }
    }
}

/// Whether the budget holds tokenizers of `bytes` in all, once the chat models have lent all that they can.
fn fit(accounts: &Accounts, bytes: u64) -> bool {
    bytes == 0 || accounts.held_bytes + accounts.awaited_bytes + bytes <= accounts.room(true)
}

impl Encoders {
    /// The tokenizer of `encoder`, which is built unless its `record` has it.
    pub(super) async fn tokenizer(
        &self,
        encoder: &Registered,
        vocab_size: usize,
        record: &Record,
    ) -> Result<Arc<ChargedTokenizer>, ServiceError> {
        let node = &self.0;
        let build = || async {
            let bytes = vocab_size as u64 * TOKENIZER_TOKEN_BYTES;
            let evict = |eviction: Eviction| match eviction {
                Eviction::Idle => self.free_idle_tokenizers(),
                Eviction::All => self.evict_tokenizers(),
            };
            let charge = node.tokenizers.reserve(&node.loans, bytes, evict).await;
            let built = node.store.tokenizer(encoder.model, &encoder.entry).await;
            built.map(|tokenizer| Arc::new(ChargedTokenizer { tokenizer, charge }))
        };
        let cell = record.change(|it| it.tokenizer.clone());
        let built = cell.get_or_try_init(build).await;
        let tokenizer = built.map_err(|error| ServiceError::NotReady(error.to_string()))?.clone();
        node.tokenizers.cached.notify_waiters();
        Ok(tokenizer)
    }

    /// Frees the tokenizers of models without a running request.
    pub(super) fn free_idle_tokenizers(&self) {
        for record in lock(&self.0.records).values() {
            record.change(|usage| usage.free_tokenizer(Duration::ZERO));
        }
    }

    fn evict_tokenizers(&self) {
        for record in lock(&self.0.records).values() {
            record.evict_tokenizer();
        }
    }

    /// Keeps only the tokenizer that was used last, if several are beyond the budget because a model or an encoder has
    /// grown since they were built.
    pub(super) fn evict_excess_tokenizers(&self) {
        let mut cached = Vec::new();
        for record in lock(&self.0.records).values() {
            let found = record.change(|it| it.tokenizer.get().map(|built| (it.asked_at, built.charge.bytes())));
            cached.extend(found.map(|(asked_at, bytes)| (asked_at, bytes, record.clone())));
        }
        let sizes = cached.iter().map(|(_, bytes, _)| *bytes);
        if !exceed_by_several(&self.0.loans.accounts(), sizes.collect()) {
            return;
        }
        cached.sort_by_key(|(asked_at, ..)| *asked_at);
        cached.pop();
        cached.iter().for_each(|(.., record)| record.evict_tokenizer());
    }
}

/// Whether tokenizers of these `sizes` exceed the budget even without the largest.
fn exceed_by_several(accounts: &Accounts, mut sizes: Vec<u64>) -> bool {
    sizes.sort_unstable();
    sizes.pop();
    !fit(accounts, sizes.iter().sum())
}

impl Record {
    /// Takes the tokenizer out of the cache. One that is being built stays, since requests wait for it there.
    fn evict_tokenizer(&self) {
        drop(self.change(|it| it.tokenizer.initialized().then(|| std::mem::take(&mut it.tokenizer))));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::FutureExt;

    use super::*;

    fn node(budget_bytes: u64) -> Loans {
        let loans = Loans::default();
        loans.change(|accounts| accounts.budget_bytes = budget_bytes);
        loans
    }

    #[test]
    fn tokenizers_must_fit_beside_encoders_except_for_the_largest() {
        let accounts = Accounts { budget_bytes: 100, held_bytes: 20, awaited_bytes: 10, ..Accounts::default() };
        assert!(fit(&accounts, 70) && !fit(&accounts, 71));
        assert!(!exceed_by_several(&accounts, vec![500]) && !exceed_by_several(&accounts, vec![30, 500, 40]));
        assert!(exceed_by_several(&accounts, vec![31, 500, 40]));
    }

    #[tokio::test]
    async fn only_the_first_tokenizer_beyond_the_budget_is_charged_at_once() {
        let loans = node(100);
        let queue = TokenizerQueue::default();
        let evictions = RefCell::new(Vec::new());
        let reserve = || queue.reserve(&loans, 60, |eviction| evictions.borrow_mut().push(eviction));
        let within = reserve().await;
        assert!(evictions.borrow().is_empty());
        let _beyond = reserve().await;
        assert_eq!(evictions.take(), [Eviction::Idle]);

        let mut third = Box::pin(reserve());
        assert!(futures::poll!(&mut third).is_pending());
        assert_eq!(evictions.take(), [Eviction::Idle, Eviction::All]);
        assert_eq!(loans.accounts().tokenizer_bytes, 120);
        drop(within);
        let _third = third.await;
        assert_eq!(loans.accounts().tokenizer_bytes, 120);
    }

    #[tokio::test]
    async fn a_client_builds_one_tokenizer_at_a_time_and_evicts_it_once_it_is_cached() {
        let loans = node(0);
        let queue = TokenizerQueue::default();
        let cache = RefCell::new(None::<Charge>);
        let evict_busy = |eviction: Eviction| {
            if eviction == Eviction::All {
                cache.replace(None);
            }
        };
        let reserve = |bytes: u64| queue.reserve(&loans, bytes, evict_busy);
        let building = reserve(300).await;
        assert!(reserve(1).now_or_never().is_none(), "a cancelled wait gives up its turn");

        let mut second = Box::pin(reserve(40));
        assert!(futures::poll!(&mut second).is_pending());
        cache.replace(Some(building));
        queue.cached.notify_waiters();
        let _second = second.await;
        assert_eq!(loans.accounts().tokenizer_bytes, 40);
    }
}
