//! Lends encoders the memory that the node's chat models do not use.
//!
//! Invariant: chat models and encoders together stay within the budget. A loan is granted only from unused memory, and
//! a chat model announces what it is about to allocate, and waits until the encoders have returned it. A [`Charge`]
//! is the exception: a node without any budget takes requests too, so it never waits, and the models make room for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coel_base::memory::{MemoryLedger, MemoryUse};
use coel_placement::encoders::memory::{Accounts, Occupancy};
use tokio::sync::watch;

/// The node's [`Accounts`], and its ledger, whose room follows them. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Loans {
    accounts: Arc<watch::Sender<Accounts>>,
    ledger: MemoryLedger,
}

impl Loans {
    pub fn accounts(&self) -> Accounts {
        self.accounts.borrow().clone()
    }

    pub fn ledger(&self) -> &MemoryLedger {
        &self.ledger
    }

    pub fn changes(&self) -> watch::Receiver<Accounts> {
        self.accounts.subscribe()
    }

    pub fn change(&self, change: impl FnOnce(&mut Accounts)) {
        self.accounts.send_if_modified(|accounts| {
            let before = accounts.clone();
            change(accounts);
            self.ledger.set_room(accounts.unused_bytes().saturating_sub(accounts.held_bytes));
            *accounts != before
        });
    }

    /// Records a chat model's memory. If that has grown, waits until the encoders have left it free.
    pub(super) async fn occupy(&self, lease: u64, now: Occupancy) {
        let mut before = None;
        self.change(|accounts| before = accounts.models.insert(lease, now));
        if now.used > before.unwrap_or_default().used {
            // This cannot fail, because `self` holds the sender.
            let _ = self.changes().wait_for(|it| it.held_bytes <= it.unused_bytes()).await;
        }
    }

    /// Opens an empty loan.
    pub fn open(&self) -> Loan {
        Loan { from: self.clone(), bytes: AtomicU64::new(0) }
    }

    /// Asks grown KV pools to leave `bytes` free for a pending layout.
    pub(super) fn set_aside(&self, bytes: u64) -> Aside {
        self.change(|accounts| accounts.pending_bytes += bytes);
        Aside { from: self.clone(), bytes }
    }

    pub fn charge_tokenizer(&self, bytes: u64) -> Charge {
        self.charge(MemoryUse::EmbeddingTokenizers, |it| &mut it.tokenizer_bytes, bytes)
    }

    pub fn charge_rows(&self, bytes: u64) -> Charge {
        self.charge(MemoryUse::ImageRows, |it| &mut it.row_bytes, bytes)
    }

    fn charge(&self, purpose: MemoryUse, account: fn(&mut Accounts) -> &mut u64, bytes: u64) -> Charge {
        self.change(|accounts| *account(accounts) += bytes);
        Charge { from: self.clone(), account, counted: self.ledger.charge(purpose, bytes) }
    }
}

/// The memory of a tokenizer or of an image's rows, which is counted until this is dropped.
pub(crate) struct Charge {
    from: Loans,
    account: fn(&mut Accounts) -> &mut u64,
    counted: coel_base::memory::Charge,
}

impl Charge {
    pub fn bytes(&self) -> u64 {
        self.counted.bytes()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.from.change(|accounts| *(self.account)(accounts) -= self.counted.bytes());
    }
}

/// Memory that is set aside for a pending layout until this is dropped.
pub(super) struct Aside {
    from: Loans,
    bytes: u64,
}

impl Drop for Aside {
    fn drop(&mut self) {
        self.from.change(|accounts| accounts.pending_bytes -= self.bytes);
    }
}

/// One encoder's memory, which is returned when this is dropped.
pub(crate) struct Loan {
    from: Loans,
    bytes: AtomicU64,
}

/// Counts bytes as awaited until it is dropped.
struct Awaited<'a> {
    from: &'a Loans,
    bytes: u64,
}

impl Loan {
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Raises the loan to `bytes` once that much is unused. Returns `false` if the chat models cannot free enough.
    pub async fn grow(&self, bytes: u64) -> bool {
        let mut awaited = Awaited { from: &self.from, bytes: bytes.saturating_sub(self.bytes()) };
        let mut changes = self.from.changes();
        self.from.change(|accounts| accounts.awaited_bytes += awaited.bytes);
        loop {
            self.from.change(|accounts| {
                if accounts.held_bytes + awaited.bytes <= accounts.unused_bytes() {
                    accounts.held_bytes += awaited.bytes;
                    accounts.awaited_bytes -= awaited.bytes;
                    self.bytes.fetch_add(std::mem::take(&mut awaited.bytes), Ordering::Relaxed);
                }
            });
            let now = self.from.accounts();
            let is_recalled = self.bytes() > 0 && now.held_bytes > now.unused_bytes();
            let is_granted = awaited.bytes == 0;
            let may_displace_models = true;
            if is_granted || is_recalled || bytes > now.room(may_displace_models) {
                return is_granted;
            }
            let _ = changes.changed().await;
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.from.change(|accounts| accounts.held_bytes -= self.bytes());
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.from.change(|accounts| accounts.awaited_bytes -= self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn encoders_and_chat_models_each_wait_until_the_other_has_freed_memory() {
        let (loans, using) =
            (Loans::default(), |used| Occupancy { used, unplanned: 0, budget: 100, grown: 90, planned: 60, least: 50 });
        loans.change(|accounts| accounts.budget_bytes = 100);
        loans.occupy(1, using(90)).await;
        let loan = loans.open();
        assert!(loan.grow(10).await && !loan.grow(51).await);
        assert_eq!(loan.grow(40).now_or_never(), None);
        assert_eq!(loans.accounts().reserve(1).bytes, 10, "a cancelled wait reserves nothing");

        let mut growing = Box::pin(loan.grow(30));
        assert!(futures::poll!(&mut growing).is_pending());
        assert_eq!(loans.accounts().reserve(1).bytes, 30);
        loans.occupy(1, using(70)).await;
        assert!(growing.await);

        let mut loading = Box::pin(loans.occupy(1, using(71)));
        assert!(futures::poll!(&mut loading).is_pending());
        drop(loan);
        loading.await;
        assert_eq!(loans.accounts().held_bytes, 0);
    }
}
