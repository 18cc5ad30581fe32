//! File mappings and anonymous mappings.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use memmap2::Mmap;

use crate::file::Stat;

#[cfg(unix)]
mod lost;
mod pages;
mod resident;

pub use pages::Pages;
pub use resident::Resident;

/// Granularity of a release. Linux maps files in folios of up to 2 MiB, so reading a tensor also maps its neighbours.
const RELEASE_BYTES: usize = 2 << 20;

/// A read-only mapping of a whole file.
///
/// On Unix, pages that become unreadable read as zeros. On Windows the file cannot be truncated, and losing its disk
/// ends the process.
pub struct MappedFile {
    // Declared before `map`, so that the watch ends before the file is unmapped.
    #[cfg(unix)]
    watch: Option<lost::Watch>,
    map: Mmap,
    // Declared after `map`, so that it is dropped once the file is unmapped.
    name: Name,
    opened: Option<Stat>,
}

/// The path of a mapped file. Dropping it deletes the file if it was removed while mapped, which Windows may have
/// refused until then; see [`crate::removal`].
struct Name(PathBuf);

impl Drop for Name {
    fn drop(&mut self) {
        crate::removal::finish(&self.0);
    }
}

impl MappedFile {
    /// `None` if the file is empty.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        if file.metadata()?.len() == 0 {
            return Ok(None);
        }
        // SAFETY: the mapping is read-only, and weight files are never modified. If one is truncated, the SIGBUS
        // handler maps zeros over the missing pages.
        let map = unsafe { Mmap::map(&file)? };
        Ok(Some(Self {
            #[cfg(unix)]
            watch: lost::Watch::new(map.as_ptr(), map.len()),
            map,
            name: Name(path.to_owned()),
            opened: Stat::of(path).ok(),
        }))
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        &self.map
    }

    pub fn path(&self) -> &Path {
        &self.name.0
    }

    /// The file as it was when it was mapped, if its path still led to it.
    pub fn opened(&self) -> Option<Stat> {
        self.opened
    }

    /// Turns off readahead.
    pub fn advise_random(&self) -> io::Result<()> {
        #[cfg(unix)]
        self.map.advise(memmap2::Advice::Random)?;
        Ok(())
    }

    /// Removes the pages of `range` and their neighbours from this process's resident set, until they are read again.
    pub fn release(&self, range: Range<usize>) -> io::Result<()> {
        let start = range.start / RELEASE_BYTES * RELEASE_BYTES;
        let end = range.end.next_multiple_of(RELEASE_BYTES).min(self.map.len());
        if start < end {
            // SAFETY: the range is inside the mapping, which is read-only, so its pages come back with the bytes they
            // had.
            unsafe {
                #[cfg(unix)]
                self.map.unchecked_advise_range(memmap2::UncheckedAdvice::DontNeed, start, end - start)?;
                // For pages that are not locked, this trims the working set and reports an error.
                #[cfg(windows)]
                windows_sys::Win32::System::Memory::VirtualUnlock(self.map[start..].as_ptr().cast(), end - start);
            }
        }
        Ok(())
    }

    /// A small index that is unique among current mappings, or `None` if this one is not watched for loss.
    pub fn watch_index(&self) -> Option<usize> {
        #[cfg(unix)]
        return self.watch.as_ref().map(lost::Watch::index);
        #[cfg(windows)]
        None
    }

    /// Whether any part of the file became unreadable and was replaced with zeros.
    pub fn is_lost(&self) -> bool {
        #[cfg(unix)]
        return self.watch.as_ref().is_some_and(lost::Watch::is_lost);
        #[cfg(windows)]
        false
    }
}

/// Whether any mapping was ever lost. It costs one atomic load.
pub fn is_any_lost() -> bool {
    #[cfg(unix)]
    return lost::is_any_lost();
    #[cfg(windows)]
    false
}
