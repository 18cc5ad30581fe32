//! The client side of the adapter requests.

use std::collections::VecDeque;

use coel_adapters::stored::Manifest;
use coel_adapters::{Adapter, AdapterError};
use coel_os::channel::Stream;
use coel_weights::config::ModelSpec;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::Published;
use crate::control::client::broken;
use crate::control::{ControlError, ControlRequest, Reply, Scope, explain_older};
use crate::deployment::adapters::AdapterStatus;

/// Lists the adapter named `only`, or else all adapters of the scope's model. If the scope names no model, lists those
/// of every model.
pub(crate) async fn list(scope: Scope<'_>, only: Option<&str>) -> Result<Vec<AdapterStatus>, ControlError> {
    let Some(only) = only else { return ask(scope, ControlRequest::AdapterList { only: None }).await };
    let (scope, only) = scope.of_adapter(only);
    ask(scope, ControlRequest::AdapterList { only: Some(only.to_owned()) }).await
}

/// The configuration of the scope's model.
pub(crate) async fn model_spec(scope: Scope<'_>) -> Result<ModelSpec, ControlError> {
    ModelSpec::from_bytes(&ask::<Vec<u8>>(scope, ControlRequest::AdapterModel).await?).map_err(broken)
}

/// Resolves `reference` to a model id that pins its current version.
pub(crate) async fn pinned_id(scope: Scope<'_>, reference: &str) -> Result<String, ControlError> {
    let (scope, reference) = scope.of_adapter(reference);
    ask(scope, ControlRequest::AdapterResolve { reference: reference.into() }).await
}

/// Rolls back to the version in `reference`, or to the previous version if it has none.
pub(crate) async fn roll_back(scope: Scope<'_>, reference: &str) -> Result<Published, ControlError> {
    let (scope, reference) = scope.of_adapter(reference);
    ask(scope, ControlRequest::AdapterRollback { reference: reference.into() }).await
}

/// Removes `NAME@VERSION` or all of `NAME`. Returns the current version, if any is left.
pub(crate) async fn remove(scope: Scope<'_>, reference: &str) -> Result<Option<Published>, ControlError> {
    let (scope, reference) = scope.of_adapter(reference);
    ask(scope, ControlRequest::AdapterRemove { reference: reference.into() }).await
}

/// Makes `adapter` the current version of `name`. Returns once it is in the log and, if possible, on a second node.
pub(crate) async fn publish(scope: Scope<'_>, name: &str, adapter: &Adapter) -> Result<Published, ControlError> {
    let (manifest, layers) = adapter.encode();
    let manifest = manifest.encode();
    let request = ControlRequest::AdapterPublish { name: name.into(), manifest_bytes: manifest.len() as u64 };
    let mut call = Call::open(scope, request).await?;
    for blob in [manifest].into_iter().chain(layers) {
        call.announced().await?;
        call.0.write_all(&blob).await.map_err(broken)?;
    }
    call.result().await
}

/// All layers of `NAME` or `NAME@VERSION`.
pub(crate) async fn download(scope: Scope<'_>, reference: &str) -> Result<Adapter, ControlError> {
    let (scope, reference) = scope.of_adapter(reference);
    let mut call = Call::open(scope, ControlRequest::AdapterDownload { reference: reference.into() }).await?;
    let manifest = Manifest::decode(&call.blob().await?).map_err(broken)?;
    let mut blobs = VecDeque::new();
    for _ in &manifest.layers {
        blobs.push_back(call.blob().await?);
    }
    call.result::<()>().await?;
    manifest.load(.., |_| Ok::<_, AdapterError>(blobs.pop_front().unwrap_or_default())).map_err(broken)
}

async fn ask<T: DeserializeOwned>(scope: Scope<'_>, request: ControlRequest) -> Result<T, ControlError> {
    Call::open(scope, request).await?.result().await
}

/// A request that has been sent.
struct Call(BufReader<Stream>);

/// A successful reply line: the announcement of a blob, or the final result.
enum Line {
    Blob { bytes: u64 },
    Result(Value),
}

impl Call {
    async fn open(scope: Scope<'_>, request: ControlRequest) -> Result<Self, ControlError> {
        let (_, stream) = scope.connect(request).await?;
        Ok(Self(BufReader::new(stream)))
    }

    async fn line(&mut self) -> Result<Line, ControlError> {
        let mut line = String::new();
        if self.0.read_line(&mut line).await.map_err(broken)? == 0 {
            return Err(broken("it closed the connection before it responded"));
        }
        match serde_json::from_str(&line).map_err(broken)? {
            Reply::Progress { total, .. } => Ok(Line::Blob { bytes: total }),
            Reply::Done(value) => Ok(Line::Result(value)),
            Reply::Failed(why) => Err(explain_older(ControlError::Refused(why))),
            Reply::Step(_) => Err(broken("it sent an unexpected reply")),
        }
    }

    /// Reads the size of the next blob.
    async fn announced(&mut self) -> Result<u64, ControlError> {
        match self.line().await? {
            Line::Blob { bytes } => Ok(bytes),
            Line::Result(_) => Err(broken("it ended the transfer early")),
        }
    }

    async fn blob(&mut self) -> Result<Vec<u8>, ControlError> {
        let bytes = self.announced().await?;
        let mut blob = Vec::new();
        (&mut self.0).take(bytes).read_to_end(&mut blob).await.map_err(broken)?;
        Ok(blob)
    }

    async fn result<T: DeserializeOwned>(mut self) -> Result<T, ControlError> {
        match self.line().await? {
            Line::Result(value) => serde_json::from_value(value).map_err(broken),
            Line::Blob { .. } => Err(broken("it announced an unexpected blob")),
        }
    }
}
