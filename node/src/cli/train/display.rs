//! Output of `coel train`: progress on stderr, and the result on stdout.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use coel_base::text::stdout;
use coel_train::{Change, Event, Report};
use humantime::format_duration;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use crate::cli::console::note;
use crate::cli::{Failure, Output, print};

/// Without a terminal, steps are logged at most this often.
const LINE_PERIOD: Duration = Duration::from_secs(5);

/// Progress: a bar on a terminal, and lines otherwise.
pub(super) struct Display {
    bar: Option<ProgressBar>,
    last_line: Option<Instant>,
}

impl Display {
    pub fn new() -> Self {
        Self { bar: None, last_line: None }
    }

    pub fn show(&mut self, event: Event) {
        match event {
            Event::Phase(what) => self.pause(format_args!("{what}...")),
            Event::Started(report) => self.pause(introduction(&report)),
            Event::Validated { done, loss } => self.pause(format_args!("step {done}: validation loss {loss:.4}")),
            Event::Step { done, steps, loss, tokens_per_second, left } => {
                let left = format_duration(Duration::from_secs(left.as_secs()));
                let line = format!("step {done}/{steps}: loss {loss:.4}, {tokens_per_second:.0} tokens/s, {left} left");
                if std::io::stderr().is_terminal() {
                    let style = || ProgressStyle::with_template("{msg} {wide_bar}").expect("a constant template");
                    let bar = self.bar.get_or_insert_with(|| ProgressBar::new(steps as u64).with_style(style()));
                    bar.set_message(line);
                    bar.set_position(done as u64);
                } else if done == steps || self.last_line.is_none_or(|last| last.elapsed() >= LINE_PERIOD) {
                    note(line);
                    self.last_line = Some(Instant::now());
                }
            }
        }
    }

    /// Clears the progress bar and writes a line. The bar reappears at the next step.
    pub fn pause(&mut self, line: impl std::fmt::Display) {
        self.clear();
        note(line);
    }

    fn clear(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

impl Drop for Display {
    fn drop(&mut self) {
        self.clear();
    }
}

fn introduction(report: &Report) -> String {
    let Report { steps, examples, validation_examples, replay_examples, parameters, experts, .. } = report;
    let done = report.losses.len();
    if done > 0 {
        return format!("Resuming at step {done} of {steps}.");
    }
    let experts = if *experts > 0 { format!(" in attention and {experts} experts") } else { String::new() };
    let replay = if *replay_examples > 0 { format!(", {replay_examples} for replay") } else { String::new() };
    format!(
        "Training {:.2} M parameters{experts} for {steps} steps: {examples} examples, {validation_examples} for \
         validation{replay}.\nstep 0: validation loss {:.4}",
        *parameters as f64 / 1e6,
        report.validation_loss.before
    )
}

/// The destination of a trained adapter.
pub(super) enum Destination {
    Mesh {
        model: String,
        version: u32,
        id: String,
    },
    Folder(PathBuf),
    /// The adapter failed the acceptance gate, and is kept in this folder.
    Refused(PathBuf),
}

/// The result of a run.
pub(super) struct Summary<'a> {
    pub report: &'a Report,
    pub objections: &'a [String],
    pub rise_percent_max: f64,
    pub destination: Destination,
    pub resumed_at: usize,
    pub plot: PathBuf,
}

impl Summary<'_> {
    pub fn print(&self, output: Output) -> Result<(), Failure> {
        if output.json { self.print_json() } else { self.print_text() }
    }

    fn print_json(&self) -> Result<(), Failure> {
        let (model, version, id, folder) = match &self.destination {
            Destination::Mesh { model, version, id } => (Some(model), Some(version), Some(id), None),
            Destination::Folder(folder) | Destination::Refused(folder) => {
                (None, None, None, Some(folder.to_string_lossy()))
            }
        };
        let report = self.report;
        print::json(&json!({
            "accepted": self.objections.is_empty(),
            "objections": self.objections,
            "published": !matches!(self.destination, Destination::Refused(_)),
            "model": model,
            "version": version,
            "id": id,
            "folder": folder,
            "plot": self.plot.to_string_lossy(),
            "validation": report.validation_loss,
            "general": {
                "before": report.general_perplexity.before,
                "after": report.general_perplexity.after,
                "change": report.perplexity_rise_percent(),
                "bound": self.rise_percent_max,
            },
            "replay": report.replay_loss,
            "examples": report.examples,
            "validation_examples": report.validation_examples,
            "replay_examples": report.replay_examples,
            "parameters": report.parameters,
            "experts": report.experts,
            "steps": report.steps,
            "resumed_at": (self.resumed_at > 0).then_some(self.resumed_at),
            "tokens": report.tokens,
            "rows": report.rows,
            "seconds": report.seconds,
            "tokens_per_second": report.tokens as f64 / report.seconds,
            "losses": report.losses,
            "validation_losses": report.validation_losses,
        }))
    }

    fn print_text(&self) -> Result<(), Failure> {
        let report = self.report;
        let mut out = stdout();
        let format_change = |change: Change| format!("{:.4} -> {:.4}", change.before, change.after);
        writeln!(out, "validation loss     {}", format_change(report.validation_loss))?;
        if let Some(replay) = report.replay_loss {
            writeln!(out, "earlier examples    {}", format_change(replay))?;
        }
        let rise = report.perplexity_rise_percent();
        let limit = self.rise_percent_max;
        writeln!(
            out,
            "general perplexity  {} ({rise:+.2} %, limit {limit:+} %)",
            format_change(report.general_perplexity)
        )?;
        writeln!(out, "loss plot           {}", self.plot.display())?;
        match &self.destination {
            Destination::Mesh { model, version, .. } => {
                writeln!(out, "published           {model} (version {version})")?
            }
            Destination::Folder(folder) => writeln!(out, "adapter             {}", folder.display())?,
            Destination::Refused(_) => {}
        }
        Ok(())
    }
}
