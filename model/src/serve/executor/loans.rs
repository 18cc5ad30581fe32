//! Lends memory of the disk cache to rows that wait for experts: those of a long chunk, of its images, and of peers' calls.
//! It also lends to the weights of a benchmark.
//!
//! Invariant: the cache keeps at least half of its memory, and enough to read any expert.

use coel_common::CHUNK_ROWS;

use super::Executor;
use crate::serve::requests::RemoteCall;

/// An allowance for the alignment of an expert's read buffer, and for the gaps between its tensors.
const PADDING_BYTES: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct Loans {
    chunk_bytes: u64,
    /// The image rows of chunks that have not begun.
    image_bytes: u64,
    /// The rows and outputs of the calls that wait for the disk.
    call_bytes: u64,
    benchmark_bytes: u64,
    /// The bytes that the cache has given up.
    lent_bytes: u64,
    /// The largest expert that was put on disk.
    pub(super) expert_bytes: u64,
}

impl Loans {
    pub(super) fn note_expert(&mut self, bytes: u64) {
        self.expert_bytes = self.expert_bytes.max(bytes);
    }

    pub(super) fn is_lending(&self) -> bool {
        self.lent_bytes > 0
    }
}

impl Executor {
    /// The most that the disk cache lends.
    pub(crate) fn lendable_bytes(&self) -> u64 {
        let Some(disk) = &self.disk else { return 0 };
        let predictor_bytes = disk.budget().saturating_sub(disk.capacity());
        let capacity = self.state.accounts(|accounts| accounts.disk_cache_bytes).saturating_sub(predictor_bytes);
        (capacity / 2).min(capacity.saturating_sub(2 * self.loans.expert_bytes + PADDING_BYTES))
    }

    /// Whether the cache has shrunk so far that the long chunk must give up its rows.
    pub(crate) fn is_chunk_over_budget(&self) -> bool {
        self.loans.chunk_bytes > self.loans.lent_bytes
    }

    /// Sets the long chunk's loan. 0 ends it.
    pub(super) fn lend_to_chunk(&mut self, bytes: u64) {
        self.loans.chunk_bytes = bytes;
        self.update_loans();
    }

    /// Sets the loan for image rows that no chunk's loan covers.
    pub(crate) fn lend_to_images(&mut self, bytes: u64) {
        if bytes != self.loans.image_bytes {
            self.loans.image_bytes = bytes;
            self.update_loans();
        }
    }

    /// Sets the benchmark's loan. 0 ends it.
    pub(super) fn lend_to_benchmark(&mut self, bytes: u64) {
        self.loans.benchmark_bytes = bytes;
        self.update_loans();
    }

    pub(super) fn lend_to_call(&mut self, call: &RemoteCall) {
        self.loans.call_bytes += self.call_bytes(call);
        self.update_loans();
    }

    pub(super) fn repay_call(&mut self, call: &RemoteCall) {
        self.loans.call_bytes = self.loans.call_bytes.saturating_sub(self.call_bytes(call));
        self.update_loans();
    }

    pub(super) fn end_loans(&mut self) {
        self.loans.call_bytes = 0;
        self.loans.benchmark_bytes = 0;
        self.lend_to_chunk(0);
    }

    fn call_bytes(&self, call: &RemoteCall) -> u64 {
        let pairs: usize = call.experts.iter().map(|(_, rows)| rows.len()).sum();
        4 * (call.rows.len() + pairs * self.state.spec.expert_row_width()) as u64
    }

    fn wanted_bytes(&self) -> u64 {
        // The engine's buffers hold one full call.
        let buffered = CHUNK_ROWS * (1 + self.state.spec.num_experts_per_tok()) * self.state.spec.expert_row_width();
        let Loans { chunk_bytes, image_bytes, call_bytes, benchmark_bytes, .. } = self.loans;
        chunk_bytes + image_bytes + benchmark_bytes + call_bytes.saturating_sub(4 * buffered as u64)
    }

    fn update_loans(&mut self) {
        if self.wanted_bytes() != self.loans.lent_bytes {
            self.resize_disk_cache();
        }
    }

    /// Gives the disk cache its budget, less the loans.
    pub(super) fn resize_disk_cache(&mut self) {
        self.loans.lent_bytes = self.wanted_bytes().min(self.lendable_bytes());
        let budget = self.state.accounts(|accounts| accounts.disk_cache_bytes).saturating_sub(self.loans.lent_bytes);
        if let Some((disk, mut sink)) = self.disk() {
            disk.set_budget(budget, &mut sink);
        }
    }
}
