//! Shared, immutable byte ranges that hold weights.
//!
//! [`WeightBytes`] are memory-mapped or owned. They never change, and slicing and cloning them copies nothing.
//! [`MappedFiles`] detects failed reads of mapped files.

use std::{
    collections::BTreeMap,
    fmt, io,
    ops::Range,
    path::Path,
    sync::{Arc, Weak},
};

use coel_os::mapping::{MappedFile, Resident, is_any_lost};

use super::{Buffer, ReadError, Seal};

fn intact(mapped: &MappedFile) -> Result<(), ReadError> {
    if mapped.is_lost() { Err(ReadError::Lost { file: mapped.path().into() }) } else { Ok(()) }
}

#[derive(Clone)]
enum Owner {
    Map(Arc<MappedFile>, Option<Arc<dyn Seal>>),
    Heap(Arc<Vec<u8>>),
    Buffer(Arc<Buffer>),
    Resident(Arc<Resident>),
}

/// A range of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileRange<'a> {
    pub file: &'a Path,
    pub offset: u64,
    pub bytes: u64,
}

/// A shared, immutable range of bytes: memory-mapped or owned. Cloning and slicing copy nothing.
#[derive(Clone)]
pub struct WeightBytes {
    owner: Owner,
    range: Range<usize>,
}

impl WeightBytes {
    /// Maps a whole file. An empty file gives an empty range.
    ///
    /// Pages that become unreadable later read as zeros, and [`intact`](Self::intact) then reports the file.
    pub fn map(path: &Path) -> io::Result<Self> {
        let Some(mapped) = MappedFile::open(path)? else { return Ok(Vec::new().into()) };
        Ok(Self { range: 0..mapped.as_slice().len(), owner: Owner::Map(Arc::new(mapped), None) })
    }

    /// Like [`map`](Self::map), with readahead disabled, for a file of which little will be read.
    pub fn map_sparsely(path: &Path) -> io::Result<Self> {
        let bytes = Self::map(path)?;
        if let Owner::Map(mapped, _) = &bytes.owner {
            mapped.advise_random()?;
        }
        Ok(bytes)
    }

    /// Attaches the seal of the blob that mapped bytes belong to. Their slices keep it.
    #[must_use]
    pub fn sealed(mut self, seal: Arc<dyn Seal>) -> Self {
        if let Owner::Map(_, attached) = &mut self.owner {
            *attached = Some(seal);
        }
        self
    }

    /// What must check these bytes when they are read from their [place](Self::place).
    pub fn seal(&self) -> Option<&Arc<dyn Seal>> {
        if let Owner::Map(_, seal) = &self.owner { seal.as_ref() } else { None }
    }

    /// The sub-range `range`, or `None` if it is out of bounds.
    pub fn slice(&self, range: Range<usize>) -> Option<Self> {
        let start = self.range.start.checked_add(range.start)?;
        let end = self.range.start.checked_add(range.end)?;
        (start <= end && end <= self.range.end).then(|| Self { owner: self.owner.clone(), range: start..end })
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match &self.owner {
            Owner::Map(mapped, _) => &mapped.as_slice()[self.range.clone()],
            Owner::Heap(bytes) => &bytes[self.range.clone()],
            Owner::Buffer(buffer) => &buffer.as_slice()[self.range.clone()],
            Owner::Resident(memory) => &memory.as_slice()[self.range.clone()],
        }
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.range.len()
    }

    pub fn is_empty(&self) -> bool {
        self.range.is_empty()
    }

    /// Advises the OS that these bytes are not needed soon. The mapped pages that hold them, including neighbouring
    /// bytes, leave the resident set and are faulted in again on the next read.
    pub fn release(&self) {
        if let Owner::Map(mapped, _) = &self.owner
            && let Err(error) = mapped.release(self.range.clone())
        {
            tracing::debug!("mapped weights stay in memory: {error}");
        }
    }

    /// Copies mapped bytes to anonymous memory, which the OS cannot drop, and then [releases](Self::release) them.
    pub fn owned(&self) -> io::Result<Self> {
        if !self.is_mapped() || self.is_empty() {
            return Ok(self.clone());
        }
        let mut buffer = Resident::new(self.len())?;
        buffer.as_mut().copy_from_slice(self.as_slice());
        self.intact().map_err(io::Error::other)?;
        self.release();
        Ok(buffer.into())
    }

    /// Checks that no read of the underlying mapped file has failed so far.
    ///
    /// # Errors
    /// [`ReadError::Lost`] names the file. Results computed from it may be wrong.
    pub fn intact(&self) -> Result<(), ReadError> {
        match &self.owner {
            Owner::Map(mapped, _) => intact(mapped),
            Owner::Heap(_) | Owner::Buffer(_) | Owner::Resident(_) => Ok(()),
        }
    }

    /// Whether the bytes are memory-mapped, so that the OS may drop and reread them.
    pub fn is_mapped(&self) -> bool {
        matches!(self.owner, Owner::Map(..))
    }

    /// The file range of these bytes, if they are memory-mapped.
    pub fn place(&self) -> Option<FileRange<'_>> {
        match &self.owner {
            Owner::Map(mapped, _) => {
                Some(FileRange { file: mapped.path(), offset: self.range.start as u64, bytes: self.range.len() as u64 })
            }
            Owner::Heap(_) | Owner::Buffer(_) | Owner::Resident(_) => None,
        }
    }
}

/// Weak references to the mapped files that a computation reads, by their `watch_index`.
#[derive(Default)]
pub struct MappedFiles(BTreeMap<usize, Weak<MappedFile>>);

impl MappedFiles {
    /// Adds the file that holds `bytes`, if they are mapped.
    pub fn add(&mut self, bytes: &WeightBytes) {
        if let Owner::Map(mapped, _) = &bytes.owner
            && let Some(index) = mapped.watch_index()
        {
            // An index is reused only after its mapping is dropped.
            self.0.insert(index, Arc::downgrade(mapped));
        }
    }

    /// Checks that no read of these files has failed so far. It runs after every computation, and costs nothing until
    /// the first failure.
    ///
    /// # Errors
    /// [`ReadError::Lost`] names a file. Results computed from it may be wrong.
    pub fn intact(&self) -> Result<(), ReadError> {
        if !is_any_lost() {
            return Ok(());
        }
        self.0.values().filter_map(Weak::upgrade).try_for_each(|mapped| intact(&mapped))
    }
}

impl From<Buffer> for WeightBytes {
    fn from(buffer: Buffer) -> Self {
        Arc::new(buffer).into()
    }
}

impl From<Arc<Buffer>> for WeightBytes {
    fn from(buffer: Arc<Buffer>) -> Self {
        let range = 0..buffer.as_slice().len();
        Self { owner: Owner::Buffer(buffer), range }
    }
}

impl From<Resident> for WeightBytes {
    fn from(memory: Resident) -> Self {
        Arc::new(memory).into()
    }
}

impl From<Arc<Resident>> for WeightBytes {
    fn from(memory: Arc<Resident>) -> Self {
        let range = 0..memory.as_slice().len();
        Self { owner: Owner::Resident(memory), range }
    }
}

impl From<Vec<u8>> for WeightBytes {
    fn from(bytes: Vec<u8>) -> Self {
        let range = 0..bytes.len();
        Self { owner: Owner::Heap(Arc::new(bytes)), range }
    }
}

impl fmt::Debug for WeightBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_mapped() { "mapped" } else { "owned" };
        write!(f, "WeightBytes({kind}, {} bytes)", self.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slicing_is_bounds_checked() {
        let bytes = WeightBytes::from(vec![1, 2, 3, 4]);
        let inner = bytes.slice(1..3).unwrap();
        assert_eq!(inner.as_slice(), [2, 3]);
        assert_eq!(inner.slice(1..2).unwrap().as_slice(), [3]);
        assert!(inner.slice(0..3).is_none());
        assert!(inner.slice(usize::MAX..usize::MAX).is_none());
    }

    #[cfg(unix)]
    #[test]
    fn a_truncated_mapped_file_is_reported_without_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let [path, other] = ["weights", "other"].map(|name| dir.path().join(name));
        let [bytes, whole] = [&path, &other].map(|path| {
            std::fs::write(path, vec![7u8; 1 << 20]).unwrap();
            WeightBytes::map(path).unwrap()
        });
        let (mut both, mut one) = (MappedFiles::default(), MappedFiles::default());
        both.add(&bytes);
        both.add(&whole);
        one.add(&whole);
        assert_eq!((bytes.as_slice()[9], both.intact()), (7, Ok(())));
        std::fs::File::options().write(true).open(&path).unwrap().set_len(4096).unwrap();
        let sum: u64 = bytes.as_slice().iter().map(|byte| u64::from(*byte)).sum();
        assert_eq!(sum, 7 * 4096, "truncated pages read as zeros");
        let lost = Err(ReadError::Lost { file: path });
        assert_eq!((both.intact(), bytes.intact()), (lost.clone(), lost));
        assert_eq!((one.intact(), whole.intact()), (Ok(()), Ok(())), "users of other files are unaffected");
        assert!(bytes.owned().is_err(), "a truncated file cannot be copied");
        drop(bytes);
        assert_eq!(both.intact(), Ok(()), "a dropped mapping is no longer checked");
    }
}
