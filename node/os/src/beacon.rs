//! Named flags that one process raises and other processes of the machine can read. A flag is lowered when its process
//! ends.
//!
//! On Linux a beacon is an abstract socket, which all users of a network namespace see. Elsewhere it is a lock on an
//! empty file in the user's temporary folder.

use std::io;

/// A raised flag. Dropping it lowers the flag.
#[derive(Debug)]
pub struct Beacon {
    #[cfg(target_os = "linux")]
    _socket: std::os::unix::net::UnixDatagram,
    #[cfg(not(target_os = "linux"))]
    _file: LockedFile,
}

#[cfg(target_os = "linux")]
impl Beacon {
    /// `name` may have up to 100 bytes, and must be unique to this process.
    pub fn raise(name: &str) -> io::Result<Self> {
        Ok(Self { _socket: std::os::unix::net::UnixDatagram::bind_addr(&address(name)?)? })
    }

    pub fn is_raised(name: &str) -> bool {
        // Connecting a datagram socket sends nothing, and never blocks.
        std::os::unix::net::UnixDatagram::unbound().and_then(|socket| socket.connect_addr(&address(name)?)).is_ok()
    }
}

#[cfg(target_os = "linux")]
fn address(name: &str) -> io::Result<std::os::unix::net::SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    std::os::unix::net::SocketAddr::from_abstract_name(format!("coel/{name}"))
}

#[cfg(not(target_os = "linux"))]
impl Beacon {
    /// `name` may have up to 100 bytes, and must be unique to this process.
    pub fn raise(name: &str) -> io::Result<Self> {
        Ok(Self { _file: LockedFile::create(name)? })
    }

    pub fn is_raised(name: &str) -> bool {
        LockedFile::is_locked(name)
    }
}

#[cfg(any(test, not(target_os = "linux")))]
#[derive(Debug)]
struct LockedFile {
    path: std::path::PathBuf,
    _file: std::fs::File,
}

#[cfg(any(test, not(target_os = "linux")))]
impl LockedFile {
    fn path(name: &str) -> std::path::PathBuf {
        std::env::temp_dir().join(format!("coel-{name}.beacon"))
    }

    fn create(name: &str) -> io::Result<Self> {
        let path = Self::path(name);
        let file = std::fs::File::options().read(true).append(true).create(true).open(&path)?;
        // A reader holds its shared lock only for a moment.
        file.lock()?;
        Ok(Self { path, _file: file })
    }

    fn is_locked(name: &str) -> bool {
        crate::file::is_locked(&Self::path(name))
    }
}

#[cfg(any(test, not(target_os = "linux")))]
impl Drop for LockedFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_beacon_is_visible_until_dropped() {
        let name = format!("beacon-test-{}", std::process::id());
        assert!(!Beacon::is_raised(&name));
        let beacon = Beacon::raise(&name).unwrap();
        assert!((0..1000).all(|_| Beacon::is_raised(&name)) && !Beacon::is_raised(&format!("{name}-other")));
        drop(beacon);
        // A child that another test has just forked shares the descriptor until it executes its program.
        assert!((0..1000).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            !Beacon::is_raised(&name)
        }));
    }

    #[test]
    fn a_lock_file_counts_only_while_its_process_holds_it() {
        let name = format!("lock-test-{}", std::process::id());
        std::fs::write(LockedFile::path(&name), "").unwrap();
        assert!(!LockedFile::is_locked(&name), "left by a killed process");
        let file = LockedFile::create(&name).unwrap();
        assert!(LockedFile::is_locked(&name));
        drop(file);
        assert!(!LockedFile::is_locked(&name) && !LockedFile::path(&name).exists());
    }
}
