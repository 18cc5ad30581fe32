//! Lets the everyday commands work whether or not a node runs: they read its folder, or start a temporary node.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Parser;
use coel_store::drop_ballast;

use super::up::{self, Lifetime};
use super::{Failure, arguments, provision};
use crate::config::{StartArgs, stored_formats};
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
    loop {
        match Scope::from(data).status().await {
            Ok(status) => return Ok(Found::Running(Box::new(status))),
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

/// Runs `work` beside the node on `data`. If none runs, starts one from `origin` for the duration of `work`.
pub(super) fn with_any_node(
    data: &Path,
    origin: impl FnOnce() -> Result<Origin, Failure>,
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    up::block_on(async {
        if matches!(find(data).await?, Found::Running(_)) {
            return work.await;
        }
        if let Some(why) = unusable_folder(data) {
            return Err(Failure::new(why));
        }
        let origin = origin()?;
        let Variables { node } = arguments::parse(["coel".into()]).map_err(Failure::of_parser)?;
        let mut startup = node.resolve(data).map_err(Failure::usage)?;
        startup.avoid_taken_ports();
        let work = async {
            provision::until_writable(data).await?;
            work.await
        };
        up::with_node(&startup, origin, Lifetime::Command, work).await
    })
}
