//! Reads a remote checkpoint through the local checkpoint reader.
//!
//! A local folder holds the model's metadata files and a sparse copy of each weight file that contains only the header.
//! The local reader then gives the byte ranges of each part. Weights are downloaded only on demand, and are not
//! verified here.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use coel_cloud::internal::{bypass_cache, choose_projector, published_sha256};
use coel_cloud::{File, Location, Reader, Repository};
use coel_model::internal::encoder::{text, vision};
use coel_model::weights::checkpoint::{Checkpoint, FILES, INDEX, weight_files};
use coel_model::weights::error::LoadError;
use coel_model::weights::gguf::{Header, HeaderError};
use coel_model::weights::input::fault;
use coel_model::weights::internal::{check_gguf_architecture, check_hash_constants, hash_constants, read_spec};
use coel_model::weights::model_files::{TIKTOKEN, is_extra};
use coel_model::weights::parts::{Part, PartKind, parts};
use coel_model::weights::slices::FORMAT;
use coel_model::weights::slicing::quantized::ExactOnly;
use coel_model::weights::tensors::{HEADER_BYTES_MAX, TensorView};
use coel_os::file::FileExt;
use coel_store::PartKey;
use tokio::sync::OnceCell;

use crate::catalog::encoder_files::{FoundEncoder, KIND_FILES, NOT_A_CHAT_MODEL, is_embedder, projector_beside};
use coel_base::system::run_blocking;

const CONFIG: &str = "config.json";
/// Size limit of a metadata file. The largest tokenizers have about 40 MB.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Size of the first read of a weight file. Nearly all headers are shorter.
const HEADER_BYTES: u64 = 256 << 10;
/// Maximum [`HeaderRead::Exact`] requests per header, after which the rest is read ahead. Granite's header takes 30.
const EXACT_READS_MAX: usize = 100;

/// Strategy for reading a GGUF header, which does not state its length.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderRead {
    /// Reads ahead: few requests, but the last one includes some weights.
    Ahead,
    /// Requests only bytes that are known to be part of the header.
    Exact,
}

/// An error in reading a remote checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum CloudError {
    /// A request failed.
    #[error(transparent)]
    Cloud(#[from] coel_cloud::Error),
    /// This node's cloud settings are invalid.
    #[error("{0}")]
    Settings(String),
    /// The files are not a supported checkpoint.
    #[error("{location}: {why}")]
    Checkpoint { location: String, why: String },
    /// The headers cannot be stored locally.
    #[error("{}", fault::explain(path, source))]
    Io { path: PathBuf, source: io::Error },
}

/// The embedding model or the tower in a checkpoint's files, or the reason that it is unusable.
type EncoderOutcome = Result<Option<FoundEncoder>, String>;

/// An open checkpoint in the cloud.
pub struct CloudCheckpoint {
    repository: Repository,
    /// Pinned to a commit, and to the first file of a GGUF model.
    location: Location,
    /// `None` for an embedding model or an `mmproj` file, whose only part is `encoder`. No public function returns those.
    checkpoint: Option<Checkpoint>,
    encoder: EncoderOutcome,
    /// The `mmproj` file of a GGUF model, opened on first use.
    projector: OnceCell<Option<Arc<Self>>>,
    /// Holds the metadata files and the sparse copies.
    folder: PathBuf,
    parts: Vec<Part>,
    positions: BTreeMap<PartKind, usize>,
    exact_only: ExactOnly,
    /// Names of the weight files, by [`TensorRange::file`](coel_model::weights::parts::TensorRange::file).
    weight_files: Vec<String>,
    /// A stable version tag for each weight file. If the server gives none, a random tag that changes each time the
    /// checkpoint is opened.
    states: Vec<String>,
    /// The path of each weight file in the Hugging Face cache, if it was cached when the checkpoint was opened.
    cached: Vec<Option<PathBuf>>,
    /// The ranges of each weight file that its sparse copy holds.
    header_ranges: Vec<Vec<Range<u64>>>,
    /// The files that belong to the model, weights included.
    files: Vec<File>,
    _folder: Option<TemporaryFolder>,
}

/// A weight file of a remote checkpoint.
pub(crate) struct WeightFile {
    pub name: String,
    pub bytes: u64,
    /// The published hash, in hexadecimal.
    pub sha256: Option<String>,
    pub is_cached: bool,
    /// The file in the Hugging Face cache, or else its sparse copy.
    pub local: PathBuf,
    /// The ranges that `local` holds.
    pub local_ranges: Vec<Range<u64>>,
}

/// A folder that is removed when this is dropped.
struct TemporaryFolder(PathBuf);

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Whether a file other than weights belongs to a model.
pub(crate) fn is_model_file(name: &str) -> bool {
    let lists: [&[&str]; 4] = [&FILES, &[INDEX, TIKTOKEN], &text::FILES, &vision::PROCESSOR_FILES];
    lists.iter().any(|list| list.contains(&name)) || is_extra(name)
}

/// A notice that some of `files` cannot be verified because they have no published hash. `None` if all have one.
pub(crate) fn unchecked_notice(files: &[WeightFile]) -> Option<String> {
    let mut unchecked = files.iter().filter(|file| file.sha256.is_none());
    let (first, more) = (&unchecked.next()?.name, unchecked.count());
    let subject = if more == 0 { format!("{first} is") } else { format!("{first} and {more} more are") };
    Some(format!("{subject} unchecked, because the source publishes no SHA-256"))
}

pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> CloudError + '_ {
    move |source| CloudError::Io { path: path.to_owned(), source }
}

impl CloudCheckpoint {
    /// Reads the headers and the `wanted` files of `repository` into `folder`, which is removed when the checkpoint is
    /// dropped. The result may be an embedding model.
    pub(super) async fn open_temporary(
        repository: Repository,
        folder: PathBuf,
        wanted: fn(&str) -> bool,
        how: HeaderRead,
    ) -> Result<Self, CloudError> {
        let folder = TemporaryFolder(folder);
        let opened = Self::open_files(repository, &folder.0, wanted, how, None).await?;
        Ok(Self { _folder: Some(folder), ..opened })
    }

    pub(crate) async fn open_with(
        repository: Repository,
        folder: &Path,
        wanted: fn(&str) -> bool,
        how: HeaderRead,
    ) -> Result<Self, CloudError> {
        let opened = Self::open_files(repository, folder, wanted, how, None).await?;
        opened.chat_refusal().map_or(Ok(opened), Err)
    }

    /// Opens the repository's model, or else the `projector` file of a model that is already open.
    async fn open_files(
        repository: Repository,
        folder: &Path,
        wanted: fn(&str) -> bool,
        how: HeaderRead,
        projector: Option<(File, Checkpoint)>,
    ) -> Result<Self, CloudError> {
        let (projector, model) = projector.unzip();
        let (gguf, listed) = match projector {
            Some(file) => (Some(vec![file.name.clone()]), vec![file]),
            None => (repository.gguf_files().await?, repository.files().await?.to_vec()),
        };
        let first = gguf.as_ref().and_then(|files| files.first()).cloned();
        let location =
            first.as_ref().map_or(repository.location().clone(), |name| repository.location().with_gguf(name));
        let bytes: BTreeMap<&str, u64> = listed.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
        match tokio::fs::remove_dir_all(folder).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(folder)(error)),
            _ => tokio::fs::create_dir_all(folder).await.map_err(io_error(folder))?,
        }
        let hint = if repository.is_offline() { " (HF_HUB_OFFLINE is set, so only cached files count)" } else { "" };
        let malformed = |error: LoadError| CloudError::Checkpoint {
            location: location.to_string(),
            why: without_local_path(&error, folder) + hint,
        };
        let mut wanted: Vec<&str> = bytes.keys().copied().filter(|name| gguf.is_none() && wanted(name)).collect();
        // Fetch the configuration first, so that an unsupported model is refused before other downloads.
        wanted.sort_by_key(|name| (!KIND_FILES.contains(name), *name == CONFIG));
        for name in wanted {
            let content = repository.read_whole(name, FILE_BYTES_MAX).await?;
            let path = folder.join(name);
            tokio::fs::create_dir_all(path.parent().unwrap_or(folder)).await.map_err(io_error(&path))?;
            tokio::fs::write(&path, content).await.map_err(io_error(&path))?;
            if name == CONFIG {
                let folder = folder.to_owned();
                let spec = run_blocking(move || (!is_embedder(&folder)).then(|| read_spec(&folder))).await;
                spec.transpose().map_err(malformed)?;
            }
        }
        let weight_files = gguf.map_or_else(|| weight_files(folder, |name| bytes.contains_key(name)), Ok);
        let weight_files = weight_files.map_err(malformed)?;
        let mut header_ranges = Vec::new();
        for name in &weight_files {
            // A missing shard is reported below.
            if let Some(&bytes) = bytes.get(name.as_str()) {
                let pieces = match first {
                    Some(_) => read_gguf_header(&repository, name, bytes, how, model.is_none()).await?,
                    None => vec![(0, read_header(&repository, name, bytes).await?)],
                };
                header_ranges.push(pieces.iter().map(|(at, piece)| *at..at + piece.len() as u64).collect());
                let (path, shown) = (folder.join(name), folder.join(name));
                run_blocking(move || write_sparse(&path, &pieces, bytes)).await.map_err(io_error(&shown))?;
            }
        }
        let path = first.as_ref().map_or(folder.to_owned(), |name| folder.join(name));
        let (checkpoint, encoder) = run_blocking(move || interpret(&path, model)).await.map_err(malformed)?;
        let encoder = encoder.map_err(|why| without_local_path(&why, folder));
        let parts =
            checkpoint.as_ref().map_or_else(|| encoder.iter().flatten().map(|it| it.part.clone()).collect(), parts);
        let mut exact_only = checkpoint.as_ref().map(|it| ExactOnly::of(it.spec(), &parts)).unwrap_or_default();
        exact_only.trunk |= checkpoint.is_none();
        let state = |name: &String| repository.state(name).unwrap_or_else(|| rand::random::<u128>().to_string());
        let states = weight_files.iter().map(state).collect();
        let mut cached = Vec::new();
        for name in &weight_files {
            cached.push(repository.cached(name).await?);
        }
        let belongs =
            |file: &&File| (first.is_none() && is_model_file(&file.name)) || weight_files.contains(&file.name);
        let files = listed.iter().filter(belongs).cloned().collect();
        Ok(Self {
            repository,
            location,
            checkpoint,
            encoder,
            projector: OnceCell::new(),
            folder: folder.to_owned(),
            positions: parts.iter().map(|part| part.kind.clone()).zip(0..).collect(),
            parts,
            exact_only,
            weight_files,
            states,
            cached,
            header_ranges,
            files,
            _folder: None,
        })
    }

    /// The language model, unless these files hold only an encoder.
    pub(crate) fn decoder(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref()
    }

    /// The error for a caller that needs a chat model, unless this is one.
    pub(super) fn chat_refusal(&self) -> Option<CloudError> {
        self.decoder().is_none().then(|| self.invalid(NOT_A_CHAT_MODEL))
    }

    fn invalid(&self, why: &str) -> CloudError {
        CloudError::Checkpoint { location: self.location.to_string(), why: why.into() }
    }

    /// The usable embedding model or tower in these files.
    pub(crate) fn encoder(&self) -> Option<&FoundEncoder> {
        self.encoder.as_ref().ok()?.as_ref()
    }

    /// The checkpoint that has this model's [encoder](Self::encoder): this one, or its `mmproj` file. `None` if the model
    /// has no encoder, and an error if it is unusable.
    pub(crate) async fn encoder_source(self: &Arc<Self>) -> Result<Option<Arc<Self>>, CloudError> {
        let projector = self.projector.get_or_try_init(|| Box::pin(self.open_projector())).await?;
        let source = projector.as_ref().unwrap_or(self);
        Ok(source.encoder.as_ref().map_err(|why| source.invalid(why))?.as_ref().map(|_| source.clone()))
    }

    async fn open_projector(&self) -> Result<Option<Arc<Self>>, CloudError> {
        let Some(model) = self.gguf_file().filter(|_| self.encoder().is_none()) else { return Ok(None) };
        let listed = self.repository.files().await?;
        let file = match self.location.folder().map(Path::to_owned) {
            // The repository of a local file lists only that file.
            Some(path) => {
                run_blocking(move || {
                    let found = projector_beside(&path).filter(|found| found.parent() == path.parent())?;
                    Some(File { name: found.file_name()?.to_str()?.into(), bytes: found.metadata().ok()?.len() })
                })
                .await
            }
            None => {
                let name = choose_projector(&listed.iter().map(|file| file.name.as_str()).collect(), model);
                listed.iter().find(|file| Some(file.name.as_str()) == name).cloned()
            }
        };
        let Some(file) = file else { return Ok(None) };
        let (folder, projector) =
            (TemporaryFolder(self.folder.with_extension("mmproj")), (file, self.headers().clone()));
        let opened =
            Self::open_files(self.repository.clone(), &folder.0, |_| false, HeaderRead::Ahead, Some(projector)).await?;
        Ok(Some(Arc::new(Self { _folder: Some(folder), ..opened })))
    }

    /// The files that belong to the model, weights included.
    pub fn files(&self) -> &[File] {
        &self.files
    }

    pub(crate) fn repository(&self) -> &Repository {
        &self.repository
    }

    /// For each tensor of a part, the file in the Hugging Face cache that holds it. `None` unless all are cached.
    pub(crate) fn cached_files(&self, part: &Part) -> Option<Vec<&Path>> {
        part.tensors.iter().map(|tensor| self.cached[tensor.file].as_deref()).collect()
    }

    /// The paths of the weight files in the Hugging Face cache. `None` unless all are cached.
    pub(crate) fn cached_paths(&self) -> Option<Vec<PathBuf>> {
        self.cached.iter().cloned().collect()
    }

    /// The weight files, in the order of their indices.
    pub(crate) async fn weight_files(&self) -> Result<Vec<WeightFile>, CloudError> {
        let mut files = Vec::new();
        for (index, name) in self.weight_files.iter().enumerate() {
            let bytes = self.files.iter().find(|file| file.name == *name).map_or(0, |file| file.bytes);
            let (local, local_ranges) = match &self.cached[index] {
                Some(path) => (path.clone(), std::iter::once(0..bytes).collect()),
                None => (self.folder.join(name), self.header_ranges[index].clone()),
            };
            let (sha256, is_cached) = (published_sha256(&self.repository, name).await?, self.cached[index].is_some());
            files.push(WeightFile { name: name.clone(), bytes, sha256, is_cached, local, local_ranges });
        }
        Ok(files)
    }

    /// Stops reading the weight files with these indices from the Hugging Face cache.
    pub(crate) fn bypass_cache(&self, files: &[usize]) {
        for name in files.iter().filter_map(|file| self.weight_files.get(*file)) {
            bypass_cache(&self.repository, name);
        }
    }

    /// The version tag of each weight file, by name.
    pub fn states(&self) -> BTreeMap<String, String> {
        self.weight_files.iter().cloned().zip(self.states.iter().cloned()).collect()
    }

    /// The location, pinned to the revision that was opened.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// The parts that get no slices.
    pub(crate) fn exact_only(&self) -> ExactOnly {
        self.exact_only
    }

    /// The path of the first file in the repository, for a GGUF model.
    pub(super) fn gguf_file(&self) -> Option<&str> {
        self.weight_files.first().filter(|_| self.decoder().is_some_and(Checkpoint::is_gguf)).map(String::as_str)
    }

    /// The sparse local checkpoint, which has no weights.
    pub fn headers(&self) -> &Checkpoint {
        self.decoder().expect("this checkpoint was opened as a chat model")
    }

    /// The parts, in the same order on every node.
    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// Checks that a tied output head that is stored separately equals the embeddings. Downloads both.
    ///
    /// # Errors
    /// [`CloudError::Checkpoint`] if they differ.
    pub async fn check_head(&self) -> Result<(), CloudError> {
        let Some([head, embeddings]) = self.headers().copied_head() else { return Ok(()) };
        let stream = |view: &TensorView| {
            let range = view.offset..view.offset + view.bytes.len() as u64;
            self.repository.stream(&self.weight_files[view.source], range)
        };
        let mut is_same = (head.element, &head.shape) == (embeddings.element, &embeddings.shape);
        let (mut head, mut embeddings) = (stream(head), stream(embeddings));
        let (mut one, mut other) = (Bytes::new(), Bytes::new());
        while is_same {
            if one.is_empty() {
                one = head.next().await?.unwrap_or_default();
            }
            if other.is_empty() {
                other = embeddings.next().await?.unwrap_or_default();
            }
            let common = one.len().min(other.len());
            if common == 0 {
                return Ok(());
            }
            is_same = one.split_to(common) == other.split_to(common);
        }
        let why = without_local_path(&self.headers().untied(), self.headers().dir());
        Err(CloudError::Checkpoint { location: self.location().to_string(), why })
    }

    /// Checks that the n-gram hash constants stored in the checkpoint equal those computed from its configuration.
    pub(crate) async fn check_ngram_hash(&self) -> Result<(), CloudError> {
        let (constants, mut fetched) = (hash_constants(self.headers()), BTreeMap::new());
        let views: Vec<_> = constants.iter().collect();
        for (name, view) in views {
            // An oversized tensor is not fetched, and fails the comparison.
            if view.bytes.len() as u64 <= HEADER_BYTES {
                let range = view.offset..view.offset + view.bytes.len() as u64;
                fetched.insert(name, self.repository.read(&self.weight_files[view.source], range).await?.to_vec());
            }
        }
        let stored = constants.moved(|name, hole| Ok(fetched.remove(name).map_or_else(|| hole.clone(), Into::into)));
        stored.and_then(|stored| check_hash_constants(self.headers(), &stored)).map_err(|error| {
            let why = without_local_path(&error, self.headers().dir());
            CloudError::Checkpoint { location: self.location.to_string(), why }
        })
    }

    /// Looks up a part by its kind.
    pub fn part(&self, kind: &PartKind) -> Option<&Part> {
        let tower = || Some(&self.encoder()?.part).filter(|part| part.kind == *kind);
        self.positions.get(kind).map(|index| &self.parts[*index]).or_else(tower)
    }

    /// Cache key for a part's blobs in the current slice format. A changed file affects only the keys of its own parts.
    pub fn part_key(&self, part: &Part) -> PartKey {
        let mut key = blake3::Hasher::new();
        key.update(format!("{FORMAT}\0{}\0{}\0", self.location(), part.kind).as_bytes()).update(&part.header());
        for tensor in &part.tensors {
            let (name, state) = (&self.weight_files[tensor.file], &self.states[tensor.file]);
            key.update(format!("{name}\0{state}\0{}\0", tensor.offset).as_bytes());
        }
        *key.finalize().as_bytes()
    }

    /// Streams `range` of a part's exact blob.
    pub fn read(&self, part: &Part, range: Range<u64>) -> PartReader<'_> {
        PartReader { from: self, pieces: pieces(part, range), reader: None }
    }

    /// Streams a range of the weight file with this index.
    pub(super) fn stream(&self, file: usize, range: Range<u64>) -> Reader {
        self.repository.stream(&self.weight_files[file], range)
    }

    /// Reads a range of a metadata file. For a GGUF model, these files are generated from its header.
    ///
    /// # Errors
    /// [`coel_cloud::Error`].
    pub async fn read_file(&self, name: &str, range: Range<u64>) -> Result<Bytes, coel_cloud::Error> {
        let generated = self.decoder().and_then(|it| it.generated_files().iter().find(|(made, _)| made == name));
        let Some(content) = generated.map(|(_, content)| content).or_else(|| self.encoder()?.files.get(name)) else {
            return self.repository.read(name, range).await;
        };
        // If the file has become shorter, the download fails verification against the manifest.
        Ok(Bytes::copy_from_slice(content.get(range.start as usize..range.end as usize).unwrap_or_default()))
    }

    /// Reads `range` of a part's exact blob into one buffer.
    ///
    /// # Errors
    /// [`coel_cloud::Error`].
    pub async fn read_whole(&self, part: &Part, range: Range<u64>) -> Result<Bytes, coel_cloud::Error> {
        let mut whole = Vec::with_capacity((range.end - range.start) as usize);
        let mut reader = self.read(part, range);
        while let Some(bytes) = reader.next().await? {
            whole.extend_from_slice(&bytes);
        }
        Ok(whole.into())
    }
}

/// The language model and the encoder in the local copy at `path`. With a `model`, that is the model's `mmproj` file.
fn interpret(path: &Path, model: Option<Checkpoint>) -> Result<(Option<Checkpoint>, EncoderOutcome), LoadError> {
    let alone =
        model.as_ref().map_or_else(|| FoundEncoder::embedder(path, None), |it| FoundEncoder::tower(it, Some(path)));
    if model.is_some() || !matches!(alone, Ok(None)) {
        return Ok((None, alone));
    }
    let checkpoint = Checkpoint::open_headers(path)?;
    let tower = FoundEncoder::tower(&checkpoint, None);
    Ok((Some(checkpoint), tower))
}

/// Formats a header error without the temporary `folder`, since the user knows only the remote location.
fn without_local_path(error: &dyn std::fmt::Display, folder: &Path) -> String {
    let folder = folder.display().to_string();
    error.to_string().replace(&format!("{folder}/"), "").replace(&folder, "it")
}

/// Reads the header of a safetensors file of `bytes` bytes.
async fn read_header(repository: &Repository, name: &str, bytes: u64) -> Result<Vec<u8>, CloudError> {
    let mut header = repository.read(name, 0..bytes.min(HEADER_BYTES)).await?.to_vec();
    let claimed = header.first_chunk().map_or(0, |length| u64::from_le_bytes(*length)).min(HEADER_BYTES_MAX as u64);
    let end = (8 + claimed).min(bytes);
    if end > header.len() as u64 {
        let rest = repository.read(name, header.len() as u64..end).await?;
        header.extend_from_slice(&rest);
    }
    header.truncate(end as usize);
    Ok(header)
}

/// Reads the ranges needed to open a GGUF file. Returns them with their offsets.
async fn read_gguf_header(
    repository: &Repository,
    name: &str,
    bytes: u64,
    how: HeaderRead,
    is_model: bool,
) -> Result<Vec<(u64, Vec<u8>)>, CloudError> {
    let (mut prefix, mut end) = (Vec::new(), 0);
    let mut exact_reads = 0..if how == HeaderRead::Exact { EXACT_READS_MAX } else { 0 };
    let small_ranges = loop {
        let parsed;
        (parsed, prefix) =
            run_blocking(move || (Header::parse(&prefix, bytes).map(|header| header.small_ranges()), prefix)).await;
        match parsed {
            Ok(ranges) => break ranges,
            Err(HeaderError::Incomplete { needed }) if end < bytes => {
                let ahead = if exact_reads.next().is_some() { 0 } else { HEADER_BYTES.max(end + end / 2) };
                end = needed.max(ahead).min(bytes);
                let more = repository.read(name, prefix.len() as u64..end).await?;
                prefix.extend_from_slice(&more);
                if is_model && let Err(why) = check_gguf_architecture(&prefix) {
                    let location = repository.location().to_string();
                    return Err(CloudError::Checkpoint { location, why: format!("{name}: {why}") });
                }
            }
            // The error is reported when the file is opened.
            Err(_) => break Vec::new(),
        }
    };
    let mut pieces = vec![(0, prefix)];
    for range in small_ranges {
        pieces.push((range.start, repository.read(name, range).await?.into()));
    }
    Ok(pieces)
}

/// Creates a sparse file of `bytes` bytes that contains these pieces.
fn write_sparse(path: &Path, pieces: &[(u64, Vec<u8>)], bytes: u64) -> io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    let file = std::fs::File::create(path)?;
    coel_os::file::make_sparse(&file);
    pieces.iter().try_for_each(|(offset, piece)| file.write_all_at(piece, *offset))?;
    file.set_len(bytes)
}

/// The source of a byte range of a part's exact blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Piece {
    /// The blob's header, which is generated locally.
    Header(Bytes),
    /// A range of a weight file.
    File { file: usize, bytes: Range<u64> },
}

/// Splits `range` into pieces, merging adjacent tensors.
pub(super) fn pieces(part: &Part, range: Range<u64>) -> VecDeque<Piece> {
    let header = Bytes::from(part.header());
    let mut pieces = VecDeque::new();
    let mut at = header.len() as u64;
    if range.start < at {
        pieces.push_back(Piece::Header(header.slice(range.start as usize..range.end.min(at) as usize)));
    }
    for tensor in &part.tensors {
        let (from, to) = (range.start.max(at), range.end.min(at + tensor.bytes));
        if from < to {
            let bytes = tensor.offset + (from - at)..tensor.offset + (to - at);
            match pieces.back_mut() {
                Some(Piece::File { file, bytes: before }) if *file == tensor.file && before.end == bytes.start => {
                    before.end = bytes.end;
                }
                _ => pieces.push_back(Piece::File { file: tensor.file, bytes }),
            }
        }
        at += tensor.bytes;
    }
    pieces
}

/// Streams an exact blob from the cloud, with one piece open at a time.
pub struct PartReader<'a> {
    from: &'a CloudCheckpoint,
    pieces: VecDeque<Piece>,
    reader: Option<Reader>,
}

impl PartReader<'_> {
    /// The next bytes, or `None` at the end.
    ///
    /// # Errors
    /// [`coel_cloud::Error`], once retries are exhausted or cannot help.
    pub async fn next(&mut self) -> Result<Option<Bytes>, coel_cloud::Error> {
        loop {
            if let Some(reader) = &mut self.reader {
                if let Some(bytes) = reader.next().await? {
                    return Ok(Some(bytes));
                }
                self.reader = None;
            }
            match self.pieces.pop_front() {
                None => return Ok(None),
                Some(Piece::Header(bytes)) => return Ok(Some(bytes)),
                Some(Piece::File { file, bytes }) => {
                    self.reader = Some(self.from.stream(file, bytes));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_cloud::testing::Hub;
    use coel_cloud::{Cloud, Environment, Limits};

    use super::*;
    use crate::catalog::cloud::CloudModels;

    fn fixture() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")
    }

    #[tokio::test]
    async fn remote_checkpoint_matches_local_and_reads_only_headers() {
        let (hub, dir) = (Hub::start("coel/tiny", fixture()).await.unwrap(), tempfile::tempdir().unwrap());
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
        let opened = CloudCheckpoint::open(repository, &dir.path().join("headers")).await.unwrap();
        let local = Checkpoint::open(&fixture()).unwrap();
        assert_eq!(opened.parts(), parts(&local));
        let weights = std::fs::read(fixture().join("model.safetensors")).unwrap();
        let described: u64 = local.files().iter().map(|(_, path)| path.metadata().unwrap().len()).sum();
        assert!(hub.bytes_sent() < described + 2 * HEADER_BYTES + 4096, "{} of {}", hub.bytes_sent(), weights.len());

        let part = opened.parts().last().unwrap();
        let data = part.tensors.iter().flat_map(|t| &weights[t.offset as usize..][..t.bytes as usize]);
        let exact: Vec<u8> = part.header().iter().chain(data).copied().collect();
        let end = exact.len() as u64;
        for range in [0..end, 0..10, 5..end - 3, end - 1..end, 700..70_000] {
            let read = opened.read_whole(part, range.clone()).await.unwrap();
            assert!(read[..] == exact[range.start as usize..range.end as usize], "{range:?}");
        }
    }

    #[tokio::test]
    async fn part_keys_are_stable_until_the_file_changes() {
        let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for file in std::fs::read_dir(fixture()).unwrap().flatten().filter(|file| file.path().is_file()) {
            std::fs::copy(file.path(), served.path().join(file.file_name())).unwrap();
        }
        let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
        let environment = [
            ("AWS_ENDPOINT", hub.endpoint()),
            ("AWS_ACCESS_KEY_ID", "key".into()),
            ("AWS_SECRET_ACCESS_KEY", "secret".into()),
        ];
        let cloud = Cloud::new(Environment::new(environment), Limits::default()).unwrap();
        let keys = async |location: &str| {
            let repository = cloud.open(&location.parse().unwrap()).await.unwrap();
            let opened = CloudCheckpoint::open(repository, &dir.path().join("headers")).await.unwrap();
            opened.parts().iter().map(|part| opened.part_key(part)).collect::<Vec<_>>()
        };
        let folder = served.path().display().to_string();
        let places = [hub.web(), "s3://files".into(), folder];
        let mut before = Vec::new();
        for place in &places {
            before.push(keys(place).await);
            assert_eq!(keys(place).await, before[before.len() - 1], "{place}");
        }
        let file = std::fs::File::options().append(true).open(served.path().join("model.safetensors")).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        for (place, before) in places.iter().zip(&before) {
            assert!(keys(place).await.iter().zip(before).all(|(now, then)| now != then), "{place}");
        }
    }

    #[tokio::test]
    async fn tied_head_index_and_lfs_pointer_are_handled_as_in_a_folder() {
        let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for file in std::fs::read_dir(fixture()).unwrap().flatten().filter(|file| file.path().is_file()) {
            std::fs::copy(file.path(), served.path().join(file.file_name())).unwrap();
        }
        let path = |name: &str| served.path().join(name);
        let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let open = async || {
            let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
            CloudCheckpoint::open(repository, &dir.path().join("headers")).await
        };
        // A head that is stored although the configuration ties it to the embeddings.
        let config = std::fs::read_to_string(path("config.json")).unwrap();
        let tied = config.replace("\"tie_word_embeddings\": false", "\"tie_word_embeddings\": true");
        std::fs::write(path("config.json"), tied).unwrap();
        let opened = open().await.unwrap();
        let refused = opened.check_head().await.unwrap_err().to_string();
        assert!(refused.contains("lm_head.weight differs from model.embed_tokens.weight"), "{refused}");
        assert!(refused.contains("coel/tiny") && !refused.contains("headers"), "{refused}");
        let [head, embeddings] = opened.headers().copied_head().unwrap();
        let mut weights = std::fs::read(path("model.safetensors")).unwrap();
        let from = embeddings.offset as usize;
        weights.copy_within(from..from + embeddings.bytes.len(), head.offset as usize);
        std::fs::write(path("model.safetensors"), weights).unwrap();
        open().await.unwrap().check_head().await.unwrap();

        // The index takes precedence over a `model.safetensors` that it does not list.
        let names = opened.headers().tensors().iter().map(|(name, _)| (name.to_owned(), "model-1.safetensors".into()));
        let index = serde_json::json!({"weight_map": names.collect::<serde_json::Map<_, _>>()});
        std::fs::rename(path("model.safetensors"), path("model-1.safetensors")).unwrap();
        std::fs::write(path("model.safetensors.index.json"), index.to_string()).unwrap();
        let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n";
        std::fs::write(path("model.safetensors"), pointer).unwrap();
        assert_eq!(open().await.unwrap().weight_files, ["model-1.safetensors"]);
        std::fs::write(path("model-1.safetensors"), pointer).unwrap();
        let refused = open().await.err().unwrap().to_string();
        assert!(refused.contains("model-1.safetensors but a Git LFS pointer"), "{refused}");
    }

    #[tokio::test]
    async fn a_tiktoken_vocabulary_is_fetched_with_the_headers() {
        let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for name in [CONFIG, "model.safetensors"] {
            std::fs::copy(fixture().join(name), served.path().join(name)).unwrap();
        }
        std::fs::write(served.path().join(TIKTOKEN), "IQ== 0\n").unwrap();
        let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
        let opened = CloudCheckpoint::open(repository, &dir.path().join("headers")).await.unwrap();
        assert!(opened.files().iter().any(|file| file.name == TIKTOKEN));
        assert!(opened.headers().read_files().unwrap().iter().any(|(name, _)| name == TIKTOKEN));
    }

    #[tokio::test]
    async fn an_ngram_hash_must_agree_with_the_configuration() {
        let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let source = fixture().join("../tests/families/qwen4-exp");
        std::fs::copy(source.join("model.safetensors"), served.path().join("model.safetensors")).unwrap();
        let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
        let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
        let check = async |config: &serde_json::Value| {
            std::fs::write(served.path().join(CONFIG), config.to_string()).unwrap();
            let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
            CloudCheckpoint::open(repository, &dir.path().join("headers")).await.unwrap().check_ngram_hash().await
        };
        let mut config = serde_json::from_slice(&std::fs::read(source.join(CONFIG)).unwrap()).unwrap();
        check(&config).await.unwrap();
        config["text_config"]["seed"] = 5.into();
        let refused = check(&config).await.unwrap_err().to_string();
        assert!(refused.contains("layer_multipliers"), "{refused}");
    }

    #[tokio::test]
    async fn symlinked_snapshot_is_readable() {
        let dir = tempfile::tempdir().unwrap();
        let snapshot = dir.path().join("models--coel--tiny/snapshots/0123abcd");
        std::fs::create_dir_all(&snapshot).unwrap();
        for file in std::fs::read_dir(fixture()).unwrap().flatten().filter(|file| file.path().is_file()) {
            coel_os::file::link_file(file.path().canonicalize().unwrap(), snapshot.join(file.file_name())).unwrap();
        }
        let models = CloudModels::new(dir.path().join("cloud"));
        // Both the snapshot folder and the folder of its repository can be opened.
        let opened = models.open(&snapshot.clone().into()).await.unwrap();
        let repository = models.open(&dir.path().join("models--coel--tiny").into()).await.unwrap();
        assert_eq!(repository.location(), opened.location());
        let part = opened.parts().last().unwrap();
        let read = opened.read_whole(part, 0..part.header().len() as u64 + part.data_bytes()).await.unwrap();
        assert!(read.starts_with(&part.header()) && read.iter().skip(part.header().len()).any(|byte| *byte != 0));
    }

    #[test]
    fn adjacent_tensors_are_read_in_one_piece() {
        let part = parts(&Checkpoint::open(&fixture()).unwrap()).pop().unwrap();
        let end = part.header().len() as u64 + part.data_bytes();
        let all = pieces(&part, 0..end);
        let files =
            all.iter().filter_map(|piece| if let Piece::File { bytes, .. } = piece { Some(bytes) } else { None });
        assert_eq!(files.map(|bytes| bytes.end - bytes.start).sum::<u64>(), part.data_bytes());
        assert!(all.len() <= 1 + part.tensors.len() && matches!(all[0], Piece::Header(_)), "{all:?}");
        assert!(pieces(&part, end..end).is_empty());
    }
}
