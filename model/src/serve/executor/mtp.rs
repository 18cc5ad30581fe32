//! Holds the MTP layer beside the trunk, and drafts with it.

use coel_kernels::DynKernels;
use coel_weights::tensors::Tensors;

use super::Executor;
use crate::{
    nn::{
        batch::Batch,
        mtp::{CachedSequence, Mtp},
        trunk::Trunk,
    },
    serve::error::EngineError,
};

impl Executor {
    /// Replaces the MTP layer with the one in `tensors`, or unloads it for `None`.
    pub(crate) fn set_mtp(&mut self, tensors: Option<&Tensors>) -> Result<(), EngineError> {
        self.unload_mtp();
        let Some(tensors) = tensors else { return Ok(()) };
        let why = "MTP requires a model with an MTP layer, an engine that holds the last layer, and the tuned executor";
        let (spec, pool) = self.state.mtp_plan().ok_or_else(|| EngineError::Call(why.into()))?;
        self.mtp = Some(self.compute(|Self { kernels, trunk, .. }| {
            let (trunk, _) = trunk.as_ref().ok_or(EngineError::NoTrunk)?;
            Ok(Mtp::load(&**kernels, trunk, &spec, tensors, pool)?)
        })?);
        self.state.mtp_loaded(tensors.data_bytes() + pool.mtp_bytes(&spec));
        Ok(())
    }

    pub(super) fn unload_mtp(&mut self) {
        self.mtp = None;
        self.state.mtp_loaded(0);
    }

    /// Runs the MTP layer over a completed batch, to keep its cache current.
    pub(crate) fn update_mtp(&mut self, batch: &Batch) {
        self.with_mtp(|mtp, kernels, trunk| {
            let rows = batch.normed_rows(kernels);
            mtp.follow(kernels, trunk, batch.chunks(), &batch.images.layouts, rows);
        });
    }

    /// See [`Mtp::propose`].
    pub(crate) fn propose(
        &mut self,
        sequence: CachedSequence<'_>,
        held: usize,
        token: u32,
        count: usize,
    ) -> Vec<(u32, f32)> {
        self.with_mtp(|mtp, kernels, trunk| mtp.propose(kernels, trunk, sequence, held, token, count))
            .unwrap_or_default()
    }

    /// See [`Mtp::export`]. Empty if the layer is not loaded, or cannot export the pages.
    pub(crate) fn export_mtp(&mut self, pages: &[u32]) -> Vec<u8> {
        self.with_mtp(|mtp, kernels, _| mtp.export(kernels, pages).ok()).flatten().unwrap_or_default()
    }

    /// See [`Mtp::import`]. It must be called for every page that is imported into the full pool.
    pub(crate) fn import_mtp(&mut self, pages: &[u32], bytes: &[u8]) {
        if let Some(Err(error)) = self.with_mtp(|mtp, kernels, _| mtp.import(kernels, pages, bytes)) {
            tracing::warn!(%error, "cannot restore the cache of the multi-token prediction layer");
        }
    }

    /// Runs `work` on the MTP layer, if it is loaded. A failure unloads the layer, but fails no request.
    fn with_mtp<T>(&mut self, work: impl FnOnce(&mut Mtp, &mut dyn DynKernels, &Trunk) -> T) -> Option<T> {
        self.mtp.as_ref()?;
        let computed = self.compute(|executor| {
            let Self { mtp: Some(mtp), trunk: Some((trunk, _)), kernels, .. } = &mut *executor else {
                return Err(EngineError::NoTrunk);
            };
            let result = work(mtp, &mut **kernels, trunk);
            executor.flush();
            Ok(result)
        });
        if let Err(error) = &computed {
            tracing::warn!(%error, "unloading the multi-token prediction layer");
            self.unload_mtp();
        }
        computed.ok()
    }
}
