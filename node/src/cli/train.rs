//! `coel train`: fine-tunes an adapter for a model of the mesh, or for one on this machine.

mod args;
mod display;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use coel_adapters::{Adapter, AdapterError, peft};
use coel_base::text::single_line;
use coel_os::{
    access::create_private_folder,
    path::canonicalize,
    signals::{Stop, StopSignals},
};
use coel_train::{Dataset, Error, Job, LocalModel, Pipeline, Run, StageError, examples_folder, summarize_problems};
use coel_weights::{
    config::ModelSpec,
    input::{self, path::clean},
};

pub(super) use self::args::Train;
use self::display::{Destination, Display};
use super::{Failure, block_on, console::note, model_arg::model_dir, print::Progress, template};
use crate::{
    catalog::progress::Phase,
    control::{Scope, adapters, training::Mesh},
};

/// The maximum number of retries after losing a stage. A new checkpoint resets the count.
const STAGES_LOST_MAX: usize = 3;
/// Signals within this interval count as one, because `timeout` and `sudo` forward a signal that the process group also
/// receives.
const SIGNAL_ECHO: Duration = Duration::from_millis(200);
const TEXT_BYTES_MAX: usize = 64 << 20;
/// Subfolder of the work folder for an adapter that failed the acceptance gate, in PEFT's format.
const REFUSED: &str = "refused";

/// The model that is trained, and where its adapter goes.
enum Target {
    Mesh { mesh: Mesh, name: String },
    Local { model: LocalModel, out: PathBuf },
}

impl Target {
    fn spec(&self) -> &ModelSpec {
        match self {
            Self::Mesh { mesh, .. } => &mesh.spec,
            Self::Local { model, .. } => &model.spec,
        }
    }
}

impl Train {
    pub(super) fn run(self) -> Result<(), Failure> {
        let mut job = self.job()?;
        let target = self.target()?;
        let _node = matches!(target, Target::Mesh { .. }).then(|| super::node_use::keep_node(&self.data.dir));
        let (text_model, default_work_dir) = match &target {
            Target::Mesh { mesh, name } => {
                job.model_id = mesh.id.clone();
                job.model_name = mesh.name.clone();
                job.model_id.extend(self.precision.map(|precision| precision.name()));
                (&mesh.text, self.node_work_dir(name))
            }
            Target::Local { model, out } => {
                job.model_id = model.id.clone();
                job.model_name = self.model.iter().map(|model| model.display().to_string()).collect();
                (&model.text, folder_work_dir(out)?)
            }
        };
        let work_dir = self.work_dir.clone().unwrap_or(default_work_dir);
        if let (Target::Mesh { .. }, None, Some(in_data)) = (&target, &self.work_dir, work_dir.parent()) {
            crate::runtime::check_owner(&self.data.dir)?;
            // `Run::open` explains a folder that cannot be created.
            let _ = create_private_folder(in_data);
        }
        if let Some(from) = &self.from {
            let (adapter, earlier_work_dir) = self.adapter_to_continue(from, &target)?;
            job.from = Some(adapter);
            job.replay_folders = vec![examples_folder(&earlier_work_dir)];
        }
        let mut run = Run::open(&work_dir, job, target.spec(), text_model).inspect_err(|error| {
            if let Error::BadData(problems) = error {
                summarize_problems(problems).iter().for_each(|line| note(single_line(line)));
            }
        })?;
        if !run.is_finished() {
            // Line by line, because `note` abridges a long message.
            run.overview().iter().flat_map(|paragraph| paragraph.split('\n')).for_each(note);
        }
        run.notes().iter().for_each(note);
        // The report has one loss for each step that is done.
        let resumed_at = run.report().losses.len();
        if run.is_finished() {
            note("This run is already complete; add --restart to train again.");
        } else {
            self.train(&mut run, &target)?;
        }
        self.deliver(run, &target, &work_dir, resumed_at)
    }

    /// The parts of the job that do not depend on the model.
    fn job(&self) -> Result<Job, Failure> {
        let mut job = Job { settings: self.settings().map_err(Failure::usage)?, ..Job::default() };
        self.device().map_err(Failure::usage)?;
        let read_text = |path: &Option<PathBuf>| {
            path.as_deref().map(|path| input::text::read_at_most(path, TEXT_BYTES_MAX)).transpose()
        };
        job.general_text = read_text(&self.general_text)?;
        job.kl_text = read_text(&self.kl_text)?;
        job.chat_format = template::read(self.chat_template.as_deref())?;
        let is_stdin = |path: &Path| path == Path::new("-") && !path.exists();
        let files = self.files.iter().map(|path| if is_stdin(path) { "/dev/stdin".into() } else { path.clone() });
        let files: Vec<_> = files.collect();
        let real_file = |path: &PathBuf| canonicalize(path).ok().filter(|path| path.is_file());
        let is_training_data = |text: PathBuf| files.iter().filter_map(real_file).any(|file| file == text);
        if self.general_text.as_ref().and_then(real_file).is_some_and(is_training_data) {
            return Err(Failure::usage("--general-text must not be part of the training data"));
        }
        let others =
            [&self.validation, &self.general_text, &self.kl_text, &self.chat_template, &self.out, &self.work_dir];
        let others: Vec<_> = others.into_iter().flatten().cloned().collect();
        job.data = Dataset::read(&files, &others);
        job.validation = self.validation.as_ref().map(|path| Dataset::read(std::slice::from_ref(path), &[]));
        job.checkpoint_every = self.checkpoint_every.map(usize::from);
        job.restart = self.restart;
        Ok(job)
    }

    fn target(&self) -> Result<Target, Failure> {
        match (&self.name, &self.model, &self.out) {
            (Some(name), ..) => {
                coel_adapters::check_name(name).map_err(Failure::usage)?;
                let model = self.model.as_deref().map(Path::to_string_lossy);
                let scope = Scope { data: &self.data.dir, model: model.as_deref() };
                Ok(Target::Mesh { mesh: Mesh::connect(scope).map_err(with_causes)?, name: name.clone() })
            }
            (None, Some(model), Some(out)) => {
                peft::check_destination(out, self.overwrite).map_err(|error| match error {
                    AdapterError::Exists(_) => Failure::new(format!(
                        "{} already holds an adapter; choose another folder, or add --overwrite",
                        out.display()
                    )),
                    error => error.into(),
                })?;
                Ok(Target::Local { model: LocalModel::open(&model_dir(model)?, self.precision)?, out: out.clone() })
            }
            _ => Err(Failure::usage(
                "give --name NAME to train the mesh's model, or --model MODEL and --out DIR to train without a node",
            )),
        }
    }

    fn node_work_dir(&self, name: &str) -> PathBuf {
        super::adapter_files::work_dir(&self.data.dir, name)
    }

    /// Loads the adapter of `--from`, and returns it with the path of its work folder. That folder exists only if the
    /// adapter was trained on this machine. An adapter in the mesh takes precedence over a folder of the same name.
    fn adapter_to_continue(&self, from: &str, target: &Target) -> Result<(Adapter, PathBuf), Failure> {
        let name = from.split_once('@').map_or(from, |(name, _version)| name);
        let path = clean(from)?;
        let is_name = coel_adapters::check_name(name).is_ok();
        if is_name && (matches!(target, Target::Mesh { .. }) || !path.exists()) {
            let scope = match target {
                Target::Mesh { mesh, .. } => mesh.scope(),
                Target::Local { .. } => self.data.dir.as_path().into(),
            };
            match wait(adapters::download(scope, from)) {
                Ok(adapter) => return Ok((adapter, self.node_work_dir(name))),
                Err(_) if path.exists() => {}
                Err(failure) => {
                    return Err(Failure::new(format!(
                        "--from {from}: there is no such folder, and {}",
                        failure.message
                    )));
                }
            }
        }
        Ok((peft::import(&path, target.spec())?, folder_work_dir(&peft::locate(&path)?)?))
    }

    /// Trains to the end. When a stage is lost, it resumes from the last checkpoint on another route.
    fn train(&self, run: &mut Run, target: &Target) -> Result<(), Failure> {
        let stop = stop_on_signal()?;
        let mut display = Display::new();
        let mut stages_lost = 0;
        let mut saved_steps = run.report().losses.len();
        loop {
            let pipeline = self.pipeline(run, target, &stop)?;
            let trained = pipeline.and_then(|mut pipeline| run.train(&mut pipeline, &mut |event| display.show(event)));
            let Err(error) = trained else { return Ok(()) };
            let cause = match error {
                Error::Stage(StageError::Lost(cause)) => cause,
                Error::Interrupted if self.restart => return Err(Failure::new(format!("{error}, without --restart"))),
                error => return Err(error.into()),
            };
            let steps = run.report().losses.len();
            stages_lost = if steps > saved_steps { 1 } else { stages_lost + 1 };
            saved_steps = steps;
            if stages_lost > STAGES_LOST_MAX || stop.load(Ordering::Relaxed) {
                return Err(Failure::new(format!("{cause}. Run the same command again to resume")));
            }
            display.pause(format_args!("Lost a stage ({cause}); returning to the last checkpoint."));
        }
    }

    /// Opens the training pipeline. The outer error is fatal. The inner error can be retried if it reports a stage that
    /// was lost right after it was opened.
    fn pipeline(&self, run: &Run, target: &Target, stop: &Arc<AtomicBool>) -> Result<Result<Pipeline, Error>, Failure> {
        let device = self.device().map_err(Failure::usage)?;
        let memory = self.memory.map(|size| size.0);
        match target {
            Target::Local { model, .. } => Ok(model.pipeline(run, device, memory, stop.clone())),
            Target::Mesh { mesh, .. } => {
                let mut progress = Progress::new();
                let mut show = |what: &str, done, total| progress.set(&Phase::bytes(what.to_owned()), done, total);
                let route = mesh.open(memory, device, self.precision, &mut show).map_err(with_causes)?;
                drop(progress);
                route.description.iter().for_each(|stage| note(format_args!("Training {stage}.")));
                Ok(route.pipeline(device, stop.clone()))
            }
        }
    }

    /// Applies the acceptance gate, and publishes or writes the adapter. The checkpoint is kept until that succeeds.
    fn deliver(&self, run: Run, target: &Target, work_dir: &Path, resumed_at: usize) -> Result<(), Failure> {
        let report = run.report().clone();
        let adapter = run.adapter()?;
        let refused = work_dir.join(REFUSED);
        let objections = report.objections(self.max_perplexity_rise);
        let mut plot = run.plot();
        run.keep_examples()?;
        let is_refused = !objections.is_empty() && !self.force;
        let destination = match target {
            _ if is_refused => {
                peft::export(&adapter, target.spec(), &refused, true)?;
                Destination::Refused(refused.clone())
            }
            Target::Mesh { mesh, name } => {
                let published = wait(adapters::publish(mesh.scope(), name, &adapter)).map_err(|failure| {
                    Failure::new(format!(
                        "{}. The adapter is saved; run the same command again to publish it",
                        failure.message
                    ))
                })?;
                published.warnings.iter().for_each(note);
                Destination::Mesh { model: published.model, version: published.version, id: published.id }
            }
            Target::Local { out, .. } => {
                peft::export(&adapter, target.spec(), out, self.overwrite)?;
                let copy = out.join(plot.file_name().unwrap_or_default());
                let svg = std::fs::read(&plot).map_err(input::fault::at(&plot))?;
                std::fs::write(&copy, svg).map_err(input::fault::at(&copy))?;
                plot = copy;
                Destination::Folder(out.clone())
            }
        };
        if !is_refused {
            run.close()?;
        }
        let summary = display::Summary {
            report: &report,
            objections: &objections,
            rise_percent_max: self.max_perplexity_rise,
            destination,
            resumed_at,
            plot,
        };
        summary.print(self.output)?;
        let objections = objections.join(", and ");
        if is_refused {
            return Err(Failure::new(format!(
                "the adapter was refused: {objections}. It is kept in {}. To accept it without training again, repeat the command \
                 with --force",
                refused.display()
            )));
        }
        if !objections.is_empty() {
            note(format_args!("Accepted by --force, although {objections}."));
        }
        Ok(())
    }
}

/// The work folder `DIR.training` for the output folder `DIR`. It is outside `DIR`, so that sharing the adapter does
/// not also share its training examples.
fn folder_work_dir(out: &Path) -> Result<PathBuf, Failure> {
    // Collecting the components drops a trailing slash. A path such as `.` has no name until it is resolved.
    let out = if out.file_name().is_some() { out.components().collect() } else { canonicalize(out)? };
    let mut dir = out.into_os_string();
    dir.push(".training");
    Ok(dir.into())
}

fn with_causes(error: anyhow::Error) -> Failure {
    Failure::new(format!("{error:#}"))
}

/// Waits for a call to the node.
fn wait<T, E: Into<Failure>>(call: impl Future<Output = Result<T, E>>) -> Result<T, Failure> {
    let mut reply = None;
    block_on(async {
        reply = Some(call.await.map_err(Into::into)?);
        Ok(())
    })?;
    Ok(reply.expect("the call has succeeded"))
}

/// A flag that Ctrl-C or SIGTERM sets. A second signal ends the process.
fn stop_on_signal() -> Result<Arc<AtomicBool>, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = {
        let _context = runtime.enter();
        StopSignals::new(&[Stop::Interrupt, Stop::Terminate])?
    };
    let stop = Arc::new(AtomicBool::new(false));
    let flag = stop.clone();
    let watch = async move {
        let mut next_signal_at = async || {
            signals.next().await;
            Instant::now()
        };
        let first = next_signal_at().await;
        flag.store(true, Ordering::Relaxed);
        note("Stopping after this pass; press Ctrl-C again to stop at once.");
        // Wait for a second signal that is not an echo of the first.
        while next_signal_at().await < first + SIGNAL_ECHO {}
        note("coel: interrupted. Run the same command again to resume from the last checkpoint");
        std::process::exit(1);
    };
    std::thread::Builder::new().name("signals".into()).spawn(move || runtime.block_on(watch))?;
    Ok(stop)
}
