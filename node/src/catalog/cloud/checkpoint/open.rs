//! Opens a remote checkpoint: chooses its files, copies their headers, and interprets the copy.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coel_base::system::run_blocking;
use coel_cloud::gguf::choose_projector;
use coel_cloud::{File, Location, Repository};
use coel_os::access::create_private_folder;
use coel_weights::checkpoint::{Checkpoint, read_spec, weight_files};
use coel_weights::error::LoadError;
use coel_weights::model_files::limits::model_file_bytes_max;
use coel_weights::parts::parts;
use coel_weights::slicing::quantized::ExactOnly;
use tokio::sync::OnceCell;

use super::headers::{HeaderRead, read_gguf_header, read_header, write_sparse};
use super::{
    CloudCheckpoint, CloudError, EncoderOutcome, TemporaryFolder, io_error, is_model_file, without_local_path,
};
use crate::catalog::encoder_files::{FoundEncoder, KIND_FILES, is_embedder, projector_beside};

pub(super) const CONFIG: &str = "config.json";

/// The `mmproj` file of a model that is already open.
struct Projector {
    file: File,
    model: Checkpoint,
}

/// The local folder that gets a repository's metadata files, and a sparse copy of each weight file.
struct LocalCopy<'a> {
    repository: &'a Repository,
    location: &'a Location,
    folder: &'a Path,
    /// The length of each listed file, by name.
    bytes: BTreeMap<&'a str, u64>,
}

impl LocalCopy<'_> {
    async fn create_empty(&self) -> Result<(), CloudError> {
        match tokio::fs::remove_dir_all(self.folder).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error(self.folder)(error)),
            _ => {
                let folder = self.folder.to_owned();
                run_blocking(move || create_private_folder(&folder)).await.map_err(io_error(self.folder))
            }
        }
    }

    /// Copies the `wanted` files of a safetensors checkpoint, and returns the names of its weight files.
    async fn copy_metadata(&self, wanted: fn(&str) -> bool) -> Result<Vec<String>, CloudError> {
        let mut names: Vec<&str> = self.bytes.keys().copied().filter(|name| wanted(name)).collect();
        // Fetch the configuration first, so that an unsupported model is refused before other downloads.
        // `config.json` is the last of the `KIND_FILES`, because its check reads the others.
        names.sort_by_key(|name| (!KIND_FILES.contains(name), *name == CONFIG));
        for name in names {
            let content = self.repository.read_whole(name, model_file_bytes_max(name)).await?;
            let path = self.folder.join(name);
            tokio::fs::create_dir_all(path.parent().unwrap_or(self.folder)).await.map_err(io_error(&path))?;
            tokio::fs::write(&path, content).await.map_err(io_error(&path))?;
            if name == CONFIG {
                let folder = self.folder.to_owned();
                let check = move || if is_embedder(&folder) { Ok(()) } else { read_spec(&folder).map(drop) };
                run_blocking(check).await.map_err(|error| self.malformed(&error))?;
            }
        }
        weight_files(self.folder, |name| self.bytes.contains_key(name)).map_err(|error| self.malformed(&error))
    }

    /// Writes a sparse copy of a weight file with the `pieces` of its header, and returns their ranges.
    async fn write_header(
        &self,
        name: &str,
        bytes: u64,
        pieces: Vec<(u64, Vec<u8>)>,
    ) -> Result<Vec<Range<u64>>, CloudError> {
        let ranges: Vec<_> = pieces.iter().map(|(at, piece)| *at..at + piece.len() as u64).collect();
        let path = self.folder.join(name);
        let shown = path.clone();
        run_blocking(move || write_sparse(&path, &pieces, bytes)).await.map_err(io_error(&shown))?;
        Ok(ranges)
    }

    fn malformed(&self, error: &LoadError) -> CloudError {
        let hint =
            if self.repository.is_offline() { " (HF_HUB_OFFLINE is set, so only cached files count)" } else { "" };
        CloudError::Checkpoint {
            location: self.location.to_string(),
            why: without_local_path(error, self.folder) + hint,
        }
    }
}

impl CloudCheckpoint {
    /// Reads the headers and the `wanted` files of `repository` into `folder`, which is removed when the checkpoint is
    /// dropped. The result may be an embedding model.
    pub(crate) async fn open_temporary(
        repository: Repository,
        folder: PathBuf,
        wanted: fn(&str) -> bool,
        how: HeaderRead,
    ) -> Result<Self, CloudError> {
        let folder = TemporaryFolder(folder);
        let opened = Self::open_files(repository, &folder.0, wanted, how, None).await?;
        Ok(Self { _folder: Some(folder), ..opened })
    }

    /// Opens the repository's model, or else the `projector` file of a model that is already open.
    async fn open_files(
        repository: Repository,
        folder: &Path,
        wanted: fn(&str) -> bool,
        how: HeaderRead,
        projector: Option<Projector>,
    ) -> Result<Self, CloudError> {
        let (projector_file, projector_model) = projector.map(|it| (it.file, it.model)).unzip();
        let (gguf, listed) = match projector_file {
            Some(file) => (Some(vec![file.name.clone()]), vec![file]),
            None => (repository.gguf_files().await?, repository.files().await?.to_vec()),
        };
        let first_gguf = gguf.as_ref().and_then(|files| files.first()).cloned();
        let location =
            first_gguf.as_ref().map_or(repository.location().clone(), |name| repository.location().with_gguf(name));

        let bytes = listed.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
        let copy = LocalCopy { repository: &repository, location: &location, folder, bytes };
        copy.create_empty().await?;
        let weight_files = match gguf {
            Some(names) => names,
            None => copy.copy_metadata(wanted).await?,
        };
        let mut header_ranges = Vec::new();
        for name in &weight_files {
            // A missing shard is reported below.
            let Some(&bytes) = copy.bytes.get(name.as_str()) else { continue };
            let pieces = match first_gguf {
                Some(_) => read_gguf_header(&repository, name, bytes, how, projector_model.is_none()).await?,
                None => vec![(0, read_header(&repository, name, bytes).await?)],
            };
            header_ranges.push(copy.write_header(name, bytes, pieces).await?);
        }

        let path = first_gguf.as_ref().map_or(folder.to_owned(), |name| folder.join(name));
        let interpreted = run_blocking(move || interpret(&path, projector_model)).await;
        let (checkpoint, encoder) = interpreted.map_err(|error| copy.malformed(&error))?;
        let parts = match &checkpoint {
            Some(checkpoint) => parts(checkpoint),
            None => encoder.iter().flatten().map(|found| found.part.clone()).collect(),
        };
        let mut exact_only = checkpoint.as_ref().map(|it| ExactOnly::of(it.spec(), &parts)).unwrap_or_default();
        // An encoder's weights get no slices.
        exact_only.trunk |= checkpoint.is_none();

        // A file of unknown state gets a random one, which matches no other.
        let state = |name: &String| repository.state(name).unwrap_or_else(|| rand::random::<u128>().to_string());
        let states = weight_files.iter().map(state).collect();
        let mut cached = Vec::new();
        for name in &weight_files {
            cached.push(repository.cached(name).await?);
        }
        let belongs =
            |file: &&File| (first_gguf.is_none() && is_model_file(&file.name)) || weight_files.contains(&file.name);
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

    pub(super) async fn open_projector(&self) -> Result<Option<Arc<Self>>, CloudError> {
        let Some(model_file) = self.gguf_file() else { return Ok(None) };
        if self.encoder().is_some() {
            return Ok(None);
        }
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
                let name = choose_projector(&listed.iter().map(|file| file.name.as_str()).collect(), model_file);
                listed.iter().find(|file| Some(file.name.as_str()) == name).cloned()
            }
        };
        let Some(file) = file else { return Ok(None) };
        let folder = TemporaryFolder(self.folder.with_extension("mmproj"));
        let projector = Projector { file, model: self.headers().clone() };
        let opened =
            Self::open_files(self.repository.clone(), &folder.0, |_| false, HeaderRead::Ahead, Some(projector)).await?;
        Ok(Some(Arc::new(Self { _folder: Some(folder), ..opened })))
    }
}

/// The language model and the encoder in the local copy at `path`. If `model` is given, `path` is its `mmproj` file.
fn interpret(path: &Path, model: Option<Checkpoint>) -> Result<(Option<Checkpoint>, EncoderOutcome), LoadError> {
    if let Some(model) = &model {
        return Ok((None, FoundEncoder::tower(model, Some(path))));
    }
    let embedder = FoundEncoder::embedder(path, None);
    // An embedding model, usable or not, has no language model.
    if !matches!(embedder, Ok(None)) {
        return Ok((None, embedder));
    }
    let checkpoint = Checkpoint::open_headers(path)?;
    let tower = FoundEncoder::tower(&checkpoint, None);
    Ok((Some(checkpoint), tower))
}
