//! A Hugging Face checkpoint folder or a GGUF file, opened in place.
//!
//! A [`Checkpoint`] holds the configuration and the memory-mapped tensors of `model.safetensors`, or of the shards that
//! an index lists. Fused expert tensors are split per expert, and a stored copy of a tied output head is ignored.
//!
//! Invariant: an open checkpoint has exactly the tensors that its configuration implies, each with the right shape and
//! a type that the kernels support.
//!
//! Tokenizer and chat template files are listed but not parsed here. For a GGUF file, [`gguf`] generates them and maps
//! the tensor names.

pub(crate) mod beside;
pub mod stored;
#[cfg(test)]
mod tests;
pub mod unused;

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use serde_json::Value;

use self::{beside::read_model_files, unused::UnusedTensor};
pub(crate) use crate::model_files::files_beside;
use crate::{
    config::{Family, ModelSpec},
    error::LoadError,
    gguf, hub_cache,
    input::{bytes::check_regular, fault, json, target::is_clutter},
    layout::{self, ExpertId, TensorSpec},
    memory::{ReadError, WeightBytes},
    model_files::{FILES, TIKTOKEN, is_extra, limits::read_model_file},
    mtp::{self, MtpSpec},
    ngram_table,
    packed::Encoding,
    slices::format::is_on_disk,
    tensors::{TensorView, Tensors},
};

/// The weight file of an unsharded checkpoint.
pub(crate) const SINGLE: &str = "model.safetensors";
/// The shard index of a sharded checkpoint.
pub const INDEX: &str = "model.safetensors.index.json";

/// Weight files in PyTorch's legacy pickle format.
const PICKLED: [&str; 2] = ["pytorch_model.bin", "pytorch_model.bin.index.json"];

/// The first bytes of a Git LFS pointer file.
const LFS_POINTER: &[u8] = b"version https://git-lfs.github.com/spec/";

/// An open checkpoint folder or GGUF file.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    dir: PathBuf,
    spec: ModelSpec,
    weight_files: Vec<PathBuf>,
    tensors: Tensors,
    /// The MTP layer, if there is a usable one.
    pub(crate) mtp: Option<Tensors>,
    /// The name of a tensor that the model does not use and that is not known to be optional.
    stray: Option<String>,
    /// The output head, if the checkpoint stores it although it is tied to the embeddings.
    copied_head: Option<TensorView>,
    /// The n-gram hash constants that the checkpoint stores.
    pub(crate) hash_constants: Tensors,
    /// The files generated from GGUF metadata; empty for a folder.
    generated: Arc<[(String, Vec<u8>)]>,
}

impl Checkpoint {
    /// Opens `dir`, maps its weight files and checks every tensor against `config.json`.
    ///
    /// `dir` may also be a GGUF file, any shard of a split one, or a folder with one GGUF model and no safetensors.
    pub fn open(dir: &Path) -> Result<Self, LoadError> {
        let checkpoint = Self::open_headers(dir)?;
        if let Err(why) = checkpoint.check_all_used() {
            tracing::warn!("{}: {why}", dir.display());
        }
        ngram_table::check_constants(&checkpoint.spec, &checkpoint.hash_constants)?;
        match checkpoint.copied_head() {
            Some([head, embeddings]) if !is_same(head, embeddings)? => Err(checkpoint.untied()),
            _ => Ok(checkpoint),
        }
    }

    /// Like [`open`](Self::open), but reads no weights, so they need not be downloaded yet. The caller must check that
    /// the two tensors of [`copied_head`](Self::copied_head) are equal. For a GGUF file, the [small
    /// ranges](gguf::Header::small_ranges) are read too.
    pub fn open_headers(dir: &Path) -> Result<Self, LoadError> {
        let dir = &hub_cache::checkpoint(folder_of(dir));
        if let Some(file) = gguf_file(dir)? {
            return Self::open_gguf(&file);
        }
        let spec = read_spec(dir)?;
        for (name, path) in files_beside(dir) {
            reject_placeholder(&name, &path)?;
        }
        for path in FILES.map(|name| dir.join(name)) {
            if let Some(error) = broken_link(&path) {
                tracing::warn!("ignoring {}", fault::explain(&path, &error));
            }
        }
        let names = weight_files(dir, |name| dir.join(name).is_file()).map_err(|error| {
            // A weight file that is a broken link looks absent, so report the link if there is one.
            let broken = |path: PathBuf| Some(io_error(&path, broken_link(&path)?));
            broken(dir.join(SINGLE)).or_else(|| broken(dir.join(INDEX))).unwrap_or(error)
        })?;
        let mut parts = Vec::new();
        let mut mtp_parts = Vec::new();
        let mtp_spec = MtpSpec::of(&spec);
        // The stored names of the tensors that are not part of the main model.
        let skipped = RefCell::new(Vec::<String>::new());
        for name in &names {
            let path = dir.join(name);
            let file = path.display().to_string();
            reject_placeholder(name, &path)?;
            let bytes = WeightBytes::map(&path).map_err(|source| match source.kind() {
                io::ErrorKind::NotFound if !path.is_symlink() => LoadError::NoShard { file: file.clone() },
                _ => LoadError::Io { file: file.clone(), source },
            })?;
            let bytes = [bytes];
            let skipped_before = skipped.borrow().len();
            parts.push(Tensors::parse_renamed(&bytes, &file, |stored| {
                let name = layout::canonical(&spec, stored);
                if name.is_none() {
                    skipped.borrow_mut().push(stored.to_owned());
                }
                name
            })?);
            // Only a file with skipped tensors can hold a part of the MTP layer.
            let has_skipped = skipped.borrow().len() > skipped_before;
            mtp_parts.push(match &mtp_spec {
                Some(mtp) if has_skipped => Tensors::parse_renamed(&bytes, &file, |name| mtp.canonical(name)),
                _ => Ok(Tensors::of_sources(vec![file])),
            });
        }
        let mut tensors = Tensors::merge(parts)?;
        for (whole, pieces) in spec.sparse_layers().flat_map(|layer| layout::fused(&spec, layer)) {
            tensors.cut(&whole, pieces).map_err(|error| with_version_remedy(&spec, error))?;
        }
        for (whole, pieces) in layout::fused_trunk(&spec) {
            tensors.cut(&whole, pieces)?;
        }
        let hash_constants = ngram_table::arrange(&spec, &mut tensors)?;
        let weight_files = names.iter().map(|name| dir.join(name)).collect();
        let copied_head = if spec.tie_word_embeddings() { tensors.take(layout::HEAD) } else { None };
        let mtp = mtp_spec.and_then(|mtp| mtp::usable(mtp.gather(mtp_parts)));
        let stray = mtp::stray_tensor(skipped.into_inner().iter(), spec.layers().len()).cloned();
        let checkpoint = Self {
            dir: dir.to_owned(),
            spec,
            weight_files,
            tensors,
            mtp,
            stray,
            copied_head,
            hash_constants,
            generated: [].into(),
        };
        checkpoint.check_complete()?;
        Ok(checkpoint)
    }

    fn open_gguf(path: &Path) -> Result<Self, LoadError> {
        let weight_files = gguf::shard_paths(path);
        let map = |shard: &PathBuf| {
            reject_placeholder(&shard.file_name().unwrap_or_default().to_string_lossy(), shard)?;
            let file = shard.display().to_string();
            match WeightBytes::map(shard) {
                Ok(bytes) => Ok((file, bytes)),
                Err(error) if error.kind() == io::ErrorKind::NotFound && path.exists() && !shard.is_symlink() => {
                    let why = format!("this shard is missing; the model is split into {} files", weight_files.len());
                    Err(LoadError::Io { file, source: io::Error::new(error.kind(), why) })
                }
                Err(source) => Err(LoadError::Io { file, source }),
            }
        };
        let shards = weight_files.iter().map(map).collect::<Result<Vec<_>, _>>()?;
        let gguf::Model { spec, tensors, mtp, stray, files } = gguf::Model::read(&shards)?;
        let dir = weight_files[0].clone();
        Ok(Self {
            dir,
            spec,
            weight_files,
            tensors,
            mtp,
            stray,
            copied_head: None,
            hash_constants: Tensors::default(),
            generated: files.into(),
        })
    }

    /// The path that opens this checkpoint: its folder, or its first GGUF file.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The full description of the model.
    pub fn spec(&self) -> &ModelSpec {
        &self.spec
    }

    /// All tensors, memory-mapped.
    pub fn tensors(&self) -> &Tensors {
        &self.tensors
    }

    /// The safetensors or GGUF files; a tensor's `source` is an index into them.
    pub fn weight_files(&self) -> &[PathBuf] {
        &self.weight_files
    }

    /// The trunk's tensors and any n-gram tables, without copying.
    pub fn trunk(&self) -> Tensors {
        let specs: Vec<_> = self.trunk_and_tables().collect();
        self.tensors.select(specs.iter().map(|spec| spec.name.as_str()))
    }

    fn trunk_and_tables(&self) -> impl Iterator<Item = TensorSpec> {
        layout::trunk_tensors(&self.spec).into_iter().chain(layout::table_parts(&self.spec).map(|(_, shard)| shard))
    }

    /// One expert's tensors, without copying; empty for an expert the model does not have.
    pub fn expert(&self, id: ExpertId) -> Tensors {
        let specs = layout::expert_tensors(&self.spec, id);
        self.tensors.select(specs.iter().map(|spec| spec.name.as_str()))
    }

    /// The files other than weights, as (name, path): `config.json` and any tokenizer files. Empty for a GGUF file;
    /// [`read_files`](Self::read_files) works for every source.
    pub fn files(&self) -> Vec<(String, PathBuf)> {
        if self.is_gguf() { Vec::new() } else { files_beside(&self.dir) }
    }

    /// The files that were generated from a GGUF file's metadata, as (name, content); none for a folder.
    pub fn generated_files(&self) -> &[(String, Vec<u8>)] {
        &self.generated
    }

    /// The files other than weights, as (name, content), whether they are on disk or generated.
    pub fn read_files(&self) -> Result<Vec<(String, Vec<u8>)>, LoadError> {
        Ok([self.generated.to_vec(), read_model_files(self.files())?].concat())
    }

    pub fn is_gguf(&self) -> bool {
        !self.generated.is_empty()
    }

    /// The source's quantization type, such as `Q4_K_M`, `MXFP4` or `FP8`; `None` if all its tensors are floats.
    pub fn source_type(&self) -> Option<String> {
        self.spec.quantization().filter(|_| self.tensors.is_packed()).map(str::to_owned)
    }

    /// Warnings about slow tensor types. Always empty, since every type that is read has a packed kernel.
    pub(crate) fn notices(&self) -> Vec<String> {
        Vec::new()
    }

    /// This checkpoint as a GGUF file, for tests. `choose` gets the GGUF name and shape of each matrix and returns its
    /// encoding, Q8_0 or Q4_0, or `None` to keep its floats.
    ///
    /// # Errors
    /// A message that names the unsupported feature. The converter handles only plain layers, unscaled RoPE and
    /// byte-level BPE.
    pub fn to_gguf(&self, choose: impl Fn(&str, &[usize]) -> Option<Encoding>) -> Result<gguf::Writer, String> {
        let files = self.read_files().map_err(|error| error.to_string())?;
        gguf::convert(&self.spec, &self.tensors, &files, &choose).map_err(|error| error.to_string())
    }

    /// The redundant output head of a model with tied embeddings, and the embeddings that it must equal.
    pub fn copied_head(&self) -> Option<[&TensorView; 2]> {
        Some([self.copied_head.as_ref()?, self.tensors.get(layout::EMBED)?])
    }

    /// The error for a [`copied_head`](Self::copied_head) that differs from the embeddings.
    pub fn untied(&self) -> LoadError {
        let file = |view: Option<&TensorView>| view.map_or("?", |view| &self.tensors.sources()[view.source]).to_owned();
        LoadError::Untied { file: file(self.copied_head.as_ref()), other: file(self.tensors.get(layout::EMBED)) }
    }

    /// Fails if the checkpoint has a tensor that is neither used nor known to be optional. Such a checkpoint still opens,
    /// because a registered model may read its weights from it.
    pub fn check_all_used(&self) -> Result<(), UnusedTensor> {
        let Some(tensor) = &self.stray else { return Ok(()) };
        let keys = if self.is_gguf() { "block_count and nextn_predict_layers" } else { "num_hidden_layers" };
        Err(UnusedTensor { tensor: tensor.clone(), layers: self.spec.layers().len(), keys })
    }

    /// The small tensors that [`check_hash_constants`](Self::check_hash_constants) reads. They belong to no part.
    pub fn hash_constants(&self) -> &Tensors {
        &self.hash_constants
    }

    /// Checks stored n-gram hash constants against the configuration. [`open_headers`](Self::open_headers) skips this.
    pub fn check_hash_constants(&self, stored: &Tensors) -> Result<(), LoadError> {
        ngram_table::check_constants(self.spec(), stored)
    }

    /// The tensors of the MTP layer, in place.
    pub fn mtp_tensors(&self) -> Option<&Tensors> {
        self.mtp.as_ref()
    }

    /// Checks that the tensors are exactly those that the configuration implies, with the right shapes.
    fn check_complete(&self) -> Result<(), LoadError> {
        // If the pieces of a fused tensor are missing, report the name that the checkpoint would store it under.
        for (whole, mut pieces) in layout::published_fused(&self.spec) {
            if pieces.next().is_some_and(|first| self.tensors.get(&first.name).is_none()) {
                return Err(self.tensors.missing(&whole.name));
            }
        }
        let mut expected = BTreeSet::new();
        let experts = self.spec().experts().flat_map(|id| layout::expert_tensors(&self.spec, id));
        for spec in self.trunk_and_tables().chain(experts) {
            let view = self.tensors.get(&spec.name).ok_or_else(|| self.tensors.missing(&spec.name))?;
            self.tensors.check(&spec.name, view, &spec.shape)?;
            if self.tensors.packing(&spec.name).is_some_and(|packing| !packing.is_integers()) {
                if self.spec.quantization().is_none() {
                    return Err(self.tensors.wrong_type(
                        &spec.name,
                        view,
                        "BF16, F16 and F32 without a quantization_config",
                    ));
                }
                let block = if is_on_disk(&spec.name) { None } else { self.spec.fp8_block() };
                self.tensors.check_scales(&spec.name, block)?;
            }
            expected.insert(spec.name);
        }
        if let Some((name, view)) = self.tensors.iter().find(|(name, _)| !expected.contains(*name)) {
            let file = self.tensors.sources()[view.source].clone();
            return Err(LoadError::Unused { file, tensor: name.to_owned() });
        }
        Ok(())
    }
}

/// Adds a remedy to the shape error for Qwen3-VL experts that are transposed relative to what `config.json` implies.
fn with_version_remedy(spec: &ModelSpec, error: LoadError) -> LoadError {
    let LoadError::Shape { file, tensor, expected, found } = &error else { return error };
    match expected[..] {
        [experts, rows, cols] if spec.family() == Family::Qwen3VlMoe && *found == [experts, cols, rows] => {
            let major = if spec.has_sliceable_experts() { 4 } else { 5 };
            let remedy = format!("set transformers_version in config.json to \"{major}.0\"");
            LoadError::invalid(file, format!("tensor {tensor} has the shape that transformers {major} saves; {remedy}"))
        }
        _ => error,
    }
}

/// The model folder, if `path` is one of a model's files, such as its `config.json` or a weight file. Other paths are
/// returned unchanged: an unrelated `.safetensors` file must not load the model next to it.
pub fn folder_of(path: &Path) -> &Path {
    let (Some(name), Some(dir)) = (path.file_name().and_then(|name| name.to_str()), path.parent()) else { return path };
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    let is_weights = || match weight_files(dir, |name| dir.join(name).is_file()) {
        Ok(names) => name == INDEX || names.iter().any(|weights| weights == name),
        Err(_) => name == "slices.json" || PICKLED.contains(&name),
    };
    let is_model_file = || FILES.contains(&name) || name == TIKTOKEN || is_extra(name) || is_weights();
    if path.is_file() && is_model_file() { dir } else { path }
}

/// `path` if it is a GGUF file, or the only GGUF model in that folder. Safetensors with a `config.json` take
/// precedence.
fn gguf_file(path: &Path) -> Result<Option<PathBuf>, LoadError> {
    let is_there = |name: &str| path.join(name).symlink_metadata().is_ok();
    if !path.is_dir() {
        return Ok(gguf::is_file(path).then(|| path.to_owned()));
    }
    let has_safetensors = is_there("config.json") && (is_there(SINGLE) || is_there(INDEX));
    if has_safetensors { Ok(None) } else { gguf::only_model(path) }
}

fn io_error(path: &Path, source: io::Error) -> LoadError {
    LoadError::Io { file: path.display().to_string(), source }
}

/// The error of a broken symlink. A snapshot copied from the Hub's cache without its blobs has such links.
fn broken_link(path: &Path) -> Option<io::Error> {
    fs::metadata(path).err().filter(|_| path.is_symlink())
}

/// Builds a helpful error for a failure to read the `config.json` of `dir`.
fn no_config(dir: &Path, source: io::Error) -> LoadError {
    let refuse = |why: String| io_error(dir, io::Error::new(source.kind(), why));
    let path = dir.join("config.json");
    match fs::metadata(dir) {
        Err(error) => return io_error(dir, error),
        Ok(found) if found.is_dir() => {}
        Ok(_) => {
            return refuse("it is a file; expected a folder with config.json and *.safetensors, or a GGUF file".into());
        }
    }
    if source.kind() != io::ErrorKind::NotFound || path.is_symlink() {
        return io_error(&path, source);
    }
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| !is_clutter(entry.file_name()));
    let entries: BTreeSet<_> = entries.map(|entry| entry.path()).collect();
    let is_misnamed = |entry: &PathBuf| {
        entry
            .file_name()
            .is_some_and(|name| ["config.json", "config.json.txt"].iter().any(|own| name.eq_ignore_ascii_case(own)))
    };
    let has_model =
        |entry: &&PathBuf| entry.join("config.json").is_file() || !matches!(gguf::only_model(entry), Ok(None));
    let inner_model = entries.iter().find(has_model);
    if entries.iter().any(is_misnamed) {
        return io_error(&path, source);
    }
    match inner_model {
        Some(inner) => refuse(format!("no config.json here; did you mean the folder {}?", inner.display())),
        None => LoadError::NotACheckpoint { dir: dir.display().to_string(), file: "config.json" },
    }
}

/// Reads and validates `config.json` of a folder.
pub fn read_spec(dir: &Path) -> Result<ModelSpec, LoadError> {
    let path = dir.join("config.json");
    let file = path.display().to_string();
    reject_placeholder("config.json", &path)?;
    let bytes = read_model_file("config.json", &path).map_err(|source| no_config(dir, source))?;
    ModelSpec::from_bytes(&bytes).map_err(|source| LoadError::Config { file, source })
}

/// The names of the weight files: the index's shards in name order, or the single file. `is_there` tests whether a file
/// exists. The returned shards need not exist. If there is both a single file and an index, the index is used only if
/// all its shards exist, and is otherwise considered stale.
///
/// # Errors
/// [`LoadError`] if the folder is not a checkpoint, or the index names a file outside it.
pub fn weight_files(dir: &Path, is_there: impl Fn(&str) -> bool) -> Result<Vec<String>, LoadError> {
    let has_single = is_there(SINGLE);
    if is_there(INDEX) {
        let shards = shards(&dir.join(INDEX));
        let has_all_shards = || shards.as_ref().is_ok_and(|shards| shards.iter().all(|shard| is_there(shard)));
        if !has_single || has_all_shards() {
            return shards;
        }
    }
    if has_single {
        return Ok(vec![SINGLE.to_owned()]);
    }
    let dir = dir.display().to_string();
    let pickled = PICKLED.into_iter().find(|name| is_there(name));
    Err(match pickled {
        Some(file) => LoadError::Pickled { dir, file },
        None => LoadError::NotACheckpoint { dir, file: SINGLE },
    })
}

/// The files that an index names.
fn shards(path: &Path) -> Result<Vec<String>, LoadError> {
    let file = path.display().to_string();
    reject_placeholder(INDEX, path)?;
    let bytes = read_model_file(INDEX, path).map_err(|source| io_error(path, source))?;
    let malformed = |why: String| LoadError::Index { file: file.clone(), why };
    let index: Value = json::parse(&bytes).map_err(|error| malformed(error.to_string()))?;
    let map = index.get("weight_map").and_then(Value::as_object);
    let map = map.ok_or_else(|| malformed("it has no weight_map".into()))?;
    let mut names = BTreeSet::new();
    for (tensor, name) in map {
        let name = name
            .as_str()
            .ok_or_else(|| malformed(format!("weight_map maps {tensor} to {name}, not to a file name")))?;
        if Path::new(name).components().count() != 1 || name == ".." {
            return Err(malformed(format!("{name:?} leads out of the folder")));
        }
        names.insert(name.to_owned());
    }
    if names.is_empty() {
        return Err(malformed("weight_map is empty".into()));
    }
    Ok(names.into_iter().collect())
}

/// Fails if a Git LFS pointer, a pipe or a device takes the file's place. Read errors are left for the actual read to
/// report.
fn reject_placeholder(name: &str, path: &Path) -> Result<(), LoadError> {
    check_regular(path).map_err(|source| io_error(path, source))?;
    let mut beginning = [0; LFS_POINTER.len()];
    let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut beginning));
    if read.is_ok() && beginning == LFS_POINTER {
        return Err(LoadError::Pointer { file: path.display().to_string(), name: name.to_owned() });
    }
    Ok(())
}

/// Compares two tensors, then releases their pages, since each is as large as an embedding table.
fn is_same(one: &TensorView, other: &TensorView) -> Result<bool, ReadError> {
    let is_same =
        (one.element, &one.shape) == (other.element, &other.shape) && one.bytes.as_slice() == other.bytes.as_slice();
    one.release();
    other.release();
    // Pages that failed to load read as zeros, which would look like a mismatch.
    one.intact()?;
    other.intact()?;
    Ok(is_same)
}
