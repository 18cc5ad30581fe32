//! The client and its open repositories: listing files and reading ranges.
//!
//! Invariant: all reads of a file see one version of it. If the server reports a different version or size, the read
//! fails.

use crate::environment::Environment;
use crate::error::{Error, Problem};
use crate::files::{File, INDEX_BYTES_MAX, check_count, checked, shards};
use crate::gguf::{self, Choice, ChoiceError};
use crate::http::{Http, Part, below};
use crate::hugging_face::Sibling;
use crate::limiter::{Body, Limiter};
use crate::location::{Location, Place, is_inside};
use crate::names::{CONFIG, INDEX, SINGLE, TIKTOKEN, TOKENIZER};
use crate::retry::Limits;
use crate::stores::{Folder, get_local};
use crate::waits::Waits;
use bytes::Bytes;
use coel_os::sync::lock;
use futures::{StreamExt, TryStreamExt, stream};
use hub::HubSource;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;
use url::Url;

mod download;
pub(crate) mod hub;
mod reader;
pub use reader::Reader;

/// The longest range that [`Repository::read`] accepts. Use [`Repository::stream`] for longer ones.
pub const READ_BYTES_MAX: u64 = 256 << 20;

/// Optional files to probe for on servers that cannot list a folder.
const WELL_KNOWN: [&str; 14] = [
    "generation_config.json",
    TOKENIZER,
    TIKTOKEN,
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "preprocessor_config.json",
    "processor_config.json",
    "modules.json",
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
    "1_Pooling/config.json",
];

/// A client for checkpoints in the cloud. Clones share the bound on parallel requests and the count of bytes.
#[derive(Clone)]
pub struct Cloud(Arc<Client>);

struct Client {
    environment: Environment,
    http: Arc<Http>,
    limiter: Arc<Limiter>,
}

/// An open checkpoint at one version. Clones are cheap and share cached metadata.
#[derive(Clone)]
pub struct Repository(Arc<Inner>);

struct Inner {
    cloud: Cloud,
    location: Location,
    /// The location's GGUF choice, or the file name if a local file was opened.
    choice: Option<Choice>,
    source: Source,
    files: OnceCell<Vec<File>>,
    /// Each file's version at its first read.
    first_versions: Mutex<HashMap<String, FileVersion>>,
}

/// One quantization of a GGUF model in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quantization {
    /// Such as `Q4_K_M`, or the file's stem if its name has no tag.
    pub tag: String,
    /// The size of all its shards.
    pub bytes: u64,
    /// Names the file, at the commit that was opened.
    pub location: Location,
}

impl Quantization {
    /// The tag in a file's name, such as `Q4_K_M` or `UD-IQ2_XXS`.
    pub fn tag_of(name: &str) -> Option<&str> {
        gguf::tag(name)
    }
}

/// The backend that serves the files.
enum Source {
    Hub(Box<HubSource>),
    /// A web server's base URL.
    Web(Url),
    Store(Folder),
}

/// A file's size and version tag. A server may omit either.
struct FileVersion {
    total: Option<u64>,
    version: Option<String>,
}

impl FileVersion {
    fn is_compatible(&self, other: &Self) -> bool {
        self.total.zip(other.total).is_none_or(|(one, other)| one == other)
            && self.version.as_ref().zip(other.version.as_ref()).is_none_or(|(one, other)| one == other)
    }
}

impl Cloud {
    /// Creates a client with these proxies and credentials. Fails if a proxy address is invalid.
    pub fn new(environment: Environment, limits: Limits) -> Result<Self, Problem> {
        let http = Arc::new(Http::new(&environment, &limits)?);
        Ok(Self(Arc::new(Client { environment, http, limiter: Arc::new(Limiter::new(limits)) })))
    }

    /// A client for one command, whose variables override this client's. Both share the bound on parallel requests and
    /// the count of bytes.
    pub fn for_command(&self, variables: &Environment) -> Result<Self, Problem> {
        let environment = self.0.environment.overridden_by(variables);
        let limiter = Arc::clone(&self.0.limiter);
        let http = Arc::new(Http::new(&environment, &limiter.limits)?);
        Ok(Self(Arc::new(Client { environment, http, limiter })))
    }

    /// Bytes of files and descriptions received so far, including retries. Reads from the Hugging Face cache do not
    /// count.
    pub fn bytes_read(&self) -> u64 {
        self.0.limiter.bytes()
    }

    /// Subscribes to the pauses before requests are repeated, including those of clients made by
    /// [`for_command`](Self::for_command).
    pub fn waits(&self) -> Waits {
        self.0.limiter.waits.subscribe(tokio::time::Instant::now())
    }

    /// Opens a repository. A branch or a tag is resolved to its commit by one request; a commit takes none.
    pub async fn open(&self, location: &Location) -> Result<Repository, Error> {
        // A local file is opened as its folder, with the file as the GGUF choice.
        let (folder, file) = local_file(location).await.unzip();
        let choice = file.or_else(|| location.1.clone());
        let opened = self.resolve(folder.as_ref().unwrap_or(location)).await;
        let (location, source, files) = opened.map_err(|problem| self.error(location, None, problem))?;
        let inner = Inner {
            cloud: self.clone(),
            location,
            choice,
            source,
            files: OnceCell::new(),
            first_versions: Mutex::default(),
        };
        let repository = Repository(Arc::new(inner));
        if let Some(files) = files {
            let files = repository.with_sizes(files).await.map_err(|problem| repository.error(None, problem))?;
            // Cannot fail, because the repository is not shared yet.
            let _ = repository.0.files.set(files);
        }
        Ok(repository)
    }

    fn error(&self, location: &Location, file: Option<&str>, problem: Problem) -> Error {
        let Client { environment, http, .. } = &*self.0;
        let token = if location.is_on_hub() { environment.hugging_face_token().unwrap_or_default() } else { None };
        let rejected = token.filter(|token| http.has_rejected(token));
        let origin = rejected.and_then(|_| environment.hugging_face_token_origin());
        Error::new(location, file, problem).with_rejected_token(origin)
    }

    /// Returns the pinned location, its backend, and the file list if resolving fetched it.
    async fn resolve(&self, location: &Location) -> Result<(Location, Source, Option<Vec<Sibling>>), Problem> {
        let environment = &self.0.environment;
        let Location(named_place, choice) = location;
        let (place, source) = match named_place {
            Place::HuggingFace { name, revision } => {
                let (hub, files) = self.open_hub(name, revision.as_deref().unwrap_or("main"), choice.as_ref()).await?;
                let place = Place::HuggingFace { name: name.clone(), revision: Some(hub.commit.clone()) };
                return Ok((Location(place, choice.clone()), Source::Hub(Box::new(hub)), files));
            }
            Place::Bucket { scheme, bucket, folder } => {
                let connect = self.0.limiter.limits.connect;
                let folder = Folder::of_bucket(*scheme, bucket, folder, environment, &self.0.http, connect).await?;
                (named_place.clone(), Source::Store(folder))
            }
            Place::Web(url) => (named_place.clone(), Source::Web(url.clone())),
            Place::Folder(path) => {
                let path = coel_os::path::canonicalize(path).map_err(Problem::from)?;
                let folder = Folder::of_local_path(&path)?;
                (Place::Folder(path), Source::Store(folder))
            }
        };
        Ok((Location(place, choice.clone()), source, None))
    }
}

/// The folder and the name of a local file. The file itself is not resolved: in the Hugging Face cache it is a link to
/// a blob.
async fn local_file(location: &Location) -> Option<(Location, Choice)> {
    let path = std::path::absolute(location.folder()?).ok()?;
    if !tokio::fs::metadata(&path).await.ok()?.is_file() {
        return None;
    }
    let folder = Location::from(path.parent()?.to_owned());
    let name = path.file_name()?.to_str()?.to_owned();
    Some((folder, Choice::File(name)))
}

impl Repository {
    /// The location, pinned to the opened commit if it has one, so that any node can open it again.
    pub fn location(&self) -> &Location {
        &self.0.location
    }

    /// The [waits](Cloud::waits) of the client that opened it.
    pub fn waits(&self) -> Waits {
        self.0.cloud.waits()
    }

    /// The files, sorted by name. The listing is fetched once.
    pub async fn files(&self) -> Result<&[File], Error> {
        let files = self.0.files.get_or_try_init(|| self.list()).await;
        files.map(Vec::as_slice).map_err(|problem| self.error(None, problem))
    }

    /// The files of the GGUF model that the location selects, in order. `None` for a safetensors checkpoint. If the
    /// location has no tag and the repository has only GGUF files, selects the only model, or else a common 4-bit
    /// quantization.
    pub async fn gguf_files(&self) -> Result<Option<Vec<String>>, Error> {
        let names: BTreeSet<_> = self.files().await?.iter().map(|file| file.name.as_str()).collect();
        // For a local folder, only the top level counts, as in an import.
        if self.0.location.folder().is_some() && self.0.choice.is_none() {
            let top = names.iter().copied().filter(|name| !name.contains('/')).collect();
            if let Ok(files @ Some(_)) = gguf::choose(&top, None) {
                return Ok(files);
            }
        }
        gguf::choose(&names, self.0.choice.as_ref()).map_err(|error| self.choice_error(error))
    }

    /// The quantizations of the GGUF model that the location selects, smallest first; empty for a safetensors
    /// checkpoint. `LOW..HIGH` gives those two and all sizes between them, and `LOW..MIDDLE..HIGH` exactly those three.
    pub async fn quantizations(&self) -> Result<Vec<Quantization>, Error> {
        let sizes = self.files().await?.iter().map(|file| (file.name.as_str(), file.bytes)).collect();
        let found = gguf::quantizations(&sizes, self.0.choice.as_ref()).map_err(|error| self.choice_error(error))?;
        let describe = |(bytes, name): (u64, String)| Quantization {
            tag: gguf::tag(&name).unwrap_or(gguf::stem(&name)).to_owned(),
            bytes,
            location: self.0.location.with_gguf(&name),
        };
        Ok(found.into_iter().map(describe).collect())
    }

    fn choice_error(&self, error: ChoiceError) -> Error {
        let hint = if self.is_offline() { " (HF_HUB_OFFLINE is set, so only cached files count)" } else { "" };
        self.error(None, Problem::Malformed(format!("{error}{hint}")))
    }

    /// A string that identifies the version of a file that was read from this location. `None` if the server reports
    /// none.
    pub fn state(&self, name: &str) -> Option<String> {
        if self.0.location.is_pinned() {
            // The commit in the location identifies the version already.
            return Some(String::new());
        }
        let first_versions = lock(&self.0.first_versions);
        let FileVersion { total, version } = first_versions.get(name)?;
        Some(format!("{} bytes, {}", (*total)?, version.as_ref()?))
    }

    /// Like [`Self::state`], but comparable between the commits of a Hub repository.
    pub fn version(&self, name: &str) -> Option<String> {
        if let Source::Hub(hub) = &self.0.source { hub.listed_hash(name) } else { self.state(name) }
    }

    /// A range of a file in one piece, of at most [`READ_BYTES_MAX`] bytes.
    pub async fn read(&self, name: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let bytes = range.end.saturating_sub(range.start);
        if bytes > READ_BYTES_MAX {
            return Err(self.error(Some(name), Problem::TooLong { bytes, most: READ_BYTES_MAX }));
        }
        let mut whole = Vec::with_capacity(bytes as usize);
        let mut reader = self.stream(name, range);
        while let Some(piece) = reader.next().await? {
            whole.extend_from_slice(&piece);
        }
        Ok(whole.into())
    }

    /// Reads a whole file of at most `most` bytes. A download that differs from the hash in the Hub's listing is
    /// repeated once.
    pub async fn read_whole(&self, name: &str, most: u64) -> Result<Bytes, Error> {
        let hash = if let Source::Hub(hub) = &self.0.source { hub.listed_hash(name) } else { None };
        for _ in 0..download::ATTEMPTS {
            let whole = self.get_whole(name, most).await.map_err(|problem| self.error(Some(name), problem))?;
            let is_intact = hash.as_ref().is_none_or(|hash| download::has_hash(&whole, hash));
            // A cached file may differ from its hash, because users edit cached configurations on purpose.
            if is_intact || self.cached(name).await?.is_some() {
                return Ok(whole.into());
            }
        }
        Err(self.error(Some(name), download::mismatch(&hash.unwrap_or_default())))
    }

    /// A range of any length, piece by piece.
    pub fn stream(&self, name: &str, range: Range<u64>) -> Reader {
        Reader::new(self.clone(), name.to_owned(), range)
    }

    pub(crate) fn limiter(&self) -> &Arc<Limiter> {
        &self.0.cloud.0.limiter
    }

    pub(crate) fn error(&self, file: Option<&str>, problem: Problem) -> Error {
        self.0.cloud.error(&self.0.location, file, problem)
    }

    /// One request for a file, or for a range of it.
    pub(crate) async fn get(&self, name: &str, range: Option<Range<u64>>, is_retry: bool) -> Result<Body, Problem> {
        if !is_inside(name) {
            return Err(Problem::UnsafeName(name.into()));
        }
        let body = match self.find_cached(name).await? {
            Some(path) => {
                let mut body = self.limiter().open(get_local(&path, range)).await?;
                body.is_local = true;
                body
            }
            None => self.limiter().open(self.request(name, range, is_retry)).await?,
        };
        let seen = FileVersion { total: body.part.total, version: body.part.version.clone() };
        if seen.total.zip(self.listed_bytes(name)).is_some_and(|(total, listed)| total != listed) {
            return Err(Problem::Changed);
        }
        let mut first_versions = lock(&self.0.first_versions);
        let is_same = first_versions.get(name).is_none_or(|first| first.is_compatible(&seen));
        first_versions.entry(name.to_owned()).or_insert(seen);
        if is_same { Ok(body) } else { Err(Problem::Changed) }
    }

    /// The size of a file, if the files have been listed.
    fn listed_bytes(&self, name: &str) -> Option<u64> {
        let files = self.0.files.get()?;
        files.binary_search_by(|file| file.name.as_str().cmp(name)).ok().map(|index| files[index].bytes)
    }

    async fn request(&self, name: &str, range: Option<Range<u64>>, is_retry: bool) -> Result<Part, Problem> {
        let http = &self.0.cloud.0.http;
        match &self.0.source {
            Source::Hub(hub) => {
                let part = http.get(&hub.url(name)?, hub.token.as_ref(), range, is_retry).await?;
                // Ignore ETags: the commit fixes the content, and the Hub's hosts report different ETags for it.
                Ok(Part { version: None, ..part })
            }
            Source::Web(folder) => http.get(&below(folder, name.split('/')), None, range, is_retry).await,
            Source::Store(folder) => folder.get(name, range).await,
        }
    }

    async fn get_whole(&self, name: &str, most: u64) -> Result<Vec<u8>, Problem> {
        self.limiter().with_retries(async |is_retry| self.get(name, None, is_retry).await?.collect(most).await).await
    }

    async fn list(&self) -> Result<Vec<File>, Problem> {
        // The folder of a GGUF file may be a home folder or a whole bucket, so it is not listed.
        if let (Source::Store(_) | Source::Web(_), Some(file)) = (&self.0.source, &self.0.choice) {
            return self.probe_files(BTreeSet::new(), gguf::shards(file.as_str()).into_iter().collect()).await;
        }
        match &self.0.source {
            Source::Hub(hub) => {
                let description = self.0.cloud.describe(&hub.name, &hub.commit, self.0.choice.as_ref()).await?;
                self.with_sizes(description.siblings).await
            }
            Source::Store(folder) => {
                let limiter = self.limiter();
                let files = limiter.with_retries(async |_| {
                    let _permit = limiter.acquire().await;
                    limiter.with_timeout(folder.list()).await
                });
                checked(files.await?)
            }
            Source::Web(_) => self.well_known().await,
        }
    }

    /// The files that a checkpoint has by convention, for servers that cannot list.
    async fn well_known(&self) -> Result<Vec<File>, Problem> {
        let mut names: BTreeSet<String> = WELL_KNOWN.map(String::from).into();
        let shards = match self.get_whole(INDEX, INDEX_BYTES_MAX).await {
            Ok(json) => {
                names.insert(INDEX.into());
                shards(&json)?
            }
            Err(Problem::Missing | Problem::Denied { .. }) => BTreeSet::from([SINGLE.to_owned()]),
            Err(problem) => return Err(problem),
        };
        self.probe_files(names, shards.into_iter().chain([CONFIG.to_owned()]).collect()).await
    }

    /// The `needed` files, and the `optional` ones that exist.
    async fn probe_files(&self, optional: BTreeSet<String>, needed: BTreeSet<String>) -> Result<Vec<File>, Problem> {
        let optional = optional.into_iter().map(|name| (name, false));
        let needed = needed.into_iter().map(|name| (name, true));
        let files = stream::iter(optional.chain(needed)).map(|(name, is_needed)| async move {
            match self.length(&name).await {
                Ok(bytes) => Ok(Some(File { name, bytes })),
                // A bucket without list permission answers 403 for missing files.
                Err(Problem::Missing | Problem::Denied { .. }) if !is_needed => Ok(None),
                Err(Problem::Missing) => Err(Problem::Malformed(format!("there is no {name}; check the address"))),
                Err(problem) => Err(problem),
            }
        });
        let files: Vec<_> = files.buffered(self.limiter().limits.parallel.max(1)).try_collect().await?;
        checked(files.into_iter().flatten().collect())
    }

    /// Fetches the sizes that a description omits.
    async fn with_sizes(&self, files: Vec<Sibling>) -> Result<Vec<File>, Problem> {
        check_count(files.len())?;
        if let Source::Hub(hub) = &self.0.source {
            hub.note_hashes(&files);
        }
        let files = stream::iter(files).map(|Sibling { rfilename: name, size, .. }| async move {
            let bytes = match size {
                Some(bytes) => bytes,
                None => self.length(&name).await?,
            };
            Ok::<_, Problem>(File { name, bytes })
        });
        let files: Vec<_> = files.buffered(self.limiter().limits.parallel.max(1)).try_collect().await?;
        checked(files)
    }

    /// A file's size, from the Hub's resolve headers or else from a one-byte range request.
    async fn length(&self, name: &str) -> Result<u64, Problem> {
        let length = self.limiter().with_retries(async |is_retry| {
            if let Source::Hub(hub) = &self.0.source
                && is_inside(name)
                && let Some(bytes) = self.resolve_hub(hub, name).await?.bytes
            {
                return Ok(bytes);
            }
            let mut body = self.get(name, Some(0..1), is_retry).await?;
            while body.next().await?.is_some() {}
            body.part.total.ok_or_else(|| Problem::Malformed(format!("the server does not report the size of {name}")))
        });
        match length.await {
            // An empty file has no first byte.
            Err(Problem::PastEnd) => Ok(0),
            length => length,
        }
    }
}

impl fmt::Debug for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cloud({} bytes read)", self.bytes_read())
    }
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Repository({})", self.0.location)
    }
}

#[cfg(test)]
mod bucket_tests;
#[cfg(test)]
mod hub_tests;
#[cfg(test)]
mod tests;
