//! The context that plans reserve.

use coel_store::Precision::{Exact, Q4};

use super::*;

/// A model with large weights and a KV cache of 8 KiB per token, so that a quarter of the memory always holds 32,768
/// tokens.
const LARGE: Shape = Shape { heads: [16, 4, 64], experts: [32, 4], context: 131_072, ..SMALL };

fn automatic(memory_bytes: u64) -> Node {
    Node { grows_kv: true, ..node(memory_bytes) }
}

/// The memory for the whole model with a context of `tokens`.
fn bytes(shape: Shape, precision: Precision, tokens: usize) -> u64 {
    let sizes = shape.model().sizes;
    sizes.fixed_bytes(tokens, precision) + sizes.experts_bytes(precision) + sizes.largest_expert_bytes(Exact)
}

#[test]
fn priority_is_fitting_then_context_then_precision() {
    let alone = |node| {
        let mesh = Mesh::settled(LARGE, [node]);
        assert_eq!(mesh.plan(None).1.context_tokens, Some(mesh.context_tokens()));
        (mesh.context_tokens(), mesh.precisions() == [Exact].into())
    };
    assert_eq!(alone(automatic(bytes(LARGE, Q4, 8192))), (8192, false));
    assert_eq!(alone(automatic(bytes(LARGE, Exact, 8192))), (32_768, false));
    assert_eq!(alone(automatic(bytes(LARGE, Exact, 32_768))), (32_768, true));
    assert_eq!(alone(node(bytes(LARGE, Exact, 8192))), (KV_TOKENS, true), "--kv-tokens wins");
    let exact = Node { accepts: Bounds::only(Exact), ..automatic(bytes(LARGE, Exact, 8192)) };
    assert_eq!(alone(exact), (8192, true), "--precision wins");
}

#[test]
fn context_gets_a_quarter_of_a_small_memory() {
    for memory_bytes in [3 * GB / 2, 2 * GB, 3 * GB] {
        let mesh = Mesh::settled(GRANITE, [automatic(memory_bytes)]);
        let share = mesh.sizes().kv_bytes(mesh.context_tokens(), KvPrecision::default()) as f64 / memory_bytes as f64;
        assert!((0.24..0.28).contains(&share), "{share}");
        assert!(mesh.plan(None).1.context_advice.unwrap().contains("`coel model context 32768`"));
    }
}

#[test]
fn context_comes_before_a_second_copy() {
    let mesh = Mesh::settled(LARGE, vec![automatic(bytes(LARGE, Exact, 8192)); 2]);
    assert_eq!((mesh.stages().len(), mesh.context_tokens(), mesh.precisions()), (2, 32_768, [Exact].into()));
    mesh.check();
}

#[test]
fn context_floor_lowers_precision_until_it_is_removed() {
    let mut mesh = Mesh::settled(GRANITE, vec![automatic(2 * GB); 2]);
    let before = (mesh.context_tokens(), mesh.precisions());
    assert!(before.0 < 32_768 && before.1 == [Exact].into(), "{before:?}");
    mesh.update(&Update::Context { model: MODEL, tokens: 40_000 });
    mesh.settle();
    mesh.check();
    assert!(mesh.context_tokens() == 40_000 && mesh.precisions() != before.1);
    mesh.update(&Update::Context { model: MODEL, tokens: 0 });
    mesh.settle();
    assert_eq!((mesh.context_tokens(), mesh.precisions()), before);
}

#[test]
fn homes_that_pool_experts_reserve_only_leftover_memory_for_context() {
    let home = automatic(bytes(LARGE, Q4, KV_TOKENS) * 9 / 10);
    let mut mesh = Mesh::new(LARGE, vec![home.clone(); 2]).with(Split::Experts, 2);
    (1..=2).for_each(|id| mesh.start(id, home.clone()));
    mesh.settle();
    let tokens = mesh.plan(None).1.context_tokens.unwrap();
    assert!((24_576..32_768).contains(&tokens) && mesh.report.problem.is_none(), "{tokens} {:?}", mesh.report);
    assert!(mesh.facts.members.values().all(|it| it.offer.as_ref().unwrap().kv_tokens == tokens as u64));
}

#[test]
fn a_gpu_with_offload_reserves_what_fits_beside_the_trunk() {
    let mesh = Mesh::new(LARGE, [node(GB)]);
    let reserved = |vram| {
        let budget = crate::models::NodeBudget {
            memory_bytes: vram + 16 * GB,
            vram_bytes: Some(vram),
            offload_bytes: Some(16 * GB),
            kv_tokens: 4096,
            ..Default::default()
        };
        mesh.facts.reserved_kv_tokens(&budget.limits(u64::MAX), Split::Auto, &BTreeSet::new())
    };
    assert_eq!([GB, mesh.sizes().fixed_bytes(16_384, Q4)].map(reserved), [32_768, 16_384]);
}
