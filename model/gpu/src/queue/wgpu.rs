//! Runs a queue's work on wgpu, through CubeCL's device thread.

use std::{
    cell::Cell,
    future::poll_fn,
    ops::Deref,
    task::{Context, Poll, Waker},
};

use coel_kernels::routing::Values;
use cubecl::{
    CubeCount, Runtime,
    bytes::Bytes,
    client::ComputeClient,
    prelude::{CubeKernel, KernelTask},
    server::{Handle, KernelArguments, MetadataBindingInfo},
};

use super::{DROPPED, Download, Queue, Words};
use crate::{
    launch::Arguments,
    submissions::Submissions,
    watch::{block_on, checked},
};

pub(super) struct Wgpu {
    pub(super) submissions: Submissions,
    /// The number of launches plus uploads at the last flush.
    flushed: Cell<u64>,
}

impl Wgpu {
    pub(super) fn new<R: Runtime>(client: &ComputeClient<R>) -> Self {
        Self { submissions: Submissions::new(client), flushed: Cell::default() }
    }

    /// Queues a launch in the open submission.
    ///
    /// # Safety
    /// The kernel must stay within its buffers.
    pub(super) unsafe fn launch<R: Runtime, K: CubeKernel>(
        &self,
        queue: &Queue<R>,
        kernel: K,
        cubes: CubeCount,
        arguments: &Arguments<'_>,
    ) {
        let buffers = arguments.buffers.iter().map(|buffer| buffer.words.resolved().binding()).collect();
        let mut data = Vec::new();
        arguments.append_info(&mut data);
        let info = MetadataBindingInfo { dynamic_metadata_offset: data.len(), data };
        let arguments = KernelArguments { buffers, info, tensor_maps: Vec::new() };
        let task = Box::new(KernelTask::<R::Compiler, K>::new(kernel));
        // SAFETY: the caller vouches for the bounds.
        unsafe { queue.client.launch_unchecked(task, cubes, arguments) };
        self.submissions.add(1, 0);
    }

    /// Closes the open submission. This must precede every call that makes CubeCL submit: an upload, a flush, a read
    /// or a sync.
    fn seal<R: Runtime>(&self, queue: &Queue<R>) {
        self.submissions.seal(&queue.client, queue.site.has_dropped.take());
    }

    /// Uploads `bytes` into a buffer of CubeCL's pools.
    pub(super) fn upload<R: Runtime>(&self, queue: &Queue<R>, bytes: &[u8]) -> Words {
        self.seal(queue);
        queue.count_upload();
        Words(queue.client.create(Bytes::from_bytes_vec(bytes.to_vec())))
    }

    pub(super) fn flush<R: Runtime>(&self, queue: &Queue<R>) {
        self.seal(queue);
        let queued = queue.counts().launches + queue.counts().uploads;
        if self.flushed.replace(queued) != queued {
            checked(|| queue.client.flush());
        }
    }

    pub(super) fn wait<R: Runtime>(&self, queue: &Queue<R>) {
        self.seal(queue);
        checked(|| block_on(queue.client.sync(), &queue.lost));
        // A read of no buffers still checks the submission counter.
        self.read(queue, &[])();
    }

    pub(super) fn read<R: Runtime>(&self, queue: &Queue<R>, words: &[Words]) -> Download {
        // Every read expects a new count, so a read that was itself dropped cannot pass with an earlier one's.
        self.submissions.add(1, 0);
        // A read does not report failures of earlier launches, but a flush does.
        self.flush(queue);
        // The submission counter is read as one more buffer.
        let (counter, expected_count) = self.submissions.counter();
        let handles: Vec<Handle> = words.iter().map(Words::resolved).chain([counter]).collect();
        let client = queue.client.clone();
        // CubeCL's future borrows its client, so an async block owns both. Its first poll only queues the read.
        let mut read = Box::pin(async move {
            let download = client.read_async(handles);
            pending_once().await;
            download.await
        });
        // Poll once, so that the read is queued now, ahead of any later launch.
        checked(|| Ok::<_, String>(read.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()));
        let lost = queue.lost.clone();
        Box::new(move || {
            let mut buffers = checked(|| block_on(read, &lost));
            let is_complete = buffers.pop().is_some_and(|counter| counter[..] == expected_count.to_le_bytes());
            checked(|| if is_complete { Ok(buffers.into_iter().map(values).collect()) } else { Err(DROPPED) })
        })
    }
}

/// Is pending at its first poll, and ready at the second. It wakes no task, so the caller must poll again on its own.
async fn pending_once() {
    let mut polls = 0;
    poll_fn(|_| {
        polls += 1;
        if polls == 1 { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
}

/// Views downloaded bytes as f32 without a copy.
fn values(bytes: Bytes) -> Values {
    struct Read(Bytes);
    impl Deref for Read {
        type Target = [f32];

        fn deref(&self) -> &[f32] {
            bytemuck::cast_slice(&self.0)
        }
    }
    Box::new(Read(bytes))
}
