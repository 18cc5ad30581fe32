//! The resources of a process: memory, CPU time, the heap and open files.

use std::collections::BTreeMap;
use std::time::Duration;

#[cfg(unix)]
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::heap::{limit_free_heap, register_arena, trim_heap};
use crate::{portable, procfs};

mod heap;

const OPEN_FILES_WANTED: u64 = 1 << 16;

#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    pub resident_bytes: u64,
    /// Peak resident memory. On macOS, it includes only the mapped file pages that are resident now.
    pub peak_bytes: u64,
    /// Resident and not backed by a file. On Windows, this is an upper bound.
    pub anonymous_bytes: u64,
}

/// The pages of a process's executable and libraries. How many are resident depends on the kernel's page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgramPages {
    pub resident_bytes: u64,
    pub mapped_bytes: u64,
}

impl ProgramPages {
    /// Zero on systems other than Linux. It walks the page tables, so it is slower than [`memory`].
    pub fn of(id: u32) -> Self {
        Self::parse(&read_proc(id, "smaps").unwrap_or_default())
    }

    /// A file belongs to the program if any of its mappings is executable.
    fn parse(smaps: &str) -> Self {
        // By device and inode: whether the file has code, and its pages. Inode 0 is anonymous memory.
        let mut files = BTreeMap::<(&str, &str), (bool, Self)>::new();
        // The file of the current mapping. A mapping is a header line, followed by one line for each field.
        let mut file = ("", "0");
        for line in smaps.lines() {
            let fields: Vec<_> = line.split_whitespace().take(5).collect();
            let (is_code, pages) = files.entry(file).or_default();
            let bytes = || fields[1].parse::<u64>().unwrap_or(0) * 1024;
            match fields[..] {
                ["Size:", _, "kB"] => pages.mapped_bytes += bytes(),
                ["Rss:", _, "kB"] => pages.resident_bytes += bytes(),
                // Pages that the process has written count as its data, not as the program.
                ["Anonymous:", _, "kB"] => pages.resident_bytes = pages.resident_bytes.saturating_sub(bytes()),
                ["VmFlags:", ..] => *is_code |= line.contains(" ex"),
                [range, _, _, device, inode] if range.contains('-') => file = (device, inode),
                _ => {}
            }
        }
        let program = files.into_iter().filter(|((_, inode), (is_code, _))| *is_code && *inode != "0");
        program.fold(Self::default(), |sum, (_, (_, pages))| Self {
            resident_bytes: sum.resident_bytes + pages.resident_bytes,
            mapped_bytes: sum.mapped_bytes + pages.mapped_bytes,
        })
    }
}

/// Resident memory without the program's own pages: what the process has allocated, and the data files that it maps.
pub fn data_bytes(id: u32) -> Option<u64> {
    let program = ProgramPages::of(id);
    Some(memory(id)?.resident_bytes.saturating_sub(program.resident_bytes))
}

fn read_proc(id: u32, file: &str) -> Option<String> {
    // In a PID namespace, /proc may use another namespace's ids.
    let name = if id == std::process::id() { "self".to_owned() } else { id.to_string() };
    procfs::read(format!("/proc/{name}/{file}"))
}

#[cfg(target_os = "linux")]
pub fn memory(id: u32) -> Option<Memory> {
    let status = read_proc(id, "status")?;
    let resident_bytes = procfs::bytes_field(&status, "VmRSS:")?;
    let [peak_bytes, anonymous_bytes] =
        ["VmHWM:", "RssAnon:"].map(|key| procfs::bytes_field(&status, key).unwrap_or(resident_bytes));
    Some(Memory { resident_bytes, peak_bytes, anonymous_bytes })
}

#[cfg(target_os = "macos")]
pub fn memory(id: u32) -> Option<Memory> {
    // SAFETY: all zeros are a valid value, and the structure matches the requested flavor.
    let usage = unsafe {
        let mut usage: libc::rusage_info_v4 = std::mem::zeroed();
        (libc::proc_pid_rusage(id.cast_signed(), libc::RUSAGE_INFO_V4, (&raw mut usage).cast()) == 0)
            .then_some(usage)?
    };
    Some(Memory {
        resident_bytes: usage.ri_resident_size,
        peak_bytes: usage.ri_lifetime_max_phys_footprint.max(usage.ri_resident_size),
        anonymous_bytes: usage.ri_phys_footprint,
    })
}

#[cfg(windows)]
pub fn memory(id: u32) -> Option<Memory> {
    use std::os::windows::io::{AsRawHandle, HandleOrNull, OwnedHandle};
    use windows_sys::Win32::System::ProcessStatus::{K32GetProcessMemoryInfo, PROCESS_MEMORY_COUNTERS};
    use windows_sys::Win32::System::Threading::{OpenProcess, PROCESS_QUERY_LIMITED_INFORMATION};
    let mut counters = PROCESS_MEMORY_COUNTERS::default();
    let size = size_of_val(&counters) as u32;
    // SAFETY: the handle is null or ours to close, and `counters` has `size` bytes.
    unsafe {
        let process = HandleOrNull::from_raw_handle(OpenProcess(PROCESS_QUERY_LIMITED_INFORMATION, 0, id));
        let process = OwnedHandle::try_from(process).ok()?;
        crate::windows::check(K32GetProcessMemoryInfo(process.as_raw_handle(), &mut counters, size)).ok()?;
    }
    Some(Memory {
        resident_bytes: counters.WorkingSetSize as u64,
        peak_bytes: counters.PeakWorkingSetSize as u64,
        anonymous_bytes: counters.PagefileUsage.min(counters.WorkingSetSize) as u64,
    })
}

pub fn cpu_time(id: u32) -> Option<Duration> {
    if procfs::EXISTS { procfs::cpu_time(&procfs::read(format!("/proc/{id}/stat"))?) } else { portable::cpu_time(id) }
}

/// The limit on this process's open files and sockets.
pub fn open_files_max() -> usize {
    #[cfg(unix)]
    return getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize);
    // Windows allows millions. Report the value used on Linux, so that derived limits are the same.
    #[cfg(windows)]
    return OPEN_FILES_WANTED as usize;
}

/// Raises the soft limit on open files if possible, since the Unix default is low.
pub fn raise_open_files() {
    #[cfg(unix)]
    {
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        let wanted = OPEN_FILES_WANTED.min(maximum.unwrap_or(u64::MAX));
        #[cfg(target_os = "macos")]
        let wanted =
            crate::macos::sysctl_number(c"kern.maxfilesperproc").map_or(wanted, |most| wanted.min(most.into()));
        if current.is_some_and(|current| current < wanted)
            && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
        {
            tracing::debug!(%error, "the limit of open files stays as it is");
        }
    }
}

/// With glibc, skips the exit handlers that libraries have registered so far. Handlers run in reverse order of
/// registration, so this registers one that calls `_exit`. Rust has flushed stdout by then.
pub fn skip_exit_handlers() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        use std::ffi::{c_int, c_void};
        unsafe extern "C" {
            fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
        }
        extern "C" fn exit_now(status: c_int, _: *mut c_void) {
            // SAFETY: `_exit` has no preconditions.
            unsafe { libc::_exit(status) }
        }
        // SAFETY: this is glibc's signature, and the handler ignores its argument.
        unsafe { on_exit(exit_now, std::ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clean_pages_of_executable_files_belong_to_the_program() {
        let mapping = |inode: u32, [size, rss, anonymous]: [u32; 3], flags: &str| {
            let header = format!("1000-2000 r--p 00000000 fe:00 {inode}  /some file");
            format!(
                "{header}\nSize: {size} kB\nRss: {rss} kB\nAnonymous: {anonymous} kB\nVmFlags: rd {flags} mr mw me\n"
            )
        };
        let smaps = [
            mapping(7, [100, 60, 0], ""),
            mapping(7, [200, 100, 0], "ex"),
            mapping(7, [20, 20, 15], "wr"),
            mapping(8, [9000, 9000, 0], "sh"),
            mapping(0, [500, 500, 500], "wr ex"),
        ];
        let expected = ProgramPages { resident_bytes: 165 << 10, mapped_bytes: 320 << 10 };
        assert_eq!(ProgramPages::parse(&smaps.concat()), expected);
        assert_eq!(ProgramPages::of(std::process::id()).resident_bytes > 0, procfs::EXISTS);
    }

    #[test]
    fn written_pages_count_as_memory_until_they_are_dropped() {
        let mut pages = crate::mapping::Pages::new(128 << 20).unwrap();
        std::hint::black_box(pages.as_mut_slice()).fill(1);
        let with = memory(std::process::id()).unwrap();
        drop(pages);
        let without = memory(std::process::id()).unwrap();
        assert!(with.resident_bytes > without.resident_bytes + (64 << 20), "{with:?} {without:?}");
        assert!(with.anonymous_bytes > without.anonymous_bytes + (64 << 20), "{with:?} {without:?}");
        assert!(without.peak_bytes > 120 << 20 && memory(1 << 30).is_none(), "{without:?}");
    }
}
