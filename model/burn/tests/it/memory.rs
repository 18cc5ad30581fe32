//! Peak allocation of the CPU executor, counted over all threads of a dedicated process.

#[path = "../../../tests/support/allocator.rs"]
mod allocator;

use std::{env, path::Path, process::Command};

use coel_kernels::kv::KvPrecision;
use coel_weights::{checkpoint::Checkpoint, slices::Precision};

use crate::support::{Model, cache_shape, families};

/// The result of `work`, and the most bytes that it held at once.
fn peak<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let (result, [_, peak]) = allocator::measure(work);
    (result, peak)
}

#[test]
fn the_cache_and_a_batch_stay_within_their_bounds() {
    const CONTEXT: usize = 8192;
    const ALONE: &str = "COEL_TEST_ALONE";
    if env::var_os(ALONE).is_none() {
        let name = "memory::the_cache_and_a_batch_stay_within_their_bounds";
        let output =
            Command::new(env::current_exe().unwrap()).args(["--exact", name]).env(ALONE, "1").output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("ok. 1 passed"), "{report}");
        return;
    }
    let checkpoint = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixture")).unwrap();
    let (spec, mut kernels) = (checkpoint.spec(), coel_burn::on_cpu(0));
    for (precision, kv) in Precision::ALL.into_iter().zip(KvPrecision::ALL) {
        let shape = cache_shape(spec, CONTEXT, kv);
        let promised = (2 * shape.layers * CONTEXT * shape.kv_heads * kv.row_bytes(shape.head_dim)) as u64;
        let taken = peak(|| kernels.cache(shape)).1;
        assert!(taken <= promised + (1 << 20), "a {kv} cache takes {taken} of {promised} bytes");

        let tensors = checkpoint.tensors().clone().sliced(precision).unwrap();
        let (mut model, loaded) = peak(|| Model::load(&mut *kernels, spec, tensors, CONTEXT, kv));
        assert!(loaded <= promised + (1 << 20), "loading at {precision} copies weights: {loaded} bytes");
        for (rows, past) in [(256, 0), (64, 2048), (1, CONTEXT - 1)] {
            let tokens: Vec<_> = (0..rows as i64).collect();
            let (used, bound) =
                (peak(|| model.advance(&tokens, past, rows.min(32))).1, coel_burn::scratch_bytes(spec, rows, CONTEXT));
            assert!(used <= bound, "{rows} rows after {past} at {precision} and {kv} take {used} of {bound} bytes");
        }
    }
    for name in ["qwen4-exp", "deepseek-v4", "nemotron-h-latent", "glm5-next-shared"] {
        let checkpoint = Checkpoint::open(&families().join(name)).unwrap();
        let (spec, tokens) = (checkpoint.spec(), Vec::from_iter(0..256));
        let mut model = Model::load(&mut *kernels, spec, checkpoint.tensors().clone(), CONTEXT, KvPrecision::F16);
        let used = peak(|| model.advance(&tokens, CONTEXT - tokens.len(), 1)).1;
        let bound = coel_burn::scratch_bytes(spec, tokens.len(), CONTEXT);
        assert!(used <= bound, "{name} takes {used} of {bound} bytes");
    }
}
