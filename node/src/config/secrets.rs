//! Finds the files with a node's secrets that other users of the machine can read.

use std::fmt;
use std::path::{Path, PathBuf};

use coel_base::shell::shell_path;
use coel_os::access::{is_private, make_private};

use super::FILE_NAME;

/// A file with a secret that is not private. Its message has the remedy.
#[derive(Debug)]
pub(crate) struct ExposedSecret {
    path: PathBuf,
    /// The kind of secret, with its article.
    secret: &'static str,
}

impl ExposedSecret {
    /// `Some` unless the file, or the folder that it is in, is closed to other users.
    pub(super) fn find(path: &Path, secret: &'static str) -> Option<Self> {
        let is_open = |path: &Path| is_private(path).is_ok_and(|is_private| !is_private);
        // The file may be a link out of a private folder.
        let file = coel_os::path::canonicalize(path).ok()?;
        (is_open(&file) && file.parent().is_some_and(is_open)).then(|| Self { path: path.to_owned(), secret })
    }

    /// Makes a `coel.toml` private, and returns whether that worked. Any other file stays as it is, since other
    /// programs may read it too.
    pub(crate) fn close(&self) -> bool {
        self.path.ends_with(FILE_NAME) && make_private(&self.path).is_ok() && is_private(&self.path).unwrap_or(false)
    }
}

impl fmt::Display for ExposedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has {}, and other users can read it; ", self.path.display(), self.secret)?;
        if cfg!(windows) {
            write!(f, "remove their access under Properties > Security")
        } else {
            write!(f, "run `chmod 600 {}`", shell_path(&self.path))
        }
    }
}
