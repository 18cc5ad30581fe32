//! The client side of the control socket: sends one request, and reads the replies.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use coel_cloud::{Environment, Wait};
use coel_os::channel::{self, Stream};
use coel_store::Split;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::protocol::{IMPORT_LADDER, Line, Reply, Request, is_unknown_request};
use super::settings::{MeshSettings, SettingsRequest};
use super::{NodeFile, Scope, data_folder};
use crate::catalog::work::ReportKind;
use crate::import::{AddOptions, Until};

/// A failed control request.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// No node is running on the data folder.
    #[error("{}", data_folder::no_node(.0))]
    NotRunning(PathBuf),
    /// The socket belongs to another user.
    #[error("the node on the data folder {} is another user's; run this as that user", .0.display())]
    Denied(PathBuf),
    /// The node refused the request.
    #[error("{0}")]
    Refused(String),
    /// The connection failed, or the reply was malformed.
    #[error("the node stopped answering: {0}")]
    Broken(String),
}

/// Sends a request to the node on `data`, and waits for its result. `progress` receives the progress updates.
///
/// # Errors
/// [`ControlError`].
pub async fn ask<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    progress: impl FnMut(&str, u64, u64),
) -> Result<T, ControlError> {
    converse(data, request, on_progress(progress)).await
}

/// Like [`ask`], for a request that registers a model. A pull uses this process's cloud variables. Older nodes ignore
/// `until`, and finish the import before they reply. `rungs` are the additional files of a ladder.
pub(crate) async fn ask_to_add<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    rungs: &[PathBuf],
    AddOptions { until, may_page }: AddOptions,
    progress: impl FnMut(&str, u64, u64),
) -> Result<T, ControlError> {
    #[derive(Serialize)]
    struct AddLine<'a> {
        #[serde(flatten)]
        line: Line<'a>,
        serve_first: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        exact_first: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        may_page: bool,
    }
    let environment = matches!(request, Request::Pull { .. }).then(Environment::of_process);
    let line = Line { request, environment: environment.as_ref() };
    let line = AddLine { line, serve_first: until != Until::Complete, exact_first: until == Until::Exact, may_page };
    if rungs.is_empty() {
        return exchange(data.into(), line, on_progress(progress)).await;
    }
    let invalid = |error: serde_json::Error| ControlError::Refused(error.to_string());
    let mut line = serde_json::to_value(line).map_err(invalid)?;
    line["do"] = IMPORT_LADDER.into();
    line["rungs"] = serde_json::to_value(rungs).map_err(invalid)?;
    exchange(data.into(), line, on_progress(progress)).await.map_err(explain_older)
}

/// Rewords the refusal of a node that does not know the request.
pub(super) fn explain_older(error: ControlError) -> ControlError {
    match error {
        ControlError::Refused(why) if is_unknown_request(&why) => {
            ControlError::Refused("the node runs an older release without this command; restart it to upgrade".into())
        }
        error => error,
    }
}

/// Asks for a plan as if the mesh had this `split`. Older nodes ignore the field.
pub(crate) async fn ask_plan<T: DeserializeOwned>(
    scope: Scope<'_>,
    request: &Request,
    split: Option<Split>,
) -> Result<T, ControlError> {
    #[derive(Serialize)]
    struct PlanLine<'a> {
        #[serde(flatten)]
        request: &'a Request,
        #[serde(skip_serializing_if = "Option::is_none")]
        split: Option<Split>,
    }
    exchange(scope, PlanLine { request, split }, drop).await
}

/// Reads or changes a mesh setting.
///
/// # Errors
/// [`ControlError`]; `Ok(None)` if the node runs a release without these settings.
pub(crate) async fn ask_settings(
    scope: Scope<'_>,
    request: SettingsRequest,
) -> Result<Option<MeshSettings>, ControlError> {
    match exchange(scope, request, drop).await {
        Err(ControlError::Refused(reason)) if is_unknown_request(&reason) => Ok(None),
        reply => reply.map(Some),
    }
}

pub(super) fn on_progress(mut progress: impl FnMut(&str, u64, u64)) -> impl FnMut(Reply) {
    move |reply| {
        if let Reply::Progress { what, done, total } = reply {
            progress(&what, done, total);
        }
    }
}

/// Like [`ask`], but `heard` receives every reply before the final one.
///
/// # Errors
/// [`ControlError`].
pub async fn converse<T: DeserializeOwned>(
    data: &Path,
    request: &Request,
    heard: impl FnMut(Reply),
) -> Result<T, ControlError> {
    Scope::from(data).converse(request, heard).await
}

/// Connects to the node, and sends the request line.
pub(super) async fn connect(scope: Scope<'_>, request: impl Serialize) -> Result<(NodeFile, Stream), ControlError> {
    let data = scope.data;
    let not_running = || ControlError::NotRunning(data.to_owned());
    let broken = |error: &dyn std::fmt::Display| ControlError::Broken(error.to_string());
    let node = NodeFile::read(data).ok_or_else(not_running)?;
    let mut stream = channel::connect(&node.socket).await.map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => ControlError::Denied(data.to_owned()),
        _ => not_running(),
    })?;
    let line = scope.line(request).map_err(|error| broken(&error))?;
    stream.write_all(&line).await.map_err(|error| broken(&error))?;
    Ok((node, stream))
}

pub(super) async fn exchange<T: DeserializeOwned>(
    scope: Scope<'_>,
    request: impl Serialize,
    mut heard: impl FnMut(Reply),
) -> Result<T, ControlError> {
    let broken = |error: &dyn std::fmt::Display| ControlError::Broken(error.to_string());
    let (node, stream) = connect(scope, request).await?;
    let are_waits_logged = node.pid == std::process::id() && Wait::is_logged();
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await.map_err(|error| broken(&error))? {
        match serde_json::from_str(&line).map_err(|error| broken(&error))? {
            // If the node runs in this process, it has already logged the retry notice to the same stderr, so skip it.
            Reply::Progress { what, .. } if ReportKind::of(&what) == ReportKind::Wait && are_waits_logged => {}
            reply @ (Reply::Progress { .. } | Reply::Step(_)) => heard(reply),
            Reply::Done(value) => return serde_json::from_value(value).map_err(|error| broken(&error)),
            Reply::Failed(reason) => return Err(ControlError::Refused(reason)),
        }
    }
    Err(broken(&"it closed the connection before it responded"))
}
