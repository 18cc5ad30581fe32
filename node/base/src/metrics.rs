//! A node's metrics, for `/metrics` and `coel status`.

pub(crate) mod memory;
mod models;
pub(crate) mod prompts;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use coel_model::offload::meter::OffloadStats;
use coel_model::serve::engine::Activity;
use coel_store::{Cause, Precision};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::memory::MemoryLedger;
use memory::MemoryMetrics;
pub use models::ModelFigures;
use models::ModelMetrics;
use prompts::PromptMetrics;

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

/// A layer, and when its experts were predicted, as labels.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PredictedLayer {
    layer: u32,
    when: &'static str,
}

/// A callback that reads an external counter.
struct Probe(Box<dyn Fn() -> u64 + Send + Sync>);

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Probe({})", (self.0)())
    }
}

/// The node's counters and gauges. Counters only grow while the process lives.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    /// (row, expert) pairs that this home computed itself.
    pub rows_local: Counter,
    /// (row, expert) pairs that peers computed for this home.
    pub rows_remote: Counter,
    /// (row, expert) pairs that peers computed for this home's rejected drafts.
    pub rows_rejected: Counter,
    /// Prompt rows that reused the expert outputs of a similar row instead of being sent.
    pub rows_fused: Counter,
    /// Prompt rows that skipped their remote experts.
    pub rows_pruned: Counter,
    /// (row, expert) pairs computed for other homes.
    pub rows_served: Counter,
    /// Parts of matmuls that helpers computed for this node.
    pub matmul_parts_received: Counter,
    /// Parts that this node computed itself, because a helper's reply was late.
    pub matmul_parts_late: Counter,
    /// Parts that this node computed for others.
    pub matmul_parts_served: Counter,
    /// Expert calls that failed or timed out.
    pub expert_calls_failed: Counter,
    /// Bytes of expert calls that this home sent to peers.
    pub expert_bytes_sent: Counter,
    /// Bytes of the replies.
    pub expert_bytes_received: Counter,
    /// Generations started.
    pub requests: Counter,
    /// Generations that ended with an error.
    pub requests_failed: Counter,
    /// Tokens generated.
    pub tokens: Counter,
    /// Draft tokens sent for verification.
    pub tokens_drafted: Counter,
    /// Draft tokens that were accepted.
    pub tokens_accepted: Counter,
    /// Requests that wait for experts whose hosts are unavailable.
    pub answers_waiting: Gauge,
    /// Requests that are paused by backpressure from a slow client.
    pub answers_unread: Gauge,
    /// Bytes of weights that were fetched, verified and written, each once.
    pub bytes_fetched: Counter,
    /// Bytes of duplicate or corrupt weights received.
    pub bytes_wasted: Counter,
    /// Chunks that did not match the manifest, by source.
    wrong_chunks: Family<BySource, Counter>,
    /// Bytes received from the Hub, buckets and web servers.
    cloud_bytes: Counter,
    cloud_probe: OnceLock<Probe>,
    /// Bytes sent over the weight stream.
    pub bytes_sent: Counter,
    /// Damaged blobs that were replaced.
    pub blobs_repaired: Counter,
    /// Batches that went through the layers together.
    batches: Counter,
    /// Sessions, summed over batches. Dividing by `batches` gives the mean batch size.
    batch_sessions: Counter,
    /// Rows, summed over batches.
    batch_rows: Counter,
    /// Requests that wait for a slot or for KV pages.
    pub sessions_waiting: Gauge,
    /// Tokens of prompts that were found in the prefix cache.
    prompt_tokens_cached: Counter,
    /// Sessions that were preempted to free KV pages for older ones.
    sessions_preempted: Counter,
    /// KV pages in use by sessions.
    kv_pages_used: Gauge,
    /// Unused KV pages kept in the prefix cache.
    kv_pages_cached: Gauge,
    /// Pages of the KV pool.
    kv_pages: Gauge,
    /// Statistics on expert offload.
    offload: OffloadMetrics,
    /// Experts loaded, by precision.
    experts: Family<ByPrecision, Gauge>,
    /// Their weights in bytes, by precision.
    expert_bytes: Family<ByPrecision, Gauge>,
    /// The total of the memory ledger, in bytes.
    pub memory_bytes: Gauge,
    /// The limit on that total, in bytes.
    pub memory_budget_bytes: Gauge,
    /// Version of the placement.
    pub epoch: Gauge,
    /// Experts that moved back to a node within an hour of leaving it, counted over the last hour.
    pub flips: Gauge,
    /// Members that are up, this node included.
    pub nodes_up: Gauge,
    /// Share of experts with a ready replica on a live node.
    pub coverage: Gauge<f64, AtomicU64>,
    /// Layers that this node's devices have loaded.
    pub layers: Gauge,
    /// Stages of the model in the whole mesh, replicas included.
    pub stages: Gauge,
    /// 1 while nodes download another layout.
    pub layout_pending: Gauge,
    /// Metrics of the stage protocol.
    pub stage: StageMetrics,
    /// Fine-tuning.
    pub training: TrainingMetrics,
    /// The latest fit for `--gate-kl`.
    pub gate: GateMetrics,
    /// Load from other programs, and mesh settings.
    pub load: LoadMetrics,
    pub prompts: PromptMetrics,
    pub images_encoded: Counter,
    pub embedding_inputs: Counter,
    pub encoder_bytes: Gauge,
    pub ledger: MemoryLedger,
    pub memory: MemoryMetrics,
    /// Replicas changed in the whole mesh since it was created.
    moves: Family<ByCause, Counter>,
    models: ModelMetrics,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::with_prefix("coel");
        let mut metrics = Self {
            // A placeholder, until all metrics have been added to `registry` below.
            registry: Registry::default(),
            rows_local: Counter::default(),
            rows_remote: Counter::default(),
            rows_rejected: Counter::default(),
            rows_fused: Counter::default(),
            rows_pruned: Counter::default(),
            rows_served: Counter::default(),
            matmul_parts_received: Counter::default(),
            matmul_parts_late: Counter::default(),
            matmul_parts_served: Counter::default(),
            expert_calls_failed: Counter::default(),
            expert_bytes_sent: Counter::default(),
            expert_bytes_received: Counter::default(),
            requests: Counter::default(),
            requests_failed: Counter::default(),
            tokens: Counter::default(),
            tokens_drafted: Counter::default(),
            tokens_accepted: Counter::default(),
            answers_waiting: Gauge::default(),
            answers_unread: Gauge::default(),
            bytes_fetched: Counter::default(),
            bytes_wasted: Counter::default(),
            wrong_chunks: Family::default(),
            cloud_bytes: Counter::default(),
            cloud_probe: OnceLock::new(),
            bytes_sent: Counter::default(),
            blobs_repaired: Counter::default(),
            batches: Counter::default(),
            batch_sessions: Counter::default(),
            batch_rows: Counter::default(),
            sessions_waiting: Gauge::default(),
            prompt_tokens_cached: Counter::default(),
            sessions_preempted: Counter::default(),
            kv_pages_used: Gauge::default(),
            kv_pages_cached: Gauge::default(),
            kv_pages: Gauge::default(),
            offload: OffloadMetrics::register(&mut registry),
            experts: Family::default(),
            expert_bytes: Family::default(),
            memory_bytes: Gauge::default(),
            memory_budget_bytes: Gauge::default(),
            epoch: Gauge::default(),
            flips: Gauge::default(),
            nodes_up: Gauge::default(),
            coverage: Gauge::default(),
            layers: Gauge::default(),
            stages: Gauge::default(),
            layout_pending: Gauge::default(),
            stage: StageMetrics::register(&mut registry),
            training: TrainingMetrics::register(&mut registry),
            gate: GateMetrics::register(&mut registry),
            load: LoadMetrics::register(&mut registry),
            prompts: PromptMetrics::register(&mut registry),
            images_encoded: Counter::default(),
            embedding_inputs: Counter::default(),
            encoder_bytes: Gauge::default(),
            ledger: MemoryLedger::default(),
            memory: MemoryMetrics::register(&mut registry),
            moves: Family::default(),
            models: ModelMetrics::register(&mut registry),
        };
        for (name, help, counter) in [
            ("rows_local", "(row, expert) pairs computed by this home", &metrics.rows_local),
            ("rows_remote", "(row, expert) pairs computed by peers for this home", &metrics.rows_remote),
            ("rows_rejected", "(row, expert) pairs computed by peers for rejected drafts", &metrics.rows_rejected),
            ("rows_fused", "Prompt rows merged into a similar row instead of being sent", &metrics.rows_fused),
            ("rows_pruned", "Prompt rows that skipped their remote experts", &metrics.rows_pruned),
            ("rows_served", "(row, expert) pairs computed here for other homes", &metrics.rows_served),
            ("matmul_parts_received", "Parts of matmuls that idle peers computed", &metrics.matmul_parts_received),
            ("matmul_parts_late", "Parts of matmuls taken back from a late peer", &metrics.matmul_parts_late),
            ("matmul_parts_served", "Parts of matmuls computed here for peers", &metrics.matmul_parts_served),
            ("expert_calls_failed", "Expert calls that failed or timed out", &metrics.expert_calls_failed),
            ("requests", "Generations started", &metrics.requests),
            ("requests_failed", "Generations that ended with an error", &metrics.requests_failed),
            ("tokens", "Tokens generated", &metrics.tokens),
            ("tokens_drafted", "Draft tokens sent for verification", &metrics.tokens_drafted),
            ("tokens_accepted", "Draft tokens that became part of a reply", &metrics.tokens_accepted),
            ("images_encoded", "Images that vision towers on this node encoded", &metrics.images_encoded),
            ("embedding_inputs", "Inputs that this node embedded or scored", &metrics.embedding_inputs),
            ("blobs_repaired", "Corrupt weight blobs that were repaired", &metrics.blobs_repaired),
            ("flights", "Batches computed", &metrics.batches),
            ("flight_sessions", "Sessions, summed over batches", &metrics.batch_sessions),
            ("flight_rows", "Rows, summed over batches", &metrics.batch_rows),
            ("prompt_tokens_cached", "Tokens found in the prefix cache", &metrics.prompt_tokens_cached),
            ("sessions_preempted", "Sessions preempted for KV cache space", &metrics.sessions_preempted),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, counter) in [
            ("expert_calls_sent", "Expert calls sent to peers", &metrics.expert_bytes_sent),
            ("expert_calls_received", "Expert replies received from peers", &metrics.expert_bytes_received),
            ("weights_received", "Weights fetched, verified and written", &metrics.bytes_fetched),
            ("weights_wasted", "Duplicate or corrupt weights received", &metrics.bytes_wasted),
            ("weights_sent", "Weights sent to peers", &metrics.bytes_sent),
            ("cloud_received", "Downloaded from the Hub, buckets and web servers", &metrics.cloud_bytes),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, counter.clone());
        }
        for (name, help, gauge) in [
            ("memory", "Reserved for trunk, experts, KV cache, buffers and encoders", &metrics.memory_bytes),
            ("encoder_memory", "Reserved for vision towers and embedding models", &metrics.encoder_bytes),
            ("memory_budget", "Memory budget of the node", &metrics.memory_budget_bytes),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, gauge.clone());
        }
        for (name, help, gauge) in [
            ("sessions_waiting", "Requests waiting for a slot or KV pages", &metrics.sessions_waiting),
            ("answers_waiting", "Requests waiting for unavailable experts", &metrics.answers_waiting),
            ("answers_unread", "Requests paused for a slow client", &metrics.answers_unread),
            ("kv_pages_used", "KV pages in use", &metrics.kv_pages_used),
            ("kv_pages_cached", "Unused KV pages kept in the prefix cache", &metrics.kv_pages_cached),
            ("kv_pages", "Pages of the KV pool", &metrics.kv_pages),
            ("epoch", "Version of the placement", &metrics.epoch),
            ("flips_last_hour", "Experts moved back to a node within the last hour", &metrics.flips),
            ("layers", "Layers that this node runs; 0 on an entry-only node", &metrics.layers),
            ("stages", "Stages in the mesh, with replicas; 0 unless the model is split by layers", &metrics.stages),
            ("layout_pending", "1 while nodes download another layout of stages", &metrics.layout_pending),
            ("nodes_up", "Members that are up", &metrics.nodes_up),
        ] {
            registry.register(name, help, gauge.clone());
        }
        let help = "Chunks of weights that did not match the manifest";
        registry.register("weights_wrong_chunks", help, metrics.wrong_chunks.clone());
        registry.register("experts", "Experts loaded", metrics.experts.clone());
        let help = "Weights of the experts loaded";
        registry.register_with_unit("expert_weights", help, Unit::Bytes, metrics.expert_bytes.clone());
        registry.register("coverage", "Share of experts with a ready replica on a live node", metrics.coverage.clone());
        let help = "Replicas added, dropped or changed in precision since the mesh was created";
        registry.register("moves", help, metrics.moves.clone());
        metrics.registry = registry;
        metrics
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
        let offload = &self.offload;
        for (counter, count) in [
            (&offload.hits, stats.hits),
            (&offload.misses, stats.misses),
            (&offload.prefetched, stats.prefetched),
            (&offload.prefetch_used, stats.prefetch_used),
            (&offload.read_bytes, stats.bytes_read),
        ] {
            counter.inner().store(count, Ordering::Relaxed);
        }
        // A floating-point counter keeps the bits of its value in an `AtomicU64`.
        offload.stall_seconds.inner().store(stats.stall.as_secs_f64().to_bits(), Ordering::Relaxed);
        offload.on_disk.set(stats.on_disk as i64);
        let device = &offload.device;
        let device_stats = &stats.device;
        for (counter, count) in [
            (&device.hits, device_stats.hits),
            (&device.promoted, device_stats.promoted),
            (&device.on_cpu, device_stats.on_cpu),
            (&device.promoted_bytes, device_stats.bytes_promoted),
        ] {
            counter.inner().store(count, Ordering::Relaxed);
        }
        for (gauge, value) in [
            (&device.experts, device_stats.experts as u64),
            (&device.bytes, device_stats.bytes),
            (&device.budget_bytes, device_stats.budget_bytes),
        ] {
            gauge.set(value as i64);
        }
        for (layer, recall) in (0..).zip(&stats.recall) {
            for (when, tally) in [("early", recall.early), ("late", recall.late)] {
                if let Some(share) = tally.recall() {
                    offload.recall.get_or_create(&PredictedLayer { layer, when }).set(share);
                }
            }
        }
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
        prometheus_client::encoding::text::encode(&mut text, &self.registry).expect("writing to a string cannot fail");
        text
    }
}

impl Metrics {}

/// Load from other programs on this node, and the mesh settings that affect placement.
#[derive(Debug, Default)]
pub struct LoadMetrics {
    pub memory_headroom: Gauge<f64, AtomicU64>,
    pub compute_headroom: Gauge<f64, AtomicU64>,
    pub allowance_bytes: Gauge,
    pub busy: Gauge,
    pub critical: Gauge,
    pub replicas_wanted: Gauge,
    pub frozen: Gauge,
    pub paged_bytes: Counter,
    pub prefix_cache_bytes: Counter,
    pub updates_sent: Counter,
    pub updates_suppressed: Counter,
}

impl LoadMetrics {
    fn register(registry: &mut Registry) -> Self {
        let load = Self::default();
        for (name, help, gauge) in [
            ("memory_headroom", "Share of the memory budget that other programs leave", &load.memory_headroom),
            ("compute_headroom", "Share of the node's CPU time that other programs leave", &load.compute_headroom),
        ] {
            registry.register(name, help, gauge.clone());
        }
        let help = "Memory that the planner may use on this node; below the budget under memory pressure";
        registry.register_with_unit("memory_allowance", help, Unit::Bytes, load.allowance_bytes.clone());
        for (name, help, gauge) in [
            ("busy", "1 while lasting CPU load makes this node shed work", &load.busy),
            ("memory_critical", "1 while the machine is about to run out of memory", &load.critical),
            ("replicas_wanted", "The setting of `coel model replicas`", &load.replicas_wanted),
            ("precision_frozen", "1 while the precision of each expert is frozen", &load.frozen),
        ] {
            registry.register(name, help, gauge.clone());
        }
        for (name, help, counter) in [
            ("pressure_paged", "Experts that this node moved to disk under memory pressure", &load.paged_bytes),
            ("pressure_prefix_cache", "Prefix cache discarded under memory pressure", &load.prefix_cache_bytes),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, counter.clone());
        }
        let help = "Changes of this node's load that it gossiped";
        registry.register("gossip_updates_sent", help, load.updates_sent.clone());
        let help = "Changes of this node's load that were too small or too brief to gossip";
        registry.register("gossip_updates_suppressed", help, load.updates_suppressed.clone());
        load
    }
}

/// The stages that this node hosts, and its requests that run on stages.
#[derive(Debug, Default)]
pub struct StageMetrics {
    pub sessions: Gauge,
    pub positions_computed: Counter,
    pub positions_replayed: Counter,
    pub positions_primed: Counter,
    pub retries: Counter,
    pub failovers: Counter,
    pub bytes_sent: Counter,
    pub bytes_received: Counter,
}

impl StageMetrics {
    fn register(registry: &mut Registry) -> Self {
        let stage = Self::default();
        registry.register("stage_sessions", "Sessions that this node's stages hold", stage.sessions.clone());
        for (name, help, counter) in [
            ("stage_positions_computed", "Positions computed by this node's stages", &stage.positions_computed),
            ("stage_positions_replayed", "Positions of this node's requests sent again", &stage.positions_replayed),
            ("stage_positions_primed", "Positions of this node's requests sent to standbys", &stage.positions_primed),
            ("stage_retries", "This node's request attempts that failed at a stage or link", &stage.retries),
            ("stage_failovers", "Failovers of this node's requests to a working route", &stage.failovers),
        ] {
            registry.register(name, help, counter.clone());
        }
        for (name, help, counter) in [
            ("stage_sent", "Stage messages sent to peers", &stage.bytes_sent),
            ("stage_received", "Stage messages received from peers", &stage.bytes_received),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, counter.clone());
        }
        stage
    }
}

/// The effect of the routing bias that `--gate-kl` fits, on the requests that it was fitted on.
#[derive(Debug, Default)]
pub struct GateMetrics {
    pub fits: Counter,
    pub kl: Gauge<f64, AtomicU64>,
    pub remote_rounds: Gauge<f64, AtomicU64>,
    pub remote_rounds_unbiased: Gauge<f64, AtomicU64>,
}

impl GateMetrics {
    fn register(registry: &mut Registry) -> Self {
        let own = Self::default();
        registry.register("gate_fits", "Completed fits of the gate", own.fits.clone());
        for (name, help, gauge) in [
            ("gate_kl", "KL divergence of the fitted gate on recent requests", &own.kl),
            ("gate_remote_rounds", "Remote rounds per token with the fitted gate", &own.remote_rounds),
            ("gate_remote_rounds_unbiased", "Remote rounds per token without it", &own.remote_rounds_unbiased),
        ] {
            registry.register(name, help, gauge.clone());
        }
        own
    }
}

/// This node's part in fine-tuning.
#[derive(Debug, Default)]
pub struct TrainingMetrics {
    pub layers: Gauge,
    pub memory_bytes: Gauge,
    pub layer_passes: Counter,
    pub paused_seconds: Counter<f64, AtomicU64>,
    pub bytes_sent: Counter,
    pub bytes_received: Counter,
}

impl TrainingMetrics {
    fn register(registry: &mut Registry) -> Self {
        let own = Self::default();
        registry.register("training_layers", "Layers that this node is training", own.layers.clone());
        registry.register_with_unit("training_memory", "Reserved for training", Unit::Bytes, own.memory_bytes.clone());
        let help = "Forward and backward passes through one layer";
        registry.register("training_layer_passes", help, own.layer_passes.clone());
        let help = "Time that training waited for requests";
        registry.register_with_unit("training_paused", help, Unit::Seconds, own.paused_seconds.clone());
        for (name, help, counter) in [
            ("training_sent", "Training messages sent to peers", &own.bytes_sent),
            ("training_received", "Training messages received from peers", &own.bytes_received),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, counter.clone());
        }
        own
    }
}

/// Statistics on the in-memory cache of experts that are offloaded to disk.
#[derive(Debug, Default)]
struct OffloadMetrics {
    hits: Counter,
    misses: Counter,
    prefetched: Counter,
    prefetch_used: Counter,
    read_bytes: Counter,
    stall_seconds: Counter<f64, AtomicU64>,
    on_disk: Gauge,
    recall: Family<PredictedLayer, Gauge<f64, AtomicU64>>,
    device: GpuMetrics,
}

/// Statistics on the GPU's experts under CPU offload. All 0 without it.
#[derive(Debug, Default)]
struct GpuMetrics {
    hits: Counter,
    promoted: Counter,
    on_cpu: Counter,
    promoted_bytes: Counter,
    experts: Gauge,
    bytes: Gauge,
    budget_bytes: Gauge,
}

impl GpuMetrics {
    fn register(&self, registry: &mut Registry) {
        for (name, help, counter) in [
            ("tier_device_hits", "Expert uses served from GPU memory under CPU offload", &self.hits),
            ("tier_device_raised", "Expert uses that caused a promotion to the GPU", &self.promoted),
            ("tier_device_by_host", "Expert uses computed on the CPU", &self.on_cpu),
        ] {
            registry.register(name, help, counter.clone());
        }
        let help = "Weights promoted to the GPU";
        registry.register_with_unit("tier_device_raised", help, Unit::Bytes, self.promoted_bytes.clone());
        registry.register("tier_device_experts", "Experts on the device", self.experts.clone());
        for (name, help, gauge) in [
            ("tier_device", "GPU memory used by experts", &self.bytes),
            ("tier_device_budget", "GPU memory available to experts", &self.budget_bytes),
        ] {
            registry.register_with_unit(name, help, Unit::Bytes, gauge.clone());
        }
    }
}

impl OffloadMetrics {
    fn register(registry: &mut Registry) -> Self {
        let offload = Self::default();
        for (name, help, counter) in [
            ("tier_hits", "Hits in the expert cache under disk offload", &offload.hits),
            ("tier_misses", "Misses in the expert cache under disk offload", &offload.misses),
            ("tier_prefetched", "Experts read before they were needed", &offload.prefetched),
            ("tier_prefetch_used", "Prefetched experts used before eviction", &offload.prefetch_used),
        ] {
            registry.register(name, help, counter.clone());
        }
        let help = "Weights of experts read from disk";
        registry.register_with_unit("tier_read", help, Unit::Bytes, offload.read_bytes.clone());
        let help = "Time spent waiting for experts from disk";
        registry.register_with_unit("tier_stall", help, Unit::Seconds, offload.stall_seconds.clone());
        registry.register("tier_experts", "Experts held on disk", offload.on_disk.clone());
        let help = "Prefetch recall, with (late) or without (early) the outputs of resident experts";
        registry.register("tier_recall", help, offload.recall.clone());
        offload.device.register(registry);
        offload
    }
}

#[cfg(test)]
mod tests {
    use coel_model::offload::meter::{DeviceStats, LayerRecall, Tally};

    use super::*;

    #[test]
    fn offload_stats_are_exported_as_totals_with_recall_by_layer() {
        let metrics = Metrics::default();
        let tally = |pairs, found| Tally { pairs, found };
        let recall = [(tally(0, 0), tally(0, 0)), (tally(8, 4), tally(4, 3)), (tally(0, 0), tally(2, 1))];
        let recall = recall.map(|(early, late)| LayerRecall { early, late });
        let stats = OffloadStats {
            on_disk: 9,
            hits: 5,
            misses: 7,
            prefetched: 4,
            prefetch_used: 3,
            bytes_read: 4096,
            stall: std::time::Duration::from_millis(1500),
            recall: recall.into(),
            device: DeviceStats { hits: 11, on_cpu: 2, bytes: 640, bytes_promoted: 1280, ..DeviceStats::default() },
            ..OffloadStats::default()
        };
        metrics.note_offload(&OffloadStats { misses: 1, ..stats.clone() });
        metrics.note_offload(&stats);
        let text = metrics.text();
        for line in [
            "coel_tier_hits_total 5",
            "coel_tier_misses_total 7",
            "coel_tier_prefetched_total 4",
            "coel_tier_prefetch_used_total 3",
            "coel_tier_read_bytes_total 4096",
            "coel_tier_stall_seconds_total 1.5",
            "coel_tier_experts 9",
            "coel_tier_device_hits_total 11",
            "coel_tier_device_by_host_total 2",
            "coel_tier_device_bytes 640",
            "coel_tier_device_raised_bytes_total 1280",
            "coel_tier_recall{layer=\"1\",when=\"early\"} 0.5",
            "coel_tier_recall{layer=\"1\",when=\"late\"} 0.75",
            "coel_tier_recall{layer=\"2\",when=\"late\"} 0.5",
        ] {
            assert!(text.contains(line), "{line} not in\n{text}");
        }
        assert!(!text.contains("layer=\"0\""), "layer 0 has no samples");
        assert!(!text.contains("layer=\"2\",when=\"early\""), "layer 2 has no early samples");
    }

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
