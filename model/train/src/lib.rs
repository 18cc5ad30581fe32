//! Fine-tuning: datasets, the training loop, checkpoints and validation.
//!
//! | module | contents |
//! |---|---|
//! | `data` | Reads users' files into records, and turns records into tokens |
//! | `general` | General text for the KL term and the perplexity gate |
//! | `settings`, `plan`, `optimizer` | Hyperparameters; splits, order, batches and expert choice; AdamW (all pure) |
//! | `stage`, `worker` | The messages to a range of layers, and the [`Worker`] that answers them |
//! | `pipeline`, `local` | Passes through all stages, with embedding and loss in this process; a model folder as one stage |
//! | `run` | The loop, its checkpoints, and the examples kept for replay |
//! | `report`, `plot` | The figures of a run, the acceptance gate, and the loss plot |
//!
//! This crate knows nothing of the mesh: a remote stage is any other [`Stage`]. See `docs/design/training.md`.

mod data;
mod error;
mod general;
mod local;
mod optimizer;
mod pipeline;
mod plan;
mod plot;
mod report;
mod run;
mod settings;
mod stage;
mod worker;

use data::Problem;
pub use data::{
    Dataset,
    summary::{reading_problems, summarize_problems},
};
pub use error::Error;
pub use local::LocalModel;
pub use pipeline::{Base, Pipeline, Tables, with_tables};
pub use report::{Change, Report};
pub use run::{Event, Job, Run, examples_folder};
pub use settings::{Overlong, Settings};
pub use stage::{LayerState, MESSAGE_BYTES_MAX, Pass, Reply, Request, Rows, Stage, StageError};
pub use worker::Worker;
