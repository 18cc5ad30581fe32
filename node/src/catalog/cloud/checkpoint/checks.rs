//! The checks of a remote checkpoint that need some of its weights, and so cannot run on the sparse copy.

use std::collections::BTreeMap;

use bytes::Bytes;
use coel_weights::tensors::TensorView;

use super::headers::HEADER_BYTES;
use super::{CloudCheckpoint, CloudError, without_local_path};

impl CloudCheckpoint {
    /// Checks that a tied output head that is stored separately equals the embeddings. Downloads both.
    ///
    /// # Errors
    /// [`CloudError::Checkpoint`] if they differ.
    pub(crate) async fn check_head(&self) -> Result<(), CloudError> {
        let Some([head, embeddings]) = self.headers().copied_head() else { return Ok(()) };
        let stream = |view: &TensorView| {
            let range = view.offset..view.offset + view.bytes.len() as u64;
            self.repository.stream(&self.weight_files[view.source], range)
        };
        let mut is_same = (head.element, &head.shape) == (embeddings.element, &embeddings.shape);
        let mut head = stream(head);
        let mut embeddings = stream(embeddings);
        let mut one = Bytes::new();
        let mut other = Bytes::new();
        while is_same {
            if one.is_empty() {
                one = head.next().await?.unwrap_or_default();
            }
            if other.is_empty() {
                other = embeddings.next().await?.unwrap_or_default();
            }
            let common = one.len().min(other.len());
            if common == 0 {
                return Ok(());
            }
            is_same = one.split_to(common) == other.split_to(common);
        }
        let why = without_local_path(&self.headers().untied(), self.headers().dir());
        Err(CloudError::Checkpoint { location: self.location().to_string(), why })
    }

    /// Checks that the n-gram hash constants stored in the checkpoint equal those computed from its configuration.
    pub(crate) async fn check_ngram_hash(&self) -> Result<(), CloudError> {
        let constants = self.headers().hash_constants();
        let mut fetched = BTreeMap::new();
        let views: Vec<_> = constants.iter().collect();
        for (name, view) in views {
            // An oversized tensor is not fetched, and fails the comparison.
            if view.bytes.len() as u64 <= HEADER_BYTES {
                let range = view.offset..view.offset + view.bytes.len() as u64;
                fetched.insert(name, self.repository.read(&self.weight_files[view.source], range).await?.to_vec());
            }
        }
        let stored = constants.moved(|name, hole| Ok(fetched.remove(name).map_or_else(|| hole.clone(), Into::into)));
        stored.and_then(|stored| self.headers().check_hash_constants(&stored)).map_err(|error| {
            let why = without_local_path(&error, self.headers().dir());
            CloudError::Checkpoint { location: self.location.to_string(), why }
        })
    }
}
