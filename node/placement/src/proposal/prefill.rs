//! Predicts prefill speed when every node runs all layers.
//!
//! Each node measures its prefill rate on exact weights, and the speedup of quantized ones. Its experts and trunk are
//! timed at the rate of the precision that it holds, and the attention time of a typical prompt is added.

use std::collections::BTreeMap;

use coel_common::PAGED_CHUNK_ROWS_MAX;
use coel_store::{Assignment, NodeId};

use crate::budget::ModelSizes;
use crate::budget::disk_rate::paged_row_s;
use crate::cost::device::{Depth, PROMPT_TOKENS, attention_macs, prefilled_share};
use crate::cost::evidence::Evidence;
use crate::cost::home::HomeSpeed;
use crate::search::outlook::PlannerInput;

/// The nodes whose prefill speed is known.
pub(super) struct Prefill<'a> {
    pub sizes: &'a ModelSizes,
    pub depth: Depth,
    pub nodes: BTreeMap<NodeId, HomeSpeed>,
}

impl Prefill<'_> {
    /// Prefill tokens per second at each home, with these `replicas`.
    pub fn tokens_s(&self, input: &PlannerInput<'_>, replicas: &Assignment) -> BTreeMap<NodeId, f64> {
        let block_weights = self.sizes.block_weights() as f64;
        let mut evidence = Evidence::clone(input.evidence);
        let rows_s = self.nodes.iter().map(|(&node, HomeSpeed { experts: speed, trunk, .. })| {
            // The mean cost of the node's experts, weighted by popularity.
            let mut uses = 0.0_f64;
            let mut seconds = 0.0_f64;
            for (&expert, hosts) in replicas {
                let Some(&precision) = hosts.get(&node) else { continue };
                let weight = f64::from(evidence.popularity.of(expert)) + 1.0;
                uses += weight;
                seconds += weight * speed.mac_s[precision as usize];
            }
            let mac_s = if uses > 0.0 { seconds / uses } else { speed.mac_s[*trunk as usize] };
            (node, 1.0 / (mac_s * block_weights))
        });
        evidence.speeds.rows_s = rows_s.collect();
        let trunk_macs = std::mem::take(&mut evidence.speeds.trunk_experts) * block_weights;
        let spec = self.sizes.spec();
        let layers = spec.layers().len();
        let loan_bytes = PAGED_CHUNK_ROWS_MAX as u64 * self.sizes.waiting_row_bytes();
        let read_s = prefilled_share(&(0..layers), layers) * longest_read_s(input, replicas, loan_bytes);
        let context = self.depth.prefill_context(if read_s > 0.0 { PAGED_CHUNK_ROWS_MAX } else { PROMPT_TOKENS });
        let attention = spec.layers().iter().map(|layer| attention_macs(spec, layer, context)).sum();
        let predicted = PlannerInput { evidence: &evidence, ..*input }.predict(replicas);
        let disk_row_s = paged_row_s(read_s, PAGED_CHUNK_ROWS_MAX);
        let tokens_s = predicted.into_iter().filter_map(|(node, prediction)| {
            let HomeSpeed { device: speed, trunk, .. } = self.nodes.get(&node)?;
            let trunk_s = trunk_macs * speed.mac_s[*trunk as usize] + speed.attention_s(attention);
            let row_s = prediction.prompt_row_s? + trunk_s;
            // Every disk is idle during the last layer's trunk, and a peer's disk also during the first layer's.
            let calls_peers = replicas.values().any(|hosts| !hosts.contains_key(&node));
            let idle_layers = layers.min(1 + usize::from(calls_peers));
            Some((node, 1.0 / row_s.max(disk_row_s + trunk_s * idle_layers as f64 / layers as f64)))
        });
        tokens_s.collect()
    }
}

/// The longest time that any node takes to read the experts that it pages. Waiting rows take `loan_bytes` of its
/// cache, but at most half.
fn longest_read_s(input: &PlannerInput<'_>, replicas: &Assignment, loan_bytes: u64) -> f64 {
    let each = input.candidates.iter().filter(|host| host.page_bytes_max > 0).map(|host| {
        let held =
            replicas.iter().filter_map(|(expert, hosts)| input.experts.get(expert)?.bytes(*hosts.get(&host.node)?));
        let excess_bytes = held.sum::<u64>().saturating_sub(host.expert_bytes_max);
        let lent_bytes = if excess_bytes > 0 { loan_bytes.min(host.expert_bytes_max / 2) } else { 0 };
        (excess_bytes + lent_bytes) as f64 / input.loss.disks().bytes_s(host.node)
    });
    each.fold(0.0, f64::max)
}
