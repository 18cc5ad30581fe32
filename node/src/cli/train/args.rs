//! The flags of `coel train`.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{anyhow, bail};
use clap::Args;
use coel_autodiff::Device;
use coel_model::serve::device_name::Device as ServingDevice;
use coel_model::system::guest::threads_or_default;
use coel_placement::size::Size;
use coel_train::{Overlong, Settings};
use coel_weights::slices::Precision;

use crate::cli::Output;
use crate::config::DataArgs;

const TRAINING: &str = "Training";
const DATA: &str = "Data";
const ACCEPTANCE: &str = "Acceptance";
const THREADS_MAX: usize = 1024;

/// `coel train`.
#[derive(Debug, Args)]
pub(in crate::cli) struct Train {
    /// Files or folders with chats, prompts and completions (JSON lines or a JSON array), or plain text; `-` is stdin.
    #[arg(value_name = "DATA", required = true)]
    pub(super) files: Vec<PathBuf>,
    /// Train a model of the mesh, and publish the adapter under this name.
    #[arg(long, conflicts_with_all = ["out", "overwrite"])]
    pub(super) name: Option<String>,
    /// With --name: one of the mesh's models [default: the default model]. With --out: a checkpoint folder, slices from
    /// `coel model slice`, or a Hub name.
    #[arg(long, value_name = "MODEL")]
    pub(super) model: Option<PathBuf>,
    /// Train --model without a node, and write the adapter to this folder in PEFT's format.
    #[arg(long, value_name = "DIR", requires = "model")]
    pub(super) out: Option<PathBuf>,
    /// Replace an adapter that is already in --out.
    #[arg(long)]
    pub(super) overwrite: bool,
    /// Continue an adapter of the mesh (NAME or NAME@VERSION) or a PEFT folder, and replay its earlier examples.
    #[arg(long, value_name = "ADAPTER")]
    pub(super) from: Option<String>,
    /// Discard a saved run instead of resuming it.
    #[arg(long)]
    pub(super) restart: bool,
    /// Steps between checkpoints [default: one checkpoint a minute].
    #[arg(long, value_name = "STEPS")]
    pub(super) checkpoint_every: Option<NonZeroUsize>,
    /// Folder for checkpoints and the examples kept for replay [default: training/NAME in the data folder, or DIR.training
    /// beside --out].
    #[arg(long, value_name = "DIR")]
    pub(super) work_dir: Option<PathBuf>,
    /// `cpu`, `cuda` or `cuda:N`. In a mesh, nodes that do not serve on CUDA use their CPU.
    #[arg(long, default_value = "cpu")]
    device: String,
    /// Memory limit: for this process with --out, otherwise for each stage [default: half of the machine's; on a node, its
    /// --train-memory].
    #[arg(long, value_name = "SIZE")]
    pub(super) memory: Option<Size>,
    /// Precision of the frozen weights: `q4`, `q8` or `exact` [default: as served, or the highest in --model].
    #[arg(long, value_name = "PRECISION")]
    pub(super) precision: Option<Precision>,
    /// Compute threads of this process [default: one per physical core, except slow efficiency cores].
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    threads: usize,
    #[command(flatten)]
    pub(super) data: DataArgs,
    #[command(flatten)]
    pub(super) output: Output,

    /// Validation data, in any form that DATA may have [default: a folder's validation split, or else a part of DATA].
    #[arg(long, value_name = "FILE", help_heading = DATA)]
    pub(super) validation: Option<PathBuf>,
    /// Percent of DATA that is held out for validation, up to 200 records.
    #[arg(long, value_name = "PERCENT", help_heading = DATA, conflicts_with = "validation")]
    #[arg(default_value_t = Settings::default().validation_share)]
    validation_share: u8,
    /// Treat `prompt` and `completion` strings as a user message and its reply, and apply the chat template.
    #[arg(long, help_heading = DATA)]
    chat: bool,
    /// Train with this Jinja chat template instead of the model's. It is saved with the adapter.
    #[arg(long, value_name = "FILE", help_heading = DATA)]
    pub(super) chat_template: Option<PathBuf>,
    /// The most tokens in an example. Plain text is split to fit.
    #[arg(long, value_name = "N", help_heading = DATA, default_value_t = Settings::default().max_length)]
    max_length: usize,
    /// The action for a longer chat or completion: `refuse`, `skip` or `truncate`.
    #[arg(long, value_name = "ACTION", help_heading = DATA, default_value = "refuse")]
    overlong: Overlong,
    /// With --from: earlier examples in each step, in percent of --batch-size.
    #[arg(long, value_name = "PERCENT", help_heading = DATA, default_value_t = Settings::default().replay)]
    replay: u8,
    /// Take the examples in the order of their files.
    #[arg(long, help_heading = DATA)]
    no_shuffle: bool,

    /// Passes over the data [default: 3, or up to 10 if that gives fewer than 40 steps].
    #[arg(long, value_name = "N", help_heading = TRAINING)]
    epochs: Option<usize>,
    /// Optimizer steps, instead of --epochs.
    #[arg(long, value_name = "N", help_heading = TRAINING, conflicts_with = "epochs")]
    steps: Option<usize>,
    /// Examples in each step. They are computed in as many parts as the memory requires.
    #[arg(long, value_name = "N", help_heading = TRAINING, default_value_t = Settings::default().batch_size)]
    batch_size: usize,
    /// Peak learning rate.
    #[arg(long, visible_alias = "lr", value_name = "RATE", help_heading = TRAINING)]
    #[arg(default_value_t = Settings::default().learning_rate)]
    learning_rate: f64,
    /// The learning rate of LoRA's B matrices over that of its A matrices.
    #[arg(long, value_name = "NUMBER", help_heading = TRAINING, default_value_t = Settings::default().b_rate_factor)]
    b_rate_factor: f64,
    /// LoRA rank. With --from, existing matrices keep theirs.
    #[arg(long, value_name = "N", help_heading = TRAINING, default_value_t = Settings::default().rank)]
    rank: usize,
    /// LoRA alpha [default: twice the rank].
    #[arg(long, value_name = "NUMBER", help_heading = TRAINING)]
    alpha: Option<f32>,
    /// Train each layer's most used experts, until they have this percent of its gate weight on the data. 0 trains no routed experts.
    #[arg(long, value_name = "PERCENT", help_heading = TRAINING, default_value_t = Settings::default().expert_share)]
    expert_share: u8,
    /// Weight of the KL divergence from the base model on general text; 0 trains without general text.
    #[arg(long, value_name = "NUMBER", help_heading = TRAINING, default_value_t = Settings::default().kl_weight)]
    kl_weight: f64,
    /// Weight of the next-token loss on that text, the first time that each passage is used.
    #[arg(long, value_name = "NUMBER", help_heading = TRAINING, default_value_t = Settings::default().lm_weight)]
    lm_weight: f64,
    /// Text for these two terms, with blank lines between passages [default: bundled prose, code and chats].
    #[arg(long, value_name = "FILE", help_heading = TRAINING)]
    pub(super) kl_text: Option<PathBuf>,
    /// AdamW's weight decay.
    #[arg(long, value_name = "NUMBER", help_heading = TRAINING, default_value_t = Settings::default().weight_decay)]
    weight_decay: f64,
    /// Clip gradients to this norm; 0 turns clipping off.
    #[arg(long, value_name = "NUMBER", help_heading = TRAINING, default_value_t = Settings::default().clip)]
    clip: f64,
    /// Seed for initial weights, the validation split and the order of examples.
    #[arg(long, help_heading = TRAINING, default_value_t = Settings::default().seed)]
    seed: u64,

    /// Refuse the adapter if general-text perplexity rises by more than this percent over the base model's.
    #[arg(long, value_name = "PERCENT", help_heading = ACCEPTANCE, default_value_t = 2.0)]
    pub(super) max_perplexity_rise: f64,
    /// Text on which perplexity is measured [default: bundled prose and code].
    #[arg(long, value_name = "FILE", help_heading = ACCEPTANCE)]
    pub(super) general_text: Option<PathBuf>,
    /// Accept the adapter even if validation loss did not improve or perplexity rose too much.
    #[arg(long, help_heading = ACCEPTANCE)]
    pub(super) force: bool,
}

impl Train {
    pub(super) fn settings(&self) -> anyhow::Result<Settings> {
        if self.max_perplexity_rise.is_nan() {
            bail!("--max-perplexity-rise must be a number");
        }
        let mut settings = Settings::default();
        macro_rules! copy {
            ($($field:ident),*) => { $(settings.$field = self.$field;)* };
        }
        copy!(steps, epochs, batch_size, rank, alpha, learning_rate, b_rate_factor, weight_decay, clip, expert_share);
        copy!(kl_weight, lm_weight, replay, validation_share, max_length, overlong, chat, no_shuffle, seed);
        settings.validate().map_err(anyhow::Error::msg)?;
        Ok(settings)
    }

    pub(super) fn device(&self) -> anyhow::Result<Device> {
        if self.threads > THREADS_MAX {
            bail!("--threads must be at most {THREADS_MAX}");
        }
        match self.device.parse() {
            Ok(ServingDevice::Cpu) => Ok(Device::Cpu { threads: threads_or_default(self.threads) }),
            Ok(ServingDevice::Cuda(index)) => Ok(Device::Cuda(index)),
            _ if self.device == "cuda" => Ok(Device::Cuda(0)),
            _ => Err(anyhow!("--device {}: training runs on cpu, cuda or cuda:N", self.device)),
        }
    }
}
