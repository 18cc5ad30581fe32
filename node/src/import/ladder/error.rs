//! The errors of a ladder's files and rungs.

use std::io;
use std::path::PathBuf;

use coel_store::{Ladder, LadderError as InvalidRungs};

/// Why files cannot become the rungs of a model.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LadderError {
    #[error("a ladder has at most {} files, not {files}", Ladder::RUNGS_MAX)]
    TooManyFiles { files: usize },
    #[error("{location} is not a GGUF file; only GGUF files can be rungs of a ladder")]
    NotGguf { location: String },
    #[error("{} are not the same model: {mismatch}", .files.join(" and "))]
    OtherModel { files: [String; 2], mismatch: Box<Mismatch> },
    #[error("{} have the same type or size; a ladder needs different quantizations", .files.join(" and "))]
    SameQuantization { files: [String; 2] },
    #[error(
        "the model's rung {rung} was imported from a different file; to replace it, remove the model with \
         `coel model rm` first"
    )]
    OtherFile { rung: String },
    #[error(
        "the registered model would have the rungs {}, but a ladder has at most {}; to choose others, remove the model \
         with `coel model rm` first",
        .rungs.join(", "), Ladder::RUNGS_MAX
    )]
    TooManyRungs { rungs: Vec<String> },
    /// The log would not accept the rungs.
    #[error(transparent)]
    Invalid(InvalidRungs),
    #[error("there are no machines")]
    NoMachines,
    #[error("the model was removed")]
    ModelRemoved,
    /// The rung to repair is no longer listed.
    #[error("the rungs have changed; repeat the command")]
    RungGone,
    #[error("another node has changed the model's rungs meanwhile; repeat the command")]
    ChangedMeanwhile,
    /// A local file has changed since it was compared with the other rungs.
    #[error("{} has changed", .path.display())]
    FileChanged { path: PathBuf },
    #[error("{}: {cause}", .path.display())]
    NoteUnwritten { path: PathBuf, cause: io::Error },
}

/// How two GGUF files differ, beyond their quantization.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("{key} is {first:.100} in the first and {second:.100} in the second")]
    Config { key: String, first: String, second: String },
    #[error("their tokenizers differ")]
    Tokenizers,
    #[error("the scales of the NVFP4 experts are folded into the routers, so that file runs only alone")]
    FoldedScales,
    #[error("their tensors have different names or shapes")]
    Shapes,
    #[error("the unquantized tensor {tensor} differs, as it does between fine-tunes")]
    Unquantized { tensor: String },
    #[error("tensor {tensor} differs by more than quantization explains")]
    Quantized { tensor: String },
}
