//! The requests of the control socket, and their encoding as a line.
//!
//! Invariant: `coel status` and `coel stop` reach a node of an older release, so their requests keep their encoding.
//! Nodes ignore unknown fields, so a request whose new field must not be ignored gets a new tag, which they refuse.

use std::path::PathBuf;

use coel_cloud::{Environment, Location};
use coel_store::{Bounds, ExpertId, NodeId, Preference, Split, TokenHash};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::import::Until;
use crate::weights::{FetchFrom, Task};

/// The first line of a connection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestLine {
    #[serde(flatten)]
    pub request: ControlRequest,
    /// A name, id or alias; `None` is the default model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
}

impl RequestLine {
    pub fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        Ok(line)
    }
}

/// A request from a command to the node. Each returns nothing, unless it says otherwise. Paths are absolute, a `node`
/// is a member's id or name, and a `reference` is an adapter's `NAME` or `NAME@VERSION`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum ControlRequest {
    /// Returns the status document.
    Status,
    /// Returns a lower bound for each member, in milliseconds, on how far its clock is ahead.
    Clocks,
    /// Streams the log's entries. With `follow`, keeps sending them as they are applied.
    History { follow: bool },
    /// Returns the [`Record`](coel_base::requests::Record)s of the members' requests, or of those that match `id`.
    Requests { id: Option<String> },
    /// Hands over this node's experts, leaves the mesh and stops.
    Leave,
    /// Stops the node.
    Stop,
    /// Makes a temporary node listen for peers and announce itself.
    OpenToNetwork,

    /// Creates an invite and returns its text.
    Invite { uses: u32, ttl_s: u64 },
    /// Returns a list of [`InviteInfo`](super::InviteInfo).
    Invites,
    /// Revokes an invite, given its id or its text.
    Revoke { invite: String },
    /// Removes a member that is down. Revokes the invites that it issued or joined with, and the API keys that it added.
    Forget {
        node: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        keep_keys: Vec<String>,
    },
    /// Removes a member even if it is up. Revokes all invites, and the API keys that it added.
    Kick {
        node: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        keep_keys: Vec<String>,
    },
    /// Returns a [`RemovalPreview`](super::losses::RemovalPreview), and changes nothing.
    KickPreview { node: String },
    /// Likewise, without the losses of weights.
    ForgetPreview { node: String },

    /// Adds an API key. Its text never reaches the node.
    KeyAdd { name: String, hash: TokenHash, inference_only: bool },
    /// Returns a [`KeyListing`](super::keys::KeyListing).
    KeyList,
    /// Returns a [`KeyRemoval`](super::keys::KeyRemoval).
    KeyRemove { name: String },
    /// Returns a key that the API accepts from this machine, if it requires one.
    OwnerKey,

    /// Returns a [`CacheListing`](super::cache::CacheListing).
    CacheList,
    /// Clears the prompt caches, and returns the same as a listing.
    CacheClear,

    /// Registers a checkpoint, and returns a [`ModelInfo`](coel_api::service::ModelInfo).
    Import(Import),
    /// An import with `rungs`.
    ImportLadder(Import),
    /// Registers a checkpoint in the cloud, and returns the same as an import.
    Pull(Pull),
    /// Registers the models on this node's disk after the log was lost, and returns the same as an import.
    Restore { name: Option<String> },
    /// Restores only the model that had this name, if all of it is on this node's disk.
    RestoreNamed { name: String },

    /// Returns the [`SettingsReply`](super::settings::SettingsReply), as the next four requests do.
    Settings,
    /// Sets the target number of replicas per expert.
    Replicas { count: u8 },
    /// Lets that number follow demand again.
    AutoReplicas,
    /// Freezes or unfreezes the model's precision assignment.
    Freeze { frozen: bool },
    /// Sets the model's minimum context length; 0 removes the minimum.
    Context { tokens: u32 },
    /// Sets the experts' precision bounds, and the preference within them.
    Precision { bounds: Bounds, preference: Preference },
    /// Runs the planner without applying the result, and returns the plan.
    Plan(Plan),
    /// Places each expert on exactly these nodes at exact precision, and suspends the leader's planner until it
    /// restarts. Only the leader accepts it. It is for benchmarks, and is not in the manual.
    Place { replicas: Vec<(ExpertId, Vec<NodeId>)> },
    /// Runs a `coel weights` task and returns its result.
    Weights {
        task: Task,
        /// As in [`Pull::environment`].
        #[serde(default, deserialize_with = "if_valid", skip_serializing_if = "Option::is_none")]
        environment: Option<Environment>,
    },

    /// Exports a model as its original GGUF files alone, and returns the same as a [`Task::Export`].
    ExportGguf { dir: PathBuf },

    /// Sets or clears the pin, if given. Returns the model's summary once this node serves it.
    ModelLoad { pin: Option<bool> },
    /// Returns the model's summary.
    ModelUnload,
    /// Returns [`Removed`](super::models::Removed).
    ModelRemove,
    /// Makes the model the default, and returns its summary.
    ModelDefault,
    /// Gives the model an alias.
    ModelAlias { alias: String },
    /// Removes an alias of any model.
    ModelUnalias { alias: String },
    /// Sets the chat template, if given; an empty one resets it. Returns a
    /// [`ModelTemplate`](super::template::ModelTemplate).
    ModelTemplate { source: Option<String> },
    /// Returns the registered model that has the same contents as the checkpoint in `dir`. Finds none unless this node
    /// has hashed these very files, so that the command imports them.
    ModelIdentify { dir: PathBuf },
    /// Pulls with the node's own cloud settings. Returns the `Result`, so that its error keeps its type.
    ModelPull { location: Location },
    /// Returns a [`Description`](super::description::Description).
    ModelShow,
    /// Returns a [`Q8Gain`](crate::monitor::q8_gain::Q8Gain), if there is one worth reporting.
    ModelQ8Gain,
    /// Gives the model's load foreground priority until the command closes the connection.
    ModelAwait,
    /// Returns a [`StoredModel`](super::stored::StoredModel).
    ModelLocate,
    /// Returns the names of the models that this node has from another mesh or from a lost log.
    ModelBrought,
    /// Returns the size of each model's files in this node's data folder, by id.
    ModelDiskUse,

    /// Returns a list of [`AdapterStatus`](crate::deployment::adapters::AdapterStatus).
    AdapterList { only: Option<String> },
    /// Returns the bytes of the model's `config.json`.
    AdapterModel,
    /// Returns the model id that selects exactly this version in the API.
    AdapterResolve { reference: String },
    /// Receives the blobs, and returns [`Published`](super::adapters::Published).
    AdapterPublish { name: String, manifest_bytes: u64 },
    /// Sends the blobs.
    AdapterDownload { reference: String },
    /// Returns [`Published`](super::adapters::Published).
    AdapterRollback { reference: String },
    /// Returns [`Published`](super::adapters::Published) if the adapter has a version left.
    AdapterRemove { reference: String },
    /// After the reply, the connection carries training packets.
    Train,
}

impl ControlRequest {
    /// An import, with a tag that nodes without ladders refuse if it has rungs.
    pub(crate) fn import(import: Import) -> Self {
        if import.rungs.is_empty() { Self::Import(import) } else { Self::ImportLadder(import) }
    }

    /// Whether every step of the request has a total, so that a report without one is a message.
    pub(crate) fn reports_messages(&self) -> bool {
        matches!(self, Self::ModelLoad { .. } | Self::ModelUnload | Self::ModelRemove)
    }

    /// A task, with this process's cloud variables if it names a source in the cloud.
    pub fn weights(task: Task) -> Self {
        let names_source = matches!(task, Task::Fetch { from: FetchFrom::Cloud(_), .. });
        Self::Weights { task, environment: names_source.then(Environment::of_process) }
    }
}

/// The arguments of an import.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Import {
    pub dir: PathBuf,
    pub name: Option<String>,
    /// The further files of a ladder.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rungs: Vec<PathBuf>,
    #[serde(flatten, with = "until_flags")]
    pub until: Until,
}

/// The arguments of a pull.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pull {
    pub location: Location,
    pub name: Option<String>,
    /// The command's cloud variables. They may hold secrets, and are never stored or logged.
    #[serde(default, deserialize_with = "if_valid", skip_serializing_if = "Option::is_none")]
    pub environment: Option<Environment>,
    #[serde(flatten, with = "until_flags")]
    pub until: Until,
    /// Whether the user accepts a model that fits only by paging.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_page: bool,
    /// Whether the command is about to use the model, and so cannot wait for machines that join later.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_fit: bool,
}

/// The arguments of a plan.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The routes to evaluate placements on.
    pub trace: Option<PathBuf>,
    /// The number of concurrent requests. Defaults to the recent load.
    pub answers: Option<f64>,
    /// Plans as if the mesh had this setting.
    #[serde(default, deserialize_with = "if_valid", skip_serializing_if = "Option::is_none")]
    pub split: Option<Split>,
}

/// Reads a value, or `None` if this release does not understand it.
fn if_valid<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).ok())
}

/// [`Until`] as two flags. A node that knows neither finishes the import before it replies.
mod until_flags {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::import::Until;

    #[derive(Serialize, Deserialize)]
    struct Flags {
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        serve_first: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        exact_first: bool,
    }

    pub fn serialize<S: Serializer>(until: &Until, serializer: S) -> Result<S::Ok, S::Error> {
        Flags { serve_first: *until != Until::Complete, exact_first: *until == Until::Exact }.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Until, D::Error> {
        Ok(match Flags::deserialize(deserializer)? {
            Flags { exact_first: true, .. } => Until::Exact,
            Flags { serve_first: true, .. } => Until::Servable,
            Flags { .. } => Until::Complete,
        })
    }
}

/// Whether `line` decodes as a control request, for the fuzzer.
pub fn is_control_request(line: &[u8]) -> bool {
    serde_json::from_slice::<RequestLine>(line).is_ok()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(line: &str) -> serde_json::Result<RequestLine> {
        serde_json::from_str(line)
    }

    /// A line with each tag, in the format that released commands and nodes use.
    const RELEASED: &str = include_str!("released_requests.jsonl");

    #[test]
    fn released_lines_are_read_and_written_unchanged() {
        for line in RELEASED.lines() {
            let parsed = parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            let written: Value = serde_json::from_slice(&parsed.encode().unwrap()).unwrap();
            assert_eq!(written, serde_json::from_str::<Value>(line).unwrap());
        }
    }

    #[test]
    fn two_flags_say_when_an_import_returns() {
        for (flags, expected) in [
            ("", Until::Complete),
            (r#", "serve_first": false"#, Until::Complete),
            (r#", "serve_first": true"#, Until::Servable),
            (r#", "serve_first": true, "exact_first": true"#, Until::Exact),
        ] {
            let line = parse(&format!(r#"{{"do": "import", "dir": "/a"{flags}}}"#)).unwrap();
            assert!(
                matches!(line.request, ControlRequest::Import(Import { until, .. }) if until == expected),
                "{flags}"
            );
        }
    }

    #[test]
    fn a_malformed_model_or_argument_is_refused() {
        for (line, cause) in [
            (r#"{"do": "model_remove", "model": 7}"#, "integer `7`"),
            (r#"{"do": "replicas", "count": 300}"#, "300"),
            (r#"{"do": "key_remove"}"#, "missing field `name`"),
            (r#"{"do": "model_fly"}"#, "unknown variant `model_fly`"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(cause), "{line}: {error}");
        }
    }

    #[test]
    fn additions_of_a_later_release_are_ignored() {
        let plan = parse(r#"{"do": "plan", "split": "heads", "depth": 3}"#).unwrap().request;
        assert_matches!(plan, ControlRequest::Plan(Plan { split: None, .. }));
        let pull = parse(r#"{"do": "pull", "location": "hf://org/name", "environment": [1]}"#).unwrap().request;
        assert_matches!(pull, ControlRequest::Pull(Pull { environment: None, .. }));
        assert_matches!(parse(r#"{"do": "status", "verbose": true}"#).unwrap().request, ControlRequest::Status);
    }
}
