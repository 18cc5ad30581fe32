//! Tests of this node's offers.

use coel_kernels::kv::KvPrecision;
use coel_placement::SpeedReport;
use coel_placement::budget::{DeviceOffer, StageOffer};

use super::*;
use crate::mesh::advert::ModelAdvert;

pub const LIMITS: Limits = Limits {
    memory_bytes: 100,
    vram_bytes: None,
    offload_bytes: None,
    disk_bytes: Some(50),
    kv_tokens: 16,
    kv: KvPrecision::F16,
    experts: Bounds::AUTO,
    trunk: Bounds::AUTO,
};

#[test]
fn subscribers_are_notified_only_of_changes() {
    let own = OwnOffer::new(&LIMITS);
    let mut changes = own.subscribe();
    own.set_memory(100);
    own.set_inventory(ModelId([3; 32]), false, None);
    assert!(!changes.has_changed().unwrap());
    own.set_inventory(ModelId([3; 32]), true, None);
    own.set_trunk(Precision::Q8);
    assert!(changes.has_changed().unwrap());
    let offer = changes.borrow_and_update().clone();
    assert!(offer.has_all_of(ModelId([3; 32])) && offer.trunk == Some(Precision::Q8), "{offer:?}");
    assert_eq!((offer.memory_bytes, offer.disk_bytes, offer.kv_tokens), (100, Some(50), 16));
    assert_eq!(offer.kv, Some(KvPrecision::F16));

    assert_eq!(own.trunk_accepts(), Some(Bounds::AUTO));
    own.base().fix_trunk(Precision::Q8);
    assert!(changes.has_changed().unwrap() && own.trunk_accepts().is_none());

    let (allowances, mut busy) = (own.allowance(), Allowance::default());
    assert!(!own.base().set_allowance(busy) && !allowances.has_changed().unwrap());
    busy.busy = true;
    assert!(own.base().set_allowance(busy) && allowances.has_changed().unwrap());
}

#[test]
fn each_model_has_its_own_offer_and_keeps_its_inventory_when_unloaded() {
    let (whole, first, second) = (OwnOffer::new(&LIMITS), ModelId([1; 32]), ModelId([2; 32]));
    whole.set_inventory(first, true, None);
    let (one, other, any) = (whole.for_model(first), whole.for_model(second), whole.any_changes());
    assert!(one.get().has_all_of(first) && other.get().complete_models.is_empty());
    one.set_inventory(second, true, None);
    assert_eq!((&one.get().complete_models, &other.get().complete_models), (&vec![first], &vec![second]));

    let (idle, untouched) = (one.advert(), other.subscribe());
    one.set_limits(&LIMITS, 40);
    one.fix_trunk(Precision::Q4);
    one.set_stage_offer(StageOffer::default());
    one.set_basis(1, Some(40));
    assert_eq!((other.for_model(first).get().memory_bytes, whole.get().memory_bytes), (40, 100));
    assert!(any.has_changed().unwrap() && !untouched.has_changed().unwrap());
    one.withdraw();
    assert_eq!(one.advert(), idle);
}

#[test]
fn context_lengths_and_both_bandwidths_reach_peers_and_outlast_an_unload() {
    let own = OwnOffer::new(&LIMITS).for_model(ModelId([1; 32]));
    let [gpu, host] = [300, 40].map(|bytes_s| SpeedReport { bytes_s, sliced_bytes_s: None, rows_s: 1 });
    let device = DeviceOffer {
        offload: Some(coel_placement::OffloadSpeeds { gpu, host, host_prefill_percent: [100; 2] }),
        ..DeviceOffer::default()
    };
    let mut stages = StageOffer::default();
    stages.devices.push(device);
    own.set_stage_offer(stages);
    let offers = own.any_changes();
    (0..3).for_each(|_| own.note_request(31_900, 200));
    assert!(!offers.has_changed().unwrap(), "requests change no offer");

    let bytes = coel_store::cbor::to_vec(&own.advert()).unwrap();
    let heard: ModelAdvert = coel_store::cbor::from_slice(&bytes, 1 << 16).unwrap();
    assert_eq!(heard, own.advert());
    own.withdraw();
    let demand = own.advert().demand;
    assert_eq!(demand.context_tokens, Some(32_000));
    assert_eq!(demand.offload_bytes_s.unwrap().map(u64::from), [300, 40]);
}

#[tokio::test]
async fn concurrent_callers_probe_the_disk_once() {
    let own = OwnOffer::new(&LIMITS);
    own.probe_disk(async { None }).await;
    let probes = std::cell::Cell::new(0u64);
    let probe = async || {
        probes.set(probes.get() + 1);
        tokio::task::yield_now().await;
        Some(900 / probes.get())
    };
    tokio::join!(own.probe_disk(probe()), own.probe_disk(probe()), own.probe_disk(probe()));
    assert_eq!((own.disk_bytes_s(), probes.get()), (Some(900), 1));
}
