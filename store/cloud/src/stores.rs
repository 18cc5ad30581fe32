//! Lists and reads buckets and local folders through `object_store`.
//!
//! Its own retries are disabled, because this crate applies one retry policy to all sources.

mod aws;
mod bucket;

use crate::environment::Environment;
use crate::error::Problem;
use crate::files::{FILES_MAX, File};
use crate::http::{Http, Part, innermost};
use crate::location::{Scheme, is_inside};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream::BoxStream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetResultPayload, ObjectStore};
use std::error::Error;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncSeekExt, SeekFrom};
use tokio_util::io::ReaderStream;

/// The read size for local files.
const BLOCK_BYTES: usize = 256 << 10;

/// A folder of an object store.
#[derive(Debug)]
pub(crate) struct Folder {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// The path of a local folder. Its ranges are read by seeking in the file.
    local: Option<std::path::PathBuf>,
}

impl Folder {
    /// A folder of a bucket, with the credentials of the environment.
    pub(crate) async fn of_bucket(
        scheme: Scheme,
        bucket: &str,
        folder: &str,
        environment: &Environment,
        http: &Arc<Http>,
        connect: Duration,
    ) -> Result<Self, Problem> {
        let store = bucket::open(scheme, bucket, environment, http, connect).await?;
        let path = Path::parse(folder).map_err(|_| Problem::UnsafeName(folder.into()))?;
        Ok(Self { store, path, local: None })
    }

    /// A local folder.
    pub(crate) fn of_local_path(path: &std::path::Path) -> Result<Self, Problem> {
        let store = LocalFileSystem::new_with_prefix(path).map_err(problem)?;
        Ok(Self { store: Arc::new(store), path: Path::ROOT, local: Some(path.to_owned()) })
    }

    /// Lists the files recursively, in any order.
    pub(crate) async fn list(&self) -> Result<Vec<File>, Problem> {
        if let Some(folder) = self.local.clone() {
            // The store's own listing fails on a private lost+found, a loop of links or an unusual file name.
            // `read_dir` only reports an unreadable folder as an error.
            let list = move || std::fs::read_dir(&folder).map(|_| crate::files::files_below(&folder));
            let found = tokio::task::spawn_blocking(list).await.map_err(std::io::Error::other)??;
            let files = found.into_iter().filter(|(name, _)| is_inside(name));
            return Ok(files.map(|(name, bytes)| File { name, bytes }).collect());
        }
        // Take one file more than the limit, so that the caller can tell that it was exceeded.
        let found = self.store.list(Some(&self.path)).take(FILES_MAX + 1);
        let found: Vec<_> = found.try_collect().await.map_err(problem)?;
        let relative = |path: &Path| {
            let parts: Vec<_> = path.prefix_match(&self.path)?.map(|part| part.as_ref().to_owned()).collect();
            Some(parts.join("/")).filter(|name| !name.is_empty())
        };
        let files =
            found.into_iter().filter_map(|found| Some(File { name: relative(&found.location)?, bytes: found.size }));
        Ok(files.collect())
    }

    /// Requests a file or a range of it.
    pub(crate) async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Part, Problem> {
        let path =
            Path::parse(name).ok().filter(|_| is_inside(name)).ok_or_else(|| Problem::UnsafeName(name.into()))?;
        let path = Path::from_iter(self.path.parts().chain(path.parts()));
        // The store returns a local file itself, and `read_range` seeks in it.
        let asked = range.clone().filter(|_| self.local.is_none());
        let options = GetOptions { range: asked.map(Into::into), ..GetOptions::default() };
        let result = self.store.get_opts(&path, options).await.map_err(problem)?;
        let range = range.unwrap_or(0..result.meta.size);
        if range.end > result.meta.size {
            return Err(Problem::PastEnd);
        }
        let total = Some(result.meta.size);
        let version = result.meta.e_tag;
        let body = match result.payload {
            GetResultPayload::Stream(body) => body.map_err(problem).boxed(),
            GetResultPayload::File(file, _) => read_range(tokio::fs::File::from_std(file), range).await?,
        };
        Ok(Part { total, version, body })
    }
}

/// Reads a local file, or a range of it.
pub(crate) async fn get_local(path: &std::path::Path, range: Option<Range<u64>>) -> Result<Part, Problem> {
    let file = tokio::fs::File::open(path).await?;
    let total = file.metadata().await?.len();
    let range = range.unwrap_or(0..total);
    if range.end > total {
        return Err(Problem::PastEnd);
    }
    Ok(Part { total: Some(total), version: None, body: read_range(file, range).await? })
}

async fn read_range(
    mut file: tokio::fs::File,
    range: Range<u64>,
) -> Result<BoxStream<'static, Result<Bytes, Problem>>, Problem> {
    file.seek(SeekFrom::Start(range.start)).await?;
    Ok(ReaderStream::with_capacity(file.take(range.end - range.start), BLOCK_BYTES).map_err(Problem::from).boxed())
}

/// Extracts the underlying [`Problem`] from an `object_store` error, or else converts its message.
fn problem(error: object_store::Error) -> Problem {
    let mut source: Option<&(dyn Error + 'static)> = Some(&error);
    while let Some(one) = source {
        if let Some(problem) = one.downcast_ref::<Problem>() {
            return problem.clone();
        }
        if let Some(error) = one.downcast_ref::<std::io::Error>() {
            return error.into();
        }
        source = one.source();
    }
    match &error {
        object_store::Error::NotFound { .. } => Problem::Missing,
        // Use only the root cause, because the outer errors contain the URL, which may be signed.
        _ => Problem::Environment(innermost(&error)),
    }
}
