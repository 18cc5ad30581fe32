//! Turns CubeCL kernels into functions of the driver: generates their source, compiles it, and caches the result.

use std::{collections::HashMap, ffi::CString, fs, path::PathBuf};

use cubecl::{
    CubeTask, Runtime,
    cuda::CudaRuntime,
    prelude::{CubeKernel, ExecutionMode, KernelId, KernelTask},
};
use cudarc::driver::{
    result::{function, module},
    sys::{CUfunction, CUfunction_attribute},
};
use serde::{Deserialize, Serialize};

use super::{Context, StreamError};
use crate::{
    cuda,
    device::{hints, registers},
};

type Compiler = <CudaRuntime as Runtime>::Compiler;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Function {
    pub(super) raw: CUfunction,
    pub(super) threads: u32,
    pub(super) shared_bytes: u32,
}

/// A kernel's machine code, as it is cached on disk.
#[derive(Serialize, Deserialize)]
struct Compiled {
    name: String,
    shared_bytes: u32,
    #[serde(with = "serde_bytes")]
    code: Vec<u8>,
    /// The driver does not check what it loads.
    checksum: u32,
}

/// The kernels that are loaded on one device. They stay for the life of the process.
pub(super) struct Functions {
    device: usize,
    can_overlap: bool,
    folder: Option<PathBuf>,
    loaded: HashMap<Box<[u8]>, Function>,
}

impl Functions {
    pub(super) fn new(device: usize) -> Self {
        let can_overlap = cuda::can_overlap_kernels(device);
        Self { device, can_overlap, folder: cuda::cache_folder(device), loaded: HashMap::new() }
    }

    /// Whether each kernel waits for its inputs itself, and so may start before the previous one has ended.
    pub(super) fn can_overlap(&self) -> bool {
        self.can_overlap
    }

    /// The function with an [`identity`](crate::launch::Arguments::identity). `make` builds its kernel if it is new.
    pub(super) fn get<K: CubeKernel>(
        &mut self,
        identity: &[u8],
        make: impl FnOnce() -> K,
        context: Context,
    ) -> Result<Function, StreamError> {
        match self.loaded.get(identity) {
            Some(function) => Ok(*function),
            None => self.load(identity, &KernelTask::<Compiler, K>::new(make()), context),
        }
    }

    fn load(
        &mut self,
        identity: &[u8],
        task: &dyn CubeTask<Compiler>,
        context: Context,
    ) -> Result<Function, StreamError> {
        let id = task.id();
        let Compiled { name, shared_bytes, code, .. } = self.cached_or_compiled(&id, task)?;
        let name = CString::new(name).expect("a kernel's name is an identifier");
        context.bind()?;
        // SAFETY: the code came from NVRTC, and its module is never unloaded.
        let raw = unsafe {
            let raw = module::get_function(module::load_data(code.as_ptr().cast())?, name)?;
            let limit = CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
            function::set_function_attribute(raw, limit, shared_bytes as i32)?;
            raw
        };
        let function = Function { raw, threads: id.cube_dim.num_elems(), shared_bytes };
        self.loaded.insert(identity.into(), function);
        Ok(function)
    }

    fn cached_or_compiled(&self, id: &KernelId, task: &dyn CubeTask<Compiler>) -> Result<Compiled, StreamError> {
        let path = self.folder.as_ref().map(|folder| folder.join(format!("{:032x}.cbor", id.stable_hash())));
        let cached = path.as_ref().and_then(|path| serde_cbor::from_slice::<Compiled>(&fs::read(path).ok()?).ok());
        if let Some(compiled) = cached.filter(|compiled| crc32fast::hash(&compiled.code) == compiled.checksum) {
            return Ok(compiled);
        }
        let compiled = self.compile(task)?;
        if let Some(path) = path {
            // A partial file fails its check, and the kernel is compiled again.
            _ = fs::write(path, serde_cbor::to_vec(&compiled).expect("plain data"));
        }
        Ok(compiled)
    }

    fn compile(&self, task: &dyn CubeTask<Compiler>) -> Result<Compiled, StreamError> {
        let mut options = <Compiler as cubecl::Compiler>::CompilationOptions::default();
        // Scalars and lengths are passed by value.
        options.supports_features.grid_constants = true;
        let generated = task
            .compile(&mut Compiler::default(), &options, ExecutionMode::Unchecked, task.address_type())
            .map_err(|error| StreamError::Compilation(error.to_string()))?;
        let name = generated.entrypoint_name;
        let source = registers::with_budget(&generated.source, &name, generated.cube_dim.num_elems());
        let source = hints::for_cuda(&source, self.can_overlap);
        let code = cuda::compile(self.device, &source).map_err(StreamError::Compilation)?;
        let shared_bytes = generated.repr.map_or(0, |kernel| kernel.shared_memory_size()) as u32;
        Ok(Compiled { name, shared_bytes, checksum: crc32fast::hash(&code), code })
    }
}
