//! Finds an installed program, and replaces this process with it.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::process::Command;

/// The first program of this name on `PATH`. On Windows that may be the `.cmd` file that npm installs, which
/// [`Command`] runs but does not look for.
pub fn find(name: &str) -> Option<PathBuf> {
    find_in(&std::env::var_os("PATH")?, name)
}

/// Searches a `PATH` value. Relative folders are skipped, so that a file in the working directory is never mistaken for
/// an installed program.
fn find_in(folders: &OsStr, name: &str) -> Option<PathBuf> {
    which::which_in_global(name, Some(folders)).ok()?.find(|path| path.is_absolute())
}

/// Replaces this process with the command, which gets its terminal and signals and decides its exit status. Returns
/// only if the command cannot start.
#[cfg(unix)]
pub fn hand_over(command: &mut Command) -> io::Error {
    std::os::unix::process::CommandExt::exec(command)
}

/// Like [`run_and_exit`], since Windows cannot replace a process.
#[cfg(windows)]
pub fn hand_over(command: &mut Command) -> io::Error {
    run_and_exit(command)
}

/// Runs the command on this terminal, leaves Ctrl-C to it, and exits with its code. This process keeps its files and
/// locks meanwhile. Returns only if the command cannot start.
#[cfg(unix)]
pub fn run_and_exit(command: &mut Command) -> io::Error {
    use std::os::unix::process::ExitStatusExt;

    // Ignore the signals with a handler, because the child would inherit `SIG_IGN`.
    extern "C" fn ignore(_signal: libc::c_int) {}
    for signal in [libc::SIGINT, libc::SIGQUIT] {
        // SAFETY: the handler does nothing, and is valid as long as the process lives.
        unsafe { libc::signal(signal, ignore as *const () as libc::sighandler_t) };
    }
    match command.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))),
        Err(error) => error,
    }
}

/// Runs the command on this console, leaves Ctrl-C to it, and exits with its code. This process keeps its files and
/// locks meanwhile. Returns only if the command cannot start.
#[cfg(windows)]
pub fn run_and_exit(command: &mut Command) -> io::Error {
    // Ignore Ctrl-C with a handler, because the child would inherit the process-wide ignore flag.
    unsafe extern "system" fn ignore(_event: u32) -> i32 {
        1
    }
    // SAFETY: the handler does nothing, and is valid as long as the process lives.
    unsafe { windows_sys::Win32::System::Console::SetConsoleCtrlHandler(Some(ignore), 1) };
    match command.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_first_file_that_can_run_is_found() {
        let root = tempfile::tempdir().unwrap();
        let folders = ["folder", "text", "first", "second"].map(|name| root.path().join(name));
        let file = if cfg!(windows) { "agent.cmd" } else { "agent" };
        folders.iter().for_each(|folder| fs::create_dir(folder).unwrap());
        fs::create_dir(folders[0].join(file)).unwrap();
        fs::write(folders[1].join("agent"), "").unwrap();
        for folder in &folders[2..] {
            fs::write(folder.join(file), "").unwrap();
            #[cfg(unix)]
            fs::set_permissions(folder.join(file), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        }
        let path = std::env::join_paths(&folders).unwrap();
        assert_eq!(find_in(&path, "agent"), Some(folders[2].join(file)));
        assert_eq!(find_in(&path, "other"), None);
    }
}
