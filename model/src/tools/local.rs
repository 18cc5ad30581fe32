//! Loads a whole model on one machine.
//!
//! A [`LocalModel`] combines an engine with the model's tokenizer and chat template. Without a memory budget, or if
//! everything fits, weights are used in place. Otherwise the trunk is copied to anonymous memory, and experts stay on
//! disk with the rest of the budget as their cache. Experts that do not fit a GPU's budget are offloaded to host
//! memory, then to disk.
//!
//! Invariant: loaded and reserved memory, plus the process's earlier usage, stays within the budgets.

mod plan;
mod precision;
pub mod reply;
pub mod settings;

use std::{io, path::Path};

use coel_common::{footprint::Footprint, inventory::Inventory};
use coel_kernels::kv::KvPrecision;
use coel_weights::{
    config::ModelSpec,
    error::LoadError,
    folder::ModelFolder,
    layout::{self, ExpertId},
    memory::PAGE,
    slices::{Precision, is_on_disk},
    tensors::Tensors,
};

pub use self::precision::Resolved;
use self::{
    plan::{Contexts, Host, Memories, MemoryPlan},
    settings::{LocalSettings, Purpose},
};
use super::text_file::READING_BYTES;
use crate::{
    budget::{
        fit::{DeviceTooSmall, Fit, HostFit, Needs, TooSmall},
        gpu::GpuMemory,
        size::{rounded_down, rounded_up},
    },
    serve::{
        device::{self, Device, DeviceError},
        engine::{Engine, EngineError, block_on},
        options::EngineSettings,
        scratch,
        session::SessionOptions,
    },
    system::{memory_bytes, resident_bytes},
    text::{
        model::{TextError, TextModel},
        sequence::SequenceError,
    },
};

/// A failure to open or run a local model.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Sequence(#[from] SequenceError),
    #[error(transparent)]
    TooSmall(#[from] TooSmall),
    #[error(transparent)]
    DeviceTooSmall(#[from] DeviceTooSmall),
    #[error("--vram is set, but the model is computed on the CPU; name a GPU with --device, or leave it out")]
    NoDevice,
    #[error(
        "a KV cache of {tokens} tokens needs {}, but this process may use only {}; ask for fewer tokens",
        rounded_up(.bytes), rounded_down(.machine)
    )]
    Pool { tokens: usize, bytes: u64, machine: u64 },
    #[error(
        "not all experts fit into {} of memory, and a checkpoint's experts can be offloaded to disk only at \
         exact precision; slice it first (coel model slice), or compute with --precision exact",
        rounded_down(.budget)
    )]
    NotSliced { budget: u64 },
    #[error(
        "{} of memory is not enough to slice this checkpoint while loading, which takes {}, and \
         slices made while loading cannot be offloaded to disk; raise --memory, slice it first (coel model slice), \
         or compute with --precision exact",
        rounded_down(.budget), rounded_up(.least)
    )]
    Slicing { budget: u64, least: u64 },
}

impl LocalError {
    /// Adds a margin to an amount that includes the process's resident size, which differs from run to run.
    fn with_margin(mut self) -> Self {
        const MARGIN_BYTES: u64 = 1 << 20;
        match &mut self {
            Self::TooSmall(short) => {
                short.least += MARGIN_BYTES;
                short.rest += MARGIN_BYTES;
            }
            Self::Slicing { least, .. } => *least += MARGIN_BYTES,
            _ => {}
        }
        self
    }
}

/// A whole model on this machine.
#[derive(Clone)]
pub struct LocalModel {
    pub engine: Engine,
    pub text: TextModel,
}

fn load_text(folder: &ModelFolder) -> Result<TextModel, LocalError> {
    Ok(TextModel::load(folder.spec(), &folder.read_files()?.into_iter().collect())?)
}

impl LocalModel {
    /// Loads a model folder. Weights are used in place if the device computes in host memory and the folder has the
    /// requested precision. Otherwise a checkpoint is sliced while loading.
    pub fn load(dir: &Path, settings: &LocalSettings, purpose: Purpose) -> Result<Self, LocalError> {
        let folder = ModelFolder::open(dir)?;
        let spec = folder.spec();
        let is_for_texts = matches!(purpose, Purpose::Texts { .. });
        let kv_tokens_max = if is_for_texts { spec.max_position_embeddings() } else { usize::MAX };
        let resolved = Resolved::new(&folder, settings.trunk, settings.experts).map_err(|error| LoadError::Io {
            file: dir.display().to_string(),
            source: io::Error::new(io::ErrorKind::Unsupported, error),
        })?;
        // Logged only at info level, since the CLI has already printed it.
        resolved.notice.iter().for_each(|notice| tracing::info!("{notice}"));
        let kv_tokens = settings.kv_tokens.map(|tokens| tokens.min(kv_tokens_max));
        let settings =
            &LocalSettings { kv_tokens, trunk: resolved.trunk, experts: resolved.experts, ..settings.clone() };
        folder.verify(settings.trunk, settings.experts)?;
        let context = spec.max_position_embeddings();
        let text_bytes = match purpose {
            Purpose::Texts { logit_rows } => READING_BYTES + (logit_rows * spec.vocab_size() * size_of::<f32>()) as u64,
            Purpose::Any | Purpose::Reply(_) => 0,
        };
        let (text, contexts) = match purpose {
            Purpose::Reply(reply) => (reply.text, Contexts::of_reply(context, reply.prompt_tokens, reply.max_tokens)),
            Purpose::Any | Purpose::Texts { .. } => (load_text(&folder)?, Contexts::any(context)),
        };
        let adapter = &settings.adapter;
        // An adapter's weights are already resident. Reserve memory for their BF16 copy, which is made on first use and
        // takes a third of `adapter.bytes()`.
        let adapter_bytes = adapter.as_ref().map_or(0, |adapter| adapter.bytes() / 3);
        let reserved = text_bytes + adapter_bytes;
        let process = resident_bytes() + reserved;
        if let Some(budget) = settings.memory {
            let shortest = LocalSettings { kv_tokens: kv_tokens.or(Some(contexts.least)), ..settings.clone() };
            check_slicing(&folder, process, &shortest, budget).map_err(LocalError::with_margin)?;
        }
        let trunk = folder.trunk(settings.trunk)?;
        let device_reserved = adapter.as_ref().map_or(0, |adapter| adapter.device_bytes());
        let loader = Loader { folder: &folder, trunk, process, reserved, device_reserved, settings, contexts };
        let engine = loader.select_device_and_load().map_err(LocalError::with_margin)?;
        Ok(Self { engine: engine.with_sessions(SessionOptions::default().with_adapter(adapter.clone())), text })
    }

    /// Checks that no mapped weight file has changed. A batch may check only some of them, so a tool calls this before
    /// it reports success.
    pub fn check_files(&self) -> Result<(), LocalError> {
        Ok(block_on(self.engine.check_files())?)
    }

    /// Reloads one expert from `folder` at another precision.
    pub fn hold(&self, folder: &ModelFolder, id: ExpertId, precision: Precision) -> Result<(), LocalError> {
        Ok(block_on(self.engine.load_expert_tensors(id, folder.expert(id, precision)?))?)
    }

    /// If experts are divided between a GPU and host memory, replaces their mapped weights with copies, as a node holds
    /// them. A demotion then downloads its expert. `dir` and `precision` are those that the model was opened with.
    pub fn unmap_offloaded_experts(&self, dir: &Path, precision: Precision) -> Result<(), LocalError> {
        let stats = self.engine.offload_stats();
        let swaps_with_memory = stats.device.budget_bytes > 0 && stats.on_disk == 0;
        if swaps_with_memory { unmap_experts(&self.engine, &ModelFolder::open(dir)?, precision) } else { Ok(()) }
    }
}

/// Reloads all experts from copies in anonymous memory.
fn unmap_experts(engine: &Engine, folder: &ModelFolder, precision: Precision) -> Result<(), LocalError> {
    // Slices made while loading are not mapped.
    if is_sliced_on_load(folder, precision) {
        return Ok(());
    }
    for id in folder.spec().experts() {
        let copy = copy_to_memory(&folder.expert(id, precision)?, false)?;
        block_on(engine.load_expert_tensors(id, copy))?;
    }
    Ok(())
}

/// Starts an engine for a model folder and loads it.
struct Loader<'a> {
    folder: &'a ModelFolder,
    trunk: Tensors,
    /// The process's resident bytes before the model was read, plus `reserved`.
    process: u64,
    /// Bytes that the caller will allocate later.
    reserved: u64,
    /// Bytes that an adapter will take on a GPU.
    device_reserved: u64,
    settings: &'a LocalSettings,
    contexts: Contexts,
}

impl Loader<'_> {
    fn host(&self) -> Host {
        Host { memory_bytes: memory_bytes(), can_page: !is_sliced_on_load(self.folder, self.settings.experts) }
    }

    fn needs(&self, kv_tokens: usize) -> Needs {
        let needs = needs(self.folder, &self.trunk, self.process, self.settings, kv_tokens);
        Needs { device_trunk: needs.device_trunk + self.device_reserved, ..needs }
    }

    /// Loads the model on the selected device. If an automatically selected GPU fails, selects again without it.
    fn select_device_and_load(&self) -> Result<Engine, LocalError> {
        let settings = self.settings;
        let has_vram = settings.vram.is_some();
        // With --vram, the user has asked for a GPU, so it is not benchmarked against the CPU.
        let workload = (!has_vram).then(|| {
            device::Workload::of_folder(self.folder, [settings.trunk, settings.experts], settings.engine.threads)
        });
        let mut failed = Vec::new();
        loop {
            let selection =
                device::select_except(settings.device, settings.engine.executor, workload.as_ref(), &failed);
            let device = selection.map_err(EngineError::from)?.device;
            let Some(gpu) = scratch::gpu_memory(device, settings.engine.executor, Some(self.folder.spec())) else {
                if has_vram {
                    return Err(LocalError::NoDevice);
                }
                let plan = MemoryPlan::single(settings, self.contexts, self.host(), |tokens| self.needs(tokens));
                return self.load(device, plan);
            };
            match self.load_on_gpu(device, gpu) {
                Err(LocalError::Engine(error)) if settings.device == Device::Auto && !has_vram => {
                    failed.push((device, device::blame(error)?));
                }
                loaded => return loaded,
            }
        }
    }

    fn load_on_gpu(&self, device: Device, gpu: GpuMemory) -> Result<Engine, LocalError> {
        let settings = self.settings;
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        if let Some(tokens) = settings.kv_tokens {
            check_pool(self.folder.spec(), tokens, settings.engine.kv)?;
        }
        let is_limited_by_free = settings.vram.is_none_or(|vram| vram > gpu.free);
        if is_limited_by_free && settings.vram.is_some() {
            tracing::warn!("--vram is more than the GPU has free; using {} MiB", mib(gpu.budget(settings.vram)));
        }
        let plan = match MemoryPlan::on_gpu(settings, self.contexts, self.host(), gpu, |tokens| self.needs(tokens)) {
            Ok(plan) => plan,
            // The limit is the GPU's free memory, so replace the usual error, which suggests raising --vram.
            Err(DeviceTooSmall { budget, least, trunk, kv, buffers }) if is_limited_by_free => {
                let [budget, least, trunk, kv, buffers] = [budget, least, trunk, kv, buffers].map(mib);
                let missing = format!(
                    "the model does not fit: it needs {least} MiB (trunk {trunk}, KV cache {kv}, buffers {buffers}), and \
                     {budget} MiB of the GPU's memory are available; free some, or lower the trunk's precision (--trunk q4)"
                );
                return Err(EngineError::from(DeviceError::Missing { device, missing }).into());
            }
            Err(short) => return Err(short.into()),
        };
        self.load(device, plan)
    }

    fn load(
        &self,
        device: Device,
        MemoryPlan { kv_tokens, memories, shared_bytes }: MemoryPlan,
    ) -> Result<Engine, LocalError> {
        let engine_settings = EngineSettings { kv_tokens, ..self.settings.engine.clone() };
        check_pool(self.folder.spec(), kv_tokens, engine_settings.kv)?;
        let engine = match memories {
            Memories::One(budget) => self.load_in_one_memory(device, engine_settings, budget)?,
            Memories::Two { device_experts, host } => {
                self.load_with_offload(device, engine_settings, device_experts, host, shared_bytes)?
            }
        };
        let wanted = self.contexts.most;
        if self.settings.kv_tokens.is_none() && kv_tokens < wanted {
            tracing::warn!(
                "the context is shortened from {wanted} to {kv_tokens} tokens to fit the memory of {device}"
            );
        }
        Ok(engine)
    }

    fn load_in_one_memory(
        &self,
        device: Device,
        mut engine_settings: EngineSettings,
        budget: Option<u64>,
    ) -> Result<Engine, LocalError> {
        let needs = self.needs(engine_settings.kv_tokens);
        let fit = budget.map_or(Ok(Fit::All), |budget| needs.fit(budget))?;
        if let Fit::DiskOffload { experts, .. } = fit {
            engine_settings.disk_cache_bytes = experts;
        }
        let engine = Engine::launch(device, self.folder.spec().clone(), engine_settings)?;
        engine.predictor().set_spare_bytes(budget.map_or(u64::MAX, |budget| needs.spare(budget)));
        match fit {
            Fit::All => {
                block_on(engine.load_trunk_tensors(self.trunk.clone()))?;
                for id in self.folder.spec().experts() {
                    block_on(engine.load_expert_tensors(id, self.folder.expert(id, self.settings.experts)?))?;
                }
                self.load_mtp(&engine, needs.spare(budget.unwrap_or(default_budget())));
            }
            Fit::DiskOffload { embedding_on_disk, .. } => {
                load_trunk(&engine, copy_to_memory(&self.trunk, embedding_on_disk)?, embedding_on_disk)?;
                self.load_all_on_disk(&engine)?;
            }
        }
        Ok(engine)
    }

    /// Puts `device_experts` bytes of experts on the GPU, and the others in `host` bytes of host memory or on disk.
    /// Without `host`, the default budget applies, less the `shared_bytes` that a GPU with unified memory takes.
    fn load_with_offload(
        &self,
        device: Device,
        mut engine_settings: EngineSettings,
        device_experts: u64,
        host: Option<u64>,
        shared_bytes: u64,
    ) -> Result<Engine, LocalError> {
        let needs = self.needs(engine_settings.kv_tokens);
        let offloads_experts = device_experts < needs.experts;
        engine_settings.device_expert_bytes = offloads_experts.then_some(device_experts);
        let engine = Engine::launch(device, self.folder.spec().clone(), engine_settings)?;
        // GPU drivers use host memory too, which counts against --memory when that bounds only the host.
        let needs = if self.settings.vram.is_some() {
            Needs { process: resident_bytes() + self.reserved, ..needs }
        } else {
            needs
        };
        let unbounded = HostFit { disk_cache: None, embedding_on_disk: false };
        let HostFit { disk_cache, embedding_on_disk } = match host {
            Some(budget) => needs.fit_host(budget, device_experts)?,
            // Slices made while loading have no copy on disk, so they must all stay in memory.
            None if is_sliced_on_load(self.folder, self.settings.experts) => unbounded,
            // Without --memory, a default budget that is too small is raised to the minimum.
            None => needs
                .fit_host(default_budget().saturating_sub(shared_bytes), device_experts)
                .or_else(|short| needs.fit_host(short.least, device_experts))?,
        };
        engine.predictor().set_spare_bytes(host.map_or(u64::MAX, |budget| needs.host_spare(budget, device_experts)));
        load_trunk(&engine, self.trunk.clone(), embedding_on_disk)?;
        // The GPU has its own copy of the trunk now. Only the embedding table may still be read from host memory.
        for (name, view) in self.trunk.iter() {
            let is_read_from_memory = name == layout::EMBED && !embedding_on_disk;
            if !is_read_from_memory {
                view.release();
            }
        }
        match disk_cache {
            None => {
                for id in self.folder.spec().experts() {
                    let tensors = self.folder.expert(id, self.settings.experts)?;
                    block_on(engine.load_expert_tensors(id, tensors.clone()))?;
                    if !offloads_experts {
                        tensors.release();
                    }
                }
                let host_spare = host.map_or(u64::MAX, |budget| needs.host_spare(budget, device_experts));
                let device_spare = device_experts.saturating_sub(needs.experts);
                self.load_mtp(&engine, device_spare.min(host_spare));
            }
            Some(bytes) => {
                block_on(engine.set_disk_cache_bytes(bytes))?;
                self.load_all_on_disk(&engine)?;
            }
        }
        Ok(engine)
    }

    /// Loads the checkpoint's MTP layer if it fits `spare_bytes`.
    fn load_mtp(&self, engine: &Engine, spare_bytes: u64) {
        if !self.settings.loads_mtp {
            return;
        }
        let ModelFolder::Checkpoint(checkpoint) = self.folder else { return };
        let Some(tensors) = checkpoint.mtp_tensors() else { return };
        let fits = engine.mtp_cache_bytes().is_some_and(|cache| tensors.data_bytes() + cache <= spare_bytes);
        if !fits {
            return;
        }
        if let Err(error) = block_on(engine.set_mtp(Some(tensors.clone()))) {
            tracing::warn!(%error, "the multi-token prediction layer cannot be loaded");
        }
    }

    fn load_all_on_disk(&self, engine: &Engine) -> Result<(), LocalError> {
        let budget = self.settings.memory.unwrap_or_default();
        for id in self.folder.spec().experts() {
            let tensors = self.folder.expert_on_disk(id, self.settings.experts)?;
            block_on(engine.load_expert_tensors_on_disk(id, tensors.ok_or(LocalError::NotSliced { budget })?))?;
        }
        Ok(())
    }
}

/// The host memory to plan with if there is no budget: three quarters of what this process may use.
fn default_budget() -> u64 {
    memory_bytes() / 4 * 3
}

fn load_trunk(engine: &Engine, trunk: Tensors, embedding_on_disk: bool) -> Result<(), EngineError> {
    if embedding_on_disk {
        block_on(engine.load_trunk_without_embedding(trunk))
    } else {
        block_on(engine.load_trunk_tensors(trunk))
    }
}

/// Whether weights of this precision are sliced while loading, and so have no copy on disk.
fn is_sliced_on_load(folder: &ModelFolder, precision: Precision) -> bool {
    precision != Precision::Exact && matches!(folder, ModelFolder::Checkpoint(_))
}

/// Refuses a KV cache that this machine cannot hold, before it is allocated.
fn check_pool(spec: &ModelSpec, tokens: usize, kv: KvPrecision) -> Result<(), LocalError> {
    let bytes = Footprint::of(spec).kv_bytes(kv, tokens);
    let machine = memory_bytes();
    if bytes > machine { Err(LocalError::Pool { tokens, bytes, machine }) } else { Ok(()) }
}

/// Checks, before reading any weights, that slicing on load fits the budget. Such slices have no copy on disk, so all
/// of them must fit, along with the weights being sliced.
fn check_slicing(folder: &ModelFolder, process: u64, settings: &LocalSettings, budget: u64) -> Result<(), LocalError> {
    let spec = folder.spec();
    let inventory = Inventory::of(folder);
    let kv_tokens = settings.kv_tokens.unwrap_or(spec.max_position_embeddings());
    check_pool(folder.spec(), kv_tokens, settings.engine.kv)?;
    // If the trunk cannot be sliced, count it as 0 bytes here. Slicing will fail later and name the tensor.
    let trunk = inventory.trunk.at(settings.trunk).unwrap_or_default();
    let mut least = 0;
    if is_sliced_on_load(folder, settings.trunk) {
        let largest = folder
            .trunk(Precision::Exact)?
            .iter()
            .filter(|(name, _)| !is_on_disk(name))
            .map(|(_, view)| view.data_bytes())
            .max()
            .unwrap_or(0);
        least = process + trunk + largest;
    }
    let whole = Needs { trunk, ..needs(folder, &Tensors::default(), process, settings, kv_tokens) };
    // Skip this check with --vram, since only the experts that do not fit on the GPU need host memory.
    if is_sliced_on_load(folder, settings.experts) && settings.vram.is_none() {
        let loaded = whole.process + whole.trunk + whole.kv + whole.buffers + whole.experts;
        least = least.max(loaded + inventory.expert.exact);
    }
    if least <= budget {
        return Ok(());
    }
    // The amount must also run the model once it is sliced.
    if let Err(short) = whole.fit(least) {
        least = short.least;
    }
    Err(LocalError::Slicing { budget, least })
}

/// The model's memory requirements with `trunk` loaded.
fn needs(folder: &ModelFolder, trunk: &Tensors, process: u64, settings: &LocalSettings, kv_tokens: usize) -> Needs {
    let experts = settings.experts;
    let kv = settings.engine.kv;
    let spec = folder.spec();
    let inventory = Inventory::of(folder);
    let table = trunk.get(layout::EMBED);
    // A tied table is also the output head, so it can neither stay on disk nor be left off the GPU.
    let tied = spec.tie_word_embeddings();
    let offloadable_bytes =
        table.filter(|table| table.bytes.is_mapped() && !tied).map_or(0, |table| table.data_bytes());
    let table_bytes = table.map_or(0, |table| table.data_bytes());
    // An expert is read from up to three file ranges, and page alignment can add a page at both ends of each.
    let whole_pages = |bytes: u64| bytes + 3 * 2 * PAGE as u64;
    Needs {
        process,
        trunk: trunk.data_bytes(),
        embedding: offloadable_bytes,
        table: table_bytes,
        device_trunk: trunk.data_bytes() - if tied { 0 } else { table_bytes },
        kv: Footprint::of(folder.spec()).kv_bytes(kv, kv_tokens),
        buffers: inventory.buffer_bytes + scratch::executor_bytes(settings.engine.executor, folder.spec(), kv_tokens),
        // An unavailable precision counts as 0 bytes here, since loading rejects it later.
        experts: inventory.experts.at(experts).unwrap_or_default(),
        expert: inventory.expert.at(experts).filter(|bytes| *bytes > 0).map_or(0, whole_pages),
        // Two rows' experts must fit, so that one batch's experts can be read while another's are computed.
        experts_least: 2 * spec.num_experts_per_tok(),
    }
}

/// Copies the tensors to anonymous memory. With `skip_embedding`, the embedding table stays mapped.
fn copy_to_memory(tensors: &Tensors, skip_embedding: bool) -> Result<Tensors, LoadError> {
    tensors.moved(|name, bytes| {
        if skip_embedding && name == layout::EMBED {
            return Ok(bytes.clone());
        }
        let file = || bytes.place().map_or(name.to_owned(), |place| place.file.display().to_string());
        bytes.owned().map_err(|source| LoadError::Io { file: file(), source })
    })
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write};

    use super::*;
    use crate::nn::batch::Want;

    /// A copy of a tiny checkpoint, and an engine for it that holds no weights yet.
    fn empty_engine_for_a_copy() -> (tempfile::TempDir, ModelFolder, Engine) {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/families/mixtral");
        let dir = tempfile::tempdir().unwrap();
        for name in ["config.json", "model.safetensors"] {
            fs::write(dir.path().join(name), fs::read(source.join(name)).unwrap()).unwrap();
        }
        let folder = ModelFolder::open(dir.path()).unwrap();
        let settings = EngineSettings { kv_tokens: 64, threads: 1, ..EngineSettings::default() };
        let engine = Engine::launch(Device::Cpu, folder.spec().clone(), settings).unwrap();
        (dir, folder, engine)
    }

    #[test]
    fn unmapped_experts_do_not_read_their_file() {
        let (dir, folder, engine) = empty_engine_for_a_copy();
        load_trunk(&engine, copy_to_memory(&folder.trunk(Precision::Exact).unwrap(), false).unwrap(), false).unwrap();
        for id in folder.spec().experts() {
            block_on(engine.load_expert_tensors(id, folder.expert(id, Precision::Exact).unwrap())).unwrap();
        }
        let logits = || block_on(engine.open_session(3).unwrap().advance(&[1, 2, 3], Want::Last)).unwrap().logits;
        let expected = logits();

        unmap_experts(&engine, &folder, Precision::Exact).unwrap();
        drop(folder);
        let mut file = fs::File::options().write(true).open(dir.path().join("model.safetensors")).unwrap();
        let zeros = vec![0; file.metadata().unwrap().len() as usize];
        file.write_all(&zeros).unwrap();
        assert_eq!(logits(), expected);
    }

    #[cfg(unix)]
    #[test]
    fn a_changed_file_is_noticed_without_a_further_batch() {
        let (dir, folder, engine) = empty_engine_for_a_copy();
        load_trunk(&engine, folder.trunk(Precision::Exact).unwrap(), false).unwrap();
        block_on(engine.check_files()).unwrap();

        let mut file = fs::File::options().append(true).open(dir.path().join("model.safetensors")).unwrap();
        file.write_all(&[0]).unwrap();
        let error = block_on(engine.check_files()).unwrap_err();
        assert!(matches!(error, EngineError::Read(_)), "{error}");
    }

    #[test]
    fn slicing_on_load_checks_the_budget_before_reading() {
        let folder = ModelFolder::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixture")).unwrap();
        let settings =
            |trunk, experts| LocalSettings { trunk, experts, kv_tokens: Some(512), ..LocalSettings::default() };
        let check = |settings: &LocalSettings, budget| check_slicing(&folder, 1000, settings, budget);
        let q4 = settings(Precision::Q4, Precision::Q4);
        for asked in [&q4, &settings(Precision::Q4, Precision::Exact), &settings(Precision::Exact, Precision::Q8)] {
            let running = needs(&folder, &folder.trunk(asked.trunk).unwrap(), 1000, asked, 512);
            for refused in (0..32).filter_map(|power| check(asked, 1u64 << power).err()) {
                let LocalError::Slicing { least, .. } = refused else { panic!("{refused}") };
                assert!(check(asked, least).is_ok() && running.fit(least).is_ok(), "{refused}");
            }
        }

        let refused = check(&q4, 1).unwrap_err();
        let message = refused.to_string();
        assert!(message.contains("--memory") && !message.contains("q4") && !message.contains("context"), "{message}");
        assert!(refused.to_string().contains("coel model slice"), "{refused}");
        let LocalError::Slicing { least: whole, .. } = refused else { panic!("{refused}") };
        assert!(check(&q4, whole - 1).is_err() && check(&q4, whole).is_ok());
        let inventory = Inventory::of(&folder);
        let held = [inventory.trunk, inventory.experts].map(|bytes| bytes.at(Precision::Q4).unwrap());
        assert!(whole > held.iter().sum::<u64>() + inventory.expert.exact);
        // Exact experts may stay on disk; then the trunk and its largest matrix have to fit.
        let mixed = settings(Precision::Q4, Precision::Exact);
        let table = folder.trunk(Precision::Exact).unwrap().get(layout::EMBED).unwrap().data_bytes();
        assert!(check(&mixed, 1000 + held[0] + table).is_ok() && check(&mixed, 999 + held[0] + table).is_err());
        assert!(check(&settings(Precision::Exact, Precision::Exact), 1).is_ok(), "exact precision needs no slicing");
    }
}
