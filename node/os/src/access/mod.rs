//! File permissions: modes on Unix, and access control lists on Windows.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;

pub use system::{
    acts_for_another, check_writable, create_private_folder, home_of, is_common, is_private, make_private, owner_id,
    ownership,
};

/// How to open a file that already exists. Its permissions are not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    Truncate,
    Append,
    /// Fail with `AlreadyExists`.
    New,
}

/// Details for explaining a permission error.
pub struct Ownership {
    /// The user of this process.
    pub user: String,
    pub owner: String,
    pub mode: u32,
}

/// Opens a file for reading and writing. If it is missing, it is created so that no other user can ever open it.
pub fn open_private(path: &Path, how: Open) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).append(how == Open::Append).truncate(how == Open::Truncate);
    system::open_private(path, &mut options, how == Open::New)
}

/// Like [`std::fs::write`], but creates the file as [`open_private`] does.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    open_private(path, Open::Truncate)?.write_all(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn private_files_and_folders_admit_only_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, file) = (dir.path().join("a/b"), dir.path().join("key"));
        (0..2).for_each(|_| create_private_folder(&folder).unwrap());
        for (how, expected) in [(Open::New, "x"), (Open::Append, "xx"), (Open::Truncate, "x")] {
            open_private(&file, how).unwrap().write_all(b"x").unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), expected);
        }
        assert_eq!(open_private(&file, Open::New).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(is_private(&folder).unwrap() && is_private(&file).unwrap());
        assert!(!is_private(dir.path().ancestors().last().unwrap()).unwrap());
    }

    #[test]
    fn an_existing_folder_can_be_made_private() {
        let dir = tempfile::tempdir().unwrap();
        // Wine adds the parent's entries even to a protected list, but does not pass them on to a new folder.
        let data = dir.path().join("data");
        create_private_folder(&data).unwrap();
        let folder = data.join("log");
        fs::create_dir(&folder).unwrap();
        #[cfg(unix)]
        fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o775)).unwrap();
        make_private(&folder).unwrap();
        assert!(is_private(&folder).unwrap());
        fs::write(folder.join("db"), "its owner can still write").unwrap();
    }
}
