//! Repositories on the Hugging Face Hub: pinning a revision, and finding files in the local cache.
//!
//! A cached file is used if it has the expected size and is either in the commit's snapshot or stored under the
//! expected hash. In offline mode no request is made.

use super::{Cloud, Repository, Source};
use crate::cache::{Cache, is_hash, usable};
use crate::environment::Secret;
use crate::error::{Error, Problem};
use crate::gguf::Choice;
use crate::http::{Target, below};
use crate::hugging_face::{
    DESCRIPTION_BYTES_MAX, Description, GIT_FILE_BYTES_MAX, Sibling, description_url, files_url,
};
use crate::location::{is_commit, is_inside};
use coel_os::sync::lock;
use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock};
use url::Url;

/// A Hub repository at one commit.
pub(super) struct HubSource {
    pub name: String,
    /// The branch, tag or commit that was asked for.
    pub revision: String,
    pub commit: String,
    folder: Url,
    pub token: Option<Secret>,
    pub cache: Option<Cache>,
    is_offline: bool,
    /// Content hashes by file name, as far as the listing has them.
    hashes: OnceLock<HashMap<String, ListedHash>>,
    /// Files whose cached copy is not used.
    bypassed: Mutex<HashSet<String>>,
}

struct ListedHash {
    hash: String,
    is_lfs: bool,
}

impl HubSource {
    /// The URL of a file; an error in offline mode.
    pub(super) fn url(&self, name: &str) -> Result<Url, Problem> {
        if self.is_offline {
            return Err(not_cached(self.cache.as_ref()));
        }
        Ok(below(&self.folder, name.split('/')))
    }

    pub(super) fn note_hashes(&self, files: &[Sibling]) {
        let entry = |file: &Sibling| {
            Some((file.rfilename.clone(), ListedHash { hash: file.hash()?.into(), is_lfs: file.is_lfs() }))
        };
        self.hashes.get_or_init(|| files.iter().filter_map(entry).collect());
    }

    pub(super) fn listed_hash(&self, name: &str) -> Option<String> {
        Some(self.hashes.get()?.get(name)?.hash.clone())
    }

    /// Whether a file's hash of 64 digits may be that of a Git object, and not that of its content.
    fn may_be_git_object(&self, name: &str, bytes: Option<u64>) -> bool {
        let is_lfs = self.hashes.get().and_then(|hashes| hashes.get(name)).is_some_and(|listed| listed.is_lfs);
        self.commit.len() == 64 && !is_lfs && bytes.is_none_or(|bytes| bytes <= GIT_FILE_BYTES_MAX)
    }
}

fn not_cached(cache: Option<&Cache>) -> Problem {
    let folder = cache.map_or(String::new(), |cache| format!(" ({})", cache.folder().display()));
    Problem::Environment(format!("not in the Hugging Face cache{folder}, and HF_HUB_OFFLINE is set"))
}

impl Cloud {
    /// Pins a revision to a commit. If that took a request, also returns the file list from the response.
    pub(super) async fn open_hub(
        &self,
        name: &str,
        revision: &str,
        choice: Option<&Choice>,
    ) -> Result<(HubSource, Option<Vec<Sibling>>), Problem> {
        let (commit, files) = if is_commit(revision) {
            (revision.to_owned(), None)
        } else {
            let description = self.describe(name, revision, choice).await?;
            (description.commit().to_owned(), Some(description.siblings))
        };
        let environment = &self.0.environment;
        let source = HubSource {
            name: name.to_owned(),
            revision: revision.to_owned(),
            folder: files_url(&self.hub_endpoint()?, name, &commit),
            commit,
            token: if environment.is_offline() { None } else { environment.hugging_face_token()? },
            cache: Cache::of(environment, name),
            is_offline: environment.is_offline(),
            hashes: OnceLock::new(),
            bypassed: Mutex::default(),
        };
        Ok((source, files))
    }

    fn hub_endpoint(&self) -> Result<Url, Problem> {
        let endpoint = Url::parse(self.0.environment.hugging_face_endpoint()).ok().filter(|url| url.has_host());
        endpoint.ok_or_else(|| Problem::Environment("HF_ENDPOINT is not a URL".into()))
    }

    /// The commit and files of a revision, from the Hub. Uses the cache in offline mode or if the Hub fails.
    pub(super) async fn describe(
        &self,
        name: &str,
        revision: &str,
        choice: Option<&Choice>,
    ) -> Result<Description, Problem> {
        let environment = &self.0.environment;
        let limiter = &self.0.limiter;
        let cache = Cache::of(environment, name);
        let cached = cache.as_ref().and_then(|cache| Some((cache, cache.commit(revision)?)));
        let describe_cached = |(cache, commit): (&Cache, String)| Description::of(cache.files(&commit), commit);
        if environment.is_offline() {
            let description = cached.map(describe_cached).filter(|description| !description.siblings.is_empty());
            return description.ok_or_else(|| not_cached(cache.as_ref()));
        }
        let url = description_url(&self.hub_endpoint()?, name, revision);
        let token = environment.hugging_face_token()?;
        let url = &url;
        let token = token.as_ref();
        let request = move |is_retry| async move {
            let body = limiter.open(self.0.http.get(url, token, None, is_retry)).await?;
            Description::read(&body.collect(DESCRIPTION_BYTES_MAX).await?)
        };
        let Some(cached) = cached.filter(|(cache, commit)| cache.is_complete(commit, choice)) else {
            return limiter.with_retries(request).await;
        };
        // With a complete snapshot at hand, retries are not worth the wait.
        let timeout = limiter.limits.connect;
        let described = tokio::time::timeout(timeout, request(false)).await.unwrap_or(Err(Problem::Stalled(timeout)));
        Ok(described.unwrap_or_else(|problem| {
            tracing::warn!(repository = name, %problem, "cannot check the Hub for updates; using the cached snapshot");
            describe_cached(cached)
        }))
    }
}

impl Repository {
    /// Whether this is a Hub repository that is read from the cache alone (`HF_HUB_OFFLINE`).
    pub fn is_offline(&self) -> bool {
        matches!(&self.0.source, Source::Hub(hub) if hub.is_offline)
    }

    /// The path of a file in the Hugging Face cache, if it is there. Reads of such a file make no request.
    pub async fn cached(&self, name: &str) -> Result<Option<PathBuf>, Error> {
        // `find_cached` uses the sizes and hashes of the listing.
        self.files().await?;
        let found = self.limiter().with_retries(async |_| self.find_cached(name).await).await;
        found.map_err(|problem| self.error(Some(name), problem))
    }

    pub(super) async fn find_cached(&self, name: &str) -> Result<Option<PathBuf>, Problem> {
        let Source::Hub(hub) = &self.0.source else { return Ok(None) };
        let is_allowed = is_inside(name) && !lock(&hub.bypassed).contains(name);
        let Some(cache) = hub.cache.as_ref().filter(|cache| is_allowed && cache.folder().is_dir()) else {
            return Ok(None);
        };
        let bytes = self.listed_bytes(name);
        let linked = usable(&cache.snapshot(&hub.commit).join(name), bytes);
        if linked.is_some() || hub.is_offline {
            return Ok(linked);
        }
        // The same content may have been downloaded for another revision.
        let hash = match hub.listed_hash(name) {
            Some(hash) => Some(hash),
            None => self.resolve_hub(hub, name).await?.hash,
        };
        Ok(hash.and_then(|hash| usable(&cache.blob(&hash), bytes)))
    }

    pub(super) async fn resolve_hub(&self, hub: &HubSource, name: &str) -> Result<Target, Problem> {
        self.limiter().with_timeout(self.0.cloud.0.http.resolve(&hub.url(name)?, hub.token.as_ref())).await
    }
}

/// The SHA-256 that the Hub publishes for a file, in hexadecimal.
pub async fn published_sha256(repository: &Repository, name: &str) -> Result<Option<String>, Error> {
    let Source::Hub(hub) = &repository.0.source else { return Ok(None) };
    let cached = repository.cached(name).await?;
    let link = hub.cache.as_ref().map(|cache| cache.snapshot(&hub.commit).join(name));
    let link = link.filter(|link| cached.is_some() && usable(link, None) == cached);
    let hash = match (link, hub.listed_hash(name)) {
        (_, Some(listed)) => Some(listed),
        // The Hub may be unreachable, and a snapshot links to a blob that is named after its published hash. That blob
        // may itself link to a file that repositories share, which is named after another hash.
        (Some(link), None) => link.read_link().ok().and_then(|blob| Some(blob.file_name()?.to_str()?.to_owned())),
        (None, None) => {
            let target = repository.limiter().with_retries(async |_| repository.resolve_hub(hub, name).await).await;
            target.map_err(|problem| repository.error(Some(name), problem))?.hash
        }
    };
    let is_of_content = !hub.may_be_git_object(name, repository.listed_bytes(name));
    Ok(hash.filter(|hash| is_of_content && hash.len() == 64 && is_hash(hash)))
}

/// Reads this file from the Hub from now on, even if the Hugging Face cache has it.
pub fn bypass_cache(repository: &Repository, name: &str) {
    if let Source::Hub(hub) = &repository.0.source {
        lock(&hub.bypassed).insert(name.to_owned());
    }
}
