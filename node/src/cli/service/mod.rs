//! `coel service`: systemd runs the node of a data folder.
//!
//! Writes a unit file and, for secrets, an environment file beside it, and has `systemctl` do the rest. The data folder stays what it is.

mod unit;
mod variables;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, Subcommand};
use coel_model::weights::input::{fault, path};
use coel_store::Log;

use super::console::{note, stdout};
use super::up::Up;
use super::{Cli, Failure};
use crate::config::{DataArgs, user_folder};
use crate::runtime::{self, RunError};
use unit::{Unit, assigned_names};
use variables::{Variables, is_url_with_secret};

/// The unit's name.
const UNIT: &str = "coel.service";
/// The file with its secrets.
const ENVIRONMENT: &str = "coel.env";

/// `coel service`.
#[derive(Debug, Subcommand)]
pub enum Service {
    /// Install, enable and start the service.
    ///
    /// The service gets the current variables that a node reads: COEL_*, HF_*, proxies, cloud credentials, CUDA_*, certificates and the
    /// library path. Secrets among them are stored in a file that only its owner can read.
    Install {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        data: DataArgs,
        /// Print the unit file without installing it.
        #[arg(long)]
        print: bool,
        /// Flags for `coel up`, after `--`. The service also uses coel.toml and remembered settings.
        #[arg(last = true, value_name = "FLAGS")]
        flags: Vec<OsString>,
    },
    /// Show whether the service is installed and running.
    Status {
        #[command(flatten)]
        scope: Scope,
    },
    /// Stop the service and remove its unit and environment files. The data folder is kept.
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
                    write!(io::stdout(), "{unit}")?;
                    carried(&unit).iter().for_each(note);
                    if unit.environment().is_some() {
                        note("--print does not write that file, and the unit does not start without it.");
                    }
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
    let Cli { command, .. } = super::arguments::parse(up.into_iter().chain(flags.iter().cloned()))
        .map_err(|error| Failure::usage(error.to_string().trim_start_matches("error: ").trim_end()))?;
    let up = if let super::Command::Up(up) = command { Some(*up) } else { None };
    let Some(Up { new: false, node, model, detach, .. }) = up else {
        return Err(Failure::usage(
            "a service cannot use --new; create the mesh once with `coel up --new`, then install the service",
        ));
    };
    if detach.detach {
        return Err(Failure::usage("a service cannot use --detach; systemd already runs it in the background"));
    }
    for (flag, path) in
        [("--model", model.and_then(|model| path::clean(model).ok())), ("--draft", node.args.draft.clone())]
    {
        if let Some(path) = path.filter(|path| path.is_relative() && path.exists()) {
            return Err(Failure::usage(format!("{flag} {}: a service needs an absolute path", path.display())));
        }
    }
    let key = node.args.api_key.clone().map(|key| ("COEL_API_KEY".into(), key.into()));
    node.resolve(&data).map_err(Failure::usage)?;
    let variables = Variables::select(std::env::vars_os().chain(key), &std::env::current_dir().unwrap_or_default());
    Ok(Unit {
        program: std::env::current_exe()?,
        owner: if scope.system { std::fs::metadata(&data).ok().map(|data| data.uid()) } else { None },
        variables: variables.map_err(Failure::usage)?,
        // `--print` works without a home folder.
        environment_file: scope.folder().unwrap_or_else(|_| data.clone()).join(ENVIRONMENT),
        flags: public_flags(flags).map_err(Failure::usage)?,
        is_system: scope.system,
        data,
    })
}

/// The flags that go into the unit, which every user of the machine can read. The API key is passed as a variable instead.
fn public_flags(flags: Vec<OsString>) -> Result<Vec<String>, String> {
    let (mut flags, mut public) = (flags.into_iter(), Vec::new());
    while let Some(flag) = flags.next() {
        let flag =
            flag.into_string().map_err(|flag| format!("{} is not UTF-8, which systemd requires", flag.display()))?;
        if flag == "--api-key" {
            flags.next();
        } else if !flag.starts_with("--api-key=") && flag != "--require-mesh" {
            if is_url_with_secret(&flag) {
                return Err("a URL with a login or a query must not be stored in a unit; pass it in a variable, such as COEL_MODEL".into());
            }
            public.push(flag);
        }
    }
    Ok(public)
}

/// Lines that name the variables of the service, without their values.
fn carried(unit: &Unit) -> Vec<String> {
    let line = |place: String, variables: &[(String, String)]| {
        let names: Vec<_> = variables.iter().map(|(name, _)| name.as_str()).collect();
        (!names.is_empty()).then(|| format!("Variables in {place}: {}", names.join(", ")))
    };
    let private = format!("{}, which only its owner can read", unit.environment_file.display());
    let sudo = "sudo hides most of your variables; to carry them over, use `sudo --preserve-env=NAME,...`.";
    let lines = [
        line("the unit".into(), &unit.variables.public),
        line(private, &unit.variables.private),
        std::env::var_os("SUDO_USER").map(|_| sudo.to_owned()),
    ];
    lines.into_iter().flatten().collect()
}

/// Writes the unit to `path`, and writes or removes its environment file. Returns the variables that only the previous files had.
fn write_files(unit: &Unit, path: &Path) -> io::Result<BTreeSet<String>> {
    let file = &unit.environment_file;
    let before = [path, file].map(|path| std::fs::read_to_string(path).unwrap_or_default()).join("\n");
    let mut dropped: BTreeSet<_> = assigned_names(&before).map(str::to_owned).collect();
    for (name, _) in unit.variables.public.iter().chain(&unit.variables.private) {
        dropped.remove(name);
    }
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).map_err(fault::at(folder))?;
    }
    match unit.environment() {
        Some(text) => write_private(file, &text).map_err(fault::at(file))?,
        None => remove_if_present(file)?,
    }
    write_private(path, &unit.to_string()).map_err(fault::at(path))?;
    Ok(dropped)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(fault::at(path)),
    }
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
        let dropped = write_files(unit, &path)?;
        self.systemctl(&["daemon-reload"])?;
        self.systemctl(&["enable", "--now", UNIT])?;
        let mut out = stdout();
        writeln!(out, "installed {}", path.display())?;
        carried(unit).iter().try_for_each(|line| writeln!(out, "{line}"))?;
        if !dropped.is_empty() {
            writeln!(out, "Removed, because they are not set now: {}", Vec::from_iter(dropped).join(", "))?;
        }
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
        let mut out = stdout();
        writeln!(out, "{} is {} and {}", path.display(), says("is-enabled"), says("is-active"))?;
        Ok(writeln!(out, "Logs: {}", self.journal())?)
    }

    fn uninstall(self) -> Result<(), Failure> {
        let (path, environment) = (self.path()?, self.folder()?.join(ENVIRONMENT));
        if !path.exists() {
            // The unit may have been deleted by hand.
            remove_if_present(&environment)?;
        }
        self.installed()?;
        self.systemctl(&["disable", "--now", UNIT])?;
        remove_if_present(&environment)?;
        remove_if_present(&path)?;
        self.systemctl(&["daemon-reload"])?;
        Ok(writeln!(stdout(), "stopped the node and removed {}; its data folder is kept", path.display())?)
    }

    /// Where the unit file belongs, if systemd runs here.
    fn path(self) -> Result<PathBuf, Failure> {
        if !Path::new("/run/systemd/system").is_dir() {
            let message = "systemd is not running on this machine. Configure your service manager to run `coel up`; \
                           `coel service install --print` shows the equivalent unit";
            return Err(failed(message));
        }
        Ok(self.folder()?.join(UNIT))
    }

    fn folder(self) -> Result<PathBuf, Failure> {
        let folder = match self.system {
            true => PathBuf::from("/etc/systemd"),
            false => user_folder("XDG_CONFIG_HOME", ".config")
                .ok_or_else(|| failed("HOME is not set, so a user service cannot be installed; use --system"))?
                .join("systemd"),
        };
        Ok(folder.join(if self.system { "system" } else { "user" }))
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

/// Replaces a file with one that only its owner can read. Whoever has the old one open does not see the new text.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt;
    let draft = path.with_file_name(".coel.new");
    let _ = std::fs::remove_file(&draft);
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    let written =
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).and_then(|()| std::fs::rename(&draft, path));
    written.inspect_err(|_| drop(std::fs::remove_file(&draft)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_taken_out_of_the_flags() {
        let public =
            |flags: &str| public_flags(flags.split(' ').map(Into::into).collect()).map(|flags| flags.join(" "));
        assert_eq!(public("--api-key k --name a --api-key=k --model org/m@v2").unwrap(), "--name a --model org/m@v2");
        assert!(!public("--model https://me:s3cret@host/m").unwrap_err().contains("s3cret"));
    }

    #[test]
    fn a_reinstall_replaces_the_environment_file_and_names_what_it_drops() {
        let folder = tempfile::tempdir().unwrap();
        let [path, file] = [UNIT, ENVIRONMENT].map(|name| folder.path().join(name));
        let install = |names: &[&str]| {
            let all = names.iter().map(|name| (name.into(), "value".into()));
            let unit = Unit {
                program: "/bin/coel".into(),
                data: "/data".into(),
                flags: Vec::new(),
                variables: Variables::select(all, Path::new("/")).unwrap(),
                environment_file: file.clone(),
                owner: None,
                is_system: false,
            };
            Vec::from_iter(write_files(&unit, &path).unwrap())
        };
        std::fs::write(&file, "").unwrap();
        assert!(install(&["HF_TOKEN", "COEL_API_KEY", "COEL_NAME"]).is_empty());
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(install(&["HF_TOKEN"]), ["COEL_API_KEY", "COEL_NAME"]);
        assert!(!std::fs::read_to_string(&file).unwrap().contains("COEL_API_KEY"));
        assert_eq!(install(&[]), ["HF_TOKEN"]);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "only the unit is left");
    }
}
