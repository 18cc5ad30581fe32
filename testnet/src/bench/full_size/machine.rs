//! This machine's free disk and memory, its page cache, and the CPU time of its processes.

use std::fs::File;
use std::io::{self, BufReader};
use std::os::fd::AsRawFd;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use coel_model::weights::input::fault;
use coel_node::config::Size;

/// Of disk and of memory, for what no budget counts.
const MARGIN_BYTES: u64 = 1 << 30;

pub(super) fn check_disk(folder: &Path, bytes: u64) -> Result<()> {
    let free = coel_store::free_disk_bytes(folder).map_err(fault::at(folder))?;
    check(&format!("disk space in {}", folder.display()), bytes, free)
}

pub(super) fn check_memory(bytes: u64) -> Result<()> {
    let text = std::fs::read_to_string("/proc/meminfo").context("cannot read /proc/meminfo")?;
    let field = text.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.strip_suffix("kB"));
    let kib: u64 = field.context("/proc/meminfo has no MemAvailable")?.trim().parse()?;
    check("memory", bytes, (kib << 10).min(coel_model::system::memory_bytes()))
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
pub(super) fn evict(path: &Path) -> Result<()> {
    // SAFETY: sync has no preconditions. Dirty pages would stay cached.
    unsafe { libc::sync() };
    let drop_pages = |file: File| {
        // SAFETY: the descriptor is open, and the advice changes no data.
        let error = unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
        if error == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(error)) }
    };
    visit(path, drop_pages).map(drop)
}

/// Reads a file or a folder into the page cache.
pub(super) fn preload(path: &Path) -> Result<()> {
    let read = |file: File| {
        file.sync_data()?;
        io::copy(&mut BufReader::with_capacity(1 << 20, file), &mut io::sink()).map(drop)
    };
    visit(path, read).map(drop)
}

/// The CPU time of a process. The ticks in `/proc` are too coarse for an idle node.
pub(super) fn cpu_s(pid: u32) -> Option<f64> {
    let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
    // SAFETY: both pointers are to locals that outlive the calls.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    is_read.then(|| time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_refused_with_the_resource() {
        assert!(check("memory", 5, MARGIN_BYTES + 5).is_ok() && check("memory", 6, MARGIN_BYTES + 5).is_err());
        assert!(check_memory(1 << 60).unwrap_err().to_string().contains("of memory, but"));
        assert!(check_disk(Path::new("/"), 1 << 60).unwrap_err().to_string().contains("of disk space in /, but"));
    }
}
