//! The node's memory by use, beside the operating system's reading.

use std::collections::BTreeMap;
use std::fmt;

use coel_base::memory::MemoryUse;
use coel_base::metrics::Metrics;
use coel_model::speculation::draft_model::DraftModel;
use coel_model::system::resident_bytes;
use coel_placement::size::Size;
use serde::{Deserialize, Serialize};

use crate::deployment::LocalDeployments;

/// No figure is clamped to the budget. All are empty for a node of an older release.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemoryStatus {
    #[serde(rename = "memory_by_use")]
    pub by_use: BTreeMap<String, u64>,
    #[serde(rename = "memory_total_bytes")]
    pub total_bytes: u64,
    /// The charges that the host's budget does not hold.
    #[serde(rename = "memory_excess_bytes")]
    pub excess_bytes: u64,
    /// The resident size of the process.
    #[serde(rename = "memory_measured_bytes")]
    pub measured_bytes: u64,
}

impl MemoryStatus {
    pub(crate) fn of(deployments: &LocalDeployments, metrics: &Metrics) -> Self {
        let loans = deployments.broker().loans();
        let adapter_bytes: u64 = deployments.all().iter().map(|one| one.loaded.adapters().loaded_bytes()).sum();
        let weights = [
            ("models", deployments.chat_model_bytes().saturating_sub(adapter_bytes)),
            ("adapters", adapter_bytes),
            ("encoders", loans.accounts().held_bytes),
            ("draft", deployments.draft().map_or(0, DraftModel::bytes)),
            ("preloaded", deployments.preloaded_bytes()),
            ("training", u64::try_from(metrics.training.memory_bytes.get()).unwrap_or(0)),
        ];
        let charges = MemoryUse::ALL.map(|purpose| (purpose.name(), loans.ledger().bytes(purpose)));
        let by_use: BTreeMap<_, _> =
            weights.into_iter().chain(charges).map(|(name, bytes)| (name.to_owned(), bytes)).collect();
        let total_bytes = by_use.values().sum();
        Self { by_use, total_bytes, excess_bytes: loans.ledger().excess_bytes(), measured_bytes: resident_bytes() }
    }

    /// The excess, and what it means for the user.
    pub(crate) fn describe_excess(&self) -> String {
        format!(
            "this node uses {} more than its memory budget. That is harmless if the machine has as much to spare; \
             otherwise lower --memory",
            Size(self.excess_bytes)
        )
    }

    pub(crate) fn update(&self, metrics: &Metrics) {
        for (name, bytes) in &self.by_use {
            metrics.memory.set_use(name, *bytes);
        }
        metrics.memory.total_bytes.set(self.total_bytes as i64);
        metrics.memory.excess_bytes.set(self.excess_bytes as i64);
        metrics.memory.measured_bytes.set(self.measured_bytes as i64);
    }
}

impl fmt::Display for MemoryStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} counted, {} resident", Size(self.total_bytes), Size(self.measured_bytes))?;
        let mut used = self.by_use.iter().filter(|(_, bytes)| **bytes > 0);
        used.try_for_each(|(name, bytes)| write!(f, "; {} {}", name.replace('_', " "), Size(*bytes)))
    }
}
