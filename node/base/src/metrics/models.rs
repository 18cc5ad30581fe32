//! Metrics with one series for each registered model.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

use coel_os::sync::lock;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::declare::metrics;

/// The values of the `state` label.
const STATES: [&str; 5] = ["unloaded", "loading", "loaded", "unloading", "removing"];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByModel {
    model: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ByState {
    model: String,
    state: &'static str,
}

/// One model's figures on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelFigures {
    pub name: String,
    /// `unloaded`, `loading`, `loaded`, `unloading` or `removing`.
    pub state: &'static str,
    pub share_bytes: u64,
    pub memory_bytes: u64,
    pub requests_running: u64,
    /// Requests that wait for the model to be loaded.
    pub requests_waiting: u64,
    pub requests: u64,
    pub loads: u64,
}

metrics! {
    /// The series of all models.
    pub(super) struct ModelMetrics {
        /// 1 for the model's state: unloaded, loading, loaded, unloading or removing.
        state: Family<ByState, Gauge> = "model_state",
        /// The model's share of this node's memory budget.
        share_bytes: Family<ByModel, Gauge> = "model_share" in Bytes,
        /// Reserved for the model on this node.
        memory_bytes: Family<ByModel, Gauge> = "model_memory" in Bytes,
        /// This node's admitted requests for the model.
        requests_running: Family<ByModel, Gauge> = "model_requests_running",
        /// This node's requests that wait for the model to load.
        requests_waiting: Family<ByModel, Gauge> = "model_requests_waiting",
        /// Requests admitted for the model on this node.
        requests: Family<ByModel, Counter> = "model_requests",
        /// Loads of the model since this node started.
        loads: Family<ByModel, Counter> = "model_loads",
    } with {
        /// The models that have series.
        names: Mutex<BTreeSet<String>>,
    }
}

impl ModelMetrics {
    pub fn set(&self, models: &[ModelFigures]) {
        let mut names = lock(&self.names);
        let gauges = [&self.share_bytes, &self.memory_bytes, &self.requests_running, &self.requests_waiting];
        let counters = [&self.requests, &self.loads];
        let current: BTreeSet<_> = models.iter().map(|model| model.name.clone()).collect();
        for model in names.difference(&current) {
            let label = ByModel { model: model.clone() };
            for family in gauges {
                family.remove(&label);
            }
            for family in counters {
                family.remove(&label);
            }
            for state in STATES {
                self.state.remove(&ByState { model: model.clone(), state });
            }
        }
        *names = current;
        for model in models {
            let label = ByModel { model: model.name.clone() };
            let values = [model.share_bytes, model.memory_bytes, model.requests_running, model.requests_waiting];
            for (family, value) in gauges.iter().zip(values) {
                family.get_or_create(&label).set(i64::try_from(value).unwrap_or(i64::MAX));
            }
            for (family, count) in counters.iter().zip([model.requests, model.loads]) {
                family.get_or_create(&label).inner().store(count, Ordering::Relaxed);
            }
            for state in STATES {
                self.state
                    .get_or_create(&ByState { model: model.name.clone(), state })
                    .set((state == model.state).into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    #[test]
    fn series_follow_their_model_and_vanish_with_it() {
        let metrics = Metrics::default();
        let model = |name: &str, state| ModelFigures { name: name.into(), state, loads: 2, ..ModelFigures::default() };
        metrics.note_models(&[model("gone", "loaded"), model("a\"b", "loading")]);
        metrics.note_models(&[ModelFigures { share_bytes: 7, ..model("a\"b", "loaded") }]);
        let text = metrics.text();
        for line in [
            r#"coel_model_state{model="a\"b",state="loaded"} 1"#,
            r#"coel_model_state{model="a\"b",state="loading"} 0"#,
            r#"coel_model_share_bytes{model="a\"b"} 7"#,
            r#"coel_model_loads_total{model="a\"b"} 2"#,
        ] {
            assert!(text.contains(line), "{line} not in\n{text}");
        }
        assert!(!text.contains("gone"), "{text}");
    }
}
