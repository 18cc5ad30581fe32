//! Reads byte ranges of a remote checkpoint's blobs and metadata files.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use coel_cloud::Reader;
use coel_weights::parts::Part;

use super::CloudCheckpoint;

impl CloudCheckpoint {
    /// Streams `range` of a part's exact blob.
    pub fn read(&self, part: &Part, range: Range<u64>) -> PartReader<'_> {
        PartReader { from: self, pieces: pieces(part, range), reader: None }
    }

    /// Streams a range of the weight file with this index.
    pub(in crate::catalog::cloud) fn stream(&self, file: usize, range: Range<u64>) -> Reader {
        self.repository.stream(&self.weight_files[file], range)
    }

    /// Reads a range of a metadata file. For a GGUF model, these files are generated from its header.
    ///
    /// # Errors
    /// [`coel_cloud::Error`].
    pub(crate) async fn read_file(&self, name: &str, range: Range<u64>) -> Result<Bytes, coel_cloud::Error> {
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
    pub(crate) async fn read_whole(&self, part: &Part, range: Range<u64>) -> Result<Bytes, coel_cloud::Error> {
        let mut whole = Vec::with_capacity((range.end - range.start) as usize);
        let mut reader = self.read(part, range);
        while let Some(bytes) = reader.next().await? {
            whole.extend_from_slice(&bytes);
        }
        Ok(whole.into())
    }
}

/// The source of a byte range of a part's exact blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::catalog::cloud) enum Piece {
    /// The blob's header, which is generated locally.
    Header(Bytes),
    /// A range of a weight file.
    File { file: usize, bytes: Range<u64> },
}

/// Splits `range` into pieces, merging adjacent tensors.
pub(in crate::catalog::cloud) fn pieces(part: &Part, range: Range<u64>) -> VecDeque<Piece> {
    let header = Bytes::from(part.header());
    let mut pieces = VecDeque::new();
    let mut at = header.len() as u64;
    if range.start < at {
        pieces.push_back(Piece::Header(header.slice(range.start as usize..range.end.min(at) as usize)));
    }
    for tensor in &part.tensors {
        let from = range.start.max(at);
        let to = range.end.min(at + tensor.bytes);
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
