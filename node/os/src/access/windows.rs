//! Access control lists. `unix.rs` documents the functions. Windows has no numeric owners, no modes and no `~user`.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::AsRawHandle;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

use windows_sys::Win32::Foundation::{CloseHandle, GENERIC_WRITE, INVALID_HANDLE_VALUE, LocalFree};
use windows_sys::Win32::Security::Authorization::{GetSecurityInfo, SE_FILE_OBJECT, SetNamedSecurityInfoW};
use windows_sys::Win32::Security::{
    ACCESS_ALLOWED_ACE, DACL_SECURITY_INFORMATION, GetAce, GetSecurityDescriptorDacl,
    PROTECTED_DACL_SECURITY_INFORMATION,
};
use windows_sys::Win32::Storage::FileSystem::{
    CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_ADD_SUBDIRECTORY, FILE_ATTRIBUTE_NORMAL, FILE_SHARE_READ,
    FILE_SHARE_WRITE, FILE_WRITE_DATA, READ_CONTROL,
};

use super::Ownership;
use crate::windows::{OwnerOnly, check, open_any, sid_text, user_sid, wide_path};

/// The SIDs of LocalSystem and the Administrators group.
const PRIVILEGED: [&str; 2] = ["S-1-5-18", "S-1-5-32-544"];
const ACCESS_ALLOWED_ACE_TYPE: u8 = 0;

pub(super) fn open_private(path: &Path, options: &mut OpenOptions, is_new: bool) -> io::Result<File> {
    let name = wide_path(path)?;
    let owner = OwnerOnly::new()?;
    let share = FILE_SHARE_READ | FILE_SHARE_WRITE;
    // SAFETY: the name is terminated, the descriptor outlives the call, and the handle is ours to close.
    let created = unsafe {
        let file = CreateFileW(
            name.as_ptr(),
            GENERIC_WRITE,
            share,
            &owner.attributes(),
            CREATE_NEW,
            FILE_ATTRIBUTE_NORMAL,
            null_mut(),
        );
        if file == INVALID_HANDLE_VALUE { Err(io::Error::last_os_error()) } else { check(CloseHandle(file)) }
    };
    match created {
        Err(error) if is_new || error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => options.open(path),
    }
}

pub fn create_private_folder(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let name = wide_path(path)?;
    let owner = OwnerOnly::new()?;
    // SAFETY: the name is terminated, and the descriptor outlives the call.
    let created = check(unsafe { CreateDirectoryW(name.as_ptr(), &owner.attributes()) });
    if path.is_dir() { Ok(()) } else { created }
}

pub fn make_private(path: &Path) -> io::Result<()> {
    let name = wide_path(path)?;
    let owner = OwnerOnly::new()?;
    let descriptor = owner.attributes().lpSecurityDescriptor;
    let part = DACL_SECURITY_INFORMATION | PROTECTED_DACL_SECURITY_INFORMATION;
    let mut list = null_mut();
    let mut is_present = 0;
    let mut is_default = 0;
    // SAFETY: the name is terminated, and the list is inside the descriptor, which outlives both calls. The second
    // call also replaces what a folder's contents have inherited.
    let code = unsafe {
        check(GetSecurityDescriptorDacl(descriptor, &mut is_present, &mut list, &mut is_default))?;
        SetNamedSecurityInfoW(name.as_ptr(), SE_FILE_OBJECT, part, null_mut(), null_mut(), list, null_mut())
    };
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.cast_signed())) }
}

pub fn is_private(path: &Path) -> io::Result<bool> {
    let file = open_any(path, File::options().access_mode(READ_CONTROL))?;
    let user = user_sid()?;
    let handle = file.as_raw_handle();
    let mut list = null_mut();
    let mut descriptor = null_mut();
    // SAFETY: the list and its entries are inside the descriptor, which is freed last. An entry's type is checked
    // before its SID is read.
    unsafe {
        let part = DACL_SECURITY_INFORMATION;
        match GetSecurityInfo(
            handle,
            SE_FILE_OBJECT,
            part,
            null_mut(),
            null_mut(),
            &mut list,
            null_mut(),
            &mut descriptor,
        ) {
            0 => {}
            code => return Err(io::Error::from_raw_os_error(code.cast_signed())),
        }
        let admits_others = |index: u16| {
            let mut entry: *mut ACCESS_ALLOWED_ACE = null_mut();
            GetAce(list, index.into(), (&raw mut entry).cast()) != 0
                && (*entry).Header.AceType == ACCESS_ALLOWED_ACE_TYPE
                && !sid_text((&raw mut (*entry).SidStart).cast())
                    .is_ok_and(|sid| sid == user || PRIVILEGED.contains(&&*sid))
        };
        // A null DACL grants everyone access.
        let is_private = !list.is_null() && !(0..(*list).AceCount).any(admits_others);
        LocalFree(descriptor);
        Ok(is_private)
    }
}

pub fn is_common(_: &Path) -> bool {
    false
}

pub fn owner_id(_: &Path) -> Option<u32> {
    None
}

pub fn ownership(_: &Metadata) -> Option<Ownership> {
    None
}

pub fn acts_for_another(_: &Metadata, _: impl FnOnce() -> io::Result<File>) -> bool {
    false
}

pub fn home_of(user: Option<&[u8]>) -> Option<PathBuf> {
    dirs::home_dir().filter(|_| user.is_none())
}

pub fn check_writable(path: &Path) -> io::Result<()> {
    // Users may create folders in `C:\`, but no files.
    let right = if path.is_dir() { FILE_ADD_SUBDIRECTORY } else { FILE_WRITE_DATA };
    match open_any(path, File::options().access_mode(right)) {
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => Err(error),
        _ => Ok(()),
    }
}
