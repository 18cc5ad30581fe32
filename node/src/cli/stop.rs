//! `coel stop`: stops the node on a data folder, however it was started.

use std::path::Path;
use std::time::Duration;

use clap::Args;
use coel_base::text::single_line;
use coel_os::file::is_locked;
use tokio::time::{sleep, timeout};

use super::console::note;
use super::models::Named;
use super::{ClientArgs, Failure, Output};
use crate::config::DataArgs;
use crate::control::{ControlError, ControlRequest, LOCK_NAME, NodeFile, Scope, Successor};
use crate::mesh::membership::data_folder::unusable_folder;

const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// `coel stop`.
#[derive(Debug, Args)]
pub struct Stop {
    /// Unload this model and keep the node running, like `coel model unload`.
    model: Option<String>,
    #[command(flatten)]
    data: DataArgs,
}

impl Stop {
    pub async fn run(self) -> Result<(), Failure> {
        if let Some(model) = self.model {
            let client = ClientArgs { data: self.data, output: Output { json: false } };
            return Named { model, client }.unload().await;
        }
        let data = &self.data.dir;
        match stop(data).await? {
            Some(node) => note(format_args!("Stopped {}. `coel up` starts it again.", single_line(&node.name))),
            None => note(format_args!("No node runs on the data folder {}.", data.display())),
        }
        Ok(())
    }
}

/// Stops the node, if one is running, and waits until it has released the data folder.
pub(super) async fn stop(data: &Path) -> Result<Option<NodeFile>, Failure> {
    if let Some(why) = unusable_folder(data) {
        return Err(Failure::new(why));
    }
    Successor::dismiss(data);
    Ok(timeout(STOP_TIMEOUT, until_stopped(data)).await.map_err(|_| stuck(data))??)
}

/// Waits for the end of a `node` that is stopping by itself.
pub(super) async fn wait_for_end(data: &Path, node: Option<NodeFile>) -> Result<(), Failure> {
    timeout(STOP_TIMEOUT, until_released(data, &node)).await.map_err(|_| stuck(data))
}

fn stuck(data: &Path) -> Failure {
    let process = NodeFile::read(data).map_or("a coel process".into(), |node| format!("process {}", node.pid));
    Failure::new(format!("{process} still uses {} after {} s", data.display(), STOP_TIMEOUT.as_secs()))
}

async fn until_stopped(data: &Path) -> Result<Option<NodeFile>, ControlError> {
    let node = loop {
        let node = NodeFile::read(data);
        match Scope::from(data).ask(ControlRequest::Stop).await {
            Ok(()) => break node.or_else(|| NodeFile::read(data)),
            // A node that is starting or stopping holds the folder, but takes no commands.
            Err(ControlError::NotRunning(_) | ControlError::Broken(_)) if is_in_use(data) => sleep(POLL_PERIOD).await,
            Err(ControlError::NotRunning(_) | ControlError::Broken(_)) => return Ok(None),
            Err(error) => return Err(error),
        }
    };
    until_released(data, &node).await;
    Ok(node)
}

async fn until_released(data: &Path, node: &Option<NodeFile>) {
    // Also stop waiting if the node file changes, since a service manager may restart the node at once.
    while is_in_use(data) && NodeFile::read(data).is_none_or(|now| Some(now) == *node) {
        sleep(POLL_PERIOD).await;
    }
}

pub(super) fn is_in_use(data: &Path) -> bool {
    is_locked(&data.join(LOCK_NAME))
}
