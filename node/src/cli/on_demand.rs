//! Lets the everyday commands work whether or not a node runs: they read its folder, or start a temporary node.

use std::cell::Cell;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{CommandFactory, Parser};
use coel_store::drop_ballast;

use super::node_use::NodeUse;
use super::up::{self, Lifetime};
use super::{Failure, arguments, provision};
use crate::config::{Settings, StartArgs, Startup, stored_formats};
use crate::control::stopped::StoppedModels;
use crate::control::{ControlError, LOCK_NAME, Scope};
use crate::mesh::membership::data_folder::unusable_folder;
use crate::monitor::status::StatusDocument;
use crate::runtime::{self, Origin, RunError};

/// Time to wait for another process that holds the data folder but does not accept commands yet.
const OTHER_START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PERIOD: Duration = Duration::from_millis(200);

/// The node of a data folder, as a command finds it.
pub(super) enum Found {
    Running(Box<StatusDocument>),
    /// No node runs. The result of locking the folder is an error if it is absent or cannot be written.
    Stopped(Result<File, RunError>),
}

/// Looks for the node on `data`, and waits for one that is still starting.
pub(super) async fn find(data: &Path) -> Result<Found, Failure> {
    let deadline = Instant::now() + OTHER_START_TIMEOUT;
    let mut was_cut_off = false;
    loop {
        let status = Scope::from(data).status().await;
        let may_retry = !std::mem::replace(&mut was_cut_off, matches!(status, Err(ControlError::Broken(_))));
        match status {
            Ok(status) => return Ok(Found::Running(Box::new(status))),
            // A node that stops closes the connections that it has not answered.
            Err(ControlError::Broken(_)) if may_retry => tokio::time::sleep(POLL_PERIOD).await,
            Err(ControlError::NotRunning(_)) => match lock_if_used(data) {
                Err(error @ RunError::InUse(_)) if Instant::now() > deadline => return Err(error.into()),
                // A process that holds the lock but does not accept commands may be a node that is still starting.
                Err(RunError::InUse(_)) => tokio::time::sleep(POLL_PERIOD).await,
                lock => return Ok(Found::Stopped(lock)),
            },
            Err(error) => return Err(error.into()),
        }
    }
}

/// Locks a folder that a node has used. Any other folder gets no lock file.
fn lock_if_used(data: &Path) -> Result<File, RunError> {
    if data.join(LOCK_NAME).exists() || runtime::has_mesh(data) {
        runtime::lock(data)
    } else {
        Err(RunError::NoMesh(data.to_owned()))
    }
}

/// Where a command that only reads finds the models.
pub(super) enum Models {
    Running(Box<StatusDocument>),
    Stopped {
        models: Box<StoppedModels>,
        /// Declared last, so that it is released after the folder's databases are closed.
        _lock: File,
    },
    /// No node runs, and the folder has no log that lists any.
    None,
}

impl Models {
    pub(super) async fn of(data: &Path) -> Result<Self, Failure> {
        let lock = match find(data).await? {
            Found::Running(status) => return Ok(Self::Running(status)),
            Found::Stopped(lock) => lock,
        };
        if let Some(why) = unusable_folder(data) {
            return Err(Failure::new(why));
        }
        let lock = match lock {
            Err(RunError::NoMesh(_)) => return Ok(Self::None),
            Err(RunError::Io { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
                return Err(ControlError::Denied(data.to_owned()).into());
            }
            lock => lock?,
        };
        stored_formats::check(data)?;
        drop_ballast(data);
        Ok(match StoppedModels::open(data).await? {
            Some(models) => Self::Stopped { models: Box::new(models), _lock: lock },
            None => Self::None,
        })
    }
}

/// The settings of a node whose command takes none as flags.
#[derive(Parser)]
struct Variables {
    #[command(flatten)]
    node: StartArgs,
}

/// Runs `work` beside the node on `data`. If none runs, starts one from `origin`, for as long as commands use it.
pub(super) fn with_any_node(
    data: &Path,
    origin: impl Fn() -> Result<Origin, Failure>,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    up::block_on(async {
        let node_use = NodeUse::claim(data, || origin().map(drop)).await?;
        if node_use.is_running {
            return work.await;
        }
        let origin = origin()?;
        let startup = temporary_startup(data).map_err(redirect_advice)?;
        let has_started = Cell::new(false);
        let work = node_use.host(async {
            has_started.set(true);
            provision::until_writable(data).await?;
            work.await
        });
        let ended = up::with_node(&startup, origin, Lifetime::Command, work).await;
        if has_started.get() { ended } else { ended.map_err(redirect_advice) }
    })
}

/// The settings of a node that only adds or removes models.
fn temporary_startup(data: &Path) -> Result<Startup, Failure> {
    let Variables { node } = arguments::parse(["coel".into()]).map_err(Failure::of_parser)?;
    let mut startup = node.resolve(data).map_err(Failure::usage)?;
    startup.avoid_taken_ports();
    startup.config.draft_source = None;
    // Their list would advise `--reset`.
    startup.restored = Settings::default();
    Ok(startup)
}

/// Says where the node's flags go, if the failure of a start names one.
fn redirect_advice(mut failure: Failure) -> Failure {
    let command = Variables::command();
    let is_node_flag = |name: &str| command.get_arguments().any(|flag| flag.get_long() == Some(name));
    let words = failure.message.split(|c: char| !c.is_alphanumeric() && c != '-');
    if words.filter_map(|word| word.strip_prefix("--")).any(is_node_flag) {
        failure.message +=
            "\nThis command does not take the node's flags. Pass them to `coel restart`, or set their COEL_* variables";
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_about_a_flag_of_the_node_names_a_command_that_takes_it() {
        let messages = ["pass `--reset tls-cert,tls-key`", "choose another with --api", "choose another with --data"];
        let is_redirected = |message| redirect_advice(Failure::new(message)).message.contains("`coel restart`");
        assert_eq!(messages.map(is_redirected), [true, true, false]);
    }
}
