//! The wire format of expert calls: its overhead, and each precision's effect on quality.
//!
//! This module installs the test binary's allocator, which counts allocations per thread.

#[path = "../../model/tests/support/allocator.rs"]
mod allocator;

use coel_calls::wire::{Call, decode_call, decode_reply, encode_call, encode_done};
use coel_common::rounding::{DIVERGENCES, WirePrecision};
use coel_common::router::Route;
use coel_common::sums::{ExpertSums, SumStep};
use coel_model::nn::expert_call::ExpertCall;
use serde_json::Value;

use self::allocator::ALLOCATIONS;
use crate::support::{coel, fixture, testnet, turn};

const CLASS: &str = "cpu-avx512/exact";

/// The median number of allocations in `work`. The median ignores runs that allocate pooled buffers: the first, and any
/// during which another test has borrowed them.
fn allocations<T>(work: impl Fn() -> T) -> usize {
    let mut counts = [(); 51].map(|()| {
        let before = ALLOCATIONS.get();
        std::hint::black_box(work());
        ALLOCATIONS.get() - before
    });
    counts.sort_unstable();
    counts[counts.len() / 2]
}

/// A call whose experts are the identity function, and its sums.
fn call(rows: usize, hidden: usize, precision: WirePrecision, is_sliced: bool) -> (Call, ExpertSums) {
    let routes = vec![vec![Route { expert: 100, weight: 0.5 }]; rows];
    let mut rows: Vec<f32> = (0..rows * hidden).map(|index| (index as f32).sin()).collect();
    let mut steps: Vec<_> = rows.chunks(hidden).map(SumStep::below).collect();
    rows.chunks_mut(hidden).zip(&mut steps).for_each(|(row, step)| precision.round(row, &routes[0], step));
    let (format, sums) = precision.formats(&rows, hidden, is_sliced);
    let call = Call { model: u32::MAX, format, sums, experts: ExpertCall { layer: 5, hidden, rows, routes, steps } };
    let sums = call.experts.sums(&call.experts.rows);
    (call, sums)
}

#[test]
fn encoding_allocates_nothing_and_decoding_only_what_it_returns() {
    for (precision, _) in DIVERGENCES {
        for is_sliced in [false, true] {
            let (call, sums) = call(8, 2048, precision, is_sliced);
            let frames = || (encode_call(&call), encode_done(CLASS, 500, &sums, call.sums));
            assert_eq!(allocations(frames), 0, "{precision}");
            let (out, back) = frames();
            assert_eq!(allocations(|| decode_call(&out).unwrap()), allocations(|| call.clone()), "{precision}");
            let reply = decode_reply(&back, &call).unwrap();
            assert_eq!(allocations(|| decode_reply(&back, &call).unwrap()), allocations(|| reply.clone()));
        }
    }
}

#[test]
fn headers_are_under_one_percent_of_a_single_row_frame() {
    let exact = WirePrecision::Exact;
    let wide = WirePrecision::BALANCED.and_finer().map(|precision| (2048, precision, false));
    for (hidden, precision, is_sliced) in wide.chain([(2048, exact, true), (256, exact, false)]) {
        let (call, sums) = call(1, hidden, precision, is_sliced);
        for frame in [encode_call(&call), encode_done(CLASS, 60_000, &sums, call.sums)] {
            let (header, payload) = (frame.header.len(), frame.payload.len());
            assert!(header * 100 < header + payload, "{hidden} values, {precision}: {header} bytes beside {payload}");
        }
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn measured_kl_divergence_matches_the_assumptions_of_auto() {
    let _turn = turn().await;
    let (model, file) = (fixture(), tempfile::NamedTempFile::new().unwrap());
    let beginning = |name| {
        let text = std::fs::read_to_string(model.join(format!("golden/{name}.txt"))).unwrap();
        text.chars().take(800).collect::<String>()
    };
    std::fs::write(&file, ["chat", "code", "encyclopedia", "plays", "speeches"].map(beginning).concat()).unwrap();
    let (model, text, mut finer_bytes) = (model.to_str().unwrap(), file.path().to_str().unwrap(), u64::MAX);
    for (precision, counted) in DIVERGENCES {
        let wire = precision.to_string();
        let ended =
            coel(["eval", "--model", model, "--device", "cpu", "--wire", &wire, "--json", "--text", text]).await;
        let report: Value = ended.json();
        let (nats, bytes) = (report["kl_divergence"].as_f64().unwrap(), report["bytes_per_token"].as_u64().unwrap());
        // On such a short text, a few tokens that are routed to other experts can change the mean by a factor of two.
        assert!((counted / 50.0..=counted * 2.0).contains(&nats) && bytes < finer_bytes, "{wire}: {report}");
        finer_bytes = bytes;
    }
}

#[tokio::test]
async fn a_mesh_answers_over_bf16_and_auto() {
    let _turn = turn().await;
    for wire in ["bf16", "auto"] {
        let report: Value =
            serde_json::from_str(testnet(["--once", "--json", "--nodes", "2", "--wire", wire]).await.printed())
                .unwrap();
        assert_eq!(report["answer"], "The capital of France is Paris.");
    }
}
