//! Downloads the headers of weight files into sparse copies.

use std::io;
use std::path::Path;

use coel_base::system::run_blocking;
use coel_cloud::Repository;
use coel_os::file::FileExt;
use coel_weights::gguf::{Header, HeaderError, check_gguf_architecture};
use coel_weights::tensors::HEADER_BYTES_MAX;

use super::CloudError;

/// Size of the first read of a weight file. Nearly all headers are shorter.
pub(super) const HEADER_BYTES: u64 = 256 << 10;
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

/// Reads the header of a safetensors file of `bytes` bytes.
pub(super) async fn read_header(repository: &Repository, name: &str, bytes: u64) -> Result<Vec<u8>, CloudError> {
    let mut header = repository.read(name, 0..bytes.min(HEADER_BYTES)).await?.to_vec();
    // The file starts with the length of the rest of its header, in 8 bytes.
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
pub(super) async fn read_gguf_header(
    repository: &Repository,
    name: &str,
    bytes: u64,
    how: HeaderRead,
    is_model: bool,
) -> Result<Vec<(u64, Vec<u8>)>, CloudError> {
    let mut prefix = Vec::new();
    let mut end = 0;
    let mut exact_reads_left = if how == HeaderRead::Exact { EXACT_READS_MAX } else { 0 };
    let small_ranges = loop {
        // The prefix moves to the blocking thread and back.
        let parsed;
        (parsed, prefix) =
            run_blocking(move || (Header::parse(&prefix, bytes).map(|header| header.small_ranges()), prefix)).await;
        match parsed {
            Ok(ranges) => break ranges,
            Err(HeaderError::Incomplete { needed }) if end < bytes => {
                let ahead = if exact_reads_left > 0 { 0 } else { HEADER_BYTES.max(end + end / 2) };
                exact_reads_left = exact_reads_left.saturating_sub(1);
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
pub(super) fn write_sparse(path: &Path, pieces: &[(u64, Vec<u8>)], bytes: u64) -> io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    let file = std::fs::File::create(path)?;
    coel_os::file::make_sparse(&file);
    pieces.iter().try_for_each(|(offset, piece)| file.write_all_at(piece, *offset))?;
    file.set_len(bytes)
}
