//! Frees memory when the allocations charged to the node's ledger exceed the unused part of its budget.
//!
//! Preloaded weights are freed first, then the lookup tables of idle tokenizers. After that, the node takes a
//! [loan](super::loans) from its models, which shrink their KV pools and, as a last resort, page experts. If the models
//! cannot lend enough, recently used tokenizer tables are freed too. No step changes a precision or a reserved context.

use std::time::{Duration, Instant};

use coel_base::memory::{MemoryLedger, MemoryUse};
use coel_base::system::run_blocking;
use coel_kernels::tally::{Tallied, Tally};
use coel_os::process::trim_heap;
use coel_placement::encoders::memory::sufficient_budget;
use tokio::sync::Notify;

use super::loans::Loans;
use crate::mesh::MeshView;
use crate::util::beat;

/// The interval between passes. Only a charge that lasts for two passes takes memory from a model.
const PERIOD: Duration = Duration::from_secs(1);
/// The amount by which charges may exceed the budget. It fits one large tokenizer, so that a model's first request
/// resizes no KV pool.
pub(super) const TOLERATED_BYTES: u64 = 96 << 20;
/// The loan is a multiple of this, because each change may resize a KV pool.
const LOAN_STEP_BYTES: u64 = 64 << 20;
/// The loan shrinks only after it has been too large for this long, for the same reason.
const LOAN_KEPT_FOR: Duration = Duration::from_secs(60);
/// The idle time after which a tokenizer's tables are freed if that is not urgent.
const TOKENIZER_IDLE_MAX: Duration = Duration::from_secs(10);
/// The heap is trimmed whenever this much has been released.
const TRIM_BYTES: u64 = 16 << 20;
/// The shortest time between two updates of the tallied buffers, some of which change with every token.
const TALLY_PERIOD: Duration = Duration::from_millis(250);

/// Whether the loan covers charges for `purpose`. Encoders borrow separately, at the time of the charge. Hosting's own
/// downloads, resizes and device checks are not covered, because hosting cannot free memory while it runs one of them.
fn borrows(purpose: &MemoryUse) -> bool {
    use MemoryUse::{DeviceChecks, Downloads, EmbeddingTokenizers, ImageRows, Resizes};
    !matches!(purpose, EmbeddingTokenizers | ImageRows | Downloads | Resizes | DeviceChecks)
}

/// The total of the charges that the loan covers.
fn borrowing_bytes(ledger: &MemoryLedger) -> u64 {
    MemoryUse::ALL.into_iter().filter(borrows).map(|purpose| ledger.bytes(purpose)).sum()
}

/// The part of `bytes` above [`TOLERATED_BYTES`], rounded up to whole loan steps.
fn beyond_tolerance(bytes: u64) -> u64 {
    bytes.saturating_sub(TOLERATED_BYTES).next_multiple_of(LOAN_STEP_BYTES)
}

/// The memory that preloading must leave free for the ledger's charges. Device checks are not counted, because the
/// trunk that they check consists of the preloaded weights.
pub(super) fn displaced_preload_bytes(ledger: &MemoryLedger) -> u64 {
    beyond_tolerance(borrowing_bytes(ledger) + ledger.bytes(MemoryUse::Downloads) + ledger.bytes(MemoryUse::Resizes))
}

/// Checks that the models can lend a further lasting charge of `bytes`. `kept_bytes` is as for [`sufficient_budget`].
///
/// # Errors
/// The models cannot lend that much. The error is a sufficient value of `--memory`, in bytes.
pub(crate) fn check_loan(loans: &Loans, bytes: u64, kept_bytes: u64) -> Result<(), u64> {
    let accounts = loans.accounts();
    let loan_bytes = (borrowing_bytes(loans.ledger()) + bytes).saturating_sub(TOLERATED_BYTES);
    let may_displace_models = true;
    let lendable_bytes = accounts.room(may_displace_models).saturating_sub(accounts.encoder_bytes());
    if loan_bytes <= lendable_bytes {
        return Ok(());
    }
    // Round up, so that the suggested budget does not change with every small charge.
    let needed_bytes = (loan_bytes + accounts.encoder_bytes()).next_multiple_of(LOAN_STEP_BYTES);
    Err(sufficient_budget(needed_bytes, kept_bytes).saturating_add(accounts.unplanned_bytes()))
}

/// How short of memory the node is.
#[derive(Clone, Copy)]
enum Shortage {
    None,
    /// The models can lend what the charges need.
    Lendable,
    /// The charges need more than the models can lend.
    BeyondLoans,
}

impl Shortage {
    fn of(loans: &Loans, is_short: bool) -> Self {
        // Check the current charges alone. `kept_bytes` affects only the suggested budget, which is not used here.
        let further_bytes = 0;
        let kept_bytes = 0;
        let can_lend = check_loan(loans, further_bytes, kept_bytes).is_ok();
        if !is_short {
            Self::None
        } else if can_lend {
            Self::Lendable
        } else {
            Self::BeyondLoans
        }
    }
}

/// Whether to free a tokenizer's tables. `idle` counts from the first pass after their last use, so it is zero if they
/// were used since the previous pass. `is_loaded` refers to the tokenizer's model.
fn frees_tables(idle: Duration, is_loaded: bool, was_used_last: bool, shortage: Shortage) -> bool {
    let is_idle = !idle.is_zero();
    let is_long_idle = idle >= TOKENIZER_IDLE_MAX;
    match shortage {
        Shortage::None => !is_loaded && is_long_idle,
        Shortage::Lendable => {
            // Free an unloaded model's tables before the loan grows to cover them.
            if is_loaded { is_long_idle } else { is_idle }
        }
        Shortage::BeyondLoans => {
            // Keep the most recently used tables longer, so that a small node does not rebuild them for every request.
            if is_loaded && was_used_last { is_long_idle } else { is_idle }
        }
    }
}

/// Sizes the loan from successive readings of the ledger. Pure.
#[derive(Default)]
struct Borrower {
    /// The charged bytes at the previous reading.
    charged_before: u64,
    loan_bytes: u64,
    /// The last time that the whole loan was needed.
    needed_at: Option<Instant>,
}

impl Borrower {
    /// Returns the new size of the loan. It grows only while memory `is_short`, and shrinks after [`LOAN_KEPT_FOR`].
    fn observe(&mut self, charged_bytes: u64, is_short: bool, now: Instant) -> u64 {
        let lasting_bytes = charged_bytes.min(self.charged_before);
        self.charged_before = charged_bytes;
        let wanted_bytes = beyond_tolerance(lasting_bytes);
        if wanted_bytes >= self.loan_bytes {
            self.needed_at = Some(now);
            if is_short {
                self.loan_bytes = wanted_bytes;
            }
        } else if self.needed_at.is_none_or(|at| now - at >= LOAN_KEPT_FOR) {
            self.needed_at = Some(now);
            self.loan_bytes = wanted_bytes;
        }
        self.loan_bytes
    }
}

/// Frees the idle tables of unloaded models, and of all models if memory `is_short`. Returns whether any tables remain.
async fn free_idle_tokenizers(view: &MeshView, loans: &Loans, is_short: bool) -> bool {
    let state = view.mesh();
    let now = Instant::now();
    let mut built: Vec<_> = state
        .chat_models()
        .filter_map(|model| view.model_meta(model))
        .filter_map(|meta| Some((meta.text.tokenizer.idle_since(now)?, meta)))
        .collect();
    built.sort_by_key(|(since, _)| *since);
    let last_used = built.last().map(|(_, meta)| meta.id);
    let mut has_tables = false;
    for (since, meta) in built {
        let is_loaded = state.resident(meta.id).is_some();
        let was_used_last = Some(meta.id) == last_used;
        if frees_tables(now - since, is_loaded, was_used_last, Shortage::of(loans, is_short)) {
            run_blocking(move || meta.text.free_tables()).await;
        } else {
            has_tables = true;
        }
    }
    has_tables
}

/// Copies the [tallies](Tally) into the ledger. They count the buffers of code that has no access to the ledger.
async fn charge_tallies(ledger: &MemoryLedger) {
    static CHANGED: Notify = Notify::const_new();
    Tally::observe(|| CHANGED.notify_waiters());
    let uses = [
        (Tallied::Scratch, MemoryUse::Scratch),
        (Tallied::Logits, MemoryUse::Logits),
        (Tallied::Text, MemoryUse::Tokenizers),
        (Tallied::PromptCache, MemoryUse::PromptCache),
        (Tallied::Slices, MemoryUse::Slices),
    ];
    let mut charges = uses.map(|(tallied, purpose)| (tallied, ledger.charge(purpose, 0)));
    loop {
        let changed = CHANGED.notified();
        for (tallied, charge) in &mut charges {
            charge.resize(tallied.bytes());
        }
        changed.await;
        tokio::time::sleep(TALLY_PERIOD).await;
    }
}

/// Runs until the task is dropped.
pub(crate) async fn follow(loans: Loans, view: MeshView) {
    tokio::join!(charge_tallies(loans.ledger()), reclaim(&loans, view));
}

async fn reclaim(loans: &Loans, view: MeshView) {
    let ledger = loans.ledger();
    let is_short = || ledger.excess_bytes() > TOLERATED_BYTES;
    let mut changes = ledger.changes();
    let mut borrower = Borrower::default();
    let mut trimmed_bytes = 0;
    loop {
        let is_critical = view.offer().allowance().borrow().critical;
        let has_tables = free_idle_tokenizers(&view, loans, is_critical || is_short()).await;
        // A trim locks the allocator, and running drafts release logits all the time. So unless memory is short, trim
        // only while no logits are charged.
        let may_trim = is_short() || ledger.bytes(MemoryUse::Logits) == 0;
        if may_trim && ledger.released_bytes() - trimmed_bytes >= TRIM_BYTES {
            trimmed_bytes = ledger.released_bytes();
            run_blocking(trim_heap).await;
        }
        let charged_bytes = borrowing_bytes(ledger);
        let loan_bytes = borrower.observe(charged_bytes, is_short(), Instant::now());
        loans.change(|accounts| accounts.borrowed_bytes = loan_bytes);
        if !has_tables && loan_bytes == 0 && !is_short() {
            // This cannot fail, because `ledger` holds the sender.
            let _ = changes.changed().await;
        }
        beat::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use coel_placement::encoders::memory::{Occupancy, unpaged_bytes};

    use super::*;

    /// The loan in MiB after each `(second, charged MiB)`.
    fn loans(is_short: bool, history: &[(u64, u64)]) -> Vec<u64> {
        let start = Instant::now();
        let mut borrower = Borrower::default();
        let at = |second| start + Duration::from_secs(second);
        history.iter().map(|&(second, mib)| borrower.observe(mib << 20, is_short, at(second)) >> 20).collect()
    }

    #[test]
    fn an_unloaded_tokenizer_goes_before_anything_is_borrowed_for_it() {
        let freed = |is_loaded, shortage| {
            [Duration::ZERO, PERIOD, TOKENIZER_IDLE_MAX].map(|idle| frees_tables(idle, is_loaded, false, shortage))
        };
        assert_eq!(freed(false, Shortage::Lendable), [false, true, true]);
        assert_eq!([freed(false, Shortage::None), freed(true, Shortage::Lendable)], [[false, false, true]; 2]);
        assert_eq!(freed(true, Shortage::None), [false; 3]);
    }

    #[test]
    fn a_node_that_cannot_borrow_keeps_only_the_tables_used_last() {
        let freed = |budget_bytes| {
            let node = Loans::default();
            node.change(|accounts| accounts.budget_bytes = budget_bytes);
            let _tokenizers = node.ledger().charge(MemoryUse::Tokenizers, TOLERATED_BYTES + 100);
            [false, true].map(|was_used_last| frees_tables(PERIOD, true, was_used_last, Shortage::of(&node, true)))
        };
        assert_eq!(freed(100), [false, false]);
        assert_eq!(freed(99), [true, false]);
    }

    #[test]
    fn one_tokenizer_a_brief_peak_and_charges_that_fit_borrow_nothing() {
        assert_eq!(loans(true, &[(0, 80), (1, 80), (2, 500), (3, 80)]), [0; 4]);
        assert_eq!(loans(false, &[(0, 500), (1, 500)]), [0; 2]);
    }

    #[test]
    fn charges_displace_preloaded_weights_without_an_excess() {
        let ledger = MemoryLedger::default();
        let _tokenizer = ledger.charge(MemoryUse::Tokenizers, TOLERATED_BYTES);
        assert_eq!(displaced_preload_bytes(&ledger), 0);
        let _copies = ledger.charge(MemoryUse::Resizes, 1);
        assert_eq!((ledger.excess_bytes(), displaced_preload_bytes(&ledger)), (0, LOAN_STEP_BYTES));
    }

    #[test]
    fn a_lasting_excess_borrows_in_steps_and_returns_late() {
        let history = [(0, 200), (1, 200), (2, 190), (3, 100), (61, 100), (62, 100), (63, 0), (122, 0)];
        assert_eq!(loans(true, &history), [0, 128, 128, 128, 128, 64, 64, 0]);
    }

    #[test]
    fn the_amount_for_a_refused_loan_works_beside_a_draft_and_a_model_that_grows() {
        const KEPT: u64 = 500 << 20;
        let check = |memory_bytes: u64, draft_bytes: u64, bytes: u64| {
            let budget = memory_bytes - draft_bytes;
            let least = KEPT + unpaged_bytes(budget - KEPT, 0);
            let model = Occupancy { used: budget, unplanned: 0, budget, grown: budget, planned: budget, least };
            let node = Loans::default();
            node.change(|accounts| {
                accounts.budget_bytes = budget;
                accounts.draft_bytes = draft_bytes;
                accounts.models.insert(1, model);
            });
            let _tokenizer = node.ledger().charge(MemoryUse::Tokenizers, TOLERATED_BYTES - 1);
            check_loan(&node, bytes, KEPT)
        };
        assert_eq!(check(KEPT, 0, 1), Ok(()));
        for draft_bytes in [0, 700 << 20] {
            for bytes in (1..22).map(|power| 3u64.pow(power)) {
                let enough = check(KEPT + draft_bytes, draft_bytes, bytes).unwrap_err();
                assert_eq!(check(enough, draft_bytes, bytes), Ok(()));
            }
        }
    }
}
