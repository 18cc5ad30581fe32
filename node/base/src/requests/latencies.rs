//! The histograms of requests' latencies. They have the names of vLLM's, so that its dashboards are easy to adapt.

use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

/// Bucket bounds in seconds, from a decode step on a GPU to a long prompt on a CPU.
const BOUNDS_S: [f64; 21] = [
    0.002, 0.005, 0.01, 0.02, 0.035, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0, 40.0, 80.0, 160.0,
    640.0, 2560.0,
];

/// Clones share the histograms.
#[derive(Debug, Clone)]
pub(super) struct Latencies {
    pub first_token: Histogram,
    pub between_tokens: Histogram,
    pub queue: Histogram,
    pub total: Histogram,
}

impl Default for Latencies {
    fn default() -> Self {
        let new = || Histogram::new(BOUNDS_S);
        Self { first_token: new(), between_tokens: new(), queue: new(), total: new() }
    }
}

impl Latencies {
    pub fn register(&self, registry: &mut Registry) {
        for (name, help, histogram) in [
            ("time_to_first_token", "Time from a request's arrival to a completion's first token", &self.first_token),
            ("inter_token_latency", "Time between two tokens of a completion", &self.between_tokens),
            ("request_queue_time", "Time that a finished request spent in the queue", &self.queue),
            ("e2e_request_latency", "Time from a finished request's arrival to its end", &self.total),
        ] {
            registry.register_with_unit(name, help, Unit::Seconds, histogram.clone());
        }
    }
}
