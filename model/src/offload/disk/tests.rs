//! Tests of the driver, on the bundled model's files.

use std::{future::poll_fn, path::Path};

use coel_weights::folder::ModelFolder;

use super::*;
use crate::serve::engine::block_on;

/// Keeps every expert beyond its eviction, as a running upload does.
#[derive(Default)]
struct Uploads(Vec<Tensors>);

impl CacheSink for Uploads {
    fn loaded(&mut self, _: ExpertId, _: Precision, tensors: &Tensors) -> Result<(), LoadError> {
        self.0.push(tensors.clone());
        Ok(())
    }

    fn evicted(&mut self, _: ExpertId) {}
}

#[test]
fn an_expert_that_is_evicted_during_its_upload_leaves_the_count() {
    let folder = ModelFolder::open(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixture"))).unwrap();
    let expert = |id| folder.expert(id, Precision::Exact).unwrap();
    let ids = (0..8).map(|index| ExpertId { layer: 0, index });
    let budget = 3 * expert(ExpertId { layer: 0, index: 0 }).data_bytes();
    let mut disk = DiskOffload::new(budget, 1).unwrap();
    let mut uploads = Uploads::default();
    for id in ids.clone() {
        disk.add(id, &expert(id), &mut uploads).unwrap();
        let claim = disk.claim();
        disk.need(claim, &[id], &mut uploads);
        while !disk.is_ready(claim) {
            block_on(poll_fn(|context| disk.poll(context)));
            disk.settle(&mut uploads);
        }
        disk.release(claim, &mut uploads);
        assert!(disk.bytes() <= budget, "{} bytes after {id}, with a budget of {budget}", disk.bytes());
    }
    assert_eq!(uploads.0.len(), 8);
    for (id, uploaded) in ids.zip(&uploads.0) {
        for ((name, found), (_, expected)) in uploaded.iter().zip(expert(id).iter()) {
            assert!(found.bytes.as_slice() == expected.bytes.as_slice(), "{name} was overwritten");
        }
    }
}
