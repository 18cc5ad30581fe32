//! Strings, errors and security descriptors for Win32 calls.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::os::windows::ffi::OsStrExt;
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::path::{Component, Path, Prefix};
use std::time::Duration;
use std::{io, ptr, slice, thread};

use windows_sys::Win32::Foundation::{ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION, ERROR_USER_MAPPED_FILE, LocalFree};
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidW, ConvertStringSecurityDescriptorToSecurityDescriptorW, SDDL_REVISION_1,
};
use windows_sys::Win32::Security::{
    GetTokenInformation, PSECURITY_DESCRIPTOR, PSID, SECURITY_ATTRIBUTES, TOKEN_QUERY, TOKEN_USER, TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::FILE_FLAG_BACKUP_SEMANTICS;
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};
use windows_sys::core::BOOL;

pub(crate) fn check(result: BOOL) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(crate) fn has_code(error: &io::Error, codes: &[u32]) -> bool {
    error.raw_os_error().is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// Whether the error may mean that the file is open or mapped.
pub(crate) fn is_in_use(error: &io::Error) -> bool {
    has_code(error, &[ERROR_ACCESS_DENIED, ERROR_SHARING_VIOLATION, ERROR_USER_MAPPED_FILE])
}

/// Repeats `change` for up to two seconds while its file is in use. Virus scanners and indexers open every new file
/// briefly.
pub(crate) fn retry(change: impl Fn() -> io::Result<()>) -> io::Result<()> {
    for attempt in 0..=10 {
        match change() {
            Err(error) if is_in_use(&error) => thread::sleep(Duration::from_millis(1 << attempt)),
            done => return done,
        }
    }
    change()
}

/// Opens a file or a folder.
pub(crate) fn open_any(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    options.custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Encodes `text` as NUL-terminated UTF-16.
pub(crate) fn wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

/// Like [`wide`], with the verbatim prefix that lifts the limit of 260 characters.
pub(crate) fn wide_path(path: &Path) -> io::Result<Vec<u16>> {
    let path = std::path::absolute(path)?;
    // `\\server\share` becomes `\\?\UNC\server\share`, so it loses its first backslash.
    let (prefix, skipped_chars) = match path.components().next() {
        Some(Component::Prefix(prefix)) if matches!(prefix.kind(), Prefix::Disk(_)) => (r"\\?\", 0),
        Some(Component::Prefix(prefix)) if matches!(prefix.kind(), Prefix::UNC(..)) => (r"\\?\UNC", 1),
        _ => ("", 0),
    };
    Ok(prefix.encode_utf16().chain(wide(path).into_iter().skip(skipped_chars)).collect())
}

/// # Safety
/// `sid` points to a valid SID.
pub(crate) unsafe fn sid_text(sid: PSID) -> io::Result<String> {
    let mut text = ptr::null_mut();
    // SAFETY: on success `text` is a terminated string, which is ours to free.
    unsafe {
        check(ConvertSidToStringSidW(sid, &mut text))?;
        let length = (0..).take_while(|at| *text.add(*at) != 0).count();
        let copy = String::from_utf16_lossy(slice::from_raw_parts(text, length));
        LocalFree(text.cast());
        Ok(copy)
    }
}

/// The user of this process, as `S-1-5-21-...`.
pub(crate) fn user_sid() -> io::Result<String> {
    let mut token = ptr::null_mut();
    let mut user = [0_u64; 32];
    let mut length = 0;
    let size = size_of_val(&user) as u32;
    // SAFETY: the token is ours to close. The buffer is aligned, and on success holds a TOKEN_USER and the SID that it
    // points to.
    unsafe {
        check(OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &mut token))?;
        let token = OwnedHandle::from_raw_handle(token);
        check(GetTokenInformation(token.as_raw_handle(), TokenUser, user.as_mut_ptr().cast(), size, &mut length))?;
        sid_text((*user.as_ptr().cast::<TOKEN_USER>()).User.Sid)
    }
}

/// A security descriptor that grants access only to this process's user. Nothing is inherited from the parent's ACL. On
/// a folder, the grant also applies to the children.
pub(crate) struct OwnerOnly(PSECURITY_DESCRIPTOR);

impl OwnerOnly {
    pub(crate) fn new() -> io::Result<Self> {
        // SDDL: the user is the owner (O), and a protected ACL (D:P) allows (A) them full access (FA), which files and
        // folders inherit (OICI).
        let text = wide(format!("O:{0}D:P(A;OICI;FA;;;{0})", user_sid()?));
        let mut descriptor = ptr::null_mut();
        // SAFETY: `text` is terminated, and the size is optional.
        check(unsafe {
            ConvertStringSecurityDescriptorToSecurityDescriptorW(
                text.as_ptr(),
                SDDL_REVISION_1,
                &mut descriptor,
                ptr::null_mut(),
            )
        })?;
        Ok(Self(descriptor))
    }

    /// Valid for as long as `self` lives.
    pub(crate) fn attributes(&self) -> SECURITY_ATTRIBUTES {
        SECURITY_ATTRIBUTES {
            nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
            lpSecurityDescriptor: self.0,
            bInheritHandle: 0,
        }
    }
}

impl Drop for OwnerOnly {
    fn drop(&mut self) {
        // SAFETY: the system allocated the descriptor for us.
        unsafe { LocalFree(self.0) };
    }
}
