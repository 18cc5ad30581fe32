//! Builds the control requests that add a model, and follows a request's progress.

use std::path::{Path, PathBuf};

use coel_cloud::{Environment, Location};
use coel_node::control::{ControlError, ControlRequest, Import, Pull, Reply, Scope};
use coel_node::import::Until;
use serde::de::DeserializeOwned;

/// An import of the checkpoint in `dir`, which must be absolute.
pub fn import(dir: PathBuf, name: Option<&str>, until: Until) -> ControlRequest {
    ControlRequest::Import(Import { dir, name: name.map(str::to_owned), rungs: Vec::new(), until })
}

/// A pull with the node's own cloud variables. It returns once the model is sliced and calibrated.
pub fn pull(location: Location) -> ControlRequest {
    let until = Until::Complete;
    ControlRequest::Pull(Pull { location, name: None, environment: None, until, may_page: false, must_fit: false })
}

/// A pull that carries this process's cloud variables, as a command's does.
pub fn command_pull(location: Location, name: Option<&str>, until: Until) -> ControlRequest {
    let name = name.map(str::to_owned);
    let environment = Some(Environment::of_process());
    ControlRequest::Pull(Pull { location, name, environment, until, may_page: false, must_fit: false })
}

/// Sends a request to the node on `data`. `progress` receives each step's name, the amount done and the total.
///
/// # Errors
/// The node refuses the request or is not running.
pub async fn follow<T: DeserializeOwned>(
    data: &Path,
    request: ControlRequest,
    mut progress: impl FnMut(&str, u64, u64),
) -> Result<T, ControlError> {
    let heard = |reply| {
        if let Reply::Progress { what, done, total } = reply {
            progress(&what, done, total);
        }
    };
    Scope::from(data).converse(request, heard).await
}
