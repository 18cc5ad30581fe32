//! The one cache type of the GPU kernels, which holds either pages or recurrent state.

use self::transfer::Layer;
use crate::{kv_cache::PagedCache, state_pool::StatePool};

mod transfer;

/// The KV pages or recurrent state of some layers, for all sessions on one device.
#[derive(Debug)]
pub(crate) struct GpuCache(pub(crate) Contents);

#[derive(Debug)]
pub(crate) enum Contents {
    Pages(PagedCache),
    State(StatePool),
}

impl GpuCache {
    pub(crate) fn pages(&self) -> &PagedCache {
        match &self.0 {
            Contents::Pages(pages) => pages,
            Contents::State(_) => panic!("attention needs a KV cache, not a pool of recurrent state"),
        }
    }

    pub(crate) fn layer(&self, layer: usize) -> Layer<'_> {
        let (buffers, page_words) = match &self.0 {
            Contents::Pages(pages) => pages.buffers(layer),
            Contents::State(pool) => pool.buffers(layer),
        };
        Layer { buffers, page_words }
    }

    pub(crate) fn state(&mut self) -> &mut StatePool {
        match &mut self.0 {
            Contents::State(pool) => pool,
            Contents::Pages(_) => panic!("a recurrent layer needs a pool of state, not a KV cache"),
        }
    }
}
