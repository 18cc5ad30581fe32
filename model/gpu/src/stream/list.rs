//! Launches and uploads that wait to be submitted. Equal lists do the same work on the same memory.

use std::{ffi::c_void, ptr};

use cudarc::driver::{
    result::DriverError,
    sys::{self, CUlaunchAttribute, CUlaunchAttributeID, CUlaunchAttributeValue, CUlaunchConfig, CUstream},
};

use super::functions::Function;
use crate::launch::Arguments;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Command {
    /// Its parameters are `buffers` addresses, then one struct of `info` words.
    Launch {
        function: Function,
        grid: [u32; 3],
        buffers: usize,
        info: usize,
    },
    Upload {
        from: *const u8,
        to: u64,
        bytes: usize,
    },
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct List {
    commands: Vec<Command>,
    /// The parameters of all launches.
    parameters: Vec<u64>,
}

impl List {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(super) fn clear(&mut self) {
        self.commands.clear();
        self.parameters.clear();
    }

    pub(super) fn launch(&mut self, function: Function, grid: [u32; 3], arguments: &Arguments<'_>) {
        self.parameters.extend(arguments.buffers.iter().map(|buffer| buffer.words.address()));
        let info_at = self.parameters.len();
        arguments.append_info(&mut self.parameters);
        let info = self.parameters.len() - info_at;
        self.commands.push(Command::Launch { function, grid, buffers: arguments.buffers.len(), info });
    }

    /// `pinned` is read when the upload runs.
    pub(super) fn upload(&mut self, pinned: &[u8], to: u64) {
        self.commands.push(Command::Upload { from: pinned.as_ptr(), to, bytes: pinned.len() });
    }

    /// Queues each command on `stream`. With `overlaps`, a kernel [starts early](crate::device::hints::await_inputs).
    /// Uploads are queued even after a launch has failed, because they may hold weights that outlast the failure.
    pub(super) fn run(&self, stream: CUstream, overlaps: bool) -> Result<(), DriverError> {
        let mut early_start = CUlaunchAttribute {
            id: CUlaunchAttributeID::CU_LAUNCH_ATTRIBUTE_PROGRAMMATIC_STREAM_SERIALIZATION,
            pad: [0; 4],
            value: CUlaunchAttributeValue { programmaticStreamSerializationAllowed: 1 },
        };
        let mut remaining = &self.parameters[..];
        let mut pointers: Vec<*mut c_void> = Vec::new();
        let mut launched = Ok(());
        for command in &self.commands {
            match *command {
                Command::Launch { .. } if launched.is_err() => {}
                Command::Upload { from, to, bytes } => {
                    // SAFETY: the stream keeps both ranges allocated until the copy has run.
                    unsafe { sys::cuMemcpyHtoDAsync_v2(to, from.cast(), bytes, stream) }.result()?;
                }
                Command::Launch { function, grid: [x, y, z], buffers, info } => {
                    let own = remaining.split_off(..buffers + info).expect("every launch has its parameters");
                    pointers.clear();
                    pointers.extend(own[..=buffers].iter().map(|word| ptr::from_ref(word).cast_mut().cast()));
                    let config = CUlaunchConfig {
                        gridDimX: x,
                        gridDimY: y,
                        gridDimZ: z,
                        blockDimX: function.threads,
                        blockDimY: 1,
                        blockDimZ: 1,
                        sharedMemBytes: function.shared_bytes,
                        hStream: stream,
                        attrs: &raw mut early_start,
                        numAttrs: overlaps.into(),
                    };
                    // SAFETY: the parameters were packed for this function, and the driver copies them.
                    launched =
                        unsafe { sys::cuLaunchKernelEx(&config, function.raw, pointers.as_mut_ptr(), ptr::null_mut()) }
                            .result();
                }
            }
        }
        launched
    }
}
