//! Named locks that one process holds at a time, until it drops them or exits.
//!
//! On Linux a name is an abstract socket, which all users of a network namespace see. Elsewhere it is a lock on an
//! empty file in the user's temporary folder.

use std::fs::File;
use std::io::{self, ErrorKind};

pub struct Claim {
    _held: Option<File>,
}

impl Claim {
    /// Takes the lock, or returns `None` if it is already held. On any other error, the claim is granted without a
    /// lock.
    pub fn new(name: &str) -> Option<Self> {
        #[cfg(target_os = "linux")]
        return Self::of(bind(name));
        #[cfg(not(target_os = "linux"))]
        Self::of(lock(&std::env::temp_dir(), name))
    }

    fn of(held: io::Result<File>) -> Option<Self> {
        match held {
            Err(error) if matches!(error.kind(), ErrorKind::AddrInUse | ErrorKind::WouldBlock) => None,
            held => Some(Self { _held: held.ok() }),
        }
    }
}

#[cfg(target_os = "linux")]
fn bind(name: &str) -> io::Result<File> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener};
    let socket = UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("coel/{name}"))?)?;
    Ok(std::os::fd::OwnedFd::from(socket).into())
}

#[cfg(any(test, not(target_os = "linux")))]
fn lock(folder: &std::path::Path, name: &str) -> io::Result<File> {
    let file = File::options().read(true).append(true).create(true).open(folder.join(format!("coel-{name}.lock")))?;
    file.try_lock()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_exclusive() {
        let (folder, name) = (tempfile::tempdir().unwrap(), format!("test-{}", std::process::id()));
        let claims = || [Claim::new(&name), Claim::of(lock(folder.path(), &name))];
        let held = claims();
        assert!(held.iter().all(Option::is_some) && claims().iter().all(Option::is_none));
    }
}
