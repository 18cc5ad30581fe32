//! A node's metrics, for `/metrics` and `coel status`.

mod declare;
pub(crate) mod memory;
mod models;
mod offload;
pub mod prompts;
pub mod traffic;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use coel_model::offload::meter::OffloadStats;
use coel_model::serve::state::Activity;
use coel_store::{Cause, Precision};
use declare::metrics;
use memory::MemoryMetrics;
pub use models::ModelFigures;
use models::ModelMetrics;
use offload::OffloadMetrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use prompts::PromptMetrics;
use traffic::RequestTraffic;

use crate::memory::MemoryLedger;
use crate::requests::Journal;

/// Precision as a label.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByPrecision {
    precision: &'static str,
}

/// A source of weights as a label.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BySource {
    source: String,
}

/// The cause of a move as a label.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByCause {
    cause: &'static str,
}

/// A callback that reads an external counter.
struct Probe(Box<dyn Fn() -> u64 + Send + Sync>);

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Probe({})", (self.0)())
    }
}

metrics! {
    /// The node's counters and gauges. Counters only grow while the process lives.
    pub struct Metrics {
        /// (row, expert) pairs computed by this home.
        pub rows_local: Counter = "rows_local",
        /// (row, expert) pairs computed by peers for this home.
        pub rows_remote: Counter = "rows_remote",
        /// (row, expert) pairs computed by peers for rejected drafts.
        pub rows_rejected: Counter = "rows_rejected",
        /// Prompt rows merged into a similar row instead of being sent.
        pub rows_fused: Counter = "rows_fused",
        /// Prompt rows that skipped their remote experts.
        pub rows_pruned: Counter = "rows_pruned",
        /// (row, expert) pairs computed here for other homes.
        pub rows_served: Counter = "rows_served",
        /// Parts of matmuls that idle peers computed.
        pub matmul_parts_received: Counter = "matmul_parts_received",
        /// Parts of matmuls taken back from a late peer.
        pub matmul_parts_late: Counter = "matmul_parts_late",
        /// Parts of matmuls computed here for peers.
        pub matmul_parts_served: Counter = "matmul_parts_served",
        /// Expert calls that failed or timed out.
        pub expert_calls_failed: Counter = "expert_calls_failed",
        /// Expert calls sent to peers.
        pub expert_bytes_sent: Counter = "expert_calls_sent" in Bytes,
        /// Expert replies received from peers.
        pub expert_bytes_received: Counter = "expert_calls_received" in Bytes,
        /// Generations started.
        pub requests: Counter = "requests",
        /// Generations that ended with an error.
        pub requests_failed: Counter = "requests_failed",
        /// Tokens generated.
        pub tokens: Counter = "tokens",
        /// Draft tokens sent for verification.
        pub tokens_drafted: Counter = "tokens_drafted",
        /// Draft tokens that became part of a reply.
        pub tokens_accepted: Counter = "tokens_accepted",
        /// Requests waiting for unavailable experts.
        pub answers_waiting: Gauge = "answers_waiting",
        /// Requests paused for a slow client.
        pub answers_unread: Gauge = "answers_unread",
        /// Weights fetched, verified and written.
        pub bytes_fetched: Counter = "weights_received" in Bytes,
        /// Duplicate or corrupt weights received.
        pub bytes_wasted: Counter = "weights_wasted" in Bytes,
        /// Chunks of weights that did not match the manifest.
        wrong_chunks: Family<BySource, Counter> = "weights_wrong_chunks",
        /// Downloaded from the Hub, buckets and web servers.
        cloud_bytes: Counter = "cloud_received" in Bytes,
        /// Weights sent to peers.
        pub bytes_sent: Counter = "weights_sent" in Bytes,
        /// Corrupt weight blobs that were repaired.
        pub blobs_repaired: Counter = "blobs_repaired",
        /// Batches computed.
        batches: Counter = "flights",
        /// Sessions, summed over batches.
        batch_sessions: Counter = "flight_sessions",
        /// Rows, summed over batches.
        batch_rows: Counter = "flight_rows",
        /// Requests waiting for a slot or KV pages.
        pub sessions_waiting: Gauge = "sessions_waiting",
        /// Tokens found in the prefix cache.
        prompt_tokens_cached: Counter = "prompt_tokens_cached",
        /// Sessions preempted for KV cache space.
        sessions_preempted: Counter = "sessions_preempted",
        /// KV pages in use.
        kv_pages_used: Gauge = "kv_pages_used",
        /// Unused KV pages kept in the prefix cache.
        kv_pages_cached: Gauge = "kv_pages_cached",
        /// Pages of the KV pool.
        kv_pages: Gauge = "kv_pages",
        /// Experts loaded.
        experts: Family<ByPrecision, Gauge> = "experts",
        /// Weights of the experts loaded.
        expert_bytes: Family<ByPrecision, Gauge> = "expert_weights" in Bytes,
        /// Reserved for trunk, experts, KV cache, buffers and encoders.
        pub memory_bytes: Gauge = "memory" in Bytes,
        /// Memory budget of the node.
        pub memory_budget_bytes: Gauge = "memory_budget" in Bytes,
        /// Version of the placement.
        pub epoch: Gauge = "epoch",
        /// Experts moved back to a node within the last hour.
        pub flips: Gauge = "flips_last_hour",
        /// Members that are up.
        pub nodes_up: Gauge = "nodes_up",
        /// Share of experts with a ready replica on a live node.
        pub coverage: Gauge<f64, AtomicU64> = "coverage",
        /// Layers that this node runs; 0 on an entry-only node.
        pub layers: Gauge = "layers",
        /// Stages in the mesh, with replicas; 0 unless the model is split by layers.
        pub stages: Gauge = "stages",
        /// 1 while nodes download another layout of stages.
        pub layout_pending: Gauge = "layout_pending",
        /// Images that vision towers on this node encoded.
        pub images_encoded: Counter = "images_encoded",
        /// Inputs that this node embedded or scored.
        pub embedding_inputs: Counter = "embedding_inputs",
        /// Reserved for vision towers and embedding models.
        pub encoder_bytes: Gauge = "encoder_memory" in Bytes,
        /// Replicas added, dropped or changed in precision since the mesh was created.
        moves: Family<ByCause, Counter> = "moves",
    } with {
        cloud_probe: OnceLock<Probe>,
        /// Statistics on expert offload.
        offload: OffloadMetrics,
        /// Metrics of the stage protocol.
        pub stage: StageMetrics,
        /// Fine-tuning.
        pub training: TrainingMetrics,
        /// The latest fit for `--gate-kl`.
        pub gate: GateMetrics,
        /// Load from other programs, and mesh settings.
        pub load: LoadMetrics,
        pub prompts: PromptMetrics,
        pub traffic: RequestTraffic,
        /// The records of requests, and the histograms of their latencies.
        pub journal: Journal,
        pub ledger: MemoryLedger,
        pub memory: MemoryMetrics,
        models: ModelMetrics,
    }
}

impl Metrics {
    /// Counts a chunk of weights that did not match the manifest.
    pub fn note_wrong_chunk(&self, source: &str) {
        self.wrong_chunks.get_or_create(&BySource { source: crate::text::single_line(source).into_owned() }).inc();
    }

    /// Copies the engine's counters and gauges.
    pub fn note_engine(&self, activity: Activity) {
        for (counter, count) in [
            (&self.batches, activity.batches),
            (&self.batch_sessions, activity.chunks),
            (&self.batch_rows, activity.rows),
            (&self.prompt_tokens_cached, activity.cached_tokens),
            (&self.sessions_preempted, activity.preempted),
        ] {
            counter.inner().store(count, Ordering::Relaxed);
        }
        self.kv_pages_used.set(activity.pages_used as i64);
        self.kv_pages_cached.set(activity.pages_cached as i64);
        self.kv_pages.set(activity.pages as i64);
    }

    /// Copies the engine's offload statistics.
    pub fn note_offload(&self, stats: &OffloadStats) {
        self.offload.set(stats);
    }

    /// Sets the gauges of loaded experts from the precision and size in bytes of each.
    pub fn note_experts(&self, experts: impl Iterator<Item = (Precision, u64)>) {
        let mut totals = [(0, 0); Precision::ALL.len()];
        for (precision, bytes) in experts {
            let (count, total_bytes) = &mut totals[precision as usize];
            *count += 1;
            *total_bytes += bytes as i64;
        }
        for (precision, (count, bytes)) in Precision::ALL.into_iter().zip(totals) {
            let label = ByPrecision { precision: precision.name() };
            self.experts.get_or_create(&label).set(count);
            self.expert_bytes.get_or_create(&label).set(bytes);
        }
    }

    /// Copies the log's totals of changed replicas.
    pub fn note_moves(&self, totals: &BTreeMap<Cause, u64>) {
        // Every cause starts at zero, so that `increase()` sees its first move.
        for cause in Cause::ALL {
            let total = totals.get(cause).copied().unwrap_or(0);
            self.moves.get_or_create(&ByCause { cause: cause.name() }).inner().store(total, Ordering::Relaxed);
        }
    }

    /// Updates the series of the registered models, and removes those of all other models.
    pub fn note_models(&self, models: &[ModelFigures]) {
        self.models.set(models);
    }

    /// Registers the callback that reads the bytes received from the cloud.
    pub fn watch_cloud(&self, bytes: impl Fn() -> u64 + Send + Sync + 'static) {
        let _ = self.cloud_probe.set(Probe(Box::new(bytes)));
    }

    /// The OpenMetrics text.
    pub fn text(&self) -> String {
        if let Some(Probe(bytes)) = self.cloud_probe.get() {
            self.cloud_bytes.inner().store(bytes(), Ordering::Relaxed);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry())
            .expect("writing to a string cannot fail");
        text
    }

    fn registry(&self) -> Registry {
        self.prompts.create_series();
        self.memory.create_series();
        let mut registry = Registry::with_prefix("coel");
        self.register(&mut registry);
        self.offload.register(&mut registry);
        self.offload.device.register(&mut registry);
        self.stage.register(&mut registry);
        self.training.register(&mut registry);
        self.gate.register(&mut registry);
        self.load.register(&mut registry);
        self.prompts.register(&mut registry);
        self.journal.register(&mut registry);
        self.memory.register(&mut registry);
        self.models.register(&mut registry);
        registry
    }
}

metrics! {
    /// Load from other programs on this node, and the mesh settings that affect placement.
    pub struct LoadMetrics {
        /// Share of the memory budget that other programs leave.
        pub memory_headroom: Gauge<f64, AtomicU64> = "memory_headroom",
        /// Share of the node's CPU time that other programs leave.
        pub compute_headroom: Gauge<f64, AtomicU64> = "compute_headroom",
        /// Memory that the planner may use on this node; below the budget under memory pressure.
        pub allowance_bytes: Gauge = "memory_allowance" in Bytes,
        /// 1 while lasting CPU load makes this node shed work.
        pub busy: Gauge = "busy",
        /// 1 while the machine is about to run out of memory.
        pub critical: Gauge = "memory_critical",
        /// The setting of `coel model replicas`.
        pub replicas_wanted: Gauge = "replicas_wanted",
        /// 1 while the precision of each expert is frozen.
        pub frozen: Gauge = "precision_frozen",
        /// Experts that this node moved to disk under memory pressure.
        pub paged_bytes: Counter = "pressure_paged" in Bytes,
        /// Prefix cache discarded under memory pressure.
        pub prefix_cache_bytes: Counter = "pressure_prefix_cache" in Bytes,
        /// Changes of this node's load that it gossiped.
        pub updates_sent: Counter = "gossip_updates_sent",
        /// Changes of this node's load that were too small or too brief to gossip.
        pub updates_suppressed: Counter = "gossip_updates_suppressed",
    }
}

metrics! {
    /// The stages that this node hosts, and its requests that run on stages.
    pub struct StageMetrics {
        /// Sessions that this node's stages hold.
        pub sessions: Gauge = "stage_sessions",
        /// Positions computed by this node's stages.
        pub positions_computed: Counter = "stage_positions_computed",
        /// Positions of this node's requests sent again.
        pub positions_replayed: Counter = "stage_positions_replayed",
        /// Positions of this node's requests sent to standbys.
        pub positions_primed: Counter = "stage_positions_primed",
        /// This node's request attempts that failed at a stage or link.
        pub retries: Counter = "stage_retries",
        /// Failovers of this node's requests to a working route.
        pub failovers: Counter = "stage_failovers",
        /// Stage messages sent to peers.
        pub bytes_sent: Counter = "stage_sent" in Bytes,
        /// Stage messages received from peers.
        pub bytes_received: Counter = "stage_received" in Bytes,
    }
}

metrics! {
    /// The effect of the routing bias that `--gate-kl` fits, on the requests that it was fitted on.
    pub struct GateMetrics {
        /// Completed fits of the gate.
        pub fits: Counter = "gate_fits",
        /// KL divergence of the fitted gate on recent requests.
        pub kl: Gauge<f64, AtomicU64> = "gate_kl",
        /// Remote rounds per token with the fitted gate.
        pub remote_rounds: Gauge<f64, AtomicU64> = "gate_remote_rounds",
        /// Remote rounds per token without it.
        pub remote_rounds_unbiased: Gauge<f64, AtomicU64> = "gate_remote_rounds_unbiased",
    }
}

metrics! {
    /// This node's part in fine-tuning.
    pub struct TrainingMetrics {
        /// Layers that this node is training.
        pub layers: Gauge = "training_layers",
        /// Reserved for training.
        pub memory_bytes: Gauge = "training_memory" in Bytes,
        /// Forward and backward passes through one layer.
        pub layer_passes: Counter = "training_layer_passes",
        /// Time that training waited for requests.
        pub paused_seconds: Counter<f64, AtomicU64> = "training_paused" in Seconds,
        /// Training messages sent to peers.
        pub bytes_sent: Counter = "training_sent" in Bytes,
        /// Training messages received from peers.
        pub bytes_received: Counter = "training_received" in Bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_are_totals_by_cause() {
        let metrics = Metrics::default();
        metrics.note_moves(&[(Cause::MemoryPressure, 5)].into());
        metrics.note_moves(&[(Cause::MemoryPressure, 212), (Cause::Joined, 9)].into());
        let text = metrics.text();
        for (cause, total) in [("memory_pressure", 212), ("joined", 9), ("busy", 0)] {
            assert!(text.contains(&format!("coel_moves_total{{cause=\"{cause}\"}} {total}\n")), "{text}");
        }
    }

    #[test]
    fn counters_and_gauges_appear_in_the_text() {
        let metrics = Metrics::default();
        metrics.rows_remote.inc_by(12);
        metrics.memory_bytes.set(4096);
        metrics.coverage.set(0.5);
        let activity = Activity { batches: 3, rows: 70, pages_used: 5, pages_cached: 2, ..Activity::default() };
        metrics.note_engine(activity);
        metrics.note_engine(Activity { batches: 4, ..activity });
        metrics.note_experts([(Precision::Q4, 10), (Precision::Exact, 32), (Precision::Q4, 11)].into_iter());
        const EXPERTS: &str = "coel_experts{precision=\"q4\"} 2";
        const BYTES: &str = "coel_expert_weights_bytes{precision=\"q4\"} 21";
        let text = metrics.text();
        const FIXED: [&str; 4] = ["coel_rows_remote_total 12", "coel_memory_bytes 4096", "coel_coverage 0.5", "# EOF"];
        const FLIGHTS: [&str; 2] = ["coel_flights_total 4", "coel_flight_rows_total 70"];
        const QUEUES: [&str; 2] = ["coel_kv_pages_cached 2", "coel_kv_pages_used 5"];
        for line in FIXED.into_iter().chain(FLIGHTS).chain(QUEUES).chain([EXPERTS, BYTES]) {
            assert!(text.contains(line), "{line} not in\n{text}");
        }
    }
}
