//! Describes a node that runs all layers to the expert planner.
//!
//! That planner knows one bandwidth per node, which is that of its experts. The rest of a token's work is therefore
//! given as the bytes that take equally long at this bandwidth: fewer than the trunk has if it is on a GPU while experts
//! are in host memory, and more in a long context.

use std::array::from_fn;

use coel_store::{NodeId, Precision};

use super::device::{Depth, DeviceSpeed, PROMPT_TOKENS, attention_macs, gpu_share};
use super::speed::Speeds;
use crate::budget::layers::state_traffic_bytes;
use crate::budget::{ModelSizes, Offer};

/// The speeds of a node that runs all layers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HomeSpeed {
    pub trunk: Precision,
    /// The speed of trunk and attention.
    pub device: DeviceSpeed,
    /// The mean speed of routed experts.
    pub experts: DeviceSpeed,
}

impl HomeSpeed {
    /// The speeds of a node that makes `offer`. If its `device` offloads, `gpu_bytes` of that memory are on the GPU.
    pub fn new(sizes: &ModelSizes, offer: &Offer, device: DeviceSpeed, gpu_bytes: u64) -> Self {
        let trunk = offer.trunk.unwrap_or(Precision::Exact);
        if device.host.is_none() {
            return Self { trunk, device, experts: device };
        }
        let room_bytes = sizes.offered_memory(offer).unwrap_or(0);
        let gpu_room_bytes = room_bytes.saturating_sub(offer.memory_bytes.saturating_sub(gpu_bytes));
        let held_bytes_max = if offer.disk_bytes.is_some() { u64::MAX } else { room_bytes };
        let each = Precision::ALL.map(|precision| {
            let held_bytes = sizes.experts_bytes(precision).min(held_bytes_max);
            device.of_experts(sizes, gpu_share(gpu_room_bytes, held_bytes as f64), PROMPT_TOKENS)
        });
        let byte_s = from_fn(|at| each[at].byte_s[at]);
        let mac_s = from_fn(|at| each[at].mac_s[at]);
        Self { trunk, device, experts: DeviceSpeed { byte_s, mac_s, host: None, ..device } }
    }

    /// Sets the bandwidth of the experts of `node`, if it offloads them.
    pub fn set_bandwidth(&self, node: NodeId, speeds: &mut Speeds) {
        if self.device.host.is_some() {
            let [q4, q8, exact] = self.experts.byte_s.map(f64::recip);
            speeds.bytes_s.insert(node, exact);
            speeds.sliced_bytes_s.insert(node, [q4, q8]);
        }
    }

    /// A token's work on the trunk, on recurrent state and on attention to `depth` earlier tokens, as bytes at a bandwidth of `bytes_s`.
    pub fn trunk_bytes(&self, sizes: &ModelSizes, depth: Depth, bytes_s: f64) -> u64 {
        let spec = sizes.spec();
        let macs = |depth: Depth| -> u64 {
            spec.layers().iter().map(|layer| attention_macs(spec, layer, depth.decode_context())).sum()
        };
        let attention_s = self.device.attention_s(macs(depth).saturating_sub(macs(Depth::default())));
        let byte_cost =
            if self.device.host.is_some() { self.device.byte_s[self.trunk as usize] * bytes_s } else { 1.0 };
        let state_bytes: u64 = spec.layers().iter().map(state_traffic_bytes).sum();
        ((sizes.trunk_bytes_read(self.trunk) + state_bytes) as f64 * byte_cost + attention_s * bytes_s) as u64
    }
}
