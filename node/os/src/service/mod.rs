//! Installs a node as a service: systemd on Linux, launchd on macOS, the Startup folder on Windows.
//!
//! A manager generates the file contents and runs the system's commands; the caller writes the files. All three are
//! built and tested on every system.

mod launchd;
mod manager;
mod startup;
mod systemd;
mod unit;

use std::ffi::OsStr;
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

/// The exit code for a failure that a restart cannot fix, after which the service manager leaves the node stopped.
pub fn final_exit_code() -> u8 {
    final_exit_code_in(std::env::var_os("XPC_SERVICE_NAME").as_deref())
}

/// systemd's unit names exit code 2, whereas launchd restarts a job after every code but 0.
fn final_exit_code_in(service_name: Option<&OsStr>) -> u8 {
    if launchd::is_job(service_name) { 0 } else { 2 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_launchd_job_reports_a_final_failure_as_success() {
        let names = [None, Some("0"), Some("coel.node")];
        assert_eq!(names.map(|name| final_exit_code_in(name.map(OsStr::new))), [2, 2, 0]);
    }
}
