//! Shared test helpers: scheduling, running commands, meshes, and editable copies of the bundled model.
//!
//! Invariant: every process that a test starts ends with the test, even if it fails, because meshes and commands are
//! killed when dropped. This module asserts nothing about `coel` except that a mesh can be assembled.

mod environment;
mod needs;
pub mod sse;
mod turns;
mod waits;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;

use coel_common::rounding::WireMode;
use coel_model::tools::synth::SynthSpec;
use coel_node::monitor::status::StatusDocument;
use coel_store::{Bounds, Precision, Split};
use coel_testnet::ask::local_client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::steps::import;
use coel_testnet::main_job::job::{Job, Source, wait_for_any_split};
use coel_testnet::progress::Progress;
use coel_testnet::system::process::Launcher;
use coel_testnet::{Budget, Shares};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::process::Child;

pub use self::environment::CALIBRATIONS;
pub use self::needs::{has_ipv6, has_namespaces, report_skip, skip};
pub use self::turns::{exclusive_turn, turn};
pub use self::waits::{eventually, eventually_every, eventually_some, until_at, until_json};

/// The timeout after which a command counts as hung.
const COMMAND_LIMIT: Duration = Duration::from_secs(300);
/// The timeout for a mesh to reach a state.
pub const STATE_LIMIT: Duration = Duration::from_secs(180);
pub const POLL: Duration = Duration::from_millis(100);
/// The KV cache that a node without `--kv-tokens` starts with.
const DEFAULT_KV_TOKENS: usize = 4096;

/// The name under which meshes of these tests serve the bundled model.
pub const MODEL: &str = "coel-tiny";
pub const QUESTION: &str = "What is the capital of France?";

/// The binary under test: the one that cargo built, or the `coel-testnet` that `COEL_UNDER_TEST` names.
pub fn program() -> &'static Path {
    static CHOSEN: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os("COEL_UNDER_TEST").map(Into::into));
    CHOSEN.as_deref().unwrap_or(Path::new(env!("CARGO_BIN_EXE_coel-under-test")))
}

/// Starts nodes on their default settings.
pub fn launcher() -> Launcher {
    Launcher::of(program()).with_node_defaults()
}

pub fn fixture() -> PathBuf {
    coel_testnet::bundled_model()
}

/// Parses an environment variable that configures a test, such as the number of rounds of a long run.
pub fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}

/// The seed of randomized tests: `COEL_SEED`, or 1.
pub fn seed() -> u64 {
    setting("COEL_SEED").unwrap_or(1)
}

/// The exit code and output of a command.
#[derive(Debug)]
pub struct Ended {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Ended {
    /// Asserts a failure with this exit code, and that the message has all these words.
    #[track_caller]
    pub fn refused(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:#?}");
        for word in words {
            assert!(self.stderr.contains(word), "no {word:?} in {self:#?}");
        }
        assert!(!self.stderr.contains("panicked"), "{self:#?}");
    }

    /// Asserts success, and returns the output.
    #[track_caller]
    pub fn printed(&self) -> &str {
        assert_eq!(self.code, Some(0), "\n{}\n{}", self.stdout, self.stderr);
        self.stdout.trim()
    }

    /// Asserts success, and parses the output.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(self.printed()).unwrap()
    }
}

pub async fn run(command: std::process::Command) -> Ended {
    let mut command = tokio::process::Command::from(command);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let output = tokio::time::timeout(COMMAND_LIMIT, command.output()).await;
    let output = output.unwrap_or_else(|_| panic!("{command:?} hangs")).unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    Ended { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// `coel ARGS`. A node that it starts reports no outside load and so sheds nothing, however busy this machine is.
/// Unlike `--shed false`, this does not become a remembered setting.
pub fn unloaded<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> std::process::Command {
    let mut command = launcher().coel(args);
    command.env("COEL_TEST_LOAD", "load.json");
    command
}

/// `coel ARGS`.
pub async fn coel<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Ended {
    run(unloaded(args)).await
}

/// `coel-testnet ARGS`.
pub async fn testnet<S: AsRef<OsStr>>(args: impl IntoIterator<Item = S>) -> Ended {
    let mut command = std::process::Command::new(program());
    command.args(args);
    run(command).await
}

/// `coel COMMAND ARGS --data DIR`.
pub async fn coel_at<S: AsRef<OsStr>>(data: &Path, args: impl IntoIterator<Item = S>) -> Ended {
    let args = args.into_iter().map(|arg| arg.as_ref().to_owned());
    coel(args.chain(["--data".into(), data.into()])).await
}

/// The output of `coel LINE --json --data DIR`. Spaces separate the words of `line`.
pub async fn json_at(data: &Path, line: &str) -> Value {
    coel_at(data, line.split(' ').chain(["--json"])).await.json()
}

/// Imports `model` under `name`, through the node on `data`.
pub async fn import_as(data: &Path, model: &Path, name: &str) {
    coel_at(data, ["model", "import", model.to_str().unwrap(), "--name", name]).await.printed();
}

/// Spawns `coel COMMAND ARGS --data DIR` without waiting for it.
pub fn start<S: AsRef<OsStr>>(data: &Path, args: impl IntoIterator<Item = S>) -> Child {
    let args = args.into_iter().map(|arg| arg.as_ref().to_owned());
    let mut command = tokio::process::Command::from(unloaded(args.chain(["--data".into(), data.into()])));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

/// Kills the command, because Windows sends Ctrl-C only to all processes of a console.
#[cfg(windows)]
pub async fn interrupt(mut command: Child) {
    command.kill().await.unwrap();
}

/// Sends SIGINT, and checks that the command explains how to resume.
#[cfg(unix)]
pub async fn interrupt(mut command: Child) {
    let pid = command.id().unwrap().cast_signed();
    // SAFETY: kill has no memory preconditions, and the child is not reaped yet.
    unsafe { libc::kill(pid, libc::SIGINT) };
    let mut said = String::new();
    guarded(command.stderr.as_mut().unwrap().read_to_string(&mut said)).await.unwrap();
    let code = guarded(command.wait()).await.unwrap().code();
    assert!(code == Some(1) && said.contains("to resume"), "{code:?} {said}");
}

fn job(nodes: usize, percent: u64) -> Job {
    Job {
        nodes,
        percent,
        precision: Bounds::AUTO,
        quality: WireMode::EXACT.into(),
        model: fixture(),
        model_name: MODEL.into(),
        question: QUESTION.into(),
        fault: None,
    }
}

/// A ready mesh of `nodes` nodes on default settings, each with memory for `percent` of the experts. Below 100 %,
/// measured speeds decide how they split the model.
pub async fn mesh(nodes: usize, percent: u64) -> (Mesh, Job, Budget) {
    let (job, budget) = (job(nodes, percent), default_budget());
    let node = |number| sized(&format!("node-{number}"), percent);
    let mut mesh = Mesh::new(launcher()).unwrap();
    let copy = mesh.create(node(1)).await.unwrap().folder().join("model");
    coel_testnet::faults::fault::copy(&fixture(), &copy, None).unwrap();
    import(&mesh, copy, MODEL, &mut Progress::new()).await.unwrap();
    if nodes > 1 {
        let invite = mesh.invite(nodes as u32 - 1).await.unwrap();
        mesh.join((2..=nodes).map(node).collect(), &invite).await.unwrap();
    }
    if let Err(error) = wait_for_any_split(&mut mesh, &job, &budget).await {
        panic!("{error:#}\n{}", mesh.last_words().await);
    }
    (mesh, job, budget)
}

/// The main job's mesh with `--split experts`, for tests of remote expert calls and of expert placement.
pub async fn expert_mesh(nodes: usize, percent: u64) -> (Mesh, Job, Budget) {
    let job = job(nodes, percent);
    let mut mesh = Mesh::new(launcher().with_split(Split::Experts)).unwrap();
    let budget = match job.assemble(Source::Copy, &mut mesh, &mut Progress::new()).await {
        Ok(budget) => budget,
        Err(error) => panic!("{error:#}\n{}", mesh.last_words().await),
    };
    (mesh, job, budget)
}

/// A mesh of one node without a model, which is all that membership tests need.
pub async fn lone_node() -> Mesh {
    founded_by(spec("a")).await
}

/// A mesh of this node alone, without a model.
pub async fn founded_by(node: NodeSpec) -> Mesh {
    let mut mesh = Mesh::new(launcher()).unwrap();
    mesh.create(node).await.unwrap();
    mesh
}

/// Starts `nodes` and joins them to the mesh, with an invite that they use up.
pub async fn add_members<const N: usize>(mesh: &mut Mesh, nodes: [NodeSpec; N]) {
    let invite = mesh.invite(N as u32).await.unwrap();
    mesh.join(nodes.into(), &invite).await.unwrap();
}

/// The bundled model's memory needs on a node without `--kv-tokens`.
fn default_budget() -> Budget {
    let shares = Shares::of(&fixture(), Precision::Exact, DEFAULT_KV_TOKENS).unwrap();
    Budget { fixed_bytes: shares.percent(0), kv_tokens: DEFAULT_KV_TOKENS, ..Budget::of(&fixture()).unwrap() }
}

/// A node with memory for the bundled model's trunk and `percent` of its experts.
pub fn sized(name: &str, percent: u64) -> NodeSpec {
    NodeSpec { name: name.into(), memory_bytes: default_budget().bytes(percent), ..NodeSpec::default() }
}

/// A node with memory for the whole bundled model.
pub fn spec(name: &str) -> NodeSpec {
    sized(name, 100)
}

/// Like [`spec`], with further flags.
pub fn with_flags(name: &str, flags: &[&str]) -> NodeSpec {
    NodeSpec { flags: flags.iter().map(Into::into).collect(), ..spec(name) }
}

/// Waits until the status of node `index` satisfies `wanted`.
pub async fn until(
    mesh: &mut Mesh,
    index: usize,
    what: &str,
    wanted: impl Fn(&StatusDocument) -> bool,
) -> StatusDocument {
    let waiting = async {
        loop {
            if let Ok(status) = mesh.nodes()[index].status().await
                && wanted(&status)
            {
                return status;
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let found = tokio::time::timeout(STATE_LIMIT, waiting).await;
    match found {
        Ok(status) => status,
        Err(_) => {
            let status = mesh.nodes()[index].status().await;
            panic!("timed out waiting for: {what}\n{status:#?}\n{}", mesh.last_words().await)
        }
    }
}

/// Whether `status` shows the node called `name` as down.
pub fn is_down(status: &StatusDocument, name: &str) -> bool {
    status.nodes.iter().any(|node| node.name == name && node.liveness == "down")
}

/// Waits until node `index` exits by itself, and returns the tail of its log.
pub async fn last_words(mesh: &mut Mesh, index: usize) -> String {
    let ending = async {
        loop {
            match mesh.node(index).check_alive() {
                Ok(()) => tokio::time::sleep(POLL).await,
                Err(ended) => return ended.to_string(),
            }
        }
    };
    tokio::time::timeout(STATE_LIMIT, ending).await.expect("the node did not exit")
}

/// Greedy continuation of token ids by the node at `api`.
pub async fn continue_tokens(
    api: &str,
    prompt: &[u32],
    max_tokens: usize,
    on_text: impl FnMut(&str),
) -> Result<coel_testnet::ask::Answer, coel_testnet::ask::AskError> {
    let body = serde_json::json!({
        "model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "logprobs": 0,
    });
    coel_testnet::ask::stream(&format!("{api}/v1/completions"), body, on_text).await
}

/// Posts a JSON body, and returns the status and the reply. A reply that is not JSON is returned as a JSON string.
pub async fn post(url: &str, body: impl Into<reqwest::Body>) -> (u16, Value) {
    let request = local_client().build().unwrap().post(url).header("content-type", "application/json").body(body);
    let response = tokio::time::timeout(STATE_LIMIT, request.send()).await.expect("no reply").unwrap();
    let status = response.status().as_u16();
    let text = response.text().await.unwrap();
    (status, serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

/// Sends a GET request, and returns the status and the body.
pub async fn get(url: &str) -> (u16, String) {
    let request = local_client().build().unwrap().get(url).send();
    let response = guarded(request).await.unwrap();
    (response.status().as_u16(), response.text().await.unwrap())
}

/// The value of a whole-numbered metric of the node at `api`.
pub async fn metric_at(api: &str, name: &str) -> u64 {
    let (_, metrics) = get(&format!("{api}/metrics")).await;
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {metrics}")).parse().unwrap()
}

/// Awaits `event`, and panics after [`STATE_LIMIT`].
pub async fn guarded<T>(event: impl Future<Output = T>) -> T {
    tokio::time::timeout(STATE_LIMIT, event).await.expect("timed out")
}

/// Writes a model with random weights, the bundled tokenizer, and the bundled configuration after `change`.
pub fn synthesize(dir: &Path, seed: u64, change: impl FnOnce(&mut Value)) {
    let like = Copy::new();
    like.edit("config.json", change);
    SynthSpec::new(like.dir().to_str().unwrap(), None, seed).unwrap().write(dir, |_, _| ()).unwrap();
}

/// A copy of the bundled model that a test may damage.
pub struct Copy {
    folder: tempfile::TempDir,
}

impl Copy {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        coel_testnet::faults::fault::copy(&fixture(), &folder.path().join(MODEL), None).unwrap();
        Self { folder }
    }

    pub fn dir(&self) -> PathBuf {
        self.folder.path().join(MODEL)
    }

    pub fn weights(&self) -> PathBuf {
        self.dir().join("model.safetensors")
    }

    /// Changes a JSON file of the copy.
    pub fn edit(&self, file: &str, change: impl FnOnce(&mut Value)) {
        let path = self.dir().join(file);
        let mut json = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        change(&mut json);
        std::fs::write(path, json.to_string()).unwrap();
    }

    /// Changes the header and the data of the weights.
    pub fn edit_weights(&self, change: impl FnOnce(&mut serde_json::Map<String, Value>, &mut Vec<u8>)) {
        let bytes = std::fs::read(self.weights()).unwrap();
        let (length, rest) = bytes.split_first_chunk().unwrap();
        let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
        let (mut header, mut data) = (serde_json::from_slice(header).unwrap(), data.to_vec());
        change(&mut header, &mut data);
        let header = serde_json::to_vec(&header).unwrap();
        let mut bytes = (header.len() as u64).to_le_bytes().to_vec();
        bytes.extend(header);
        bytes.extend(data);
        std::fs::write(self.weights(), bytes).unwrap();
    }
}
