//! Downloads files of a Hub repository into the Hugging Face cache.
//!
//! A blob gets its final name only after its hash has been verified. An interrupted download resumes, and the locks
//! and `.incomplete` files are those of `huggingface_hub`, so both can share a cache.

use super::hub::HubSource;
use super::{Repository, Source};
use crate::cache::{Cache, usable};
use crate::error::{Error, Problem};
use crate::hugging_face::GIT_FILE_BYTES_MAX;
use coel_os::durable;
use coel_os::sync::lock;
use data_encoding::HEXLOWER;
use futures::{StreamExt, TryStreamExt, stream};
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter};

/// Files that are downloaded at once.
const FILES_AT_ONCE: usize = 4;
/// Number of times a file is downloaded before a hash mismatch is an error.
pub(super) const ATTEMPTS: u32 = 2;
/// The length of an object's hash in Git's SHA-1 format.
const SHA1_HEX_DIGITS: usize = 40;
const BUFFER_BYTES: usize = 1 << 20;
/// Polling interval for a lock that another process holds.
const LOCK_POLL: Duration = Duration::from_millis(200);

/// The download of one file into the cache.
struct Download<'a> {
    repository: &'a Repository,
    name: &'a str,
    bytes: u64,
    /// Called with the file's bytes so far.
    progress: &'a (dyn Fn(u64) + Sync),
}

impl Repository {
    /// Downloads the given files that the Hugging Face cache lacks, and returns the snapshot's folder. `progress`
    /// receives the bytes downloaded and the total to download.
    ///
    /// # Errors
    /// [`Error`], also for a repository that is not on the Hub. What was downloaded is kept.
    pub async fn download(&self, names: &[String], progress: impl FnMut(u64, u64) + Send) -> Result<PathBuf, Error> {
        let unusable = |why: &str| self.error(None, Problem::Environment(why.into()));
        let Source::Hub(hub) = &self.0.source else {
            return Err(unusable(
                "only Hugging Face repositories can be downloaded to the cache; copy this one to a folder",
            ));
        };
        let cache = hub.cache.as_ref().ok_or_else(|| unusable("there is no cache folder; set HF_HOME"))?;
        let snapshot = cache.snapshot(&hub.commit);
        // `listed_bytes` needs the listing.
        self.files().await?;
        let mut missing = Vec::new();
        for name in names {
            let bytes = self.listed_bytes(name).ok_or_else(|| self.error(Some(name), Problem::Missing))?;
            if usable(&snapshot.join(name), Some(bytes)).is_none() {
                missing.push((name, bytes));
            }
        }
        let total = missing.iter().map(|(_, bytes)| bytes).sum();
        let state = &Mutex::new((vec![0; missing.len()], progress));
        let downloads = missing.into_iter().enumerate().map(|(index, (name, bytes))| async move {
            let progress = |done| {
                let (done_by_file, report) = &mut *lock(state);
                done_by_file[index] = done;
                report(done_by_file.iter().sum(), total);
            };
            Download { repository: self, name, bytes, progress: &progress }.run(hub, cache).await
        });
        let downloads: Vec<_> = downloads.collect();
        stream::iter(downloads).buffer_unordered(FILES_AT_ONCE).try_collect::<()>().await?;
        // Update the revision only now, so that its previous snapshot stays usable offline during the download.
        if cache.is_complete(&hub.commit, self.0.choice.as_ref())
            && let Err(error) = cache.set_commit(&hub.revision, &hub.commit)
        {
            tracing::warn!(%error, "cannot record the revision in the Hugging Face cache");
        }
        Ok(snapshot)
    }
}

impl Download<'_> {
    async fn run(&self, hub: &HubSource, cache: &Cache) -> Result<(), Error> {
        let repository = self.repository;
        let target = repository.limiter().with_retries(async |_| repository.resolve_hub(hub, self.name).await).await;
        let hash = target.map_err(|problem| self.error(problem))?.hash.or_else(|| hub.listed_hash(self.name));
        // A mirror may publish no hashes. Then only the size is checked.
        let unhashed = || format!("{}-{}", hub.commit, &hex_digest(self.name)[..16]);
        let id = hash.clone().unwrap_or_else(unhashed);
        let blob = cache.blob(&id);
        let lock_file = cache.lock(&id);
        let _lock = lock_download(&lock_file).await.map_err(self.io(&lock_file))?;
        if usable(&blob, Some(self.bytes)).is_none() {
            let partial = cache.blob(&format!("{id}.incomplete"));
            for attempt in 1..=ATTEMPTS {
                if self.fetch(&partial, hash.as_deref()).await? {
                    break;
                }
                fs::remove_file(&partial).await.map_err(self.io(&partial))?;
                if attempt == ATTEMPTS {
                    return Err(self.error(mismatch(&id)));
                }
            }
            let destination = blob.clone();
            blocking(move || durable::rename(partial, destination)).await.map_err(self.io(&blob))?;
        }
        (self.progress)(self.bytes);
        cache.link(&hub.commit, self.name, &id).map_err(self.io(&cache.snapshot(&hub.commit)))
    }

    /// Completes the file at `path`, and returns whether it has the expected size and hash.
    async fn fetch(&self, path: &Path, hash: Option<&str>) -> Result<bool, Error> {
        let mut hasher = Hasher::new(hash.unwrap_or_default(), self.bytes);
        let (file, mut done) = resume(path, &mut hasher).await.map_err(self.io(path))?;
        let mut file = BufWriter::with_capacity(BUFFER_BYTES, file);
        let mut reader = self.repository.stream(self.name, done..self.bytes);
        let received = loop {
            (self.progress)(done.min(self.bytes));
            match reader.next().await {
                Ok(Some(piece)) => {
                    hasher.update(&piece);
                    file.write_all(&piece).await.map_err(self.io(path))?;
                    done += piece.len() as u64;
                }
                end => break end,
            }
        };
        // Flush before reporting a failure, so that the next attempt resumes after the received bytes.
        file.flush().await.map_err(self.io(path))?;
        received?;
        let file = file.into_inner().into_std().await;
        blocking(move || durable::sync(&file)).await.map_err(self.io(path))?;
        Ok(done == self.bytes && hash.is_none_or(|hash| hasher.gives(hash)))
    }

    fn error(&self, problem: Problem) -> Error {
        self.repository.error(Some(self.name), problem)
    }

    fn io(&self, path: &Path) -> impl FnOnce(io::Error) -> Error {
        move |error| {
            // The nearest ancestor that exists is the cause, unless it is a folder.
            let blocker = path.ancestors().skip(1).find(|part| part.symlink_metadata().is_ok());
            let cause = match blocker.filter(|part| !part.is_dir()) {
                Some(file) if file.exists() => format!("{} is a file, not a folder", file.display()),
                Some(link) => format!("{} is a dangling link (is a disk not mounted?)", link.display()),
                None => error.to_string(),
            };
            self.error(Problem::Io(format!("cannot write {}: {cause}; HF_HOME moves the cache", path.display())))
        }
    }
}

async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await?
}

/// Takes an exclusive lock, which is released when the file is dropped.
async fn lock_download(path: &Path) -> io::Result<std::fs::File> {
    fs::create_dir_all(path.parent().unwrap_or(path)).await?;
    let file = File::options().create(true).write(true).truncate(false).open(path).await?.into_std().await;
    let mut has_warned = false;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if has_warned => {}
            Err(TryLockError::WouldBlock) => {
                tracing::warn!(lock = %path.display(), "waiting for another download");
                has_warned = true;
            }
        }
        tokio::time::sleep(LOCK_POLL).await;
    }
}

/// Opens a partial file for appending, and hashes what it has. Also returns its length.
async fn resume(path: &Path, hasher: &mut Hasher) -> io::Result<(File, u64)> {
    fs::create_dir_all(path.parent().unwrap_or(path)).await?;
    let mut file = File::options().create(true).read(true).append(true).open(path).await?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut length = 0;
    while let read @ 1.. = file.read(&mut buffer).await? {
        hasher.update(&buffer[..read]);
        length += read as u64;
    }
    Ok((file, length))
}

/// Computes each hash that a file's id may be. The Hub names large files by their SHA-256, and small ones by their Git
/// object hash, which has as many digits in a repository of Git's SHA-256 format.
struct Hasher(Vec<Context>);

impl Hasher {
    fn new(hash: &str, bytes: u64) -> Self {
        let git = |algorithm| {
            let mut git = Context::new(algorithm);
            git.update(format!("blob {bytes}\0").as_bytes());
            git
        };
        Self(if hash.len() == SHA1_HEX_DIGITS {
            vec![git(&SHA1_FOR_LEGACY_USE_ONLY)]
        } else if bytes <= GIT_FILE_BYTES_MAX {
            vec![Context::new(&SHA256), git(&SHA256)]
        } else {
            vec![Context::new(&SHA256)]
        })
    }

    fn update(&mut self, bytes: &[u8]) {
        self.0.iter_mut().for_each(|context| context.update(bytes));
    }

    fn gives(self, hash: &str) -> bool {
        self.0.into_iter().any(|context| hex(context) == hash)
    }
}

pub(super) fn has_hash(content: &[u8], hash: &str) -> bool {
    let mut hasher = Hasher::new(hash, content.len() as u64);
    hasher.update(content);
    hasher.gives(hash)
}

pub(super) fn mismatch(hash: &str) -> Problem {
    Problem::Malformed(format!(
        "the second download does not have the hash {hash} either; check HF_ENDPOINT and any proxy"
    ))
}

fn hex(hasher: Context) -> String {
    HEXLOWER.encode(hasher.finish().as_ref())
}

fn hex_digest(text: &str) -> String {
    let mut hasher = Context::new(&SHA256);
    hasher.update(text.as_bytes());
    hex(hasher)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_git_and_sha256sum() {
        for hash in [
            "ce013625030ba8dba906f756967f9e9ca394464a",
            "2cf8d83d9ee29543b34a87727421fdecb7e3f3a183d337639025de576db9ebb4",
            "5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03",
        ] {
            assert!(has_hash(b"hello\n", hash) && !has_hash(b"hallo\n", hash), "{hash}");
        }
    }
}
