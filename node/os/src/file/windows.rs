//! Files on Windows. `unix.rs` documents the functions.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::windows::fs::{FileExt as _, OpenOptionsExt, symlink_dir, symlink_file};
use std::os::windows::io::{AsHandle, AsRawHandle};
use std::path::{Path, PathBuf};
use std::ptr::{null, null_mut};

use windows_sys::Win32::Foundation::{CloseHandle, ERROR_CANT_RESOLVE_FILENAME};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_BASIC_INFO, FILE_FLAG_DELETE_ON_CLOSE, FILE_READ_ATTRIBUTES, FILE_STANDARD_INFO,
    FileBasicInfo, FileStandardInfo, GetDiskFreeSpaceExW, GetFileInformationByHandle, GetFileInformationByHandleEx,
};
use windows_sys::Win32::System::Console::{STD_ERROR_HANDLE, STD_OUTPUT_HANDLE, SetStdHandle};
use windows_sys::Win32::System::{IO::DeviceIoControl, Ioctl::FSCTL_SET_SPARSE};

use super::{Space, Stamp, Stat};
use crate::access::{Open, open_private};
use crate::durable::{rename, sync_path};
use crate::windows::{check, has_code, open_any, wide_path};

pub const NULL: &str = r"\\.\NUL";
/// The Unix epoch as a Windows file time, in units of 100 ns since 1601.
const UNIX_EPOCH: i128 = 116_444_736_000_000_000;

/// Like the Unix `FileExt`, except that every call moves the file's cursor.
pub trait FileExt {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.seek_read(buffer, offset)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        At { file: self, offset }.read_exact(buffer)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        At { file: self, offset }.write_all(bytes)
    }
}

/// Reads or writes a file sequentially from an offset.
struct At<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for At<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.seek_read(buffer, self.offset).inspect(|read| self.offset += *read as u64)
    }
}

impl Write for At<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.seek_write(bytes, self.offset).inspect(|written| self.offset += *written as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn open(path: &Path) -> io::Result<File> {
    if path == "/dev/stdin" { io::stdin().as_handle().try_clone_to_owned().map(File::from) } else { File::open(path) }
}

pub fn create(path: &Path) -> io::Result<File> {
    if path == "/dev/stdout" {
        io::stdout().as_handle().try_clone_to_owned().map(File::from)
    } else {
        File::create(path)
    }
}

/// Creates a symlink to a file. Without the symlink privilege, falls back to a hard link and then to a copy.
pub fn link_file(target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
    let link = link.as_ref();
    link_or(target.as_ref(), link, symlink_file, |target| {
        fs::hard_link(target, link).or_else(|_| {
            let partial = link.with_added_extension("incomplete");
            let copied =
                fs::copy(target, &partial).and_then(|_| sync_path(&partial)).and_then(|()| rename(&partial, link));
            copied.inspect_err(|_| _ = fs::remove_file(&partial))
        })
    })
}

/// Creates a symlink to a folder, or a junction if the process lacks the symlink privilege.
pub fn link_folder(target: impl AsRef<Path>, link: impl AsRef<Path>) -> io::Result<()> {
    link_or(target.as_ref(), link.as_ref(), symlink_dir, |target| junction::create(target, &link))
}

/// Tries `symlink`, and if that fails calls `otherwise` with `target` resolved against the link's folder.
fn link_or<'a>(
    target: &Path,
    link: &'a Path,
    symlink: fn(PathBuf, &'a Path) -> io::Result<()>,
    otherwise: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    if link.symlink_metadata().is_ok() {
        return Err(ErrorKind::AlreadyExists.into());
    }
    // Rebuild the target, which must not have forward slashes. Then check that the link exists, because Wine reports
    // success without making one.
    let linked = symlink(target.components().collect(), link).and_then(|()| link.symlink_metadata());
    linked.map(drop).or_else(|_| otherwise(&link.with_file_name(target)))
}

pub fn close_output() {
    let _ = io::stdout().flush();
    // The locks keep other threads from writing to a handle while it is closed.
    let (stdout, stderr) = (io::stdout().lock(), io::stderr().lock());
    let (output, errors) = (stdout.as_raw_handle(), stderr.as_raw_handle());
    // SAFETY: the standard library looks the handle up for each write, and discards the output if it is null.
    unsafe {
        if SetStdHandle(STD_OUTPUT_HANDLE, null_mut()) != 0 && SetStdHandle(STD_ERROR_HANDLE, null_mut()) != 0 {
            CloseHandle(output);
            if errors != output {
                CloseHandle(errors);
            }
        }
    }
}

/// Folders cannot be locked, so this opens a lock file in the user's temporary folder.
pub fn folder_lock(folder: &Path) -> io::Result<File> {
    let Stamp { device, inode, .. } = Stamp::of(folder)?;
    open_private(&std::env::temp_dir().join(format!("coel-{device:x}-{inode:x}.lock")), Open::Append)
}

/// Setting the length is enough, because files are not sparse by default.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    file.set_len(bytes)
}

pub fn make_sparse(file: &File) {
    // SAFETY: the handle is open and synchronous, and this control code needs no buffers.
    unsafe { DeviceIoControl(file.as_raw_handle(), FSCTL_SET_SPARSE, null(), 0, null_mut(), 0, &mut 0, null_mut()) };
}

pub fn space(folder: &Path) -> io::Result<Space> {
    // The name of a network share must end with a separator.
    let name = wide_path(&folder.join(""))?;
    let mut available_bytes = 0;
    let mut total_bytes = 0;
    // SAFETY: the name is terminated, and the last result is optional.
    check(unsafe { GetDiskFreeSpaceExW(name.as_ptr(), &mut available_bytes, &mut total_bytes, null_mut()) })?;
    Ok(Space { total_bytes, used_bytes: total_bytes.saturating_sub(available_bytes), available_bytes })
}

pub fn is_link_loop(error: &io::Error) -> bool {
    has_code(error, &[ERROR_CANT_RESOLVE_FILENAME])
}

pub(super) fn stat(path: &Path) -> io::Result<Stat> {
    let file = open_any(path, File::options().access_mode(FILE_READ_ATTRIBUTES))?;
    let mut ids = BY_HANDLE_FILE_INFORMATION::default();
    let mut times = FILE_BASIC_INFO::default();
    let mut sizes = FILE_STANDARD_INFO::default();
    // SAFETY: the handle is open, and each structure matches its information class.
    unsafe {
        let query = |class, size, into| check(GetFileInformationByHandleEx(file.as_raw_handle(), class, into, size));
        check(GetFileInformationByHandle(file.as_raw_handle(), &mut ids))?;
        query(FileBasicInfo, size_of_val(&times) as u32, (&raw mut times).cast())?;
        query(FileStandardInfo, size_of_val(&sizes) as u32, (&raw mut sizes).cast())?;
    }
    // FAT has no change time, so take the latest of the three times.
    let changed = times.ChangeTime.max(times.LastWriteTime).max(times.CreationTime);
    Ok(Stat {
        stamp: Stamp {
            device: ids.dwVolumeSerialNumber.into(),
            inode: u64::from(ids.nFileIndexHigh) << 32 | u64::from(ids.nFileIndexLow),
            allocated_bytes: sizes.AllocationSize.cast_unsigned(),
            changed_ns: (i128::from(changed) - UNIX_EPOCH) * 100,
        },
        bytes: sizes.EndOfFile.cast_unsigned(),
        modified_ns: (i128::from(times.LastWriteTime) - UNIX_EPOCH) * 100,
    })
}

pub(super) fn temporary(path: &Path) -> io::Result<File> {
    open_private(path, Open::New)?;
    File::options().read(true).write(true).custom_flags(FILE_FLAG_DELETE_ON_CLOSE).open(path)
}
