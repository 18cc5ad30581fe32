//! The interface and helpers that all service managers share.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use super::Unit;
use crate::child::without_console;

pub trait Manager {
    /// Fails if the service manager is not running on this machine.
    fn check(&self) -> io::Result<()> {
        Ok(())
    }

    /// The path of the service definition.
    fn path(&self) -> io::Result<PathBuf>;

    /// The path of the file for secrets.
    fn environment_path(&self) -> io::Result<PathBuf> {
        Ok(self.path()?.with_file_name("coel.env"))
    }

    /// The text of the definition. Fails if a value cannot be represented in its format.
    fn definition(&self, unit: &Unit) -> io::Result<String>;

    /// The text of the file for secrets.
    fn environment(&self, unit: &Unit) -> String {
        unit.shell_environment()
    }

    /// The name of the variable that `line` sets, for a line of the definition or of the secrets file.
    fn assigned_name<'a>(&self, line: &'a str) -> Option<&'a str>;

    /// Enables and starts the service once its files are written. Returns a message that says whether it will start at
    /// boot or at login.
    fn start(&self, unit: &Unit) -> io::Result<&'static str>;

    /// A step that the user may have to take after the installation.
    fn advice(&self) -> Option<String> {
        None
    }

    /// Stops the service, and waits until the node has exited.
    fn stop(&self) -> io::Result<()>;

    /// Stops and disables the service, and calls `remove_files`.
    fn uninstall(&self, remove_files: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.stop()?;
        remove_files()
    }

    /// The state for display, such as "enabled and active".
    fn state(&self) -> String;

    /// The path of the node's log, or the command that shows it.
    fn logs(&self) -> io::Result<String>;
}

pub(super) const AT_BOOT: &str = "The node has been started, and will start at boot.";
pub(super) const AT_LOGIN: &str = "The node has been started, and will start when you log in.";

pub(super) fn no_home() -> io::Error {
    io::Error::other("HOME is not set, so a user service cannot be installed; use --system")
}

/// Runs a command, and returns whether it succeeded and what it printed.
pub(super) fn ask(command: &mut Command) -> io::Result<(bool, String)> {
    let result = without_console(command).output();
    let output = result.map_err(|error| io::Error::other(format!("{}: {error}", command.get_program().display())))?;
    let printed = if output.stdout.is_empty() { output.stderr } else { output.stdout };
    Ok((output.status.success(), String::from_utf8_lossy(&printed).trim().to_owned()))
}

/// Runs a command that has to succeed, and returns what it printed.
pub(super) fn run(command: &mut Command) -> io::Result<String> {
    let (succeeded, printed) = ask(command)?;
    let words: Vec<_> =
        [command.get_program()].into_iter().chain(command.get_args()).map(|word| word.to_string_lossy()).collect();
    if succeeded { Ok(printed) } else { Err(io::Error::other(format!("{}: {printed}", words.join(" ")))) }
}
