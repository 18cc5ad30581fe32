//! Loads and frees an engine's weights: the trunk, the MTP layer and experts.

use coel_weights::{checkpoint::Checkpoint, layout::ExpertId, slices::PartBlobs, tensors::Tensors};

use super::Engine;
use crate::{
    nn::trunk::needed_tensors,
    serve::{
        error::EngineError,
        jobs::{Job, Reconfiguration},
    },
};

impl Engine {
    /// Loads the trunk from the blobs of its parts. Each part has an exact blob, a base slice, or base and refine
    /// slices. On the CPU, the bytes are used in place.
    pub async fn load_trunk(&self, parts: Vec<impl Into<PartBlobs>>) -> Result<(), EngineError> {
        let parts = parts.into_iter().enumerate();
        let parts = parts.map(|(index, blobs)| Tensors::parse_part(blobs.into(), &format!("trunk part {index}")));
        self.load_trunk_tensors(Tensors::merge(parts.collect::<Result<Vec<_>, _>>()?)?).await
    }

    /// Loads the trunk from parsed tensors, such as a mapped checkpoint. An engine for a range of layers takes their
    /// [`range_tensors`](coel_weights::layout::range_tensors), their n-gram tables and nothing else.
    pub async fn load_trunk_tensors(&self, tensors: Tensors) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::LoadTrunk { tensors, embedding_on_disk: false, reply }).await
    }

    /// Like [`load_trunk_tensors`](Self::load_trunk_tensors), but reads embedding rows from disk on demand, unless the
    /// table is tied to the output head.
    pub async fn load_trunk_without_embedding(&self, tensors: Tensors) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::LoadTrunk { tensors, embedding_on_disk: true, reply }).await
    }

    /// Frees the trunk so that another can be [loaded](Self::load_trunk). Requests wait until then, and are recomputed
    /// with the new trunk. Expert calls are served meanwhile.
    pub async fn unload_trunk(&self) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::Reconfigure { change: Reconfiguration::UnloadTrunk, reply }).await
    }

    /// Loads or frees the MTP layer, which the ledger counts with the trunk. An engine without the model's first layer
    /// also needs the embedding table in `tensors`. Unloading the trunk or resizing the KV pool frees the layer too.
    pub async fn set_mtp(&self, tensors: Option<Tensors>) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::SetMtp { tensors, reply }).await
    }

    /// Whether sessions can propose drafts.
    pub fn has_mtp(&self) -> bool {
        self.queue.state.has_mtp()
    }

    /// Cache bytes of an MTP layer, excluding its weights. `None` if this engine cannot use one.
    pub fn mtp_cache_bytes(&self) -> Option<u64> {
        self.queue.state.mtp_plan().map(|(spec, pool)| pool.mtp_bytes(&spec))
    }

    /// Loads expert `id` from its exact blob, its base blob, or base and refine; one already held is replaced.
    pub async fn load_expert(&self, id: ExpertId, blobs: impl Into<PartBlobs>) -> Result<(), EngineError> {
        let tensors = Tensors::parse_part(blobs.into(), &id.to_string())?;
        self.load_expert_tensors(id, tensors).await
    }

    /// Loads expert `id` from parsed tensors.
    pub async fn load_expert_tensors(&self, id: ExpertId, tensors: Tensors) -> Result<(), EngineError> {
        self.check_expert(id)?;
        self.queue.ask(|reply| Job::LoadExpert { id, tensors, reply }).await
    }

    /// Registers expert `id` on disk, to be loaded on demand into the cache of
    /// [`EngineSettings::disk_cache_bytes`](super::EngineSettings::disk_cache_bytes). Replaces any copy already held.
    ///
    /// The tensors must be in whole files, [mapped sparsely](coel_weights::memory::WeightBytes::map_sparsely). They do
    /// not stay mapped.
    pub async fn load_expert_tensors_on_disk(&self, id: ExpertId, tensors: Tensors) -> Result<(), EngineError> {
        self.check_expert(id)?;
        self.queue.ask(|reply| Job::LoadExpertOnDisk { id, tensors, reply }).await
    }

    /// Resizes the memory cache for experts on disk, and waits until it fits.
    ///
    /// Growing takes effect at once. When shrinking, pinned experts stay until they are computed, and the
    /// [ledger](Self::memory) counts them until then. A later call ends the wait early.
    pub async fn set_disk_cache_bytes(&self, bytes: u64) -> Result<(), EngineError> {
        self.queue.ask(|reply| Job::SetDiskCacheBytes { bytes, reply }).await
    }

    /// Loads the trunk and the experts of the engine's layers directly from a checkpoint.
    pub async fn load_checkpoint(&self, checkpoint: &Checkpoint) -> Result<(), EngineError> {
        let layers = self.layers();
        let trunk = match self.settings().layers {
            None => checkpoint.trunk(),
            Some(_) if layers.is_empty() => return Ok(()),
            Some(_) => {
                let names = needed_tensors(self.spec(), layers.clone());
                checkpoint.trunk().select(names.iter().map(|tensor| tensor.name.as_str()))
            }
        };
        self.load_trunk_tensors(trunk).await?;
        for id in checkpoint.spec().experts().filter(|id| layers.contains(&usize::from(id.layer))) {
            self.load_expert_tensors(id, checkpoint.expert(id)).await?;
        }
        Ok(())
    }

    /// Unloads expert `id`, and returns whether it was held.
    pub async fn drop_expert(&self, id: ExpertId) -> Result<bool, EngineError> {
        self.queue.ask(|reply| Job::DropExpert { id, reply }).await
    }
}
