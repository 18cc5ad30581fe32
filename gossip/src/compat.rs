//! Deprecated names of release 4994005. `docs/rust-api.md` lists those that could not be kept.

#![allow(deprecated)]

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use coel_os::{
    access::{Open, open_private},
    durable,
};
use libp2p::PeerId;
use tokio::sync::broadcast;

use crate::handle::Handle;
use crate::identity::Identity;

#[doc(hidden)]
impl Handle {
    #[deprecated(note = "renamed to `unauthorized_attempts`")]
    pub fn knocks(&self) -> broadcast::Receiver<PeerId> {
        self.unauthorized_attempts()
    }
}

#[doc(hidden)]
#[deprecated(note = "moved to `mesh::identity` in coel-node")]
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read the identity file {}: {cause}", path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error("cannot write the identity file {}: {cause}", path.display())]
    Write { path: PathBuf, cause: io::Error },
    #[error(
        "the identity file {} is damaged; restore it from a backup, or remove it to start as a new node",
        path.display()
    )]
    Damaged { path: PathBuf },
}

#[doc(hidden)]
impl Identity {
    #[deprecated(note = "moved to `mesh::identity` in coel-node")]
    pub fn load_or_create(path: &Path) -> Result<Identity, IdentityError> {
        match fs::read(path) {
            Ok(bytes) => Self::from_bytes(&bytes).ok_or_else(|| IdentityError::Damaged { path: path.into() }),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
                let identity = Self::generate();
                let written = write_secret(path, &identity.to_bytes());
                written.map(|()| identity).map_err(|cause| IdentityError::Write { path: path.into(), cause })
            }
            Err(cause) => Err(IdentityError::Read { path: path.into(), cause }),
        }
    }
}

/// Atomically and durably writes a file that only its owner can read.
fn write_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let mut file = open_private(&temporary, Open::Truncate)?;
    file.write_all(bytes)?;
    durable::sync(&file)?;
    durable::rename(&temporary, path)?;
    path.parent().map_or(Ok(()), durable::sync_folder)
}
