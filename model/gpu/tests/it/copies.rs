//! Background copies of experts give the same weights as blocking ones.

use std::{iter::repeat_with, thread};

use coel_kernels::{DeviceExpert, DynKernels, Gated, streaming::Destination};
use coel_weights::{matrix::Matrix, packed::Encoding, slices::Weight};

use crate::device::gpu;

/// An expert of Qwen3.6-35B-A3B at Q4_K_M.
fn expert(seed: u64) -> Gated<Weight> {
    let random = |encoding, rows, cols, seed| Weight::Exact(Matrix::random(encoding, rows, cols, seed).unwrap());
    Gated {
        gate: random(Encoding::Q4_K, 512, 2048, seed),
        up: random(Encoding::Q4_K, 512, 2048, seed + 100),
        down: random(Encoding::Q6_K, 2048, 512, seed),
    }
}

fn bytes(expert: &Gated<Weight>) -> [Vec<u8>; 3] {
    expert.each().map(|weight| match weight {
        Weight::Exact(matrix) => matrix.bytes().to_vec(),
        Weight::Sliced(_) => unreachable!("the experts are packed"),
    })
}

fn download(kernels: &dyn DynKernels, expert: &DeviceExpert) -> Gated<Weight> {
    let mut pending = kernels.start_expert_download(expert);
    repeat_with(thread::yield_now).find_map(|()| pending()).unwrap()
}

#[test]
fn uploads_in_flight_together_wrap_around_the_pinned_ring() {
    let Some(kernels) = gpu() else { return };
    let mut experts: Vec<_> = (0..6).map(expert).collect();
    experts[3].down = Weight::Exact(Matrix::random(Encoding::Q8_0, 2200, 4096, 7).unwrap());
    let upload = |weights| kernels.start_expert_upload(weights, Destination::Cache).unwrap();
    let copies: Vec<_> = experts.iter().map(upload).collect();
    for (copy, weights) in copies.iter().zip(&experts) {
        assert!(bytes(&download(&*kernels, copy)) == bytes(weights));
    }
    assert!(kernels.use_blocking_copies(), "a background copy failed");
}

#[test]
fn the_staging_area_holds_two_waves() {
    let Some(kernels) = gpu() else { return };
    let experts = [1, 2, 3].map(expert);
    let stage = |index: usize| {
        assert!(kernels.reserve_expert_staging(2 * kernels.expert_bytes(&experts[index]), 4));
        kernels.start_expert_upload(&experts[index], Destination::Staging)
    };
    let first = stage(0).unwrap();
    let second = stage(1).unwrap();
    assert!(stage(2).is_none());
    drop(first);
    let third = stage(2).expect("a dropped wave frees its half, even if it was never used");
    assert!(bytes(&kernels.expert_weights(&second)) == bytes(&experts[1]));
    assert!(bytes(&kernels.expert_weights(&third)) == bytes(&experts[2]));
}

#[test]
fn slots_are_reused_and_a_full_destination_refuses_uploads() {
    let Some(kernels) = gpu() else { return };
    let experts = [1, 2, 3].map(expert);
    let size = kernels.expert_bytes(&experts[0]);
    kernels.reserve(size);
    for is_background in [true, false] {
        for to in [Destination::Cache, Destination::Staging] {
            for weights in &experts {
                assert!(kernels.reserve_expert_staging(2 * size, 1));
                let copy = kernels.start_expert_upload(weights, to).expect("the previous expert has freed its slots");
                assert!(bytes(&download(&*kernels, &copy)) == bytes(weights));
                assert!(bytes(&kernels.expert_weights(&copy)) == bytes(weights));
            }
        }
        assert_eq!(kernels.use_blocking_copies(), is_background);
    }
    for to in [Destination::Cache, Destination::Staging] {
        assert!(kernels.reserve_expert_staging(2 * size, 1));
        // The tensor cores' self-test may have left a slab of 16 MiB.
        let held: Vec<_> = (0..10).map_while(|_| kernels.start_expert_upload(&experts[0], to)).collect();
        assert!((1..10).contains(&held.len()));
    }
}
