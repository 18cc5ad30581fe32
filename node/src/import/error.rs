//! The errors of an import or a pull, which tell an outage from a failure that the user must fix.
//!
//! Each message includes its cause, so print it with `{}` alone.

use std::io;
use std::path::{Path, PathBuf};

use coel_base::shell::shell_operand;
use coel_cloud::{Kind, Location};
use coel_model::text::chat::ChatError;
use coel_model::text::model::TextError;
use coel_model::text::model::defaults::Unapplied;
use coel_model::text::tokenizer::TokenizerError;
use coel_os::text::DecodeError;
use coel_store::{BlobError, MODELS_MAX, ManifestError, ParseIdError, UpdateRefusal};
use coel_weights::checkpoint::unused::UnusedTensor;
use coel_weights::error::LoadError;
use coel_weights::input::fault;
use coel_weights::slicing::SourceError;
use serde::{Deserialize, Serialize};

use super::admission::Unfit;
use super::cut::CutError;
use super::ladder::error::LadderError;
use super::ollama::OllamaError;
use super::pull::error::{DownloadError, MemberError, RESUMES};
use super::pull::part::PullError;
use super::replacement::Obstacle;
use super::slices::RoomError;
use super::staging::StagingError;
use super::workspace::WorkError;
use crate::catalog::cloud::checkpoint::CloudError;
use crate::catalog::encoder_files::EncoderError;
use crate::catalog::imports::BeginError;
use crate::catalog::inventory::succession::BeingRemoved;
use crate::catalog::registry::MetadataError;
use crate::mesh::local::ChangeError;

/// Why a model was not added. Only an [outage](Self::is_outage) is worth an automatic retry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    // The command cannot begin.
    #[error(transparent)]
    Begin(#[from] BeginError),
    #[error("give the model a --name")]
    Unnamed,
    #[error("{0:?}: a node needs a path that is valid UTF-8; rename the folder")]
    NotUtf8(PathBuf),
    #[error("an embedding model has one precision, because stored vectors depend on it; name one file or quantization")]
    EmbedderLadder,

    // The checkpoint cannot be read or used.
    /// The error names its path.
    #[error(transparent)]
    File(io::Error),
    #[error("{file}: {cause}")]
    Undecodable { file: String, cause: DecodeError },
    #[error(transparent)]
    Ollama(#[from] OllamaError),
    #[error(transparent)]
    Cloud(Box<CloudError>),
    #[error(transparent)]
    Load(Box<LoadError>),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    UnusedTensor(#[from] UnusedTensor),
    #[error(transparent)]
    Metadata(MetadataError),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error(transparent)]
    Tokenizer(#[from] TokenizerError),
    #[error(
        "the chat template cannot render any trial chat; {0}; write a working template to chat_template.jinja in the \
         model's folder"
    )]
    Template(ChatError),
    #[error("{setting}; remove it from {file}, in a local copy if the model is remote")]
    Unapplied { setting: Unapplied, file: &'static str },
    #[error(transparent)]
    Encoder(#[from] EncoderError),
    #[error("{}cannot import this embedding model: {cause}", path_prefix(.path, .cause))]
    Embedder { path: PathBuf, cause: EncoderError },
    #[error("{}{cause}", path_prefix(.path, .cause))]
    Projector { path: PathBuf, cause: EncoderError },
    #[error(transparent)]
    Ladder(#[from] LadderError),

    // The mesh does not accept the model.
    #[error(transparent)]
    Conflict(#[from] Conflict),
    #[error(transparent)]
    BeingRemoved(#[from] BeingRemoved),
    #[error(transparent)]
    Unfit(#[from] Unfit),
    #[error("model '{model}' was not updated: {obstacle}, or give the new version a --name of its own")]
    Irreplaceable { model: String, obstacle: Box<Obstacle> },
    #[error(
        "it has a vision tower, and the new version has no usable one. Add that, remove the model with `coel model rm` \
         first, or give the new version a --name of its own"
    )]
    LosesTower,

    // The weights cannot be brought onto the mesh's disks.
    #[error(transparent)]
    Cut(#[from] CutError),
    #[error(transparent)]
    Pull(Box<PullError>),
    #[error(transparent)]
    Download(#[from] DownloadError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Room(#[from] RoomError),
    #[error(transparent)]
    Work(#[from] WorkError),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Staging(#[from] StagingError),

    // The model cannot be recorded in the log.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(transparent)]
    Id(#[from] ParseIdError),
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error("the model could not be registered: {0}")]
    NotRegistered(ChangeError),
    #[error("the mesh has these weights as '{model}', but not as '{name}': {cause}")]
    NotAliased { model: String, name: String, cause: Box<ChangeError> },

    // Context for another error.
    #[error("{location}: {cause}")]
    At { location: Box<Location>, cause: Box<ImportError> },
    #[error("model '{model}' was not updated: {cause}")]
    NotUpdated { model: String, cause: Box<ImportError> },
    /// `what` names a model or a rung.
    #[error("{what} is damaged, and was not repaired: {cause}")]
    NotRepaired { what: String, cause: Box<ImportError> },
    #[error("the download could not be checked: {cause}. {RESUMES}")]
    Unchecked { cause: Box<ImportError> },
    #[error("{cause}. {advice}")]
    WithAdvice { cause: Box<ImportError>, advice: String },
}

impl ImportError {
    /// Whether the network or the server failed, so that the same pull can succeed later.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Cloud(error) => matches!(&**error, CloudError::Cloud(error) if error.kind() == Kind::Retryable),
            Self::Download(DownloadError::Incomplete { is_outage, .. }) => *is_outage,
            Self::At { cause, .. }
            | Self::NotUpdated { cause, .. }
            | Self::NotRepaired { cause, .. }
            | Self::Unchecked { cause }
            | Self::WithAdvice { cause, .. } => cause.is_outage(),
            _ => false,
        }
    }

    /// An I/O error at `path`, explained by the state of that path now.
    pub(super) fn file(path: &Path, error: io::Error) -> Self {
        Self::File(fault::at(path)(error))
    }

    pub(super) fn at(location: &Location, cause: impl Into<Self>) -> Self {
        Self::At { location: Box::new(location.clone()), cause: Box::new(cause.into()) }
    }

    pub(super) fn not_updated(model: &str, cause: impl Into<Self>) -> Self {
        Self::NotUpdated { model: model.into(), cause: Box::new(cause.into()) }
    }
}

/// `PATH: `, or nothing if `cause` names the path itself.
fn path_prefix(path: &Path, cause: &EncoderError) -> String {
    if cause.names(path) { String::new() } else { format!("{}: ", path.display()) }
}

/// An [`ImportError`] as the control channel carries it.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
#[error("{message}")]
pub(crate) struct ImportFailure {
    pub message: String,
    /// See [`ImportError::is_outage`].
    pub is_outage: bool,
}

impl From<ImportError> for ImportFailure {
    fn from(error: ImportError) -> Self {
        Self { message: error.to_string(), is_outage: error.is_outage() }
    }
}

/// A reason that the mesh's models and names cannot take a checkpoint.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Conflict {
    #[error("the mesh has just removed this model; pull it again")]
    Removed,
    #[error(
        "model '{model}' was not updated: the mesh has its new version as '{twin}'. Use that name, or remove one of \
         them with `coel model rm` and repeat the command"
    )]
    Duplicate { model: String, twin: String },
    #[error(
        "the mesh has these weights as '{model}', but not as '{name}': that selects another model. Remove that model \
         or alias, or choose another name"
    )]
    NameTaken { model: String, name: String },
    #[error(
        "model '{model}' was not updated: its alias '{alias}' is from another source and keeps the old version, but the \
         mesh cannot have more models. Remove one with `coel model rm`, or run `coel model alias --rm {}`",
        shell_operand(.alias)
    )]
    Full { model: String, alias: String },
    #[error("a mesh has at most {MODELS_MAX} models; remove one with `coel model rm` first")]
    TooManyModels,
    #[error(
        "'{name}' is an alias of a model with other weights; to update that model, import it under the name that \
         `coel ls` shows"
    )]
    AliasOfOther { name: String },
    #[error("the mesh has another model or an alias called '{name}'; give this one a --name")]
    DefaultNameTaken { name: String },
}

impl From<UpdateRefusal> for ImportError {
    fn from(refusal: UpdateRefusal) -> Self {
        Self::Change(ChangeError::Refused(refusal))
    }
}

impl From<LoadError> for ImportError {
    fn from(error: LoadError) -> Self {
        Self::Load(Box::new(error))
    }
}

impl From<CloudError> for ImportError {
    fn from(error: CloudError) -> Self {
        Self::Cloud(Box::new(error))
    }
}

impl From<coel_cloud::Error> for ImportError {
    fn from(error: coel_cloud::Error) -> Self {
        CloudError::Cloud(error).into()
    }
}

impl From<PullError> for ImportError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::Cloud(error) => (*error).into(),
            other => Self::Pull(Box::new(other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_is_recognized_through_its_context_and_on_the_wire() {
        for is_outage in [false, true] {
            let faults = vec!["desk: timed out".into(), "attic: it closed the stream".into()];
            let incomplete = DownloadError::Incomplete { missing: 2, all: 9, faults, is_outage };
            let error = ImportError::NotRepaired { what: "rung Q4_0".into(), cause: Box::new(incomplete.into()) };
            let message = "rung Q4_0 is damaged, and was not repaired: 2 of 9 parts were not pulled: desk: timed out; \
                           attic: it closed the stream. Fix that and pull again; the pull resumes";
            let sent = serde_json::to_value(ImportFailure::from(error)).unwrap();
            assert_eq!(sent, serde_json::json!({ "message": message, "is_outage": is_outage }));
        }
    }

    #[test]
    fn an_encoder_error_names_its_path_once() {
        let missing = |file: &str| EncoderError::from(LoadError::Missing { file: file.into(), tensor: "t".into() });
        for (cause, expected) in [
            (missing("/m/mmproj.gguf"), "/m/mmproj.gguf: tensor t is missing"),
            (missing("/m/model.gguf"), "/m/mmproj.gguf: /m/model.gguf: tensor t is missing"),
            (EncoderError::NoTensors, "/m/mmproj.gguf: the checkpoint has none of its tensors"),
        ] {
            assert_eq!(ImportError::Projector { path: "/m/mmproj.gguf".into(), cause }.to_string(), expected);
        }
        let in_folder = ImportError::Embedder { path: "/m".into(), cause: missing("/m/a.gguf") };
        assert_eq!(in_folder.to_string(), "cannot import this embedding model: /m/a.gguf: tensor t is missing");
    }
}
