//! `coel service`: runs a node under the system's service manager.
//!
//! Writes the service definition and a file for its secrets, and leaves the rest to the manager. The data folder is not
//! modified.

mod variables;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{anyhow, bail};
use clap::{Args, Subcommand};
use coel_base::text::stdout;
use coel_os::access::{self, Open};
use coel_os::durable;
use coel_os::service::{self, Manager, Unit};
use coel_store::Log;
use coel_weights::input::{fault, path};
use variables::is_url_with_secret;

use super::console::note;
use super::up::Up;
use super::{Cli, Failure};
use crate::config::DataArgs;
use crate::runtime::RunError;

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
        /// Print the service definition without installing it.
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
    /// Stop the service and remove its files. The data folder is kept.
    Uninstall {
        #[command(flatten)]
        scope: Scope,
    },
}

/// Selects a user service or a system service.
#[derive(Debug, Clone, Copy, Args)]
pub struct Scope {
    /// Use a system service instead of a user service. Requires root; the node runs as the owner of the data folder. Not on Windows.
    #[arg(long)]
    system: bool,
}

impl Service {
    /// Runs the subcommand and prints its result.
    pub fn run(self) -> Result<(), Failure> {
        let (Self::Install { scope, .. } | Self::Status { scope } | Self::Uninstall { scope }) = self;
        let manager = &*service::manager(scope.system).map_err(Failure::usage)?;
        match self {
            Self::Install { data, print, flags, .. } => {
                let unit = unit(manager, scope, &data.dir, flags)?;
                let definition = manager.definition(&unit).map_err(Failure::usage)?;
                if print {
                    write!(io::stdout(), "{definition}")?;
                    describe_variables(&unit).iter().for_each(note);
                    if !unit.variables.private.is_empty() {
                        note("--print does not write that file, and the unit does not start without it.");
                    }
                    return Ok(());
                }
                install(manager, &unit)
            }
            Self::Status { .. } => status(manager),
            Self::Uninstall { .. } => uninstall(manager),
        }
    }
}

/// Builds the service unit for the node on `data`. Rejects flags that `coel up` would reject.
fn unit(manager: &dyn Manager, scope: Scope, data: &Path, flags: Vec<OsString>) -> Result<Unit, Failure> {
    let data = std::path::absolute(data)?;
    let up_words = ["coel".into(), "up".into(), "--data".into(), data.clone().into()];
    let Cli { command, .. } =
        super::arguments::parse(up_words.into_iter().chain(flags.iter().cloned())).map_err(Failure::of_parser)?;
    let up = if let super::Command::Up(up) = command { Some(*up) } else { None };
    let Some(Up { new: false, node, model, detach, .. }) = up else {
        return Err(Failure::usage(
            "a service cannot use --new; create the mesh once with `coel up --new`, then install the service",
        ));
    };
    if detach.detach {
        return Err(Failure::usage("a service cannot use --detach; it already runs in the background"));
    }
    let model_path = model.and_then(|model| path::clean(model).ok());
    for (flag, path) in [("--model", model_path), ("--draft", node.args.draft.clone())] {
        if let Some(path) = path.filter(|path| path.is_relative() && path.exists()) {
            return Err(Failure::usage(format!("{flag} {}: a service needs an absolute path", path.display())));
        }
    }
    let key = node.args.api_key.clone().map(|key| ("COEL_API_KEY".into(), key.into()));
    node.resolve(&data).map_err(Failure::usage)?;
    let variables = variables::select(std::env::vars_os().chain(key), &std::env::current_dir().unwrap_or_default());
    Ok(Unit {
        program: std::env::current_exe()?,
        owner: if scope.system { access::owner_id(&data) } else { None },
        variables: variables.map_err(Failure::usage)?,
        // Fall back to the data folder, so that `--print` works without a home folder.
        environment_file: manager.environment_path().unwrap_or_else(|_| data.join("coel.env")),
        flags: public_flags(flags).map_err(Failure::usage)?,
        data,
    })
}

/// The flags that go into the unit, which every user of the machine can read. The API key is passed as a variable
/// instead.
fn public_flags(flags: Vec<OsString>) -> anyhow::Result<Vec<String>> {
    let mut flags = flags.into_iter();
    let mut public = Vec::new();
    while let Some(flag) = flags.next() {
        let flag =
            flag.into_string().map_err(|flag| anyhow!("{} is not UTF-8, which a service requires", flag.display()))?;
        if flag == "--api-key" {
            flags.next();
        } else if !flag.starts_with("--api-key=") && flag != "--require-mesh" {
            if is_url_with_secret(&flag) {
                bail!(
                    "a URL with a login or a query must not be stored in a unit; pass it in a variable, such as COEL_MODEL"
                );
            }
            public.push(flag);
        }
    }
    Ok(public)
}

/// Lines that name the variables of the service, without their values.
fn describe_variables(unit: &Unit) -> Vec<String> {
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

/// Writes the unit to `path`, and writes or removes its environment file. Returns the names of the variables that the
/// previous installation set and this one does not.
fn write_files(manager: &dyn Manager, unit: &Unit, path: &Path) -> io::Result<BTreeSet<String>> {
    let file = &unit.environment_file;
    let before = [path, file].map(|path| std::fs::read_to_string(path).unwrap_or_default()).join("\n");
    let mut dropped: BTreeSet<_> =
        before.lines().filter_map(|line| manager.assigned_name(line)).map(str::to_owned).collect();
    for (name, _) in unit.variables.public.iter().chain(&unit.variables.private) {
        dropped.remove(name);
    }
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder).map_err(fault::at(folder))?;
    }
    if unit.variables.private.is_empty() {
        remove_if_present(file)?;
    } else {
        write_private(file, &manager.environment(unit)).map_err(fault::at(file))?;
    }
    write_private(path, &manager.definition(unit)?).map_err(fault::at(path))?;
    Ok(dropped)
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(fault::at(path)),
    }
}

fn install(manager: &dyn Manager, unit: &Unit) -> Result<(), Failure> {
    manager.check()?;
    let path = manager.path()?;
    if !Log::exists(&unit.data) {
        let message = format!("{}; select the folder of the service with --data", RunError::NoMesh(unit.data.clone()));
        return Err(Failure::new(message));
    }
    // Stop the previously installed service, if any.
    let _ = manager.stop();
    // A node that was started by hand may hold the folder.
    if super::stop::is_in_use(&unit.data) {
        return Err(RunError::InUse(unit.data.clone()).into());
    }
    let dropped = write_files(manager, unit, &path)?;
    let started = manager.start(unit)?;
    let mut out = stdout();
    writeln!(out, "installed {}", path.display())?;
    describe_variables(unit).iter().try_for_each(|line| writeln!(out, "{line}"))?;
    if !dropped.is_empty() {
        writeln!(out, "Removed, because they are not set now: {}", Vec::from_iter(dropped).join(", "))?;
    }
    manager.advice().iter().try_for_each(|line| writeln!(out, "{line}"))?;
    Ok(writeln!(out, "{started}\nLogs: {}", manager.logs()?)?)
}

fn status(manager: &dyn Manager) -> Result<(), Failure> {
    manager.check()?;
    let path = manager.path()?;
    if !path.exists() {
        return Err(not_installed(&path));
    }
    Ok(writeln!(stdout(), "{} is {}\nLogs: {}", path.display(), manager.state(), manager.logs()?)?)
}

fn uninstall(manager: &dyn Manager) -> Result<(), Failure> {
    manager.check()?;
    let path = manager.path()?;
    let environment = manager.environment_path()?;
    if !path.exists() {
        // The unit may have been deleted by hand, leaving its environment file with the secrets behind.
        remove_if_present(&environment)?;
        return Err(not_installed(&path));
    }
    manager.uninstall(&|| remove_if_present(&environment).and_then(|()| remove_if_present(&path)))?;
    Ok(writeln!(stdout(), "stopped the node and removed {}; its data folder is kept", path.display())?)
}

fn not_installed(path: &Path) -> Failure {
    Failure::new(format!("{} does not exist; create it with `coel service install`", path.display()))
}

/// Atomically replaces a file with one that only its owner can read. Processes that have the old file open cannot see
/// the new text.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let draft = path.with_file_name(".coel.new");
    let _ = std::fs::remove_file(&draft);
    let mut file = access::open_private(&draft, Open::New)?;
    let written = file
        .write_all(text.as_bytes())
        .and_then(|()| durable::sync(&file))
        .and_then(|()| durable::rename(&draft, path));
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
        assert!(!public("--model https://me:s3cret@host/m").unwrap_err().to_string().contains("s3cret"));
    }

    #[test]
    fn reinstall_replaces_environment_file_and_lists_dropped_variables() {
        let folder = tempfile::tempdir().unwrap();
        let [path, file] = ["coel.service", "coel.env"].map(|name| folder.path().join(name));
        let install = |names: &[&str]| {
            let all = names.iter().map(|name| (name.into(), "value".into()));
            let unit = Unit {
                program: "/bin/coel".into(),
                data: "/data".into(),
                flags: Vec::new(),
                variables: variables::select(all, Path::new("/")).unwrap(),
                environment_file: file.clone(),
                owner: None,
            };
            Vec::from_iter(write_files(&*service::manager(false).unwrap(), &unit, &path).unwrap())
        };
        std::fs::write(&file, "").unwrap();
        assert!(install(&["HF_TOKEN", "COEL_API_KEY", "COEL_NAME"]).is_empty());
        assert!(access::is_private(&file).unwrap());
        assert_eq!(install(&["HF_TOKEN"]), ["COEL_API_KEY", "COEL_NAME"]);
        assert!(!std::fs::read_to_string(&file).unwrap().contains("COEL_API_KEY"));
        assert_eq!(install(&[]), ["HF_TOKEN"]);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "only the unit is left");
    }
}
