//! Metrics of the node's memory by use.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::declare::metrics;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByKind {
    kind: String,
}

metrics! {
    /// The memory that the node counts, beside the operating system's reading.
    pub struct MemoryMetrics {
        /// Memory of each use, within the budget or not.
        by_use: Family<ByKind, Gauge> = "memory_by_use" in Bytes,
        /// Counted host memory beyond the budget.
        pub excess_bytes: Gauge = "memory_excess" in Bytes,
        /// Resident memory according to the operating system.
        pub measured_bytes: Gauge = "memory_measured" in Bytes,
        /// Memory of all uses together.
        pub total_bytes: Gauge = "memory_total" in Bytes,
    }
}

impl MemoryMetrics {
    /// A family without any series would be left out of the text.
    pub(super) fn create_series(&self) {
        self.by_use.get_or_create(&ByKind { kind: "models".to_owned() }).inc_by(0);
    }

    pub fn set_use(&self, name: &str, bytes: u64) {
        self.by_use.get_or_create(&ByKind { kind: name.to_owned() }).set(bytes as i64);
    }
}
