//! A training run and its working folder.
//!
//! The checkpoint is the only state that outlives a call of [`Run::train`], so a run continues in the same way after
//! Ctrl-C, a crash or a lost stage. `steps` has the loop itself.

mod checkpoint;
mod examples;
mod replay;
mod steps;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs::{File, TryLockError},
    mem,
    path::{Path, PathBuf},
    time::Duration,
};

use coel_adapters::{Adapter, ChatFormat};
use coel_autodiff::Routing;
use coel_model::text::{chat::replacement::template_source, model::TextModel};
use coel_weights::{
    config::ModelSpec,
    input::{fault, target},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::replay::examples_folder;
use self::{
    checkpoint::Reader,
    examples::{Examples, Remarks},
    replay::History,
};
use crate::{
    Dataset, Error, Report, Settings,
    data::overview,
    pipeline::ROWS_PREFERRED,
    stage::{LayerState, Rows, encode},
};

/// [`Progress`], then a [`LayerState`] for each layer.
const CHECKPOINT: &str = "checkpoint";
/// [`Examples`], then the base model's rows for each anchor, which is a text that the KL term is computed on. It is
/// written once, before the first checkpoint.
const PREPARED: &str = "prepared";
const PLOT: &str = "loss.svg";

/// The data, settings and starting point of a run.
#[derive(Default)]
pub struct Job {
    pub settings: Settings,
    pub data: Dataset,
    /// `None` uses the validation split of `data`, or else holds out a part of it.
    pub validation: Option<Dataset>,
    /// The adapter to continue.
    pub from: Option<Adapter>,
    /// Replaces the chat templates of the model and of `from`. It is saved with the adapter.
    pub chat_format: Option<ChatFormat>,
    /// Folders to search for the examples of `from`, besides the run's own [`examples_folder`].
    pub replay_folders: Vec<PathBuf>,
    /// Replaces the bundled text on which perplexity is measured.
    pub general_text: Option<String>,
    /// Replaces the bundled text of the KL term.
    pub kl_text: Option<String>,
    /// Identifies the model's weights.
    pub model_id: String,
    pub model_name: String,
    /// Steps between checkpoints; `None` saves one every minute.
    pub checkpoint_every: Option<usize>,
    /// Discards a saved run.
    pub restart: bool,
}

/// A progress event of a run.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A phase other than training steps begins, such as "Choosing experts".
    Phase(&'static str),
    /// The steps begin or resume. The report has the figures so far.
    Started(Box<Report>),
    /// `done` steps are complete.
    Step {
        done: usize,
        steps: usize,
        loss: f64,
        tokens_per_second: f64,
        left: Duration,
    },
    Validated {
        done: usize,
        loss: f64,
    },
}

/// The head of a checkpoint.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Progress {
    /// Every input that determines the result, keyed by its name in messages.
    identity: BTreeMap<String, String>,
    report: Report,
    /// Routing statistics summed over all steps, by layer.
    routing: Vec<Routing>,
    /// Whether the final figures are measured.
    is_finished: bool,
}

/// A training run. It holds the lock on its folder.
pub struct Run {
    dir: PathBuf,
    _lock: File,
    job: Job,
    spec: ModelSpec,
    history: History,
    examples: Examples,
    /// The base model's rows for each anchor; empty until the run is prepared.
    references: Vec<Rows>,
    notes: Vec<String>,
    overview: Vec<String>,
    progress: Progress,
    /// Whether the checkpoint on disk belongs to this run and holds `progress`.
    is_saved: bool,
}

impl Run {
    /// Checks and tokenizes the data, and finds a saved run in `dir`. Needs no weights.
    ///
    /// A saved run with other data or settings is an error if it is unfinished, and is replaced otherwise.
    pub fn open(dir: &Path, mut job: Job, spec: &ModelSpec, text: &TextModel) -> Result<Self, Error> {
        job.settings.validate().map_err(Error::Invalid)?;
        if let Some(from) = &job.from {
            from.check(spec)?;
        }
        if job.general_text.is_some() && job.general_text == job.kl_text {
            return Err(Error::Invalid("--general-text must not be the text that --kl-text trains on".into()));
        }
        job.chat_format = chat_format(&job, text);
        let saved = saved_identity(dir).filter(|_| !job.restart);
        let is_undivided = match &saved {
            Some(saved) => restore_undivided(&mut job, saved),
            None => false,
        };
        job.validation = job.data.take_validation(job.validation.take());
        let identity = identity(&job);
        let reformatted_text = job
            .chat_format
            .as_ref()
            .map(|format| text.with_chat_format(format))
            .transpose()
            .map_err(|why| Error::Invalid(format!("the chat template cannot be used: {why}")))?;
        let text = reformatted_text.as_ref().unwrap_or(text);
        let folders = [vec![examples_folder(dir)], job.replay_folders.clone()].concat();
        let history = job.from.as_ref().map(|from| History::find(from, &folders)).unwrap_or_default();
        let can_resume = saved.as_ref() == Some(&identity) && is_readable(&job);
        let (examples, Remarks { mut notes, left_out }) =
            match Examples::encode(&job, &history, text, spec.max_position_embeddings()) {
                // An earlier release read fewer fields, so the same records may be too long now. Resume from its saved
                // tokens.
                Err(_) if can_resume => (Reader::open(dir.join(PREPARED))?.read()?, Remarks::default()),
                encoded => encoded?,
            };
        if is_undivided {
            notes
                .push("The saved run uses every file of its folders. Add --restart to keep their splits apart.".into());
        }
        let wants_replay = job.from.is_some() && job.settings.replay > 0;
        if wants_replay && (history.missing > 0 || history.found.is_empty()) {
            let which = if history.found.is_empty() { "The" } else { "Some of the" };
            notes.push(format!(
                "{which} examples that the adapter was trained on are not on this machine and cannot be replayed. \
                 To keep what it learned from them, add them to the data."
            ));
        }
        let progress = Progress { identity, ..Progress::default() };
        let lock = lock(dir)?;
        let overview = overview::files(&job.data, job.validation.as_ref());
        let mut run = Self {
            dir: dir.to_owned(),
            _lock: lock,
            job,
            spec: spec.clone(),
            history,
            examples,
            references: Vec::new(),
            notes,
            overview,
            progress,
            is_saved: false,
        };
        if !run.job.restart && run.dir.join(CHECKPOINT).exists() {
            run.resume()?;
        }
        run.overview.extend(run.examples.training.first().and_then(|first| overview::example(first, &text.tokenizer)));
        run.overview.extend(left_out);
        Ok(run)
    }

    /// Continues from the checkpoint if it has the same inputs. Otherwise fails if unfinished training would be lost.
    fn resume(&mut self) -> Result<(), Error> {
        let saved: Progress = Reader::open(self.dir.join(CHECKPOINT))?.read()?;
        if saved.identity == self.progress.identity {
            let mut prepared = Reader::open(self.dir.join(PREPARED))?;
            let examples = prepared.read()?;
            self.references = prepared.read()?;
            self.examples = examples;
            self.progress = saved;
            self.is_saved = true;
        } else if !saved.is_finished && !saved.report.losses.is_empty() {
            let changes = changes(&saved.identity, &self.progress.identity);
            return Err(Error::Changed { step: saved.report.losses.len(), steps: saved.report.steps, changes });
        }
        Ok(())
    }

    /// Paragraphs to show before training: the files, one example as the model sees it, and the fields that were left
    /// out. They quote the data, so escape them for a terminal.
    pub fn overview(&self) -> &[String] {
        &self.overview
    }

    /// Warnings about the data.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// The figures as of the last checkpoint.
    pub fn report(&self) -> &Report {
        &self.progress.report
    }

    /// Whether [`train`](Self::train) has nothing left to do.
    pub fn is_finished(&self) -> bool {
        self.progress.is_finished
    }

    /// The loop's memory besides the stages and the head: the anchors' hidden rows, their copies while they are saved,
    /// and the rows of one batch.
    pub(crate) fn scratch_bytes(&self) -> u64 {
        let anchor_rows: usize = self.examples.anchors.iter().map(|anchor| anchor.target_count()).sum();
        let rows = anchor_rows + self.examples.longest().max(ROWS_PREFERRED);
        (3 * rows * self.spec.residual_width() * size_of::<f32>()) as u64
    }

    /// The loss plot, which is updated with each checkpoint.
    pub fn plot(&self) -> PathBuf {
        self.dir.join(PLOT)
    }

    /// The adapter in the last checkpoint, with its metadata.
    pub fn adapter(&self) -> Result<Adapter, Error> {
        let mut reader = Reader::open(self.dir.join(CHECKPOINT))?;
        let Progress { report, routing, .. } = reader.read()?;
        let mut adapter = Adapter::new(&self.spec);
        for layer in 0..self.spec.layers().len() {
            adapter.layers.insert(layer, reader.read::<LayerState>()?.weights);
        }
        adapter.prune();

        let metadata = &mut adapter.metadata;
        if let Some(from) = &self.job.from {
            metadata.tokens = from.metadata.tokens;
            metadata.expert_tokens.clone_from(&from.metadata.expert_tokens);
            metadata.figures.extend(replay::marks(from));
        }
        metadata.rank = self.job.settings.rank;
        metadata.alpha = self.job.settings.alpha();
        metadata.chat_format.clone_from(&self.job.chat_format);
        metadata.base_model_name = Some(self.job.model_name.clone());
        metadata.tokens = metadata.tokens.saturating_add(report.rows);
        for (layer, routing) in routing.iter().enumerate().filter(|(_, routing)| !routing.rows.is_empty()) {
            let counts = metadata.expert_tokens.entry(layer).or_default();
            counts.resize(routing.rows.len(), 0);
            counts.iter_mut().zip(&routing.rows).for_each(|(count, more)| *count = count.saturating_add(*more));
        }
        let figures = [
            ("steps", report.steps as f64),
            ("validation_loss_before", report.validation_loss.before),
            ("validation_loss", report.validation_loss.after),
            ("general_perplexity_before", report.general_perplexity.before),
            ("general_perplexity", report.general_perplexity.after),
        ];
        metadata.figures.extend(figures.map(|(name, value)| (name.to_owned(), value)));
        replay::mark(&mut adapter, &self.job);
        Ok(adapter)
    }

    /// Keeps this run's examples, and those that it replayed, for a run that continues its adapter.
    pub fn keep_examples(&self) -> Result<(), Error> {
        let folder = examples_folder(&self.dir);
        replay::keep(&folder, &replay::name(&self.job), &self.job.data)?;
        Ok(self.history.found.iter().try_for_each(|(name, dataset)| replay::keep(&folder, name, dataset))?)
    }

    /// Deletes the checkpoint, once the adapter is stored elsewhere.
    pub fn close(self) -> Result<(), Error> {
        Ok([CHECKPOINT, PREPARED].iter().try_for_each(|name| checkpoint::remove(&self.dir.join(name)))?)
    }
}

/// Creates `dir` for its owner alone, since it holds training data, and locks it.
fn lock(dir: &Path) -> Result<File, Error> {
    target::check_folder(dir)?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        target::create_folder(parent)?;
    }
    coel_os::access::create_private_folder(dir).map_err(fault::at(dir))?;
    let path = dir.join("lock");
    let file = File::create(&path).map_err(fault::at(&path))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(Error::Invalid(format!("another `coel train` is using {}", dir.display())))
        }
        // Some network file systems have no locks.
        _ => Ok(file),
    }
}

/// The templates to train with, or `None` for those that ship with the model. A user's override for the model may
/// change later, so the adapter keeps a copy of it.
fn chat_format(job: &Job, text: &TextModel) -> Option<ChatFormat> {
    let user_override =
        template_source(&text.chat).filter(|(_, is_users)| *is_users).map(|(source, _)| ChatFormat::new(source.into()));
    job.chat_format.clone().or_else(|| job.from.as_ref()?.metadata.chat_format.clone()).or(user_override)
}

/// `None` without a readable checkpoint. [`Run::resume`] reports a damaged one.
fn saved_identity(dir: &Path) -> Option<BTreeMap<String, String>> {
    Some(Reader::open(dir.join(CHECKPOINT)).ok()?.read::<Progress>().ok()?.identity)
}

/// A run saved by release 8d6fda7 uses every file of a folder, regardless of splits. If reading the data that way
/// matches the `saved` run, switches `job` to it and returns true.
fn restore_undivided(job: &mut Job, saved: &BTreeMap<String, String>) -> bool {
    if !job.validation.iter().chain([&job.data]).any(Dataset::is_divided) {
        return false;
    }
    let data = job.data.undivided();
    let validation = job.validation.as_ref().map(Dataset::undivided);
    let divided_data = mem::replace(&mut job.data, data);
    let divided_validation = mem::replace(&mut job.validation, validation);
    // A file that was set aside may add problems without adding records.
    let matches = identity(job) == *saved && is_readable(job);
    if !matches {
        job.data = divided_data;
        job.validation = divided_validation;
    }
    matches
}

fn is_readable(job: &Job) -> bool {
    job.validation.iter().chain([&job.data]).all(|dataset| dataset.problems.is_empty())
}

/// See [`Progress::identity`]. Settings are keyed by their flags, and the other inputs by descriptions.
fn identity(job: &Job) -> BTreeMap<String, String> {
    let hash = |bytes: &[u8]| blake3::hash(bytes).to_string();
    let text = |text: &Option<String>| text.as_ref().map(|text| hash(text.as_bytes()));
    let from =
        job.from.as_ref().map(|from| from.layers.values().map(|layer| hash(&layer.encode())).collect::<String>());
    let inputs = [
        ("the model", Some(job.model_id.clone())),
        ("the training data", Some(job.data.hash())),
        ("the validation data", job.validation.as_ref().map(Dataset::hash)),
        ("the adapter to continue", from),
        ("the general text", text(&job.general_text)),
        ("the KL text", text(&job.kl_text)),
    ];
    // Absent without a template, as in the checkpoints of earlier releases.
    let template = job.chat_format.as_ref().map(|format| ("the chat template", Some(hash(&encode(format)))));
    let inputs = inputs.into_iter().chain(template).map(|(name, value)| (name.to_owned(), value.unwrap_or_default()));
    let Ok(Value::Object(settings)) = serde_json::to_value(&job.settings) else {
        unreachable!("settings are a struct")
    };
    let shown = |value: Value| if value.is_null() { "not set".into() } else { value.to_string().replace('"', "") };
    inputs.chain(settings.into_iter().map(|(flag, value)| (format!("--{flag}"), shown(value)))).collect()
}

/// Describes the differences between two identities. Only settings have values that are worth showing.
fn changes(before: &BTreeMap<String, String>, now: &BTreeMap<String, String>) -> String {
    let changed = now.iter().filter(|(name, value)| before.get(*name) != Some(value));
    let described = changed.map(|(name, value)| match before.get(name) {
        Some(before) if name.starts_with("--") => format!("{name} was {before} and is now {value}"),
        _ => format!("{name} has changed"),
    });
    let removed = before.keys().filter(|name| !now.contains_key(*name)).map(|name| format!("{name} has changed"));
    described.chain(removed).collect::<Vec<_>>().join(", and ")
}
