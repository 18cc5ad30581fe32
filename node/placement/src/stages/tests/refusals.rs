//! The amount in a refusal for lack of memory works, as it is printed.

use super::*;
use crate::encoders::memory::kept_bytes_max;
use crate::size::Size;

/// The size that follows `words` in `refusal`.
pub(crate) fn amount_after(refusal: &impl ToString, words: &str) -> u64 {
    let refusal = refusal.to_string();
    let (_, rest) = refusal.split_once(words).expect(&refusal);
    let end = rest.find('B').expect(&refusal);
    rest[..=end].replace(' ', "").parse::<Size>().unwrap().0
}

fn limits(memory_bytes: u64, accepts: Bounds) -> Limits {
    Limits {
        memory_bytes,
        vram_bytes: None,
        offload_bytes: None,
        disk_bytes: None,
        kv_tokens: KV_TOKENS,
        kv: KvPrecision::default(),
        experts: accepts,
        trunk: accepts,
    }
}

#[test]
fn the_amounts_for_a_trunk_and_for_offload_work() {
    for shape in [SMALL, DENSE, GRANITE] {
        let sizes = shape.model().sizes;
        for accepts in Precision::ALL.map(Bounds::only) {
            let trunk = |bytes| sizes.check_memory("m", &limits(bytes, accepts));
            assert_eq!(trunk(amount_after(&trunk(1).unwrap_err(), "buffers need ")), Ok(()));
            let offload = |bytes| {
                let limits = Limits { offload_bytes: Some(bytes), disk_bytes: Some(GB), ..limits(GB, accepts) };
                sizes.check_offload(&limits, accepts.lowest())
            };
            assert_eq!(offload(amount_after(&offload(1).unwrap_err(), "that needs ")), Ok(()));
        }
    }
}

#[test]
fn the_amount_for_stages_works() {
    for shape in [SMALL, DENSE] {
        for count in 1..=3 {
            let mut nodes = vec![holding(shape, 0.02); count];
            let refusal = Mesh::settled(shape, nodes.clone()).report.problem.clone().unwrap();
            nodes[0] = node(amount_after(&refusal, "KV cache need "));
            assert_eq!(Mesh::settled(shape, nodes).report.problem, None, "{refusal}");
        }
    }
}

#[test]
fn the_amount_for_a_split_by_experts_works() {
    for share in [0.22, 0.25] {
        let small = holding(DENSE, share);
        let mut mesh = Mesh::settled(DENSE, vec![small.clone(); 2]);
        mesh.state().settings.split = Split::Experts;
        mesh.settle();
        let more = amount_after(mesh.report.problem.as_ref().unwrap(), "on a node by ");
        mesh.start(1, node(small.devices[0] + more));
        mesh.settle();
        assert_eq!(mesh.report.problem, None);
    }
}

/// The refusals of adapters and encoders rely on this bound.
#[test]
fn no_budget_makes_a_model_keep_more_than_its_bound() {
    let kv = KvPrecision::default();
    let sizes = GRANITE.model().sizes;
    for memory_bytes in [GB, 2 * GB, 5 * GB, 100 * GB] {
        let mesh = Mesh::new(GRANITE, [Node { grows_kv: true, ..node(memory_bytes) }]);
        let offer = mesh.facts.members[&NodeId(1)].offer.as_ref().unwrap();
        let fixed = sizes.fixed_bytes_with(offer.kv_tokens as usize, kv, offer.trunk.unwrap());
        assert!(fixed + sizes.paging_bytes_min(Precision::Exact) <= kept_bytes_max(&sizes, KV_TOKENS, kv));
    }
}
