//! This machine's free disk and memory, its page cache, and the CPU time of its processes.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use coel_placement::size::Size;
use coel_weights::input::fault;

use crate::system::linux;
pub(super) use crate::system::linux::cpu_s;

/// Disk and memory reserved for usage outside any budget.
const MARGIN_BYTES: u64 = 1 << 30;

pub(super) fn check_disk(folder: &Path, bytes: u64) -> Result<()> {
    let free = coel_store::free_disk_bytes(folder).map_err(fault::at(folder))?;
    check(&format!("disk space in {}", folder.display()), bytes, free)
}

pub(super) fn check_memory(bytes: u64) -> Result<()> {
    let free = coel_os::machine::available_bytes().context("this system does not report its free memory")?;
    check("memory", bytes, free.min(coel_model::system::memory_bytes()))
}

fn check(what: &str, bytes: u64, free: u64) -> Result<()> {
    let needed = bytes.saturating_add(MARGIN_BYTES);
    ensure!(
        needed <= free,
        "needs {} of {what}, but {} is free; free some, or lower --layers",
        Size(needed),
        Size(free)
    );
    Ok(())
}

/// Visits the regular files at or below `path`, and returns their size.
fn visit(path: &Path, each: fn(File) -> io::Result<()>) -> Result<u64> {
    let found = std::fs::metadata(path).map_err(fault::at(path))?;
    if found.is_dir() {
        return std::fs::read_dir(path).map_err(fault::at(path))?.map(|entry| visit(&entry?.path(), each)).sum();
    }
    if found.is_file() {
        File::open(path).and_then(each).map_err(fault::at(path))?;
    }
    Ok(found.len())
}

pub(super) fn bytes_of(path: &Path) -> Result<u64> {
    visit(path, |_| Ok(()))
}

/// Drops a file or a folder from the page cache.
pub(in crate::bench) fn evict(path: &Path) -> Result<()> {
    // Dirty pages would stay cached.
    linux::sync()?;
    let drop_pages = |file: File| {
        coel_os::page_cache::evict(&file, 0, 0);
        Ok(())
    };
    visit(path, drop_pages).map(drop)
}

/// Reads a file or a folder into the page cache.
pub(in crate::bench) fn preload(path: &Path) -> Result<()> {
    let read = |file: File| {
        file.sync_data()?;
        io::copy(&mut BufReader::with_capacity(1 << 20, file), &mut io::sink()).map(drop)
    };
    visit(path, read).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_error_names_the_resource() {
        assert!(check("memory", 5, MARGIN_BYTES + 5).is_ok() && check("memory", 6, MARGIN_BYTES + 5).is_err());
        assert!(check_memory(1 << 60).unwrap_err().to_string().contains("of memory, but"));
        assert!(check_disk(Path::new("/"), 1 << 60).unwrap_err().to_string().contains("of disk space in /, but"));
    }
}
