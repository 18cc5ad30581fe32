//! Describes a stage of this node for request routing. Its speed and precision depend on where its experts are hosted.

use std::collections::BTreeMap;

use coel_common::rounding::{WireMode, WirePrecision};
use coel_kernels::kv::KvPrecision;
use coel_pipeline::CHUNK_ROWS_MAX;
use coel_placement::budget::disk_rate::{DISK_BYTES_S, paged_chunk_rows, paged_row_s};
use coel_placement::budget::{DeviceOffer, ModelSizes};
use coel_placement::{SpeedReport, gpu_share};
use coel_store::{NodeId, Precision};

use crate::deployment::hosting::{Loaded, LoadedModel};
use crate::mesh::ModelView;
use crate::mesh::advert::StageLoad;
use crate::util::ids;

/// The speeds assumed for a device that has not been measured.
const BYTES_S_UNKNOWN: f64 = 5e9;
const MACS_S_UNKNOWN: f64 = 20e9;
/// The bandwidth assumed for the links of expert calls.
const LINK_BYTES_S: f64 = 1e8;
/// The loss assigned to lossy expert calls, in the unit of [`Experts::loss`].
const LOSSY_CALLS: u16 = 50;

/// The locations of the experts of a stage's layers.
#[derive(Default)]
struct Experts {
    /// The count and bytes of experts, by host and precision. The host `None` stands for this node.
    hosted: BTreeMap<(Option<NodeId>, Precision), (usize, u64)>,
    paged_bytes: u64,
    /// For each layer with remote experts: their count, and the longest round trip to their hosts in whole
    /// milliseconds.
    remote: BTreeMap<u16, (usize, u32)>,
    missing: usize,
}

impl Experts {
    fn of(view: &ModelView, loaded: &Loaded, model: &LoadedModel) -> Self {
        let coverage = loaded.coverage(view, &view.snapshot());
        let round_trips = view.round_trips_us();
        let layers = model.engine.layers();
        let mut all = Self::default();
        for (&index, layer) in coverage.layers.range(layers.start as u16..layers.end as u16) {
            all.missing += layer.missing;
            all.paged_bytes += layer.paged_bytes;
            for (&(host, precision), &(more, more_bytes)) in &layer.hosted {
                let (count, bytes) = all.hosted.entry((host, precision)).or_default();
                *count += more;
                *bytes += more_bytes;
                if let Some(host) = host {
                    let round_trip_ms = round_trips.get(&host).map_or(1, |us| us.div_ceil(1000));
                    let (remote_count, longest_ms) = all.remote.entry(index).or_default();
                    *remote_count += more;
                    *longest_ms = round_trip_ms.max(*longest_ms);
                }
            }
        }
        all
    }

    /// The time to read all paged experts, from all disks at once. `host_bytes_s` is the rate of a host that pages.
    fn read_s(&self, own_bytes_s: f64, host_bytes_s: impl Fn(NodeId) -> Option<f64>) -> f64 {
        let mut by_host = BTreeMap::<NodeId, u64>::new();
        for (&(host, _), &(_, bytes)) in &self.hosted {
            if let Some(host) = host {
                *by_host.entry(host).or_default() += bytes;
            }
        }
        let remote_reads_s = by_host.into_iter().filter_map(|(host, bytes)| Some(bytes as f64 / host_bytes_s(host)?));
        let own_read_s = self.paged_bytes as f64 / own_bytes_s;
        remote_reads_s.fold(own_read_s, f64::max)
    }

    /// The experts' mean distance from exact precision: 0 for exact, 100 for Q8 and 200 for Q4.
    fn loss(&self) -> u16 {
        let below = |precision: Precision| 100 * (Precision::Exact as usize - precision as usize);
        let total: usize = self.hosted.iter().map(|((_, precision), (count, _))| count * below(*precision)).sum();
        let experts: usize = self.hosted.values().map(|(count, _)| count).sum();
        total.div_ceil(experts.max(1)) as u16
    }
}

/// A device's compute times, in seconds.
struct Rates {
    /// The decode time per byte of weights.
    byte_s: f64,
    /// The prefill time per row in one feed-forward block.
    block_s: f64,
}

/// A device's rates at `precision`.
///
/// Both come from the device's benchmark. Speeds measured while serving are not used, because they would make an idle
/// device look faster than an identical busy one. With CPU offload, `on_gpu` is the fraction of the weights on the GPU,
/// if that is known.
fn rates(device: Option<&DeviceOffer>, on_gpu: Option<f64>, precision: Precision, sizes: &ModelSizes) -> Rates {
    let Some((device, speed)) = device.and_then(|device| Some((device, device.speed?))) else {
        return Rates { byte_s: 1.0 / BYTES_S_UNKNOWN, block_s: sizes.block_weights() as f64 / MACS_S_UNKNOWN };
    };
    let Some((both, on_gpu)) = device.offload.zip(on_gpu) else {
        return rates_at(speed, device.prefill_percent, precision);
    };
    let gpu = rates_at(both.gpu, device.prefill_percent, precision);
    let host = rates_at(both.host, Some(both.host_prefill_percent), precision);
    let mean = |gpu_s: f64, host_s: f64| on_gpu * gpu_s + (1.0 - on_gpu) * host_s;
    Rates { byte_s: mean(gpu.byte_s, host.byte_s), block_s: mean(gpu.block_s, host.block_s) }
}

fn rates_at(speed: SpeedReport, prefill_percent: Option<[u32; 2]>, precision: Precision) -> Rates {
    // The arrays cover only the two sliced precisions, so `Exact` is past their end and gets the defaults.
    let index = precision as usize;
    let bytes_s = speed.sliced_bytes_s.and_then(|sliced| sliced.get(index).copied()).unwrap_or(speed.bytes_s);
    let percent = prefill_percent.and_then(|sliced| sliced.get(index).copied()).unwrap_or(100);
    Rates { byte_s: 1.0 / bytes_s.max(1) as f64, block_s: 100.0 / (speed.rows_s as f64 * f64::from(percent)).max(1.0) }
}

/// The fraction of this node's experts of a stage that fit the GPU. `None` without CPU offload.
fn experts_on_gpu(view: &ModelView, device: u8, model: &LoadedModel, experts: &Experts) -> Option<f64> {
    let stages = view.offer().stage_offer()?;
    let gpu = stages.devices.get(usize::from(device)).filter(|device| device.offload.is_some())?;
    let sizes = model.meta.sizes.of_range(model.engine.layers());
    let fixed_bytes = sizes.fixed_bytes_with(model.engine.kv_tokens(), view.offer().limits().kv, model.trunk);
    let own = experts.hosted.iter().filter(|((host, _), _)| host.is_none());
    let own_bytes: f64 = own.map(|(_, (_, bytes))| *bytes as f64).sum();
    let gpu_room_bytes = gpu.fixed_bytes_max.saturating_sub(fixed_bytes);
    Some(gpu_share(gpu_room_bytes, own_bytes))
}

/// The profile of the stage on `device`, without its request load.
pub(super) fn of(view: &ModelView, loaded: &Loaded, device: u8, model: &LoadedModel) -> StageLoad {
    let sizes = &*model.meta.sizes;
    let spec = model.meta.spec();
    let experts = Experts::of(view, loaded, model);
    let state = view.mesh();
    let peers = view.peers();
    let advert_of = |node: NodeId| {
        let peer = state.members.get(&node).and_then(|member| peers.get(&ids::peer_id(&member.peer)?));
        view.advert_of(node, peer)
    };
    let measured = loaded.measured(device);
    let on_gpu = experts_on_gpu(view, device, model, &experts);
    let rates_of = |host: Option<NodeId>, precision| {
        let Some(node) = host else { return rates(measured.as_ref(), on_gpu, precision, sizes) };
        let offer = advert_of(node).and_then(|advert| advert.stage_offer).unwrap_or_default();
        rates(offer.devices.first(), None, precision, sizes)
    };

    // `step_s` is the time of a decode step, and `row_s` that of one prefill row. Both start with the stage's share of
    // the trunk, and then account for its experts, disk reads and remote calls.
    let share = model.engine.layers().len() as f64 / spec.num_hidden_layers().max(1) as f64;
    let Rates { byte_s, block_s } = rates(measured.as_ref(), Some(1.0), model.trunk, sizes);
    let blocks = sizes.trunk_experts() + sizes.shared_experts() * spec.sparse_layers().count() as f64;
    let mut step_s = share * sizes.trunk_bytes_read(model.trunk) as f64 * byte_s;
    let mut row_s = share * blocks * block_s;
    // The chance that a token uses a given expert.
    let active = sizes.pairs_per_token() as f64 / sizes.experts().len().max(1) as f64;
    for (&(host, precision), &(count, bytes)) in &experts.hosted {
        let Rates { byte_s, block_s } = rates_of(host, precision);
        step_s += active * bytes as f64 * byte_s;
        row_s += active * count as f64 * block_s;
    }
    let disk_rate = |measured: Option<u64>| measured.map_or(DISK_BYTES_S, |bytes_s| bytes_s.max(1) as f64);
    let paged_s = experts.read_s(disk_rate(view.offer().disk_bytes_s()), |node| {
        let advert = advert_of(node).filter(|advert| advert.stage_loads.iter().any(|load| load.pages))?;
        Some(disk_rate(advert.stage_offer?.disk_bytes_s))
    });
    step_s += active * paged_s;
    let chunk_rows =
        if experts.paged_bytes > 0 { paged_chunk_rows(sizes, model.engine.layers().len()) } else { CHUNK_ROWS_MAX };
    row_s = row_s.max(paged_row_s(paged_s, chunk_rows));
    for &(count, round_trip_ms) in experts.remote.values() {
        // The chance that a token uses at least one remote expert of this layer.
        let call_chance = 1.0 - (1.0 - active).powi(count as i32);
        let round_trip_s = f64::from(round_trip_ms) / 1e3;
        step_s += call_chance * round_trip_s;
        row_s += call_chance * sizes.row_bytes(Precision::Exact) as f64 / LINK_BYTES_S
            + round_trip_s / CHUNK_ROWS_MAX as f64;
    }
    let is_lossy = loaded.is_gate_biased() || view.resolve_wire(loaded.wire()) != WireMode::Fixed(WirePrecision::Exact);
    StageLoad {
        device,
        class: model.engine.class().to_string(),
        kv_tokens: loaded.kv_tokens_offered(&model.engine) as u64,
        step_us: (step_s * 1e6) as u32,
        prefill_us: (row_s * 1e6) as u32,
        has_experts: experts.missing == 0,
        pages: experts.paged_bytes > 0,
        calls_peers: !experts.remote.is_empty(),
        expert_loss: experts.loss() + if is_lossy && !experts.remote.is_empty() { LOSSY_CALLS } else { 0 },
        kv_bits: match view.offer().get().kv.unwrap_or_default() {
            KvPrecision::F32 => 32,
            KvPrecision::F16 => 16,
            KvPrecision::Q8 => 8,
        },
        ..StageLoad::default()
    }
}

#[cfg(test)]
mod tests {
    use coel_pipeline::Settings;
    use coel_placement::budget::disk_rate::STAGE_CHUNK_BYTES_MAX;

    use super::*;

    #[test]
    fn a_node_without_experts_waits_for_the_disks_of_its_hosts() {
        let half_on = |host: Option<u64>| ((host.map(NodeId), Precision::Exact), (1, 100));
        let pager = Experts { hosted: [None, Some(2)].map(half_on).into(), paged_bytes: 100, ..Experts::default() };
        let left_out = Experts { hosted: [Some(1), Some(2)].map(half_on).into(), ..Experts::default() };
        assert_eq!(pager.read_s(50.0, |_| Some(50.0)), 2.0);
        assert_eq!(left_out.read_s(50.0, |_| Some(50.0)), 2.0);
        assert_eq!(left_out.read_s(50.0, |_| None), 0.0);
    }

    #[test]
    fn plans_assume_two_chunks_in_half_of_a_stages_queue() {
        assert_eq!(2 * STAGE_CHUNK_BYTES_MAX, Settings::default().queued_bytes_max / 2);
    }
}
