//! `coel generate`: streams one completion from a local model.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;

use clap::Args;
use coel_base::text::ReplyText;
use coel_kernels::is_batch_invariant;
use coel_model::speculation::Speculation;
use coel_model::text::chat::Message;
use coel_model::text::sampling::{SamplingParams, SamplingPreferences};
use coel_model::text::sequence::{GenerateParams, Sequence};
use coel_model::tools::local::reply::Reply;
use coel_model::tools::text_file::check_length;

use super::LocalArgs;
use crate::cli::console::note;
use crate::cli::{Failure, Output, paths, print, stdin, template};
use crate::import::ollama::{OllamaModel, TEMPLATE_NOTICE};

/// `coel generate`.
#[derive(Debug, Args)]
pub struct Generate {
    #[command(flatten)]
    local: LocalArgs,
    /// Text to continue. Text that is piped to stdin comes before it.
    prompt: String,
    #[arg(long, help = stdin::SHORT_HELP, long_help = stdin::HELP)]
    stdin: bool,
    /// Treat the prompt as a user message and apply the chat template.
    #[arg(long)]
    chat: bool,
    /// Use this Jinja chat template instead of the model's. Implies --chat.
    #[arg(long, value_name = "FILE")]
    chat_template: Option<PathBuf>,
    /// Maximum number of tokens to generate [default: to the end of the context].
    #[arg(long, value_name = "N")]
    max_tokens: Option<usize>,
    /// Sampling temperature; 0 is greedy [default: 0].
    #[arg(long)]
    temperature: Option<f32>,
    /// Nucleus sampling: keep the most likely tokens up to this cumulative probability [default: 1].
    #[arg(long)]
    top_p: Option<f32>,
    /// Keep this many of the likeliest tokens; 0 keeps all [default: 0].
    #[arg(long)]
    top_k: Option<usize>,
    /// Keep tokens at least this likely, relative to the likeliest [default: 0].
    #[arg(long)]
    min_p: Option<f32>,
    /// Values above 1 penalize tokens that have appeared before [default: 1].
    #[arg(long)]
    repetition_penalty: Option<f32>,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Stop sequence; may be repeated.
    #[arg(long, value_name = "TEXT")]
    stop: Vec<String>,
    /// Speculative decoding: verify several drafted tokens in one pass, with identical output [default: on].
    #[arg(long, env = "COEL_SPECULATE", value_name = "on|off", hide_possible_values = true)]
    speculate: Option<bool>,
    /// A small model with the same vocabulary that drafts tokens: a checkpoint folder, a GGUF file, a Hub name or a
    /// name in Ollama's store. It counts against --vram, or else --memory.
    #[arg(long, value_name = "MODEL")]
    draft: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

impl Generate {
    /// Streams the continuation to stdout.
    pub fn run(mut self) -> Result<(), Failure> {
        let flags = SamplingPreferences {
            temperature: self.temperature,
            top_p: self.top_p,
            top_k: self.top_k,
            min_p: self.min_p,
            repetition_penalty: self.repetition_penalty,
            ..SamplingPreferences::default()
        };
        let mut params = GenerateParams {
            max_tokens: self.max_tokens,
            sampling: flags.over(SamplingParams { seed: self.seed, ..SamplingParams::greedy() }),
            stop: self.stop,
            logprobs: None,
            ignore_eos: false,
        };
        params.validate().map_err(Failure::usage)?;
        let prompt = stdin::before_prompt(self.prompt, self.stdin)?;
        let format = template::read(self.chat_template.as_deref())?;
        let ollama = paths::in_ollama(self.local.dir())?;
        self.local.fetch()?;
        let modelfile = ollama.as_ref().map(OllamaModel::modelfile).transpose()?.flatten();
        let has_modelfile = modelfile.is_some();
        let (mut text, context) = Reply::load_text(self.local.dir(), modelfile)?;
        if let Some(setting) = text.defaults.unapplied.first() {
            return Err(Failure::new(setting));
        }
        let sampling = if has_modelfile { flags.or(text.sampling) } else { flags };
        params.sampling = sampling.over(params.sampling);
        text.defaults.fill(&mut params);
        if let Some(format) = &format {
            text = text
                .with_chat_format(format)
                .map_err(|why| Failure::new(format!("the chat template cannot be used: {why}")))?;
        } else if self.chat && ollama.as_ref().is_some_and(OllamaModel::has_template) {
            note(format_args!("Note: {TEMPLATE_NOTICE}."));
        }
        check_length(&text.tokenizer, context, &prompt).map_err(Failure::new)?;
        let is_chat = self.chat || format.is_some();
        let prompt = if is_chat {
            text.chat_prompt(&vec![Message::user(&prompt)].into())?
        } else {
            text.tokenizer.encode(&prompt, true)?
        };
        let wanted = Reply { text, prompt_tokens: prompt.len(), max_tokens: params.max_tokens };
        let (model, speculation) = if self.speculate.unwrap_or(true) {
            self.local.open_speculating(wanted, self.draft.as_deref())?
        } else {
            (self.local.open_plain(wanted)?, Speculation::off())
        };
        let json = self.output.json;
        let mut reply = ReplyText::new(std::io::stdout().is_terminal());
        // The callback cannot fail, so it keeps the first write error here.
        let mut write_result = Ok(());
        let show = |emitted: &coel_model::text::sequence::Emitted| {
            if !json && write_result.is_ok() {
                let mut stdout = std::io::stdout();
                write_result = write!(stdout, "{}", reply.push(&emitted.text)).and_then(|()| stdout.flush());
            }
        };
        let context = context.min(model.engine.kv_tokens());
        let sequence = Sequence::new(prompt, params, context, model.text.tokenizer.clone())?;
        let mut sequence = sequence.with_penalty_window(sampling.penalty_window);
        if is_chat {
            sequence = sequence.starting_text().chat_reply();
        }
        let (answer, drafts) = model.run_speculating(sequence, speculation, show)?;
        write_result?;
        model.check_files()?;
        if json {
            let mut fields = serde_json::json!({
                "text": answer.text,
                "tokens": answer.tokens,
                "finish_reason": answer.finish.as_str(),
                "prompt_tokens": answer.usage.prompt_tokens,
                "completion_tokens": answer.usage.completion_tokens,
                "drafted_tokens": drafts.drafted,
                "accepted_tokens": drafts.accepted,
                "kernel_class": model.engine.class(),
                "other_classes": answer.other_classes,
                "batch_invariant": is_batch_invariant(model.engine.class()),
                "precision": self.local.precision.name(),
                "trunk": self.local.trunk().name(),
            });
            self.local.describe_source(&model, &mut fields);
            return print::json(&fields);
        }
        writeln!(std::io::stdout(), "{}", reply.finish())?;
        Ok(())
    }
}
