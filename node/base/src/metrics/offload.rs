//! Metrics of the experts that are offloaded from the GPU to the CPU, or to disk.

use std::sync::atomic::{AtomicU64, Ordering};

use coel_model::offload::meter::OffloadStats;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::declare::metrics;

/// A layer, and when its experts were predicted, as labels.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PredictedLayer {
    layer: u32,
    when: &'static str,
}

metrics! {
    /// Statistics on the in-memory cache of experts that are offloaded to disk.
    pub(super) struct OffloadMetrics {
        /// Hits in the expert cache under disk offload.
        hits: Counter = "tier_hits",
        /// Misses in the expert cache under disk offload.
        misses: Counter = "tier_misses",
        /// Experts read before they were needed.
        prefetched: Counter = "tier_prefetched",
        /// Prefetched experts used before eviction.
        prefetch_used: Counter = "tier_prefetch_used",
        /// Weights of experts read from disk.
        read_bytes: Counter = "tier_read" in Bytes,
        /// Time spent waiting for experts from disk.
        stall_seconds: Counter<f64, AtomicU64> = "tier_stall" in Seconds,
        /// Experts held on disk.
        on_disk: Gauge = "tier_experts",
        /// Prefetch recall, with (late) or without (early) the outputs of resident experts.
        recall: Family<PredictedLayer, Gauge<f64, AtomicU64>> = "tier_recall",
    } with {
        pub(super) device: GpuMetrics,
    }
}

metrics! {
    /// Statistics on the GPU's experts under CPU offload. All 0 without it.
    pub(super) struct GpuMetrics {
        /// Expert uses served from GPU memory under CPU offload.
        hits: Counter = "tier_device_hits",
        /// Expert uses that caused a promotion to the GPU.
        promoted: Counter = "tier_device_raised",
        /// Expert uses computed on the CPU.
        on_cpu: Counter = "tier_device_by_host",
        /// Weights promoted to the GPU.
        promoted_bytes: Counter = "tier_device_raised" in Bytes,
        /// Experts on the device.
        experts: Gauge = "tier_device_experts",
        /// GPU memory used by experts.
        bytes: Gauge = "tier_device" in Bytes,
        /// GPU memory available to experts.
        budget_bytes: Gauge = "tier_device_budget" in Bytes,
        /// GPU memory through which prompts stream offloaded experts.
        staging_bytes: Gauge = "tier_device_staging" in Bytes,
    }
}

impl OffloadMetrics {
    pub(super) fn set(&self, stats: &OffloadStats) {
        for (counter, count) in [
            (&self.hits, stats.hits),
            (&self.misses, stats.misses),
            (&self.prefetched, stats.prefetched),
            (&self.prefetch_used, stats.prefetch_used),
            (&self.read_bytes, stats.bytes_read),
        ] {
            counter.inner().store(count, Ordering::Relaxed);
        }
        // A floating-point counter keeps the bits of its value in an `AtomicU64`.
        self.stall_seconds.inner().store(stats.stall.as_secs_f64().to_bits(), Ordering::Relaxed);
        self.on_disk.set(stats.on_disk as i64);
        let device = &self.device;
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
            (&device.staging_bytes, device_stats.staging_bytes),
        ] {
            gauge.set(value as i64);
        }
        for (layer, recall) in (0..).zip(&stats.recall) {
            for (when, tally) in [("early", recall.early), ("late", recall.late)] {
                if let Some(share) = tally.recall() {
                    self.recall.get_or_create(&PredictedLayer { layer, when }).set(share);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_model::offload::meter::{DeviceStats, LayerRecall, Tally};

    use super::*;
    use crate::metrics::Metrics;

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
            device: DeviceStats {
                hits: 11,
                on_cpu: 2,
                bytes: 640,
                bytes_promoted: 1280,
                staging_bytes: 320,
                ..DeviceStats::default()
            },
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
            "coel_tier_device_staging_bytes 320",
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
}
