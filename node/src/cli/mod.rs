//! The `coel` command line.
//!
//! Data goes to stdout; progress, logs and errors go to stderr. Exit codes: 0 success, 1 failure, 2 usage error or
//! a node that was removed from its mesh.

mod adapter;
mod adapter_files;
pub mod arguments;
mod bench;
mod cache;
mod chat;
mod client;
pub mod console;
mod detach;
mod doctor;
mod draft;
mod events;
mod help;
mod history;
mod inspect;
mod joined;
mod key;
mod kick;
mod launch;
mod listing;
mod local;
mod logs;
mod model_arg;
mod models;
mod node_use;
mod on_demand;
pub mod paths;
mod plan;
pub(crate) mod policies;
mod predictor;
pub(crate) mod print;
mod provision;
mod read_only;
mod recover;
mod requests;
mod restart;
mod run;
mod service;
mod settings;
mod stdin;
mod stop;
mod takeover;
pub(crate) mod telemetry;
mod template;
mod train;
mod up;
mod weights;
mod wrap;
mod write_model;

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::{CommandFactory, Parser, Subcommand};
use coel_os::signals::{Stop, StopSignals, end_on_closed_pipe, is_stdout_closed};
use coel_weights::input::fault::without_errno;
use futures::future::LocalBoxFuture;
use telemetry::{CHAT_FILTER, COMMAND_FILTER, LogFormat, NODE_FILTER};

use crate::config::{DataArgs, StartArgs, spelling};
use crate::control::Scope;

/// Prefix of a command's final error message.
const ERROR_PREFIX: &str = "coel: ";

/// Mixture-of-Experts language models, served by the machines you already have.
#[derive(Debug, Parser)]
#[command(name = "coel", version = coel_base::system::release(), arg_required_else_help = true)]
struct Cli {
    /// Format of log lines on stderr; RUST_LOG sets the level [default: text, or plain events on a terminal].
    #[arg(long, global = true, env = "COEL_LOG_FORMAT", value_enum)]
    log_format: Option<LogFormat>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Download a model if needed, serve it, and chat with it.
    ///
    /// Uses the node that runs on the data folder. If there is none, starts one for the duration of this command, and creates a
    /// mesh if the folder is empty. A mesh keeps the models that it already has. To keep serving, use `coel up --model MODEL`.
    Run(Box<run::Run>),
    /// Start a node.
    ///
    /// Settings come from flags, COEL_* variables, coel.toml in the data folder, and earlier starts, in that order of precedence.
    #[command(visible_alias = "serve")]
    Up(Box<up::Up>),
    /// Restart the node in the background, with new flags.
    ///
    /// Takes the settings of `coel up`, and keeps the remembered ones that are not given. Starts the node if it is stopped.
    Restart(Box<restart::Restart>),
    /// Stop the running node, or unload one model.
    ///
    /// Waits until the node has stopped, and succeeds if none runs. The node stays a member of its mesh and keeps its weights.
    Stop(stop::Stop),
    /// Download a model. Short for `model pull`.
    Pull(Pull),
    /// List all models. Short for `model ls`.
    #[command(visible_alias = "list")]
    Ls(models::List),
    /// Describe a model. Short for `model show`.
    Show(models::Named),
    /// List the models that are in memory.
    Ps {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a model. Short for `model rm`.
    Rm(models::Remove),
    /// Join a mesh with an invite, and start a node.
    Join {
        /// The output of `coel invite`, or - to read it from standard input [default: `invite` in coel.toml].
        #[arg(env = "COEL_INVITE", hide_env_values = true)]
        invite: Option<String>,
        #[command(flatten)]
        detach: detach::DetachArgs,
        #[command(flatten)]
        data: DataArgs,
        #[command(flatten)]
        node: Box<StartArgs>,
    },
    /// Print an invite to this node's mesh. Anyone who has it can join.
    #[command(args_conflicts_with_subcommands = true)]
    Invite {
        #[command(subcommand)]
        invites: Option<Invites>,
        #[command(flatten)]
        client: ClientArgs,
        /// Number of nodes that may join with it.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
        uses: u32,
        /// Time until it expires, in seconds or with a unit: 90s, 30m, 24h, 7d.
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = lifetime)]
        expires: Duration,
        /// Also show it as a QR code.
        #[arg(long)]
        qr: bool,
    },
    /// Hand over this node's experts and leave the mesh.
    ///
    /// Requests in progress get up to a minute to finish.
    Leave {
        #[command(flatten)]
        data: DataArgs,
    },
    /// Remove a member that is permanently down, and revoke its invites and API keys.
    ///
    /// Revokes the invites that it issued or joined with, and the keys that it added. On a terminal, asks first for each key.
    Forget {
        /// Node id, name or NAME#ID, as shown by `coel status`.
        node: String,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Remove a member immediately, even if it is up, and revoke all invites and the API keys that it added.
    ///
    /// On a terminal, asks first for each key, and if that loses the last copy of some weights.
    Kick(kick::Kick),
    /// Add, list and remove the API keys that every node of the mesh accepts.
    #[command(subcommand)]
    Key(key::Key),
    /// Continue with this node alone after the mesh has permanently lost its quorum.
    ///
    /// The node must be stopped.
    Recover {
        #[command(flatten)]
        data: DataArgs,
        /// Apply the recovery instead of describing it.
        #[arg(long)]
        yes: bool,
    },
    /// Show what is served, where, and what to do next.
    Status {
        #[command(flatten)]
        client: ScopedArgs,
        /// Refresh every second.
        #[arg(long)]
        watch: bool,
        /// Also show placement, memory, recent moves, the state of the log, and measurements of each node.
        #[arg(long, short)]
        verbose: bool,
    },
    /// Diagnose this machine and its peers, and suggest fixes.
    ///
    /// Takes the flags of `coel up`, to check a node that is not running. Exits with 1 if it finds a problem.
    Doctor(Box<doctor::Doctor>),
    /// List running and recent requests, or show one as a timeline by machine.
    ///
    /// Asks all members that are up. Each keeps the latest 200 requests that it has received, until it stops.
    Requests(requests::Requests),
    /// Show the output of a detached node or of the service.
    Logs(logs::Logs),
    /// Run the node as a service that starts at login or at boot.
    #[command(subcommand)]
    Service(service::Service),
    /// Compare the current placement with a new plan, or plan for machines that you describe.
    Plan(plan::PlanArgs),
    /// List the entries of the placement log: what the mesh agreed on, and who proposed it.
    ///
    /// Shows the committed entries that this node retains, oldest first. Older ones are compacted into a snapshot.
    History(history::History),
    /// Chat with a model of the running node.
    Chat {
        /// Name, id or alias of one of the mesh's models [default: the default model].
        #[arg(long, value_name = "MODEL")]
        model: Option<String>,
        #[command(flatten)]
        chat: chat::ChatArgs,
        #[command(flatten)]
        data: DataArgs,
        /// API key to send. The node's owner needs none on its machine [default: `api_key` in coel.toml].
        #[arg(long, env = "COEL_API_KEY", value_name = "KEY", hide_env_values = true)]
        api_key: Option<String>,
    },
    /// Start a coding agent on a model of the running node.
    ///
    /// The agent gets the model's context length, long timeouts and settings that keep its prompt cacheable. Its own
    /// configuration files are not changed.
    Launch(launch::Launch),
    /// Add, load, remove and inspect models.
    #[command(subcommand)]
    Model(Model),
    /// List, import, export, merge, roll back and remove LoRA adapters.
    #[command(subcommand)]
    Adapter(adapter::AdapterCommand),
    /// List, fetch, verify, clean up and export the weights on this node.
    #[command(subcommand)]
    Weights(weights::Weights),
    /// List or clear the prompts that are cached on the members' disks.
    #[command(subcommand)]
    Cache(cache::Cache),
    /// Fine-tune a LoRA adapter for one of the mesh's models, or for a local one.
    ///
    /// The adapter is accepted if validation loss improves and general-text perplexity stays within a bound. After Ctrl-C or a
    /// crash, the same command resumes from the last checkpoint.
    Train(Box<train::Train>),
    /// Print shell completions, e.g. `source <(coel completions bash)`.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Generate text locally, without a node.
    Generate(local::Generate),
    /// Evaluate a model locally against a reference, a text or questions.
    Eval(local::Eval),
    /// Benchmark prefill and decode locally, optionally against llama.cpp.
    Bench(bench::BenchArgs),
    /// Train and measure the predictor that prefetches offloaded experts.
    #[command(subcommand)]
    Predictor(Box<predictor::Predictor>),
}

#[derive(Debug, Subcommand)]
enum Invites {
    /// List valid invites.
    Ls {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke an invite. Nodes that joined with it remain members.
    Revoke {
        /// The id shown by `coel invite ls`, or the invite itself.
        invite: String,
        #[command(flatten)]
        data: DataArgs,
    },
}

#[derive(Debug, Subcommand)]
enum Model {
    /// Register a local Hugging Face checkpoint or GGUF file. Its files are read in place and must not be moved.
    Import {
        /// Folder with config.json, *.safetensors and tokenizer.json; or a GGUF file, any shard of a split one, or its folder; or
        /// a name in Ollama's store, such as gpt-oss:20b.
        dir: PathBuf,
        /// One or two more GGUF files of the same model, which make a precision ladder with the first.
        #[arg(value_name = "RUNG")]
        rungs: Vec<PathBuf>,
        #[command(flatten)]
        client: ClientArgs,
        /// Model name in API requests, up to 128 bytes [default: the folder's name].
        #[arg(long)]
        name: Option<String>,
        /// Slice and calibrate the model now, instead of in the background while it serves.
        #[arg(long)]
        wait: bool,
    },
    /// Download a checkpoint and register it.
    ///
    /// The nodes fetch one copy between them; files in the Hugging Face cache are used in place. If no node runs, starts one
    /// for the duration of this command.
    Pull(Pull),
    /// Register the models stored on this node's disk, after a lost log or a change of mesh.
    Restore {
        #[command(flatten)]
        client: ClientArgs,
        /// Model name in API requests, up to 128 bytes [default: its former name].
        #[arg(long)]
        name: Option<String>,
    },
    /// List the mesh's models, with their state and size.
    #[command(alias = "list")]
    Ls(models::List),
    /// Show a registered model's source, size, context and abilities, and the nodes that hold it.
    Show(models::Named),
    /// Load a model and wait until it serves. Unloads the least recently used unpinned models if memory is short.
    Load(models::Load),
    /// Unpin a model and free its memory once its requests have finished. The next request loads it again.
    Unload(models::Named),
    /// Remove a model and its adapters from the mesh once its requests have finished, and delete its weights on every node.
    ///
    /// An imported checkpoint, the Hugging Face cache, and weights that another model uses are never deleted.
    Rm(models::Remove),
    /// Show or set the model that serves requests which name none.
    Default(models::SetDefault),
    /// List, set or remove other names for models.
    Alias(models::Alias),
    /// Show or replace a model's chat template.
    Template(template::Template),
    /// Show or set a model's expert precision. By default it uses the highest that fits.
    Precision(settings::Precision),
    /// Show or set the context length that a model gets before precision and replicas.
    Context(settings::Context),
    /// Show or set how many nodes hold each part of a model, in memory and on disk.
    Replicas(settings::Replicas),
    /// Show a checkpoint's size at each precision, and how much of it fits a node.
    Inspect(inspect::Inspect),
    /// Quantize a checkpoint into Q4 and Q8 slices. Resumes if interrupted, and replaces damaged slices.
    Slice(write_model::Slice),
    /// Create a checkpoint with random weights, for benchmarks.
    Synth(write_model::Synth),
    /// Record which experts the tokens of a text are routed to.
    Trace(local::Trace),
    /// Fit per-layer values for --gate-bias within a KL divergence limit.
    GateBias(local::FitGateBias),
}

#[derive(Debug, clap::Args)]
struct Pull {
    /// ORG/NAME[@REVISION][:TAG] or hf://ORG/NAME, where TAG is a GGUF quantization such as Q4_K_M, or a ladder such as
    /// Q2_K..Q8_0 or auto; an s3://, gs://, az:// or https:// folder or .gguf file; a local one; or a name in Ollama's store.
    #[arg(value_parser = paths::PullSource::parser())]
    location: paths::PullSource,
    #[command(flatten)]
    client: ClientArgs,
    /// Model name in API requests, up to 128 bytes [default: ORG/NAME, or the folder's name].
    #[arg(long)]
    name: Option<String>,
    /// Slice and calibrate the model now, instead of in the background while it serves.
    #[arg(long)]
    wait: bool,
    /// Download the model even if it fits only by paging experts from disk.
    #[arg(long)]
    page: bool,
    /// Show the log of the node that this command starts, with the network's own errors. `coel logs` shows that of a
    /// running node.
    #[arg(long, short)]
    verbose: bool,
}

/// `--json`, for commands that print data.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Output {
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Which node is asked, and how its answer is printed.
#[derive(Debug, clap::Args)]
struct ClientArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    output: Output,
}

/// [`ClientArgs`] of a command that concerns one model.
#[derive(Debug, clap::Args)]
struct ScopedArgs {
    /// Name, id or alias of one of the mesh's models [default: the default model].
    #[arg(long, value_name = "MODEL")]
    model: Option<String>,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    output: Output,
}

impl ScopedArgs {
    fn scope(&self) -> Scope<'_> {
        Scope { data: &self.data.dir, model: self.model.as_deref() }
    }
}

/// A failed command's message and exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    message: String,
    code: u8,
}

impl Failure {
    fn new(message: impl ToString) -> Self {
        Self { message: message.to_string(), code: 1 }
    }

    fn usage(message: impl ToString) -> Self {
        Self { message: message.to_string(), code: 2 }
    }

    /// A usage error from a command line that the program has built itself.
    fn of_parser(error: clap::Error) -> Self {
        Self::usage(error.to_string().trim_start_matches("error: ").trim_end())
    }

    /// The failure of a node that its service manager should not start again.
    fn lasting(message: impl ToString) -> Self {
        Self { message: message.to_string(), code: coel_os::service::final_exit_code() }
    }

    /// Writes directly, because `note` may drop a message if the reader is slow.
    fn print(&self) {
        let message = without_errno(&self.message);
        let _ = writeln!(std::io::stderr(), "{ERROR_PREFIX}{}", coel_base::text::message(&message));
    }
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { message: error.to_string(), code: 1 }
    }
}

/// The definition of the command line, from which man pages and completions are generated.
pub fn command() -> clap::Command {
    Cli::command()
}

/// The program's entry point.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match arguments::parse_with::<Cli>(help::arrange(command()), args) {
        Ok(cli) => cli,
        Err(error) => return console::print_usage(error),
    };
    match execute(cli) {
        Ok(()) => ExitCode::SUCCESS,
        // Windows has no SIGPIPE to end `coel ... | head` quietly.
        Err(failure) if cfg!(windows) && failure.code == 1 && is_stdout_closed() => ExitCode::FAILURE,
        Err(failure) => {
            failure.print();
            ExitCode::from(failure.code)
        }
    }
}

fn execute(cli: Cli) -> Result<(), Failure> {
    let (may_serve, filter) = match cli.command {
        Command::Up(_) | Command::Restart(_) | Command::Join { .. } => (true, NODE_FILTER),
        Command::Run(_) | Command::Pull(_) | Command::Rm(_) | Command::Model(Model::Pull(_) | Model::Rm(_)) => {
            (true, CHAT_FILTER)
        }
        _ => (false, COMMAND_FILTER),
    };
    if may_serve {
        console::drop_messages_when_stalled();
    } else {
        end_on_closed_pipe();
    }
    let is_verbose = match &cli.command {
        Command::Up(up) => up.detach.verbose,
        Command::Join { detach, .. } => detach.verbose,
        Command::Pull(pull) | Command::Model(Model::Pull(pull)) => pull.verbose,
        _ => false,
    };
    let filter = if is_verbose { NODE_FILTER } else { filter };
    telemetry::init_for_user(cli.log_format.or(is_verbose.then_some(LogFormat::Text)), filter);
    coel_gpu::let_gpus_sleep();
    match cli.command {
        Command::Run(run) => run.run(),
        Command::Up(up) => up.run(),
        Command::Restart(restart) => restart.run(),
        Command::Stop(stop) => block_on(stop.run()),
        Command::Join { invite, detach, data, node } => up::join(invite, detach, &data.dir, *node),
        Command::Invite { invites: Some(Invites::Ls { client }), .. } => block_on(client::invites(client)),
        Command::Invite { invites: Some(Invites::Revoke { invite, data }), .. } => {
            block_on(client::revoke(invite, data))
        }
        Command::Invite { client, uses, expires, qr, .. } => block_on(client::invite(client, uses, expires, qr)),
        Command::Leave { data } => block_on(client::leave(data)),
        Command::Forget { node, data } => block_on(kick::forget(node, data)),
        Command::Kick(kick) => block_on(kick.run()),
        Command::Key(key) => block_on(key.run()),
        Command::Recover { data, yes } => block_on(recover::recover(&data.dir, yes)),
        Command::Status { client, watch, verbose } => block_on(client::status(client, watch, verbose)),
        Command::Doctor(doctor) => block_on(doctor.run()),
        Command::Requests(requests) => block_on(requests.run()),
        Command::Logs(logs) => logs.run(),
        Command::Service(service) => service.run(),
        Command::Plan(plan) => block_on(plan.run()),
        Command::History(history) => block_on(history.run()),
        Command::Chat { model, chat, data, api_key } => {
            let scope = Scope { data: &data.dir, model: model.as_deref() };
            block_on(node_use::as_guest(scope.data, chat::chat(scope, chat, api_key)))
        }
        Command::Launch(launch) => block_on(launch.run()),
        Command::Model(Model::Import { dir, rungs, client, name, wait }) => {
            block_on(client::import(&dir, &rungs, client, name, wait))
        }
        Command::Pull(pull) | Command::Model(Model::Pull(pull)) => client::pull(pull),
        Command::Model(Model::Restore { client, name }) => block_on(client::restore(client, name)),
        Command::Ps { client } => block_on(models::running(client)),
        Command::Ls(list) | Command::Model(Model::Ls(list)) => block_on(models::list(list)),
        Command::Show(named) | Command::Model(Model::Show(named)) => block_on(named.show()),
        Command::Model(Model::Load(load)) => block_on(load.run()),
        Command::Model(Model::Unload(named)) => block_on(named.unload()),
        Command::Rm(remove) | Command::Model(Model::Rm(remove)) => remove.run(),
        Command::Model(Model::Default(default)) => block_on(default.run()),
        Command::Model(Model::Alias(alias)) => block_on(alias.run()),
        Command::Model(Model::Template(template)) => block_on(template.run()),
        Command::Model(Model::Precision(precision)) => block_on(precision.run()),
        Command::Model(Model::Context(context)) => block_on(context.run()),
        Command::Model(Model::Replicas(replicas)) => block_on(replicas.run()),
        Command::Model(Model::Inspect(inspect)) => inspect.run(),
        Command::Model(Model::Slice(slice)) => slice.run(),
        Command::Model(Model::Synth(synth)) => synth.run(),
        Command::Model(Model::Trace(trace)) => trace.run(),
        Command::Model(Model::GateBias(fit)) => fit.run(),
        Command::Adapter(adapter) => block_on(adapter.run()),
        Command::Weights(weights) => block_on(weights.run()),
        Command::Cache(cache) => block_on(cache.run()),
        Command::Predictor(predictor) => predictor.run(),
        Command::Train(train) => train.run(),
        Command::Completions { shell } => {
            // clap_complete panics if a write fails.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "coel", &mut script);
            Ok(std::io::stdout().write_all(&script)?)
        }
        Command::Generate(generate) => generate.run(),
        Command::Eval(eval) => eval.run(),
        Command::Bench(bench) => bench.run(),
    }
}

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    block_on_erased(Box::pin(command))
}

/// Not generic, so that tokio's scheduler is compiled once for all commands.
fn block_on_erased(command: LocalBoxFuture<'_, Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(command);
    // Blocking file operations that are still running must not delay the exit.
    runtime.shutdown_background();
    outcome
}

/// Runs resumable work until Ctrl-C.
async fn until_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    until_ctrl_c(work)
        .await
        .unwrap_or_else(|| Err(Failure::new("interrupted. Progress is saved; run the same command again to resume")))
}

/// Like [`until_interrupted`], for work that cannot be resumed.
async fn interruptible<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    until_ctrl_c(work).await.unwrap_or_else(|| Err(Failure::new("interrupted")))
}

/// Runs `work`, and returns `None` if Ctrl-C comes first. After the first call, Ctrl-C no longer ends the process by
/// itself.
async fn until_ctrl_c<T>(work: impl Future<Output = T>) -> Option<T> {
    let Ok(mut interrupt) = StopSignals::new(&[Stop::Interrupt]) else { return Some(work.await) };
    tokio::select! {
        done = work => Some(done),
        _ = interrupt.next() => None,
    }
}

/// Parses an invite's lifetime.
fn lifetime(text: &str) -> anyhow::Result<Duration> {
    match spelling::duration(text, Some("s"))? {
        time if time.as_secs() == 0 => {
            Err(anyhow!("the invite's lifetime must be greater than zero seconds, e.g. 30m"))
        }
        time => Ok(time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn bench_takes_either_a_model_or_kernels() {
        let parses = |flags: &str| Cli::try_parse_from(format!("coel bench {flags}").split_whitespace()).is_ok();
        assert_eq!(["--kernels", "--model x", "", "--kernels --model x"].map(parses), [true, true, false, false]);
    }

    #[test]
    fn times_are_read_with_their_unit() {
        for (text, seconds) in [("90", 90), ("90s", 90), ("30m", 1800), ("24h", 86400), ("7d", 604_800)] {
            assert_eq!(lifetime(text).unwrap(), Duration::from_secs(seconds));
        }
        for text in ["", "h", "10ms", "-1h", "99999999999999999999d"] {
            assert!(lifetime(text).is_err(), "{text}");
        }
        assert!(lifetime("0s").is_err() && lifetime("1s").is_ok());
    }
}
