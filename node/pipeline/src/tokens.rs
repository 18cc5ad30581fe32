//! A token sequence with a rolling hash of every prefix, by which two nodes check that they mean the same sequence.

use std::sync::Arc;

use crate::images::Images;
use crate::message::CacheOwner;

#[derive(Debug, Default)]
pub(crate) struct Tokens {
    /// Shared with a running job, so that a decode step does not copy the sequence.
    tokens: Arc<Vec<u32>>,
    /// `digests[i]` covers `tokens[..=i]`, and the images that start among them.
    digests: Vec<u64>,
    images: Arc<Images>,
    /// Set only on the entry. It is not part of the digests.
    pub owner: Option<CacheOwner>,
}

impl Tokens {
    pub fn new(images: Arc<Images>) -> Self {
        Self { images, ..Self::default() }
    }

    pub fn images(&self) -> &Arc<Images> {
        &self.images
    }

    pub fn len(&self) -> usize {
        self.tokens.len()
    }

    pub fn as_slice(&self) -> &[u32] {
        &self.tokens
    }

    pub fn share(&self) -> Arc<Vec<u32>> {
        self.tokens.clone()
    }

    /// The hash of the first `len` tokens, if there are that many.
    pub fn digest(&self, len: usize) -> Option<u64> {
        if len == 0 { Some(0) } else { self.digests.get(len - 1).copied() }
    }

    /// Replaces everything from `position` on.
    pub fn splice(&mut self, position: usize, more: &[u32]) {
        let tokens = Arc::make_mut(&mut self.tokens);
        tokens.truncate(position);
        tokens.extend_from_slice(more);
        self.digests.truncate(position);
        let mut digest = self.digests.last().copied().unwrap_or(0);
        self.digests.extend(more.iter().zip(self.digests.len()..).map(|(&token, at)| {
            digest = (digest ^ (u64::from(token) + 1) ^ self.images.salt(at)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            digest ^= digest >> 29;
            digest
        }));
    }
}
