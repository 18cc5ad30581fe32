//! Attention on f16 tensor cores, against the CPU and against itself in other batches. It needs CUDA or its mock.

use coel_gpu::kernels::TensorCores;
use coel_kernels::{
    DeviceCache, DeviceRows, DynKernels,
    angles::Rotary,
    attention::Attend,
    groups::Groups,
    kv::{
        CacheShape,
        KvPrecision::{self, F16, F32, Q8},
        Span,
    },
    variant::Variant,
};

use crate::{
    device::{gpu, gpu_with},
    kernels::{check, distance},
    mixers::{angles, rows_at},
    support::{identity_angles, oracle, rng, rows},
};

/// The largest error relative to the largest output, for scores with a standard deviation of 5.
const TOLERANCE: f32 = 4e-3;
/// The stored positions. The last page is only partly filled.
const POSITIONS: usize = 601;

/// The test device, if it attends on tensor cores.
fn tensor_cores() -> Option<Box<dyn DynKernels>> {
    let mut kernels = gpu()?;
    let routing = kernels.routing().unwrap();
    routing.offer_f16_attention(64, F16);
    assert_eq!(routing.variant().f16_attention, routing.offered_variant().tensor_cores);
    routing.variant().f16_attention.then_some(kernels)
}

/// One session with random keys and values, on pages in reverse order.
struct Session {
    shape: CacheShape,
    cache: DeviceCache,
    pages: Vec<u32>,
}

impl Session {
    /// Everything in the cache that the session has not written is NaN.
    fn new(kernels: &mut dyn DynKernels, shape: CacheShape) -> Self {
        let mut cache = kernels.cache(shape);
        let pages = Vec::from_iter((0..shape.pages as u32).rev());
        let stale = vec![0xFF; kernels.export_pages(&cache, 0, &pages).len()];
        kernels.import_pages(&mut cache, 0, &pages, &stale);
        let mut rng = rng(1);
        let widths = [shape.heads, shape.kv_heads, shape.kv_heads].map(|heads| heads * shape.head_dim);
        let qkv = widths.map(|width| kernels.upload(rows(POSITIONS, width, &mut rng), width));
        let spans = [Span { rows: POSITIONS, past: 0, pages: &pages }];
        kernels.append(&mut cache, 0, &spans, qkv, (&identity_angles(POSITIONS, 2)).into());
        Self { shape, cache, pages }
    }

    /// The spans and the queries of one batch of `chunks`, each given as `(past, rows)`.
    fn batch(&self, kernels: &dyn DynKernels, chunks: &[(usize, usize)]) -> (Vec<Span<'_>>, DeviceRows) {
        let spans = chunks.iter().map(|&(past, rows)| Span { rows, past, pages: &self.pages });
        let positions = Vec::from_iter(chunks.iter().flat_map(|&(past, rows)| past..past + rows));
        (spans.collect(), rows_at(kernels, &positions, self.shape.heads * self.shape.head_dim, 2))
    }

    /// With a window, it also has sinks, as in gpt-oss.
    fn attend(&self, kernels: &mut dyn DynKernels, window: Option<usize>, chunks: &[(usize, usize)]) -> Vec<f32> {
        let (spans, q) = self.batch(kernels, chunks);
        let sinks = kernels.vector(rows(1, self.shape.heads, &mut rng(3)));
        let mut how = Attend::new(1.0 / (self.shape.head_dim as f32).sqrt());
        how.window = window;
        how.sinks = window.map(|_| &sinks);
        let out = kernels.attend(q, &self.cache, 0, &spans, how);
        kernels.download(out)
    }

    /// Replaces the rows of `chunk`, which are within one page, and attends with a gate. One operation must have the
    /// results of three, in the cache too. Returns its launches.
    #[track_caller]
    fn check_append(
        &mut self,
        kernels: &mut dyn DynKernels,
        (past, count): (usize, usize),
        window: Option<usize>,
        half: usize,
        norm_widths: Option<[usize; 2]>,
    ) -> u64 {
        let Self { shape, cache, pages } = self;
        let case = format!("{shape:?}, position {past}, window {window:?}");
        let spans = [Span { rows: count, past, pages }];
        let page = [pages[past / shape.page_tokens]];
        let positions = Vec::from_iter(past..past + count);
        let [q, k, v, gate] = [(shape.heads, 4), (shape.kv_heads, 5), (shape.kv_heads, 6), (shape.heads, 7)]
            .map(|(heads, seed)| rows_at(kernels, &positions, heads * shape.head_dim, seed));
        let qkv = [q, k, v];
        let mut rng = rng(8);
        let norms = norm_widths.map(|widths| widths.map(|width| kernels.vector(rows(1, width, &mut rng))));
        let angles = angles(&positions, half);
        let rotary =
            || Rotary { norms: norms.as_ref().map(<[_; 2]>::each_ref), eps: 1e-6, clip: Some(1.5), angles: &angles };
        let how = || Attend { window, ..Attend::new(0.1) };

        // This goes first, so that it cannot find its rows in the cache.
        let before = kernels.routing().unwrap().counts();
        let at_once = kernels.append_and_attend(cache, 0, &spans, qkv.clone(), rotary(), how(), Some(&gate));
        let launches = (kernels.routing().unwrap().counts() - before).launches;
        let stored = kernels.export_pages(cache, 0, &page);
        let q = kernels.append(cache, 0, &spans, qkv, rotary());
        let mixed = kernels.attend(q, cache, 0, &spans, how());
        let apart = kernels.sigmoid_gate(mixed, &gate);
        check(&kernels.download(at_once), &kernels.download(apart), &case);
        assert!(stored == kernels.export_pages(cache, 0, &page), "{case}: the cache differs");
        launches
    }
}

fn shape([heads, kv_heads, head_dim]: [usize; 3], precision: KvPrecision, page_tokens: usize) -> CacheShape {
    CacheShape { layers: 1, pages: POSITIONS / page_tokens + 2, page_tokens, heads, kv_heads, head_dim, precision }
}

/// Compares a batch with the CPU's, and with its rows decoded one by one from pages of another size.
#[track_caller]
fn check_attention(heads: [usize; 3], precision: KvPrecision, windows: &[Option<usize>]) {
    let Some(mut kernels) = tensor_cores() else { return };
    let kernels = &mut *kernels;
    let cpu = &mut oracle();
    // The chunks cross a step, a tile and a run, and end with the session.
    let chunks = [(0, 3), (27, 8), (245, 23), (599, 2)];
    let decoded = Vec::from_iter(chunks.iter().flat_map(|&(past, rows)| past..past + rows).map(|past| (past, 1)));
    let session = Session::new(kernels, shape(heads, precision, 32));
    let repaged = Session::new(kernels, shape(heads, precision, 7));
    let reference = Session::new(cpu, shape(heads, precision, 32));
    for window in windows {
        let case = format!("{heads:?}, {precision}, window {window:?}");
        let found = session.attend(kernels, *window, &chunks);
        let off = distance(&found, &reference.attend(cpu, *window, &chunks));
        println!("{case}: off by {off:.1e}");
        // The portable kernel is within 2e-6.
        assert!(2e-6 < off && off < TOLERANCE, "{case}: off by {off}");
        check(&repaged.attend(kernels, *window, &decoded), &found, &case);
        // A batch this small splits its runs.
        let width = heads[0] * heads[2];
        for (first_row, chunk) in [(0, (0, 3)), (9, (33, 1)), (22, (256, 1)), (34, (599, 2))] {
            let alone = repaged.attend(kernels, *window, &[chunk]);
            check(&alone, &found[first_row * width..][..chunk.1 * width], &format!("{case}, {chunk:?} alone"));
        }
    }
}

#[test]
fn heads_of_64_values_match_the_cpu_in_any_batch() {
    check_attention([6, 2, 64], F16, &[None, Some(1), Some(100), Some(300)]);
    check_attention([1, 1, 64], Q8, &[None]);
}

#[test]
fn heads_of_128_values_match_the_cpu_in_any_batch() {
    check_attention([8, 1, 128], F16, &[None]);
    check_attention([4, 1, 128], Q8, &[Some(100)]);
}

#[test]
fn heads_of_256_values_match_the_cpu_in_any_batch() {
    check_attention([4, 1, 256], F16, &[None]);
    check_attention([2, 1, 256], Q8, &[Some(100)]);
}

#[test]
fn a_group_of_heads_may_exceed_a_cube() {
    check_attention([70, 1, 64], F16, &[Some(40)]);
}

#[test]
fn a_prompt_that_folds_three_runs_has_the_bits_of_decode() {
    const PAST: usize = 301;
    const HEADS: [usize; 3] = [16, 2, 64];
    let Some(mut kernels) = tensor_cores() else { return };
    let session = Session::new(&mut *kernels, shape(HEADS, F16, 32));
    let width = HEADS[0] * HEADS[2];
    for window in [None, Some(300)] {
        // Its cubes fill up to 225 multiprocessors.
        let prompt = session.attend(&mut *kernels, window, &[(PAST, POSITIONS - PAST)]);
        for position in [PAST, 511, 512, 554, 555, 600] {
            let decoded = session.attend(&mut *kernels, window, &[(position, 1)]);
            check(&decoded, &prompt[(position - PAST) * width..][..width], &format!("{position}, window {window:?}"));
        }
    }
}

#[test]
fn a_gate_takes_no_launch() {
    let Some(mut kernels) = gpu() else { return };
    let mut session = Session::new(&mut *kernels, shape([1, 1, 64], F32, 32));
    assert_eq!(session.check_append(&mut *kernels, (40, 2), None, 2, None), 3);
}

#[test]
fn a_single_row_is_stored_within_its_runs_with_the_same_bits() {
    let Some(mut kernels) = tensor_cores() else { return };
    let kernels = &mut *kernels;
    // The second shape has two cubes of queries, and the last rotates a quarter of each head.
    for (heads, half, is_normed) in [([6, 2, 64], 32, false), ([18, 1, 128], 64, true), ([4, 2, 256], 32, true)] {
        let mut session = Session::new(kernels, shape(heads, F16, 32));
        let norm_widths = is_normed.then_some([heads[2]; 2]);
        // The row starts the session, ends a run, starts a run, or is within a step.
        for (past, window) in [(0, None), (255, None), (256, None), (600, Some(100)), (333, Some(1))] {
            assert_eq!(session.check_append(kernels, (past, 1), window, half, norm_widths), 2, "{heads:?}, {past}");
        }
        let row_widths = [heads[0], heads[1]].map(|count| count * heads[2]);
        assert_eq!(session.check_append(kernels, (40, 1), None, half, Some(row_widths)), 3, "norms of whole rows");
    }
}

#[test]
fn chosen_groups_match_the_cpu_and_dense_attention() {
    check_groups(F16, 256, 1);
    check_groups(Q8, 256, 1);
    // These rows are a prompt, whose runs are folded.
    check_groups(F16, 128, 17);
}

/// A row that sees few groups is computed with or without a list, depending on the other rows of its batch.
#[track_caller]
fn check_groups(precision: KvPrecision, head_dim: usize, late_rows: usize) {
    const RATIO: usize = 4;
    const CHOSEN: usize = 70;
    let Some(mut kernels) = tensor_cores() else { return };
    let [(found, dense), (expected, _)] = [&mut *kernels, &mut oracle()].map(|kernels| {
        let session = Session::new(kernels, shape([4, 2, head_dim], precision, 32));
        let (spans, q) = session.batch(kernels, &[(RATIO * CHOSEN - 2, 1), (599 - late_rows, late_rows)]);
        let strides = std::iter::once(1).chain(std::iter::repeat_n(2, late_rows));
        let lists = strides.flat_map(|stride| (0..CHOSEN).map(move |slot| (stride * slot) as f32));
        let chosen = kernels.upload(lists.collect(), CHOSEN);
        let groups = Groups { ratio: RATIO, chosen: Some(&chosen), pooled: None };
        let out =
            kernels.attend_groups(q, &session.cache, 0, &spans, Attend::new(1.0 / (head_dim as f32).sqrt()), groups);
        (kernels.download(out), session.attend(kernels, None, &[(RATIO * CHOSEN - 2, 1)]))
    });
    assert!(distance(&found, &expected) < TOLERANCE, "off by {}", distance(&found, &expected));
    check(&found[..dense.len()], &dense, "a row that sees all groups");
}

#[test]
fn large_values_stay_finite_and_a_nan_stays_in_its_session() {
    let Some(mut kernels) = tensor_cores() else { return };
    for precision in [F16, Q8] {
        let mut cache = kernels.cache(shape([1, 1, 64], precision, 32));
        let spans = [&[0], &[1], &[2], &[3]].map(|pages| Span { rows: 1, past: 0, pages });
        let mut qkv = [[1.0f32; 4 * 64]; 3];
        qkv[2][0] = 1e30;
        qkv[2][64] = f32::NAN;
        qkv[1][2 * 64] = f32::INFINITY;
        let qkv = qkv.map(|values| kernels.upload(values.to_vec(), 64));
        let q = kernels.append(&mut cache, 0, &spans, qkv, (&identity_angles(4, 2)).into());
        let out = kernels.attention(q, &cache, 0, None, &spans);
        let is_finite = Vec::from_iter(kernels.download(out).iter().step_by(64).map(|value| value.is_finite()));
        assert_eq!(is_finite, [true, false, false, true], "{precision}");
    }
}

#[test]
fn the_class_changes_only_with_the_kernel() {
    let Some((mut kernels, mut plain)) = gpu().zip(gpu_with(TensorCores::Off)) else { return };
    let portable = kernels.class();
    let offer = |kernels: &mut dyn DynKernels, head_dim, precision| {
        kernels.routing().unwrap().offer_f16_attention(head_dim, precision);
        kernels.class()
    };
    assert_eq!(offer(&mut *plain, 64, F16), portable);
    for (head_dim, precision) in [(32, F16), (512, F16), (64, F32)] {
        assert_eq!(offer(&mut *kernels, head_dim, precision), portable);
    }
    let variant = kernels.routing().unwrap().variant();
    assert_eq!(offer(&mut *kernels, 64, F16).starts_with("cuda-sm"), variant.tensor_cores);

    // An F32 cache is never rounded, and no cache is after a fallback.
    let mut check_portable = |kernels: &mut dyn DynKernels, precision| {
        let [found, expected] = [kernels, &mut *plain].map(|kernels| {
            let session = Session::new(kernels, shape([1, 1, 64], precision, 32));
            session.attend(kernels, None, &[(40, 2)])
        });
        check(&found, &expected, "the portable kernel");
    };
    check_portable(&mut *kernels, F32);
    kernels.routing().unwrap().set_variant(Variant { f16_attention: false, ..variant });
    assert_eq!(offer(&mut *kernels, 64, F16), portable);
    check_portable(&mut *kernels, F16);
}
