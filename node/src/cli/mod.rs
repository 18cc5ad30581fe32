//! The commands of `coel`. Data goes to stdout; progress, logs and errors to stderr. Exit codes: 0 done, 1 failed, 2 wrong usage.

mod bench;
mod chat;
mod client;
mod doctor;
mod folders;
mod local;
mod plan;
mod policies;
mod print;
mod recover;
mod service;
mod stand_in;
mod telemetry;
mod weights;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, Parser, Subcommand};
use coel_cloud::Location;
use coel_store::{Bounds, Preference};

use crate::config::{DataArgs, NodeArgs};
use crate::mesh::admission::invite::Invite;
use crate::runtime::{self, Origin};
use crate::system::end_on_closed_pipe;
use telemetry::LogFormat;

/// One Mixture-of-Experts language model, served by the machines you already have.
#[derive(Debug, Parser)]
#[command(name = "coel", version, arg_required_else_help = true)]
struct Cli {
    /// How log lines on stderr look; RUST_LOG says which are shown.
    #[arg(long, global = true, env = "COEL_LOG_FORMAT", value_enum, default_value_t)]
    log_format: LogFormat,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a node.
    Up {
        /// Create a mesh, with this node as its first member.
        #[arg(long)]
        new: bool,
        #[command(flatten)]
        data: DataArgs,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Join a mesh by its invite, and serve.
    Join {
        /// The line that `coel invite` printed [default: `invite` in coel.toml].
        #[arg(env = "COEL_INVITE", hide_env_values = true)]
        invite: Option<String>,
        #[command(flatten)]
        data: DataArgs,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Print an invite to this node's mesh. Anyone who has the line can join.
    #[command(args_conflicts_with_subcommands = true)]
    Invite {
        #[command(subcommand)]
        invites: Option<Invites>,
        #[command(flatten)]
        client: ClientArgs,
        /// How many nodes may join with it.
        #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
        uses: u32,
        /// How long it is valid: seconds, or with a unit: 90s, 30m, 24h, 7d.
        #[arg(long, alias = "ttl", value_name = "TIME", default_value = "24h", value_parser = lifetime)]
        expires: Duration,
        /// Show it as a QR code too.
        #[arg(long)]
        qr: bool,
    },
    /// Hand over this node's experts, then leave the mesh. Answers that are being written here may continue for a minute.
    Leave {
        #[command(flatten)]
        data: DataArgs,
    },
    /// Remove a member that is down for good.
    Forget {
        /// Its id or its name, as `coel status` shows them.
        node: String,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Remove a member at once, whether it is up or not, and end all invites.
    Kick {
        /// Its id or its name, as `coel status` shows them.
        node: String,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Go on with this node alone after the mesh has lost most of its voters for good. The node must be stopped.
    Recover {
        #[command(flatten)]
        data: DataArgs,
        /// Do it, instead of saying what would be done.
        #[arg(long)]
        yes: bool,
    },
    /// Nodes, placement, readiness.
    Status {
        #[command(flatten)]
        client: ClientArgs,
        /// Look again every second, until Ctrl-C.
        #[arg(long)]
        watch: bool,
    },
    /// Check this machine, and why peers are not used; say what to do. Exit code 1 if there is anything to do.
    Doctor(Box<doctor::Doctor>),
    /// Run the node as a service of systemd.
    #[command(subcommand)]
    Service(service::Service),
    /// Where the planner would place experts now, beside where they are, and what that means for each node's answers; or what machines that
    /// you describe would make of a model.
    Plan(plan::Plan),
    /// Talk to the mesh from the terminal; without a prompt, line by line from stdin.
    Chat {
        /// What to say.
        prompt: Option<String>,
        #[command(flatten)]
        data: DataArgs,
        /// 0 always picks the likeliest token.
        #[arg(long, default_value_t = 0.0)]
        temperature: f32,
        /// Longest answer, in tokens.
        #[arg(long)]
        max_tokens: Option<usize>,
        /// Key, where the node's HTTP wants one.
        #[arg(long, env = "COEL_API_KEY", value_name = "KEY", hide_env_values = true)]
        api_key: Option<String>,
    },
    /// Register and inspect models.
    #[command(subcommand)]
    Model(Model),
    /// See, fetch, check, clean up and export the weights on this node's disk.
    #[command(subcommand)]
    Weights(weights::Weights),
    /// Print completions for a shell; `source <(coel completions bash)` uses them at once.
    Completions {
        /// Which shell.
        shell: clap_complete::Shell,
    },
    /// Continue a prompt on this machine alone; no node is needed.
    Generate(local::Generate),
    /// Compare a model on this machine with a reference, a text or questions; no node is needed.
    Eval(local::Eval),
    /// Measure prefill and decode on this machine, beside llama.cpp where its programs are given; no node is needed.
    Bench(bench::BenchArgs),
}

#[derive(Debug, Subcommand)]
enum Invites {
    /// The invites with which nodes may join.
    Ls {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// End an invite before its time. Nodes that have joined with it stay.
    Revoke {
        /// Its id, as `coel invite ls` shows it, or the whole line.
        invite: String,
        #[command(flatten)]
        data: DataArgs,
    },
}

#[derive(Debug, Subcommand)]
enum Model {
    /// Register a Hugging Face checkpoint directory with the mesh. Its files are used in place and must stay there.
    Import {
        /// The directory: config.json, *.safetensors, tokenizer.json.
        dir: PathBuf,
        #[command(flatten)]
        client: ClientArgs,
        /// Name for requests, any text of up to 128 bytes [default: the directory's name].
        #[arg(long)]
        name: Option<String>,
    },
    /// Register a checkpoint that lies in the cloud. The nodes of the mesh fetch it together, one copy in all.
    Pull {
        /// ORG/NAME or hf://ORG/NAME, with @REVISION if it is not the main one; s3://, gs://, az:// or https:// and a folder; or a path.
        location: Location,
        #[command(flatten)]
        client: ClientArgs,
        /// Name for requests, any text of up to 128 bytes [default: ORG/NAME, or the folder's name].
        #[arg(long)]
        name: Option<String>,
    },
    /// Register the model whose weights lie on this node's disk, after the log that knew of it was lost.
    Restore {
        #[command(flatten)]
        client: ClientArgs,
        /// Name for requests, any text of up to 128 bytes [default: model].
        #[arg(long)]
        name: Option<String>,
    },
    /// The mesh's models.
    Ls {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show or set the precision at which the mesh holds experts. Unless it is set, the mesh chooses the most exact that fits.
    Precision {
        /// `auto`, `q4`, `q8`, `exact`, or bounds such as `q8..` (at least) or `..q8` (at most).
        bounds: Option<Bounds>,
        /// `speed` has the mesh hold experts at fewer bits where answers are faster for it by a tenth or more [default: exact].
        #[arg(long, value_name = "exact|speed")]
        prefer: Option<Preference>,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Show what a model directory holds, in bytes per slice, and what of it fits a node.
    Inspect(folders::Inspect),
    /// Make slices of a checkpoint directory, at 4 and 8 bits a weight. Resumes where it was stopped, and replaces damaged slices.
    Slice(folders::Slice),
    /// Make a checkpoint of random weights, for measuring.
    Synth(folders::Synth),
    /// Record which experts the tokens of a text need.
    Trace(local::Trace),
    /// Find how much routers may prefer near experts in each layer, where answers are to stay within a bound.
    GateBias(local::FitGateBias),
}

/// `--json`, for commands that print data.
#[derive(Debug, Clone, Copy, clap::Args)]
struct Output {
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

/// A command that failed: the message, and the exit code.
#[derive(Debug)]
struct Failure {
    message: String,
    code: u8,
}

impl Failure {
    fn usage(message: impl ToString) -> Self {
        Self { message: message.to_string(), code: 2 }
    }
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { message: error.to_string(), code: 1 }
    }
}

/// The whole program.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version are not faults; clap knows which stream they belong to.
            let _ = error.print();
            return if error.use_stderr() { ExitCode::from(2) } else { ExitCode::SUCCESS };
        }
    };
    match execute(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("coel: {}", failure.message);
            ExitCode::from(failure.code)
        }
    }
}

fn execute(cli: Cli) -> Result<(), Failure> {
    let serves = matches!(cli.command, Command::Up { .. } | Command::Join { .. });
    if !serves {
        end_on_closed_pipe();
    }
    telemetry::init(cli.log_format, if serves { None } else { Some("warn") });
    match cli.command {
        Command::Up { new, data, node } => up(data, node, if new { Origin::New } else { Origin::Existing }),
        Command::Join { invite, data, node } => {
            let invite = invite
                .filter(|line| !line.is_empty())
                .map_or_else(|| NodeArgs::invite_on(&data.dir), |line| Ok(Some(line)));
            let none = "which mesh? Give the line that `coel invite` printed on one of its nodes, in COEL_INVITE, or as `invite` in coel.toml";
            let invite: Invite =
                invite.map_err(Failure::usage)?.ok_or_else(|| Failure::usage(none))?.parse().map_err(Failure::usage)?;
            up(data, node, Origin::Join(invite))
        }
        Command::Invite { invites: Some(Invites::Ls { client }), .. } => block_on(client::invites(client)),
        Command::Invite { invites: Some(Invites::Revoke { invite, data }), .. } => {
            block_on(client::revoke(invite, data))
        }
        Command::Invite { client, uses, expires, qr, .. } => block_on(client::invite(client, uses, expires, qr)),
        Command::Leave { data } => block_on(client::leave(data)),
        Command::Forget { node, data } => block_on(client::forget(node, data)),
        Command::Kick { node, data } => block_on(client::kick(node, data)),
        Command::Recover { data, yes } => block_on(recover::recover(&data.dir, yes)),
        Command::Status { client, watch } => block_on(client::status(client, watch)),
        Command::Doctor(doctor) => block_on(doctor.run()),
        Command::Service(service) => service.run(),
        Command::Plan(plan) => block_on(plan.run()),
        Command::Chat { prompt, data, temperature, max_tokens, api_key } => {
            block_on(chat::chat(data, prompt, chat::Options { temperature, max_tokens, api_key }))
        }
        Command::Model(Model::Import { dir, client, name }) => block_on(client::import(dir, client, name)),
        Command::Model(Model::Pull { location, client, name }) => block_on(client::pull(location, client, name)),
        Command::Model(Model::Restore { client, name }) => block_on(client::restore(client, name)),
        Command::Model(Model::Ls { client }) => block_on(client::models(client)),
        Command::Model(Model::Precision { bounds, prefer, data }) => block_on(client::precision(bounds, prefer, data)),
        Command::Model(Model::Inspect(inspect)) => inspect.run(),
        Command::Model(Model::Slice(slice)) => slice.run(),
        Command::Model(Model::Synth(synth)) => synth.run(),
        Command::Model(Model::Trace(trace)) => trace.run(),
        Command::Model(Model::GateBias(fit)) => fit.run(),
        Command::Weights(weights) => block_on(weights.run()),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "coel", &mut std::io::stdout());
            Ok(())
        }
        Command::Generate(generate) => generate.run(),
        Command::Eval(eval) => eval.run(),
        Command::Bench(bench) => bench.run(),
    }
}

fn up(data: DataArgs, node: NodeArgs, origin: Origin) -> Result<(), Failure> {
    let config = node.resolve(&data.dir).map_err(Failure::usage)?;
    let data = config.data.clone();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        // The compute thread does the work; these threads only move bytes.
        .worker_threads(2)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(runtime::run(config, origin, |node| {
        eprintln!("{} is up: {} ({}), with its data in {}", node.name, node.api, node.peer_id, data.display());
    }));
    // Blocking file work that is still running must not hold up the end.
    runtime.shutdown_timeout(Duration::from_secs(2));
    outcome.map_err(Failure::from)
}

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(command);
    // File work that is still running must not hold up the end.
    runtime.shutdown_background();
    outcome
}

/// Does something that can be interrupted by Ctrl-C, and goes on where it was.
async fn until_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        done = work => done,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            let message = "stopped. What was done is kept; the same command goes on from there".into();
            Err(Failure { message, code: 1 })
        }
    }
}

/// A time in which somebody can join.
fn lifetime(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("nobody could join; give it some time, e.g. 30m".into()),
        some => Ok(some),
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let factor = match unit.trim() {
        "" | "s" => 1,
        "m" | "min" => 60,
        "h" => 3600,
        "d" => 86400,
        _ => return Err(format!("'{unit}' is not a unit of time; write s, m, h or d")),
    };
    let number: u64 = number.parse().map_err(|_| "write a number and a unit, e.g. 24h".to_owned())?;
    number.checked_mul(factor).map(Duration::from_secs).ok_or_else(|| "too long".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_bench_is_of_a_model_or_of_the_kernels() {
        let parses = |flags: &str| Cli::try_parse_from(format!("coel bench {flags}").split_whitespace()).is_ok();
        assert_eq!(["--kernels", "--model x", "", "--kernels --model x"].map(parses), [true, true, false, false]);
    }

    #[test]
    fn times_are_read_with_their_unit() {
        for (text, seconds) in [("90", 90), ("90s", 90), ("30m", 1800), ("24h", 86400), ("7d", 604_800)] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)));
        }
        for text in ["", "h", "1y", "-1h", "99999999999999999999d"] {
            assert!(duration(text).is_err(), "{text}");
        }
        assert!(lifetime("0s").is_err() && lifetime("1s").is_ok());
    }
}
