//! `coel model template`, and the `--chat-template` flag of other commands.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use coel_adapters::ChatFormat;
use coel_base::text::{printable, single_line};
use coel_model::text::chat::replacement::read_template;

use super::console::note;
use super::{ClientArgs, Failure, models, print};
use crate::control::template::ModelTemplate;
use crate::control::{ControlRequest, Scope};

const ADVICE: &str = "Set one with `coel model template MODEL FILE`";

/// `coel model template`.
#[derive(Debug, Args)]
pub struct Template {
    /// Name or id of a model, as shown by `coel model ls`.
    model: String,
    /// A Jinja template, or a tokenizer_config.json that has one. Without it, prints the current template.
    file: Option<PathBuf>,
    /// Return to the checkpoint's own template.
    #[arg(long, conflicts_with = "file")]
    reset: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl Template {
    pub async fn run(self) -> Result<(), Failure> {
        let source = self.file.as_deref().map(read_template).transpose().map_err(Failure::new)?;
        let request = ControlRequest::ModelTemplate { source: source.or(self.reset.then(String::new)) };
        let now: ModelTemplate = models::ask(Scope::new(&self.client.data.dir, &self.model), request).await?;
        if self.client.output.json {
            return print::json(&now);
        }
        warn(&now);
        let model = single_line(&now.model);
        let mut out = std::io::stdout();
        match (&self.file, &now.template) {
            (Some(file), _) => note(format_args!("{model} now uses the chat template from {}.", file.display())),
            _ if self.reset => note(format_args!("Reset the chat template of {model}.")),
            (None, Some(template)) if out.is_terminal() => writeln!(out, "{}", printable(template))?,
            (None, Some(template)) => write!(out, "{template}").and_then(|()| out.flush())?,
            (None, None) => return Err(Failure::new(format!("{model} has no chat template. {ADVICE}"))),
        }
        Ok(())
    }
}

/// Warns if the chat template of a model that was just added does not work.
pub async fn check(scope: Scope<'_>) {
    models::ask(scope, ControlRequest::ModelTemplate { source: None }).await.iter().for_each(warn);
}

fn warn(template: &ModelTemplate) {
    if let Some(problem) = &template.problem {
        note(format_args!(
            "Warning: {} has no working chat template ({}). {ADVICE}.",
            single_line(&template.model),
            single_line(problem)
        ));
    }
}

/// Reads the file that `--chat-template` names, if the flag was given.
pub fn read(file: Option<&Path>) -> Result<Option<ChatFormat>, Failure> {
    file.map(|file| read_template(file).map(ChatFormat::new).map_err(Failure::new)).transpose()
}
