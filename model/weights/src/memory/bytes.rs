//! Shared, immutable byte ranges that hold weights.
//!
//! [`WeightBytes`] are memory-mapped or owned. They never change, and slicing and cloning them copies nothing.
//! [`MappedFiles`] detects changes to mapped files, and failed reads of them.

use std::{
    collections::BTreeMap,
    fmt, io,
    ops::Range,
    path::Path,
    sync::{Arc, Weak},
    time::Instant,
};

use coel_os::mapping::{MappedFile, Resident, is_any_lost};

use super::{Buffer, FileVersion, ReadError, Seal};

/// The length of the shortest turn of [`MappedFiles::unchanged`]. A folder of slices has thousands of files.
const TURN_FILES_MIN: usize = 8;
/// A longer turn has one file for each such time since the last turn. A check takes about 1.5 µs, which is 0.4% of it.
const MICROS_PER_FILE: u128 = 400;

fn intact(mapped: &MappedFile) -> Result<(), ReadError> {
    if mapped.is_lost() { Err(ReadError::Lost { file: mapped.path().into() }) } else { Ok(()) }
}

fn unchanged(mapped: &MappedFile) -> Result<(), ReadError> {
    mapped.opened().map_or(Ok(()), |opened| FileVersion::from(opened).check_open(mapped.path()))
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

    /// The version that the file had when it was mapped. `None` if a [seal](Self::seal) checks these bytes instead.
    pub fn unsealed_version(&self) -> Option<FileVersion> {
        if let Owner::Map(mapped, None) = &self.owner { mapped.opened().map(FileVersion::from) } else { None }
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

    /// Checks that no read of the underlying mapped file has failed so far and, unless it is sealed, that it has not
    /// changed since it was mapped.
    ///
    /// # Errors
    /// [`ReadError::Lost`] or [`ReadError::Changed`] names the file. Results computed from it may be wrong.
    pub fn intact(&self) -> Result<(), ReadError> {
        match &self.owner {
            Owner::Map(mapped, None) => intact(mapped).and_then(|()| unchanged(mapped)),
            Owner::Map(mapped, Some(_)) => intact(mapped),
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

/// Weak references to the mapped files that a computation reads.
#[derive(Default)]
pub struct MappedFiles {
    /// By `watch_index`, each file and whether it is sealed.
    files: BTreeMap<usize, (Weak<MappedFile>, bool)>,
    /// The index at which [`unchanged`](Self::unchanged) continues.
    next_index: usize,
    last_turn: Option<Instant>,
}

impl MappedFiles {
    /// Adds the file that holds `bytes`, if they are mapped.
    pub fn add(&mut self, bytes: &WeightBytes) {
        if let Owner::Map(mapped, seal) = &bytes.owner
            && let Some(index) = mapped.watch_index()
        {
            // An index is reused only after its mapping is dropped.
            self.files.insert(index, (Arc::downgrade(mapped), seal.is_some()));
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
        self.files.values().filter_map(|(mapped, _)| mapped.upgrade()).try_for_each(|mapped| intact(&mapped))
    }

    /// Checks that the files without a seal have not changed since they were mapped. Each costs a system call, so files
    /// take turns if calls follow each other quickly.
    ///
    /// # Errors
    /// [`ReadError::Changed`] names a file. Results computed from it may be wrong.
    pub fn unchanged(&mut self) -> Result<(), ReadError> {
        let now = Instant::now();
        let since_last = self.last_turn.replace(now).map(|last| now.duration_since(last));
        let turn_files = since_last.map_or(usize::MAX, |since| (since.as_micros() / MICROS_PER_FILE) as usize);
        let in_turn = self.files.range(self.next_index..).chain(self.files.range(..self.next_index));
        for (index, (mapped, is_sealed)) in in_turn.take(turn_files.max(TURN_FILES_MIN)) {
            if !*is_sealed && let Some(mapped) = mapped.upgrade() {
                unchanged(&mapped)?;
            }
            self.next_index = index + 1;
        }
        Ok(())
    }

    /// Like [`unchanged`](Self::unchanged), for all files at once.
    pub fn all_unchanged(&mut self) -> Result<(), ReadError> {
        self.last_turn = None;
        self.unchanged()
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
    fn an_overwritten_mapped_file_is_reported_but_not_a_replaced_one() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Vec::from_iter((0..=TURN_FILES_MIN).map(|index| dir.path().join(index.to_string())));
        let mut files = MappedFiles::default();
        let mut mapped = Vec::new();
        for path in &paths {
            std::fs::write(path, "old").unwrap();
            let bytes = WeightBytes::map(path).unwrap();
            files.add(&bytes);
            mapped.push(bytes);
        }
        std::fs::remove_file(&paths[0]).unwrap();
        std::fs::write(&paths[0], "newer").unwrap();
        assert_eq!((mapped[0].intact(), files.unchanged(), files.unchanged()), (Ok(()), Ok(()), Ok(())));

        std::fs::write(&paths[1], "newer").unwrap();
        let changed = Err(ReadError::Changed { file: paths[1].clone() });
        assert_eq!(mapped[1].intact(), changed);
        assert_eq!(files.unchanged().and_then(|()| files.unchanged()), changed, "two turns cover all files");
        assert_eq!(files.unchanged(), changed);
    }

    #[cfg(unix)]
    #[test]
    fn a_full_check_reaches_the_files_beyond_one_turn() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = MappedFiles::default();
        let mut mapped = Vec::new();
        for index in 0..8 * TURN_FILES_MIN {
            let path = dir.path().join(index.to_string());
            std::fs::write(&path, "old").unwrap();
            let bytes = WeightBytes::map(&path).unwrap();
            files.add(&bytes);
            mapped.push(bytes);
        }
        assert_eq!(files.all_unchanged(), Ok(()));

        // The next turn would start at the lowest index.
        let (last, _) = files.files.values().next_back().unwrap();
        let file = last.upgrade().unwrap().path().to_owned();
        std::fs::write(&file, "newer").unwrap();
        assert_eq!(files.all_unchanged(), Err(ReadError::Changed { file }));
        drop(mapped);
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
