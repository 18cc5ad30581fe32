//! Loads adapters within the memory budget.
//!
//! The planner does not count adapters, so that using one never changes the precision of the base model. A load first
//! takes free memory, then evicts idle adapters. If it needs more, it raises the
//! [reservation](super::Adapters::reserved). To free that memory, hosting shrinks the KV pool if it has grown, and
//! moves the least popular experts to disk.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_adapters::Adapter;
use coel_adapters::stored::Manifest;
use coel_base::system::run_blocking;
use coel_model::nn::adapter::LoadedAdapter;
use coel_placement::encoders::memory::kept_bytes_max;
use coel_placement::size::Size;
use coel_store::{BlobId, Precision, Rounded};
use tokio::time::timeout;
use tracing::info;

use super::{AdapterError, Registry};

/// An adapter that was used within this time counts as still needed by a running request. The reference count is not
/// enough, because an expert call holds the adapter only while it computes.
const IN_USE_FOR: Duration = Duration::from_secs(5);
/// An adapter is unloaded after this long without a request.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The longest wait for hosting to free memory.
const FREEING_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory available to adapters, including what they already hold.
struct Available {
    /// The bytes that are available without any help from hosting.
    now: u64,
    /// The bytes that would be available once hosting has freed all the memory that it can.
    most: u64,
}

/// How much the node's `whole` budget must grow for a model to go from `granted` to `needed` bytes. The model gets only
/// the fraction `share / whole` of any increase.
fn raise_for_share(needed: u64, granted: u64, share: u64, whole: u64) -> u64 {
    needed.saturating_sub(granted).saturating_mul(whole.div_ceil(share.max(1)))
}

impl Registry {
    pub(super) async fn load(&self, id: BlobId, layers: Range<usize>) -> Result<Arc<LoadedAdapter>, AdapterError> {
        let count = self.meta.spec().num_hidden_layers();
        if layers.is_empty() || layers.end > count {
            return Err(AdapterError::Unusable(format!(
                "an adapter was requested for layers {layers:?}, which are not a non-empty range within 0..{count}"
            )));
        }
        let _loading = self.adapters.0.loading.lock().await;
        if let Some(adapter) = self.adapters.get(id, layers.clone()) {
            return Ok(adapter);
        }
        // Load all layers of the engine that runs the requested ones, if there is one.
        let mut engine_layers = self.node.loaded.stages().into_iter().map(|(_, model)| model.engine.layers());
        let layers = engine_layers.find(|own| own.start <= layers.start && layers.end <= own.end).unwrap_or(layers);
        let manifest = self.manifest(id).await?;
        manifest.base.check(self.meta.sizes.spec())?;
        let sizes = manifest.layers.iter().filter(|entry| layers.contains(&entry.layer)).map(|entry| entry.bytes);
        // Reserve 1.5 times the stored size, because kernels may add a BF16 copy of the f32 weights. Add the largest
        // layer, because each layer is in memory twice while it is packed.
        let stored_bytes: u64 = sizes.clone().sum();
        let largest_layer_bytes = sizes.max().unwrap_or(0);
        self.reserve(id, stored_bytes.saturating_mul(3) / 2 + largest_layer_bytes).await?;
        let mut adapter = self.pack(id, &manifest, layers.start).await?;
        for layer in layers.clone().skip(1) {
            adapter.append(self.pack(id, &manifest, layer).await?);
        }
        let bytes = adapter.bytes();
        let adapter = Arc::new(adapter);
        self.adapters.cache().insert(id, layers.clone(), adapter.clone(), bytes, Instant::now());
        self.reserve_at_least(self.adapters.loaded_bytes());
        info!(?layers, size = %Size(bytes), "loaded {}", self.label(id));
        Ok(adapter)
    }

    async fn pack(&self, id: BlobId, manifest: &Manifest, layer: usize) -> Result<LoadedAdapter, AdapterError> {
        let stored = match manifest.layers.iter().find(|entry| entry.layer == layer) {
            Some(entry) => Some((entry.clone(), self.layer(id, entry).await?)),
            None => None,
        };
        let meta = self.meta.clone();
        run_blocking(move || {
            let spec = meta.sizes.spec();
            let mut adapter = Adapter::new(spec);
            if let Some((entry, blob)) = stored {
                adapter.layers.insert(layer, entry.decode(&blob)?);
            }
            Ok(LoadedAdapter::new(spec, &adapter, id.0)?.only(layer..layer + 1))
        })
        .await
    }

    /// Waits until the budget has `bytes` free for the version `id`.
    async fn reserve(&self, id: BlobId, bytes: u64) -> Result<(), AdapterError> {
        let Available { now, most } = self.available();
        let (flag, _) = self.node.limits.fixed_budget();
        let refuse = |why: String| {
            let label = self.label(id);
            let node = self.node_name();
            let bytes = Rounded::Up(bytes);
            AdapterError::Memory(format!("{label} needs {bytes} of memory on {node}, {why}"))
        };
        if bytes > most {
            let missing = Rounded::Up(self.sufficient_raise(bytes).max(bytes - most));
            let most = Rounded::Down(most);
            return Err(refuse(format!(
                "which has {most} beside its layers and KV cache; restart it with {missing} more {flag}, fewer --kv-tokens or a \
                 lower --trunk precision"
            )));
        }
        let others = {
            let mut cache = self.adapters.cache();
            // First evict idle adapters until the new one fits the free memory. Evict recently used ones only if it
            // would not fit even with the help of hosting.
            cache.evict(now.saturating_sub(bytes), |_| IN_USE_FOR, Instant::now());
            cache.evict(most - bytes, |_| Duration::ZERO, Instant::now());
            cache.bytes()
        };
        if others + bytes > most {
            let missing = Rounded::Up(self.sufficient_raise(others + bytes).max(others + bytes - most));
            let others = Size(others);
            let most = Size(most);
            return Err(refuse(format!(
                "where running requests hold {others} of the {most} for adapters; try again when they end, or \
                 raise its {flag} by {missing}"
            )));
        }
        self.reserve_at_least(others + bytes);
        let mut steps = self.adapters.0.hosting_steps.subscribe();
        let deadline = Instant::now() + FREEING_TIMEOUT;
        loop {
            let shortfall = (others + bytes).saturating_sub(self.available().now);
            if shortfall == 0 {
                return Ok(());
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let missing = Rounded::Up(self.sufficient_raise(others + bytes).max(shortfall));
                return Err(refuse(format!(
                    "which did not free that much in time; try again, or raise its {flag} by {missing}"
                )));
            }
            // The memory is checked once more after a timeout.
            let _ = timeout(left, steps.changed()).await;
        }
    }

    /// The further budget that leaves adapters `bytes`, even if the model spends some on precision and context.
    fn sufficient_raise(&self, bytes: u64) -> u64 {
        let floor = self.node.view.mesh().deployment(self.meta.id).context_floor as usize;
        let devices = self.node.loaded.sharing_with_adapters();
        let kept =
            devices.iter().map(|(model, limits)| kept_bytes_max(&model.sizes, limits.kv_tokens.max(floor), limits.kv));
        let granted = devices.iter().map(|(model, limits)| model.sizes.memory_bytes(limits, model.trunk));
        let whole = self.node.limits.memory_bytes;
        let share = self.node.loaded.share_bytes().unwrap_or(whole);
        raise_for_share(bytes + kept.sum::<u64>(), granted.sum(), share, whole)
    }

    fn reserve_at_least(&self, bytes: u64) {
        self.adapters.0.reserved.send_if_modified(|reserved| {
            let grows = bytes > *reserved;
            if grows {
                *reserved = bytes;
            }
            grows
        });
    }

    fn available(&self) -> Available {
        let loaded = &self.node.loaded;
        let devices = loaded.sharing_with_adapters();
        if devices.is_empty() {
            // The engines are restarting, and the new ones will leave the reservation free.
            let share = loaded.share_bytes().unwrap_or(self.node.limits.memory_bytes);
            return Available { now: share, most: share };
        }
        let mut now = 0u64;
        let mut most = 0u64;
        for (model, limits) in devices {
            let sizes = &model.sizes;
            let (held, _) = loaded.held_on(model.device);
            let experts: u64 = held.iter().map(|(expert, at)| sizes.expert_bytes(*expert, *at)).sum();
            let paging = sizes.paging_bytes_min(held.values().copied().max().unwrap_or(Precision::Exact));
            let free = sizes.memory_bytes(&limits, model.trunk).saturating_sub(model.engine.memory().total());
            now += free;
            // Hosting can page all experts, so they need no more than the smallest cache.
            let expert_bytes_min = experts.min(paging);
            most += free.max(sizes.expert_room(&limits, model.trunk).saturating_sub(expert_bytes_min));
        }
        Available { now: now.saturating_sub(loaded.reservations().bytes()), most }
    }

    /// Unloads idle adapters, and returns their memory to hosting. A removed version is unloaded after only
    /// [`IN_USE_FOR`] without use.
    pub(super) fn unload_idle(&self) {
        let Ok(_no_load) = self.adapters.0.loading.try_lock() else { return };
        // Skip this if no adapter is loaded, because computing the available memory visits every expert.
        let most = if self.adapters.loaded_bytes() > 0 { self.available().most } else { u64::MAX };
        let listed = self.listed();
        let mut cache = self.adapters.cache();
        let before = cache.bytes();
        cache.evict(0, |id| if listed.contains_key(&id) { IDLE_MAX } else { IN_USE_FOR }, Instant::now());
        // A change of layers may have reduced the available memory.
        cache.evict(most, |_| Duration::ZERO, Instant::now());
        let bytes = cache.bytes();
        // Lower the reservation only after an eviction or when the cache is empty. Returning the unused part of a
        // reservation right after each load would move experts twice per load.
        if bytes < before || bytes == 0 {
            self.adapters.0.reserved.send_if_modified(|reserved| {
                let changes = *reserved != bytes;
                *reserved = bytes;
                changes
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::raise_for_share;

    #[test]
    fn a_raise_covers_the_need_of_a_model_that_gets_only_its_share() {
        let whole = 1000;
        for share in [1, 300, 500, 999, whole] {
            for needed in [share + 1, 2 * share, 7777] {
                let raised = whole + raise_for_share(needed, share, share, whole);
                assert!(raised * share / whole >= needed, "{needed} bytes with a share of {share}");
            }
            assert_eq!(raise_for_share(share, share, share, whole), 0);
        }
    }
}
