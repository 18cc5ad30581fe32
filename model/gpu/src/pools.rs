//! CubeCL's memory pools, which hold temporary buffers, and how much they reserve.
//!
//! A buffer goes to the first pool that accepts its size, and a pool grows by whole pages. Weights, KV caches and the
//! scratch buffer are allocated outside the pools.

/// The most words of a small buffer, and the words that are allowed for all of them. They are cut from slabs of that
/// size in the pools.
pub(crate) const KEPT_WORDS_MAX: usize = 1 << 17;
const KEPT_TOTAL_MAX: usize = 1 << 21;
#[cfg(feature = "gpu")]
pub(crate) const SMALL_SLAB_BYTES: u64 = 4 * KEPT_WORDS_MAX as u64;
/// On wgpu, larger uploads are split into pieces of this size, so that they open no large page.
pub(crate) const PIECE_BYTES: usize = 2 << 20;
/// Alignment within the scratch buffer in bytes, which suits every device's bindings.
pub(crate) const SCRATCH_ALIGNMENT: u64 = 512;

const MIB: u64 = 1 << 20;
/// Pages that are derived from device limits are rounded to a multiple of this many bytes.
const PAGE_ALIGNMENT: u64 = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Pool {
    page: u64,
    /// The largest buffer that the pool is meant for.
    buffer_max: u64,
}

impl Pool {
    /// A pool also takes a buffer that fills more than four fifths of a page.
    fn accepts(self, bytes: u64) -> bool {
        let nearly_fills_page = bytes <= self.page && (self.page - bytes) * 5 < self.page;
        bytes <= self.buffer_max || nearly_fills_page
    }
}

/// The pools of one device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pools {
    /// From the smallest page size to the largest.
    by_size: Vec<Pool>,
    /// Whether the tuned kernels' uploads pass through the pools, in pieces of [`PIECE_BYTES`].
    pub(crate) hold_uploads: bool,
}

impl Pools {
    /// The pools of a CUDA device with `total` bytes. CubeCL 0.10 has no setting for them: the largest page is a
    /// quarter of the device, and each smaller one a quarter of the previous, until one is below 32 MiB.
    pub fn cuda(total: u64) -> Self {
        let mut pools = vec![Pool { page: total / 4, buffer_max: total / 4 }];
        while pools[0].page >= 32 * MIB {
            let page = (pools[0].page / 4).next_multiple_of(PAGE_ALIGNMENT);
            // Each smaller pool takes buffers of half as large a fraction of its page.
            pools.insert(0, Pool { page, buffer_max: page >> pools.len() });
        }
        Self { by_size: pools, hold_uploads: false }
    }

    /// The pools that coel configures on Vulkan. CubeCL's default pools would reserve 512 MiB for a buffer of 33 MiB.
    pub fn vulkan() -> Self {
        let large = [32, 128, 256, 512, 1024, 2048].map(|mib| Pool { page: mib * MIB, buffer_max: mib * MIB });
        let by_size = [Pool { page: 8 * MIB, buffer_max: MIB }].into_iter().chain(large).collect();
        Self { by_size, hold_uploads: true }
    }

    /// CubeCL's configuration for these pools, on a device that binds at most `binding_max` bytes.
    #[cfg(feature = "gpu")]
    pub(crate) fn configuration(&self, binding_max: u64) -> cubecl::MemoryConfiguration {
        use cubecl_runtime::memory_management::{MemoryPoolOptions, PoolType};

        let page = binding_max / PAGE_ALIGNMENT * PAGE_ALIGNMENT;
        let smaller = self.by_size.iter().copied().filter(|pool| pool.page < page);
        let sliced = smaller
            .chain([Pool { page, buffer_max: page }])
            .map(|pool| PoolType::SlicedPages { page_size: pool.page, max_slice_size: pool.buffer_max });
        // An empty buffer cannot be a slice of a page.
        let types = [PoolType::ExclusivePages { max_alloc_size: 0 }].into_iter().chain(sliced);
        let pool_options = types.map(|pool_type| MemoryPoolOptions { pool_type, dealloc_period: None }).collect();
        cubecl::MemoryConfiguration::Custom { pool_options }
    }

    /// The bytes that the pools reserve for `buffers`, which are live at the same time, and for the slabs of small
    /// buffers. Each size is a maximum. Smaller batches leave pages allocated in every smaller pool, so those
    /// pages are counted too.
    pub fn bytes_for(&self, buffers: &[u64]) -> u64 {
        let kept_bytes = 4 * KEPT_WORDS_MAX as u64;
        let kept_count = KEPT_TOTAL_MAX / KEPT_WORDS_MAX + 1;
        let mut buffers: Vec<u64> = buffers.iter().copied().chain((0..kept_count).map(|_| kept_bytes)).collect();
        buffers.sort_unstable_by(|a, b| b.cmp(a));
        let mut reserved = 0;
        let mut previous_buffer_max = 0;
        for pool in &self.by_size {
            // The free bytes of each page, filled first fit.
            let mut pages: Vec<u64> = Vec::new();
            for &bytes in buffers.iter().filter(|bytes| **bytes > previous_buffer_max) {
                // A buffer that is too large for this pool counts as the largest that a smaller batch would put here.
                let bytes = if pool.accepts(bytes) { bytes } else { pool.buffer_max };
                match pages.iter_mut().find(|free| **free >= bytes) {
                    Some(free) => *free -= bytes,
                    None => pages.push(pool.page - bytes),
                }
            }
            reserved += pages.len() as u64 * pool.page;
            previous_buffer_max = pool.buffer_max;
        }
        // Add the buffers that are too large for any pool, so that the caller's budget check fails before their
        // allocation does.
        reserved + buffers.iter().filter(|bytes| **bytes > previous_buffer_max).sum::<u64>()
    }
}

/// The size of a scratch buffer for temporary `buffers` that are live at the same time.
pub fn scratch_bytes(buffers: &[u64]) -> u64 {
    let large = buffers.iter().filter(|bytes| **bytes > 4 * KEPT_WORDS_MAX as u64);
    large.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes).saturating_add(SCRATCH_ALIGNMENT))
}

/// The memory that `pools` reserve beside that scratch buffer: for the same `buffers` in small batches, and for the
/// pieces of an upload of `upload_bytes`.
pub fn pooled_bytes(pools: &Pools, buffers: &[u64], upload_bytes: u64) -> u64 {
    const PIECES_IN_FLIGHT: usize = 4;
    let small = buffers.iter().map(|bytes| (*bytes).min(4 * KEPT_WORDS_MAX as u64));
    let pieces = [upload_bytes.min(PIECE_BYTES as u64); PIECES_IN_FLIGHT];
    let sizes: Vec<u64> = small.chain(pieces.into_iter().filter(|_| pools.hold_uploads)).collect();
    pools.bytes_for(&sizes)
}

/// The memory that is added to a reservation of `bytes` for experts, so that each size class has idle slots.
pub fn reservation_slack_bytes(bytes: u64) -> u64 {
    (bytes / 32).min(128 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuda_pages_are_fractions_of_the_card() {
        let pools = Pools::cuda(6 << 30);
        let sizes: Vec<_> = pools.by_size.iter().map(|pool| (pool.page / MIB, pool.buffer_max / MIB)).collect();
        assert_eq!(sizes, [(24, 3), (96, 24), (384, 192), (1536, 1536)]);
        assert_eq!(pools.bytes_for(&[]), 24 * MIB);
        assert_eq!(pools.bytes_for(&[64 * MIB]), (24 + 96 + 384) * MIB);
        assert_eq!(pools.bytes_for(&[150 * MIB; 3]), (24 + 96 + 2 * 384) * MIB);
        assert!(pools.bytes_for(&[8 << 30]) > 8 << 30);
    }
}
