//! Releases the device memory of exited threads to the driver.
//!
//! CubeCL allocates separately for each thread that uses a device, and keeps that memory after the thread has ended,
//! although no other thread reuses it. A thread's pinned and staging buffers in host memory cannot be freed at all, so
//! the next thread on the device takes over its stream and reuses them.

use std::sync::{Arc, Mutex};

use coel_os::sync::lock;
use cubecl::{
    Runtime,
    client::ComputeClient,
    cuda::{CudaDevice, CudaRuntime},
    future::block_on,
    stream_id::StreamId,
    wgpu::WgpuRuntime,
};

use crate::{idle::Awake, stream::Stream, vulkan, watch};

/// A device that has been opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gpu {
    Cuda(usize),
    Vulkan(usize),
}

/// The streams of threads that have finished with a device.
static RETIRED: Mutex<Vec<(Gpu, StreamId)>> = Mutex::new(Vec::new());

/// The retired streams of one device whose memory has been released. The lock is held during cleaning, so a concurrent
/// [`reclaim`] waits for it. Each device has its own lock, so a hung one blocks no other.
type Cleaned = Arc<Mutex<Vec<StreamId>>>;

fn cleaned(gpu: Gpu) -> Cleaned {
    static ALL: Mutex<Vec<(Gpu, Cleaned)>> = Mutex::new(Vec::new());
    let mut all = lock(&ALL);
    if let Some((_, streams)) = all.iter().find(|(device, _)| *device == gpu) {
        return streams.clone();
    }
    let streams = Cleaned::default();
    all.push((gpu, streams.clone()));
    streams
}

/// Records that the calling thread has dropped all of its buffers on `gpu`. It does not call the driver, because the
/// process may already be exiting.
pub fn retire_this_thread(gpu: Gpu) {
    lock(&RETIRED).push((gpu, StreamId::current()));
}

/// Returns the memory of [retired](retire_this_thread) threads to the driver, and waits until it is free.
pub fn reclaim(gpu: Gpu) {
    fn clean<R: Runtime>(mut client: ComputeClient<R>, stream: StreamId) {
        let _awake = Awake::new(&client);
        // SAFETY: the stream's thread has ended its work, and this client touches none of its buffers.
        unsafe { client.set_stream(stream) };
        // The first sync finishes the launches that still hold buffers. Errors belong to abandoned work and are
        // ignored.
        let _ = block_on(client.sync());
        client.memory_cleanup();
        let _ = block_on(client.sync());
        watch::forget(stream);
    }
    let cleaned = cleaned(gpu);
    let mut cleaned = lock(&cleaned);
    let retired: Vec<_> = lock(&RETIRED).extract_if(.., |(device, _)| *device == gpu).collect();
    for (_, stream) in retired {
        match gpu {
            Gpu::Cuda(index) => {
                Stream::finish_retired(index);
                clean(CudaRuntime::client(&CudaDevice::new(index)), stream);
            }
            Gpu::Vulkan(number) => {
                // Skip a lost device, because waiting for it would block forever.
                if let Ok(opened) = vulkan::open(number)
                    && opened.lost.get().is_none()
                {
                    clean(WgpuRuntime::client(&opened.device), stream);
                }
            }
        }
        cleaned.push(stream);
    }
}

/// Switches the calling thread to a [reclaimed](reclaim) stream of `gpu`, if there is one and the thread has not used a
/// device yet.
pub fn reuse_stream(gpu: Gpu) {
    if !watch::has_started()
        && let Some(stream) = lock(&cleaned(gpu)).pop()
    {
        // SAFETY: the stream's thread has ended its work, and this thread has queued no work on its own stream.
        unsafe { StreamId::swap(stream) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{pools::Pools, queue::Queue};

    const MIB: u64 = 1 << 20;

    #[test]
    fn vulkan_memory_stays_within_the_prediction_and_is_reclaimed() {
        let Some(opened) = vulkan::or_skip(vulkan::open(0)) else { return };
        let client = WgpuRuntime::client(&opened.device);
        let reserved = || client.memory_usage().unwrap().bytes_reserved;
        let sizes = [40 * MIB, 20 * MIB, 20 * MIB, 3 * MIB, 5000];
        let queue = Queue::on_wgpu(client.clone(), opened.lost.clone(), "vulkan:0".into());
        let slab = queue.reserve(1 << 18);
        for divisor in [64, 8, 1] {
            let buffers = sizes.map(|bytes| queue.empty((bytes / divisor / 4) as usize));
            queue.wait();
            drop(buffers);
        }
        assert!((83 * MIB..=Pools::vulkan().bytes_for(&sizes) + MIB).contains(&reserved()), "{}", reserved());
        drop((slab, queue));
        retire_this_thread(Gpu::Vulkan(0));
        std::thread::spawn(|| reclaim(Gpu::Vulkan(0))).join().unwrap();
        assert_eq!(reserved(), 0);
        let next = || {
            reuse_stream(Gpu::Vulkan(0));
            StreamId::current()
        };
        let [first, second] = [(); 2].map(|()| std::thread::spawn(next).join().unwrap());
        assert!(first == StreamId::current() && second != first, "one later thread takes the stream over");
    }
}
