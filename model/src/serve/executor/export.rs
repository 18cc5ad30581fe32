//! Copies pages and recurrent state out of the trunk's caches, and back in.

use super::Executor;
use crate::{
    nn::kv_cache::{CachePool, Carried, ExportError},
    serve::error::EngineError,
};

fn refused(error: ExportError) -> EngineError {
    EngineError::Call(error.to_string())
}

impl Executor {
    /// See [`KvCache::export`](crate::nn::kv_cache::KvCache::export).
    pub(crate) fn export_pages(
        &mut self,
        layer: usize,
        pool: CachePool,
        first: usize,
        pages: &[u32],
    ) -> Result<Vec<u8>, EngineError> {
        self.compute(|Self { kernels, trunk, .. }| {
            let (_, cache) = trunk.as_ref().ok_or(EngineError::NoTrunk)?;
            cache.export(&**kernels, layer, pool, first, pages).map_err(refused)
        })
    }

    /// See [`KvCache::import`](crate::nn::kv_cache::KvCache::import).
    pub(crate) fn import_pages(
        &mut self,
        layer: usize,
        pool: CachePool,
        pages: &[u32],
        bytes: &[u8],
    ) -> Result<(), EngineError> {
        self.compute(|Self { kernels, trunk, .. }| {
            let (_, cache) = trunk.as_mut().ok_or(EngineError::NoTrunk)?;
            cache.import(&**kernels, layer, pool, pages, bytes).map_err(refused)
        })
    }

    pub(crate) fn can_export_pages(&self) -> bool {
        self.kernels.can_export_pages()
    }

    /// Like [`resize_kv`](Self::resize_kv), but keeps the `carried` pages.
    pub(crate) fn carry_kv(&mut self, pages: usize, carried: &Carried) {
        self.unload_mtp();
        self.state.count(|activity| activity.pages = pages);
        let Some((trunk, old)) = self.trunk.take() else { return };
        self.trunk = Some((trunk, old.resized(&*self.kernels, self.state.cache_plan(), carried)));
    }
}
