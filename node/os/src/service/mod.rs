//! Installs a node as a service: systemd on Linux, launchd on macOS, the Startup folder on Windows.
//!
//! A manager generates the file contents and runs the system's commands; the caller writes the files. All three are
//! built and tested on every system.

mod launchd;
mod manager;
mod startup;
mod systemd;
mod unit;

use std::io;

pub use manager::Manager;
pub use unit::{Unit, Variables};

/// This platform's manager for system services, or for user services.
pub fn manager(is_system: bool) -> io::Result<Box<dyn Manager>> {
    Ok(match std::env::consts::OS {
        "windows" if is_system => {
            return Err(io::Error::other(
                "--system is not supported on Windows; without it, the node starts when you log in",
            ));
        }
        "windows" => Box::new(startup::Startup),
        "macos" => Box::new(launchd::Launchd { is_system }),
        _ => Box::new(systemd::Systemd { is_system }),
    })
}
