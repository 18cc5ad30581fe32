//! The target of a command: the node on a data folder, and one of its mesh's models.

use std::path::Path;

use coel_cloud::Environment;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::weights::{FetchFrom, Task};
use super::{ControlError, Line, Reply, Request, exchange};
use crate::monitor::status::FullStatus;

/// A node and a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Scope<'a> {
    /// The node's data folder.
    pub data: &'a Path,
    /// A name, id or alias; `None` is the default model.
    pub model: Option<&'a str>,
}

impl<'a> From<&'a Path> for Scope<'a> {
    fn from(data: &'a Path) -> Self {
        Self { data, model: None }
    }
}

impl<'a> Scope<'a> {
    pub fn new(data: &'a Path, model: &'a str) -> Self {
        Self { data, model: Some(model) }
    }

    /// Splits `[MODEL:]NAME[@VERSION]` into a scope and the rest of the reference. If the scope already names a model,
    /// both are returned unchanged.
    pub fn of_adapter(self, reference: &'a str) -> (Self, &'a str) {
        match reference.rsplit_once(':') {
            Some((model, rest)) if self.model.is_none() => (Self::new(self.data, model), rest),
            _ => (self, reference),
        }
    }

    /// Encodes the request as a line that names the model. Older nodes have one model, and ignore the field.
    pub(super) fn line(self, request: impl Serialize) -> serde_json::Result<Vec<u8>> {
        #[derive(Serialize)]
        struct Scoped<'a, T> {
            #[serde(flatten)]
            request: T,
            #[serde(skip_serializing_if = "Option::is_none")]
            model: Option<&'a str>,
        }
        let mut line = serde_json::to_vec(&Scoped { request, model: self.model })?;
        line.push(b'\n');
        Ok(line)
    }

    /// Sends a request and waits for its result. Intermediate replies go to `heard`.
    pub async fn converse<T: DeserializeOwned>(
        self,
        request: &Request,
        heard: impl FnMut(Reply),
    ) -> Result<T, ControlError> {
        let names_source = matches!(request, Request::Weights { task: Task::Fetch { from: FetchFrom::Cloud(_), .. } });
        let environment = names_source.then(Environment::of_process);
        exchange(self, Line { request, environment: environment.as_ref() }, heard).await
    }

    /// The node's status. If the node has just joined, briefly waits until it knows the mesh.
    pub async fn status(self) -> Result<FullStatus, ControlError> {
        let status: FullStatus = self.converse(&Request::Status, drop).await?;
        if status.has_joined() {
            return Ok(status);
        }
        // A node reports its status at once, but delays other requests until its first sync.
        self.converse::<IgnoredAny>(&Request::Invites, drop).await?;
        self.converse(&Request::Status, drop).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adapter_reference_may_name_its_model() {
        let node = Scope::from(Path::new("data"));
        let (quantized, other) = (Scope::new(node.data, "org/name:Q4_K_M"), Scope::new(node.data, "other"));
        assert_eq!(node.of_adapter("org/name:Q4_K_M:support@2"), (quantized, "support@2"));
        assert_eq!(node.of_adapter("support"), (node, "support"));
        assert_eq!(other.of_adapter("base:support"), (other, "base:support"));
    }

    #[test]
    fn scoped_line_decodes_as_the_same_request() {
        let line = Scope::new(Path::new("data"), "tiny").line(Request::Status).unwrap();
        assert_eq!(line, b"{\"do\":\"status\",\"model\":\"tiny\"}\n");
        assert_eq!(serde_json::from_slice::<Request>(&line).unwrap(), Request::Status);
    }
}
