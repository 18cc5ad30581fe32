//! The API keys that a node has without being given them: that of its last start, and its owner's.
//!
//! Invariant: a record that cannot be read leaves the API closed.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::LazyLock;

use coel_store::replace_file;
use coel_weights::input::bytes::read_regular;
use data_encoding::HEXLOWER;

/// It exists while the node requires a key. It is separate because `settings.json` holds only flags.
const FILE_NAME: &str = "had-api-key";
const FILE_BYTES_MAX: u64 = 2 * blake3::OUT_LEN as u64;

/// The key that the control socket hands out. It lasts as long as the process.
pub(crate) static OWNER_KEY: LazyLock<String> =
    LazyLock::new(|| format!("coel-owner-{}", HEXLOWER.encode(&rand::random::<[u8; 24]>())));

/// What a node remembers of its need for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyRecord {
    Open,
    /// With the hash of the node's own key, if a flag or a variable gave it one.
    Required(Option<blake3::Hash>),
}

impl KeyRecord {
    pub(super) fn read(data: &Path) -> Self {
        match read_regular(&data.join(FILE_NAME), FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => Self::Open,
            read => Self::Required(read.ok().and_then(|hex| blake3::Hash::from_hex(hex).ok())),
        }
    }

    pub fn write(self, data: &Path) -> io::Result<()> {
        let path = data.join(FILE_NAME);
        match self {
            _ if self == Self::read(data) => Ok(()),
            Self::Open => std::fs::remove_file(path),
            Self::Required(None) => replace_file(&path, b""),
            Self::Required(Some(hash)) => replace_file(&path, hash.to_hex().as_bytes()),
        }
    }
}
