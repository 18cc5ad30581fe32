//! `coel service`: systemd runs the node of a data folder.
//!
//! Writes one unit file and has `systemctl` do the rest. The data folder stays what it is.

mod unit;

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, Parser, Subcommand};
use coel_store::Log;

use super::up::Up;
use super::{Cli, Failure};
use crate::config::{DataArgs, FILE_NAME, user_folder};
use crate::runtime::{self, RunError};
use unit::Unit;

/// The unit's name.
const UNIT: &str = "coel.service";

/// `coel service`.
#[derive(Debug, Subcommand)]
pub enum Service {
    /// Install, enable and start the service.
    Install {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        data: DataArgs,
        /// Print the unit file without installing it.
        #[arg(long)]
        print: bool,
        /// Flags for `coel up`, after `--`. The service also uses coel.toml, remembered settings and the current COEL_* variables.
        #[arg(last = true, value_name = "FLAGS")]
        flags: Vec<OsString>,
    },
    /// Show whether the service is installed and running.
    Status {
        #[command(flatten)]
        scope: Scope,
    },
    /// Stop the service and remove its unit file. The data folder is kept.
    Uninstall {
        #[command(flatten)]
        scope: Scope,
    },
}

/// Whose service it is.
#[derive(Debug, Clone, Copy, Args)]
pub struct Scope {
    /// Use a system service instead of a user service. Requires root; the node runs as the owner of the data folder.
    #[arg(long)]
    system: bool,
}

impl Service {
    /// Does it, and says what was done.
    pub fn run(self) -> Result<(), Failure> {
        match self {
            Self::Install { scope, data, print, flags } => {
                let unit = unit(scope, &data.dir, flags)?;
                if print {
                    write!(std::io::stdout(), "{unit}")?;
                    return Ok(());
                }
                scope.install(&unit)
            }
            Self::Status { scope } => scope.status(),
            Self::Uninstall { scope } => scope.uninstall(),
        }
    }
}

/// The unit for the node on `data`. Refuses what `coel up` would refuse.
fn unit(scope: Scope, data: &Path, flags: Vec<OsString>) -> Result<Unit, Failure> {
    let data = std::path::absolute(data)?;
    let up = ["coel".into(), "up".into(), "--data".into(), data.clone().into()];
    let Cli { command, .. } = Cli::try_parse_from(up.into_iter().chain(flags.iter().cloned()))
        .map_err(|error| Failure::usage(error.to_string().trim_start_matches("error: ").trim_end()))?;
    let up = if let super::Command::Up(up) = command { Some(*up) } else { None };
    let Some(Up { new: false, node, model, .. }) = up else {
        return Err(Failure::usage(
            "a service cannot use --new; create the mesh once with `coel up --new`, then install the service",
        ));
    };
    if let Some(folder) = model.filter(|model| Path::new(model).is_relative() && Path::new(model).is_dir()) {
        return Err(Failure::usage(format!("--model {folder}: a service needs an absolute path")));
    }
    let key = node.args.api_key.clone();
    node.resolve(&data).map_err(Failure::usage)?;
    if key.is_some() {
        // Every user of the machine can read what systemd starts, and with which variables.
        return Err(Failure::usage(format!(
            "an API key must not be stored in a unit file; set `api_key = \"...\"` in {} instead of --api-key or COEL_API_KEY",
            data.join(FILE_NAME).display()
        )));
    }
    let is_kept = |name: &str| name.starts_with("COEL_") && !["COEL_DATA", "COEL_INVITE"].contains(&name);
    let variables =
        std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Ok(Unit {
        program: std::env::current_exe()?,
        owner: if scope.system { std::fs::metadata(&data).ok().map(|data| data.uid()) } else { None },
        variables: variables.filter(|(name, _)| is_kept(name)).collect(),
        flags: flags.iter().map(|flag| flag.to_string_lossy().into_owned()).collect(),
        is_system: scope.system,
        data,
    })
}

impl Scope {
    fn install(self, unit: &Unit) -> Result<(), Failure> {
        let path = self.path()?;
        if !Log::exists(&unit.data) {
            let message =
                format!("{}; select the folder of the service with --data", RunError::NoMesh(unit.data.clone()));
            return Err(failed(message));
        }
        // Of the service as it was, if there was one.
        let _ = self.systemctl(&["stop", UNIT]);
        // A node that somebody started by hand.
        drop(runtime::lock(&unit.data)?);
        if let Some(folder) = path.parent() {
            std::fs::create_dir_all(folder)?;
        }
        write_private(&path, &unit.to_string()).map_err(|error| failed(format!("{}: {error}", path.display())))?;
        self.systemctl(&["daemon-reload"])?;
        self.systemctl(&["enable", "--now", UNIT])?;
        let mut out = std::io::stdout();
        writeln!(out, "installed {}", path.display())?;
        writeln!(
            out,
            "{}",
            match self.system {
                true => "The node has been started, and will start at boot.",
                false =>
                    "The node has been started, and will start when you log in. Use `loginctl enable-linger` to start it at boot.",
            }
        )?;
        Ok(writeln!(out, "Logs: {}", self.journal())?)
    }

    fn status(self) -> Result<(), Failure> {
        let path = self.installed()?;
        // These fail where the answer is no, and say so.
        let says = |question| self.ask(&[question, UNIT]).map_or_else(|failure| failure.message, |(_, answer)| answer);
        let mut out = std::io::stdout();
        writeln!(out, "{} is {} and {}", path.display(), says("is-enabled"), says("is-active"))?;
        Ok(writeln!(out, "Logs: {}", self.journal())?)
    }

    fn uninstall(self) -> Result<(), Failure> {
        let path = self.installed()?;
        self.systemctl(&["disable", "--now", UNIT])?;
        std::fs::remove_file(&path)?;
        self.systemctl(&["daemon-reload"])?;
        Ok(writeln!(std::io::stdout(), "stopped the node and removed {}; its data folder is kept", path.display())?)
    }

    /// Where the unit file belongs, if systemd runs here.
    fn path(self) -> Result<PathBuf, Failure> {
        if !Path::new("/run/systemd/system").is_dir() {
            let message = "systemd is not running on this machine. Configure your service manager to run `coel up`; \
                           `coel service install --print` shows the equivalent unit";
            return Err(failed(message));
        }
        let folder = match self.system {
            true => PathBuf::from("/etc/systemd"),
            false => user_folder("XDG_CONFIG_HOME", ".config")
                .ok_or_else(|| failed("HOME is not set, so a user service cannot be installed; use --system"))?
                .join("systemd"),
        };
        Ok(folder.join(if self.system { "system" } else { "user" }).join(UNIT))
    }

    fn installed(self) -> Result<PathBuf, Failure> {
        let path = self.path()?;
        match path.exists() {
            true => Ok(path),
            false => Err(failed(format!("{} does not exist; create it with `coel service install`", path.display()))),
        }
    }

    fn journal(self) -> String {
        format!("journalctl {}-u coel -f", if self.system { "" } else { "--user " })
    }

    /// Runs `systemctl`; whether it succeeded, and what it said.
    fn ask(self, args: &[&str]) -> Result<(bool, String), Failure> {
        let scope = if self.system { "--system" } else { "--user" };
        let done = Command::new("systemctl").arg(scope).args(args).output();
        let done = done.map_err(|error| failed(format!("systemctl: {error}")))?;
        let said = if done.stdout.is_empty() { done.stderr } else { done.stdout };
        Ok((done.status.success(), String::from_utf8_lossy(&said).trim().to_owned()))
    }

    fn systemctl(self, args: &[&str]) -> Result<(), Failure> {
        match self.ask(args)? {
            (true, _) => Ok(()),
            (false, said) => Err(failed(format!("systemctl {}: {said}", args.join(" ")))),
        }
    }
}

fn failed(message: impl Into<String>) -> Failure {
    Failure { message: message.into(), code: 1 }
}

/// Writes a file that only its owner can read.
fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
    let mut file = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    file.write_all(text.as_bytes())
}
