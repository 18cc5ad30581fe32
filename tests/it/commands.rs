//! `coel run`, `coel up --model` and the terminal chat, as real processes: pipes, terminals, restarts and broken
//! outputs.

#[cfg(target_os = "linux")]
mod terminal_chat;

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use coel_node::control::{ControlRequest, NodeFile, Scope};
use coel_node::monitor::status::StatusDocument;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Child;
use tokio::sync::mpsc;

use crate::support::{
    Copy, Ended, QUESTION, coel_at, eventually, fixture, guarded, json_at, launcher, run, turn, unloaded, until_at,
    until_json,
};

const PARIS: &str = "The capital of France is Paris.";
const LOOPBACK: &str = "--listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu --priority normal";

/// `coel ARGS FLAGS --data DATA`.
fn command(data: &Path, args: &[&str], flags: &str) -> Command {
    let mut command = unloaded(args.iter().copied().chain(flags.split_whitespace()));
    command.arg("--data").arg(data);
    command
}

fn spawn(command: Command) -> Child {
    tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap()
}

async fn ready(data: &Path) -> StatusDocument {
    until_at(data, |status| status.readiness.ready).await
}

/// Runs the command with `input` on stdin, and returns its stdout.
async fn piped(mut command: Command, input: &str) -> String {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = spawn(command);
    child.stdin.take().unwrap().write_all(input.as_bytes()).await.unwrap();
    String::from_utf8(guarded(child.wait_with_output()).await.unwrap().stdout).unwrap()
}

/// The line editor enables bracketed paste when it is ready for input, so this sequence marks the prompt.
const PROMPT: &str = "\x1b[?2004h";

/// A command on a pseudo-terminal.
pub struct Terminal {
    pub child: Child,
    keyboard: File,
    output: mpsc::UnboundedReceiver<Vec<u8>>,
    unread: String,
}

#[cfg(target_os = "linux")]
impl Terminal {
    pub fn start(command: Command) -> Self {
        Self::with_columns(command, 80)
    }

    pub fn with_columns(mut command: Command, columns: u16) -> Self {
        use std::os::fd::FromRawFd;
        use std::os::unix::process::CommandExt;
        let (mut master, mut slave) = (0, 0);
        let name = std::ptr::null_mut();
        let mode = std::ptr::null();
        let size = libc::winsize { ws_row: 24, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the optional arguments are null or valid, and on success both descriptors are new and owned by nothing else.
        let (keyboard, terminal) = unsafe {
            assert_eq!(libc::openpty(&mut master, &mut slave, name, mode, &size), 0);
            (File::from_raw_fd(master), File::from_raw_fd(slave))
        };
        command.env("TERM", "xterm").stdin(terminal.try_clone().unwrap()).stdout(terminal.try_clone().unwrap());
        // SAFETY: setsid and ioctl are async-signal-safe. They make it the controlling terminal, so that Ctrl-C sends
        // SIGINT.
        unsafe {
            command.stderr(terminal).pre_exec(|| {
                match libc::setsid() != -1 && libc::ioctl(0, libc::TIOCSCTTY, 0) == 0 {
                    true => Ok(()),
                    false => Err(std::io::Error::last_os_error()),
                }
            });
        }
        let (sender, output) = mpsc::unbounded_channel();
        let mut screen = keyboard.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(length @ 1..) = screen.read(&mut bytes) {
                let _ = sender.send(bytes[..length].to_vec());
            }
        });
        Self { child: spawn(command), keyboard, output, unread: String::new() }
    }

    /// Types `keys`, and waits for `expected` in the output. Returns the output up to there.
    pub async fn exchange(&mut self, keys: &str, expected: &str) -> String {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
        while !self.unread.contains(expected) {
            let bytes = guarded(self.output.recv()).await;
            self.unread +=
                &String::from_utf8_lossy(&bytes.unwrap_or_else(|| panic!("no {expected:?} in {:?}", self.unread)));
        }
        self.unread.drain(..self.unread.find(expected).unwrap() + expected.len()).collect()
    }
}

#[tokio::test]
async fn run_creates_a_mesh_that_restarts_with_its_settings() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let (data, model) = (&folder.path().join("data"), fixture());
    let model = model.to_str().unwrap();
    run(command(data, &["run", "no-such-model"], LOOPBACK)).await.refused(2, &["no-such-model", "ORG/NAME"]);
    assert!(!data.exists(), "a mistyped name creates no mesh");

    let flags = format!("{LOOPBACK} --name laptop --memory 200MiB --api-key hunter2");
    let first = run(command(data, &["run", model, QUESTION], &flags)).await;
    assert_eq!(first.printed(), PARIS);
    assert!(first.stderr.contains("Created a mesh") && !first.stderr.contains("INFO"), "{first:#?}");
    coel_at(data, ["status"]).await.refused(1, &["no node runs"]);

    // Failed starts, before and after the node listens, leave the remembered settings as they were.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    run(command(data, &["up", "--api", &address], "--name other")).await.refused(1, &[&address]);
    run(command(data, &["up"], "--memory 1MiB")).await.refused(1, &["--memory", "--name laptop"]);
    let remembered_key = || std::fs::read_to_string(data.join("had-api-key")).unwrap();
    assert_eq!(remembered_key(), blake3::hash(b"hunter2").to_string());

    // Start the node with a closed pipe as its stderr.
    let (reader, log) = std::io::pipe().unwrap();
    drop(reader);
    let mut up = command(data, &["up", "--model", model], "");
    up.stderr(log).env("RUST_LOG", "coel=debug,=invalid=");
    let mut node = spawn(up);
    let status = ready(data).await;
    assert_eq!((status.name.as_str(), status.own.memory_budget_bytes), ("laptop", 200 << 20));

    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    proxy.set_nonblocking(true).unwrap();
    let mut again = command(data, &["run", model, QUESTION], "--memory 1GiB");
    again
        .env("http_proxy", format!("http://{}", proxy.local_addr().unwrap()))
        .env_remove("no_proxy")
        .env_remove("NO_PROXY");
    again.env("COEL_API_KEY", "hunter2").env("COEL_DISK", "5GiB").env("COEL_NAME", "laptop");
    let again = run(again).await;
    assert_eq!(again.printed(), PARIS);
    assert!(again.stderr.contains("ignoring --memory 1GiB") && !again.stderr.contains("Importing"), "{again:#?}");
    for said in ["COEL_DISK", "`coel restart`"] {
        assert!(again.stderr.contains(said), "{said}: {again:#?}");
    }
    assert!(!again.stderr.contains("COEL_NAME") && !again.stderr.contains("hunter2"), "{again:#?}");
    assert!(!again.stderr.contains("Warning: the running node"), "it has remembered the key: {again:#?}");
    assert_eq!(remembered_key(), blake3::hash(b"hunter2").to_string());
    assert!(proxy.accept().is_err(), "the proxy was contacted");

    let other = Copy::new();
    other.edit("config.json", |config| config["max_position_embeddings"] = 4096.into());
    coel_at(data, ["run", "other", QUESTION]).await.refused(1, &["'other'", "fixture", "ORG/NAME"]);
    let second = coel_at(data, ["run", other.dir().to_str().unwrap(), QUESTION]).await;
    assert!(second.printed() == PARIS && second.stderr.contains("name no model go to fixture"), "{second:#?}");

    let both = coel_at(data, ["chat", &format!("{QUESTION}\n\nAnswer:")]).await;
    for args in [["chat", "--stdin", "Answer:"], ["run", model, "Answer:"]] {
        assert_eq!(piped(command(data, &args, ""), QUESTION).await, both.stdout);
    }
    let lines = piped(command(data, &["chat"], ""), &format!("{QUESTION}\n\n{QUESTION}\n")).await;
    assert!(lines.starts_with(PARIS) && lines.lines().count() == 2, "{lines}");
    assert_ne!(piped(command(data, &["chat"], "--max-tokens 4"), "/exit\n").await, "", "a piped line is a message");
    let words = run(command(data, &["chat", "--verbose"], QUESTION)).await;
    assert!(words.printed() == PARIS && words.stderr.contains(" tokens/s"), "{words:#?}");

    #[cfg(target_os = "linux")]
    for mut command in [command(data, &["chat", QUESTION], ""), launcher().coel(["completions", "bash"])] {
        let full = || File::options().write(true).open("/dev/full").unwrap();
        command.stdout(full()).stderr(full());
        assert_eq!(guarded(spawn(command).wait()).await.unwrap().code(), Some(1));
    }
    Scope::from(data.as_path()).ask::<()>(ControlRequest::Stop).await.unwrap();
    assert!(guarded(node.wait()).await.unwrap().success());
}

/// Stops a detached node even if its test fails.
pub struct Detached<'a>(pub &'a Path);

impl Drop for Detached<'_> {
    fn drop(&mut self) {
        let _ = command(self.0, &["stop"], "").output();
    }
}

#[tokio::test]
async fn a_detached_node_accepts_shorthand_commands_until_it_is_stopped() {
    let _turn = turn().await;
    let (folder, model) = (tempfile::tempdir().unwrap(), fixture());
    let (data, _detached) = (folder.path(), Detached(folder.path()));
    run(command(data, &["up", "--detach"], LOOPBACK)).await.refused(1, &["belongs to no mesh"]);
    let up = run(command(data, &["up", "--detach", "--model", model.to_str().unwrap()], LOOPBACK)).await;
    assert!(up.code == Some(0) && up.stderr.contains("Serving fixture") && !up.stderr.contains("INFO"), "{up:#?}");

    assert!(up.stderr.contains("with a context of 2048 tokens"), "{up:#?}");
    let status = coel_at(data, ["status"]).await;
    assert!(status.printed().contains("context   2048 tokens"), "{status:#?}");
    let json = json_at(data, "status").await;
    assert!(json.get("context_tokens").is_none() && json["deployment"]["context_tokens"] == 2048, "{json}");
    assert_eq!(json["deployment"]["context_limit"], 2048);
    assert!(coel_at(data, ["ps"]).await.printed().contains("fixture"));
    coel_at(data, ["stop", "fixture"]).await.printed();
    assert_eq!(coel_at(data, ["ps", "--json"]).await.printed(), "[]");
    assert!(coel_at(data, ["list"]).await.printed().contains("unloaded"));
    let id = json["models"][0]["id"].as_str().unwrap();
    let short = coel_at(data, ["ls"]).await;
    assert!(short.printed().contains(&id[..12]) && !short.printed().contains(id), "{short:#?}");
    assert!(coel_at(data, ["ls", "--verbose"]).await.printed().contains(id));
    assert_eq!(Vec::from_iter(short.stdout.lines().filter_map(|line| line.split(' ').next())), ["model", "fixture"]);
    coel_at(data, ["rm", "fixture", "other"]).await.refused(1, &["unknown model 'other'"]);
    coel_at(data, ["rm", &id[..12], "fixture"]).await.printed();
    assert_eq!(coel_at(data, ["ls", "--json"]).await.printed(), "[]");

    for said in ["Stopped", "No node runs"] {
        let stop = coel_at(data, ["stop"]).await;
        assert!(stop.code == Some(0) && stop.stderr.contains(said), "{stop:#?}");
        coel_node::runtime::lock(data).unwrap();
    }
    assert!(std::fs::read_to_string(data.join("coel.log")).unwrap().contains(" is up: "));
    assert!(coel_at(data, ["logs"]).await.printed().contains(" is up: "));
    assert_eq!(coel_at(data, ["logs", "-n", "2"]).await.printed().lines().count(), 2);
}

/// `coel ARGS`, with the settings of [`LOOPBACK`] in variables, for a command that does not take them as flags.
pub async fn on_loopback(data: &Path, args: &[&str]) -> Ended {
    let mut command = command(data, args, "");
    let words: Vec<_> = LOOPBACK.split(' ').collect();
    command.envs(words.chunks(2).map(|pair| (format!("COEL_{}", pair[0][2..].to_uppercase()), pair[1])));
    run(command).await
}

#[tokio::test]
async fn everyday_commands_need_no_running_node() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = &folder.path().join("data");
    let _detached = Detached(data);
    let json = async |args: &[&str]| -> Value { coel_at(data, args.iter().chain(&["--json"])).await.json() };
    assert_eq!([json(&["ls"]).await, json(&["ps"]).await], [json!([]), json!([])]);
    for verb in ["show", "rm"] {
        on_loopback(data, &[verb, "tiny"]).await.refused(1, &["unknown model 'tiny'", "has no models"]);
    }
    assert!(!data.exists(), "none of them creates a mesh");

    let pulled = on_loopback(data, &["pull", fixture().to_str().unwrap(), "--name", "tiny"]).await;
    assert!(pulled.printed().starts_with("tiny  ") && !pulled.stderr.contains("INFO"), "{pulled:#?}");
    coel_at(data, ["status"]).await.refused(1, &["no node runs"]);
    assert!(coel_at(data, ["ls"]).await.printed().contains("tiny (default)"));
    assert_eq!(json(&["ps"]).await, json!([]));
    coel_at(data, ["show", "other"]).await.refused(1, &["unknown model 'other'", "tiny"]);
    let file_bytes = coel_store::Blobs::open(data).unwrap().usage().used_bytes;
    assert!((1..=file_bytes).contains(&json(&["ls"]).await[0]["disk_bytes"].as_u64().unwrap()));
    let stopped = json(&["show", "tiny"]).await;
    assert_eq!(stopped["state"], "unloaded");
    assert_eq!(stopped["holders"][0]["parts"], stopped["holders"][0]["parts_total"]);

    // The folder gives the same facts as its node.
    on_loopback(data, &["serve", "--detach", "--model", "tiny"]).await.printed();
    assert!(json(&["ls"]).await[0]["disk_bytes"].as_u64() > Some(0));
    let running = json(&["show", "tiny"]).await;
    for fact in ["id", "default", "size_bytes", "source", "family", "parameters", "context_limit", "capabilities"] {
        assert!(!running[fact].is_null() && running[fact] == stopped[fact], "{fact}: {running} {stopped}");
    }
    #[cfg(target_os = "linux")]
    {
        let plan = Terminal::start(command(data, &["plan"], "")).exchange("", "replicas  ").await;
        assert!(plan.lines().all(|line| line.chars().count() <= 80), "{plan}");
        assert!(coel_at(data, ["plan"]).await.printed().lines().any(|line| line.chars().count() > 80));
    }
    coel_at(data, ["stop"]).await.printed();

    #[cfg(target_os = "linux")]
    {
        // With the whole id, the row is too long for a terminal. A pipe gets it on one line.
        let id = format!("id        {}", stopped["id"].as_str().unwrap());
        let listing = Terminal::start(command(data, &["ls", "--verbose"], "")).exchange("", &id).await;
        assert!(listing.lines().all(|line| line.chars().count() <= 80), "{listing}");
    }
    assert!(coel_at(data, ["ls", "--verbose"]).await.printed().contains(stopped["id"].as_str().unwrap()));

    on_loopback(data, &["rm", "tiny"]).await.printed();
    assert_eq!(json(&["ls"]).await, json!([]));
    let pulled = on_loopback(data, &["pull", fixture().to_str().unwrap(), "--verbose"]).await;
    assert!(pulled.printed().starts_with("fixture  ") && pulled.stderr.contains("INFO"), "{pulled:#?}");
}

#[tokio::test]
async fn a_moved_checkpoint_is_reported_briefly_and_runs_from_its_new_path() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = &folder.path().join("data");
    let _detached = Detached(data);
    let copy = Copy::new();
    on_loopback(data, &["run", copy.dir().to_str().unwrap(), QUESTION]).await.printed();
    let moved = folder.path().join("moved");
    std::fs::rename(copy.dir(), &moved).unwrap();
    let cause = "model.safetensors is not there; restore the imported checkpoint";

    let out = folder.path().join("out");
    coel_at(data, ["weights", "export", out.to_str().unwrap()]).await.refused(1, &[cause]);

    on_loopback(data, &["up", "--detach"]).await.printed();
    let fetched = coel_at(data, ["weights", "fetch", "--all", "--no-cloud"]).await;
    // All parts give the same message, so a node that retries does not log it again.
    fetched.refused(
        1,
        &[cause, "could not be fetched: an imported checkpoint cannot be used", "more failed; --json lists them all"],
    );
    assert!(fetched.stderr.lines().count() < 10, "{fetched:#?}");
    coel_at(data, ["stop"]).await.printed();
    let log = std::fs::read_to_string(data.join("coel.log")).unwrap();
    let warnings = log.lines().filter(|line| line.contains("an imported file has changed") && line.contains(cause));
    assert_eq!(warnings.count(), 1, "{log}");

    let from_new_path = on_loopback(data, &["run", moved.to_str().unwrap(), QUESTION]).await;
    assert_eq!(from_new_path.printed(), PARIS);
    for warning in ["an imported file has changed", "cannot host all assigned weights"] {
        assert!(!from_new_path.stderr.contains(warning), "{from_new_path:#?}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn up_opens_a_temporary_node_to_peers_and_makes_it_permanent() {
    let _turn = turn().await;
    let (folder, model) = (tempfile::tempdir().unwrap(), fixture());
    let data = folder.path();
    let _detached = Detached(data);
    // The node then chooses free ports, so no other process can take them before it opens.
    let _default_port = TcpListener::bind("127.0.0.1:4600");
    let flags = "--api 127.0.0.1:0 --mdns false --device cpu --priority normal";
    let mut terminal = Terminal::start(command(data, &["run", model.to_str().unwrap()], flags));
    terminal.exchange("", PROMPT).await;
    let closed = ready(data).await.nodes.remove(0).addresses;
    assert!(!closed.is_empty());
    assert!(closed.iter().all(|address| address.starts_with("/ip4/127.0.0.1/tcp/")), "{closed:?}");

    // The lock of the folder keeps the node alive. This agent exits with 7 if that is held.
    let home = tempfile::tempdir().unwrap();
    let agent = format!("#!/bin/sh\nexec /usr/bin/flock -n -E 7 '{}' /bin/true\n", data.display());
    crate::launch::install(home.path(), "claude", &agent);
    let mut launch = command(data, &["launch", "claude"], "");
    launch.env_clear().env("PATH", home.path()).env("HOME", home.path());
    run(launch).await.refused(7, &[]);

    run(command(data, &["up", "--detach", "--name", "lasting"], LOOPBACK)).await.printed();
    eventually(async || ready(data).await.nodes[0].addresses.iter().any(|address| address.contains("quic"))).await;

    terminal.exchange(&format!("{QUESTION}\r"), PARIS).await;
    terminal.child.kill().await.unwrap();
    coel_at(data, ["status"]).await.printed();
    let node = NodeFile::read(data).unwrap();
    assert_eq!((node.name.as_str(), node.is_temporary), ("lasting", false));
}

#[tokio::test]
async fn restart_applies_new_flags_and_leaves_the_node_running_if_it_refuses() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path();
    let _detached = Detached(data);
    let pid = || NodeFile::read(data).unwrap().pid;
    coel_at(data, ["restart"]).await.refused(1, &["belongs to no mesh"]);
    let up = ["up", "--new", "--detach", "--name", "desk", "--memory", "200MiB", "--api-key", "hunter2"];
    run(command(data, &up, LOOPBACK)).await.printed();
    let first = pid();
    coel_at(data, ["up", "--detach", "--memory", "300MiB"]).await.refused(0, &["ignoring", "`coel restart`"]);
    coel_at(data, ["up", "--memory", "300MiB"]).await.refused(1, &["is in use", "`coel restart`"]);
    coel_at(data, ["restart", "--kv-tokens", "0", "--api-key", "hunter2"]).await.refused(2, &["--kv-tokens"]);
    coel_at(data, ["restart", "--tls-cert", "gone.pem", "--tls-key", "gone.pem"]).await.refused(1, &["gone.pem"]);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    coel_at(data, ["restart", "--api", &address.to_string()]).await.refused(1, &["cannot listen"]);
    assert_eq!(pid(), first);

    let listen = format!("/ip4/127.0.0.1/tcp/{}", address.port());
    let reverted = coel_at(data, ["restart", "--listen", &listen, "--name", "other"]).await;
    reverted.refused(1, &["runs in the background with its earlier settings"]);
    assert_eq!(NodeFile::read(data).unwrap().name, "desk");

    coel_at(data, ["restart", "--memory", "300MiB"]).await.printed();
    let status: StatusDocument = Scope::from(data).ask(ControlRequest::Status).await.unwrap();
    assert_eq!((status.name.as_str(), status.own.memory_budget_bytes), ("desk", 300 << 20));
    assert_ne!(pid(), first);

    let with_other_key = ["up", "--detach", "--api-key", "other"];
    coel_at(data, with_other_key).await.refused(0, &["requires another API key"]);
    coel_at(data, ["restart", "--reset", "api-key"]).await.printed();
    coel_at(data, with_other_key).await.refused(0, &["API is still open"]);
    assert!(!data.join("had-api-key").exists());
}

#[tokio::test]
async fn run_creates_a_mesh_after_leave_but_not_after_a_lost_log() {
    let _turn = turn().await;
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [desk, attic] = folders.each_ref().map(|folder| folder.path());
    let _detached = [attic, desk].map(Detached);
    let model = fixture();
    let ask_model = ["run", model.to_str().unwrap(), QUESTION];
    on_loopback(desk, &["up", "--new", "--detach"]).await.printed();
    on_loopback(attic, &["join", coel_at(desk, ["invite"]).await.printed(), "--detach"]).await.printed();
    coel_at(attic, ["leave"]).await.printed();
    coel_at(attic, ["stop"]).await.printed();
    on_loopback(attic, &["up", "--model", ask_model[1]]).await.refused(1, &["belongs to no mesh"]);
    assert_eq!(on_loopback(attic, &ask_model).await.printed(), PARIS);
    std::fs::remove_dir_all(attic.join("log")).unwrap();
    on_loopback(attic, &ask_model).await.refused(1, &["belongs to no mesh"]);
}

#[tokio::test]
async fn a_stopped_node_holds_no_model_and_one_that_has_left_runs_it_by_name() {
    let _turn = turn().await;
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [desk, attic] = folders.each_ref().map(|folder| folder.path());
    let _detached = [attic, desk].map(Detached);
    on_loopback(desk, &["up", "-d", "--name", "desk", "--model", fixture().to_str().unwrap()]).await.printed();
    let plan = json_at(desk, "plan").await;
    assert!(plan["homes"][0]["free_bytes"].as_u64().unwrap() > 100 << 20, "{plan}");

    let invite = coel_at(desk, ["invite"]).await;
    on_loopback(attic, &["join", invite.printed(), "-d", "--name", "attic"]).await.printed();
    coel_at(attic, ["weights", "fetch", "--all"]).await.printed();
    let has_model = |status: &Value| status["model_details"][0]["nodes"].as_array().unwrap().contains(&json!("attic"));
    let is_down = |status: &Value| status["nodes"].as_array().unwrap().iter().any(|node| node["liveness"] == "down");
    until_json(desk, "status", has_model).await;
    assert!(coel_at(desk, ["ls", "--verbose"]).await.printed().contains("attic"));
    coel_at(attic, ["stop"]).await.printed();
    assert!(!has_model(&until_json(desk, "status", is_down).await));
    let listing = coel_at(desk, ["ls", "--verbose"]).await;
    assert!(listing.printed().contains("desk") && !listing.stdout.contains("attic"), "{listing:#?}");
    let plan = coel_at(desk, ["plan"]).await;
    assert!(plan.stderr.contains("leaves out the nodes that are down: attic."), "{plan:#?}");

    on_loopback(attic, &["up", "-d"]).await.printed();
    until_json(desk, "status", has_model).await;
    coel_at(attic, ["leave"]).await.printed();
    on_loopback(attic, &["run", "other", QUESTION]).await.refused(2, &["unknown model"]);
    assert_eq!(on_loopback(attic, &["run", "fixture", QUESTION]).await.printed(), PARIS);
}

#[tokio::test]
async fn a_client_that_has_left_does_not_restore_a_model_without_its_weights() {
    let _turn = turn().await;
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [desk, attic] = folders.each_ref().map(|folder| folder.path());
    let _detached = [attic, desk].map(Detached);
    on_loopback(desk, &["up", "-d", "--model", fixture().to_str().unwrap()]).await.printed();
    let invite = coel_at(desk, ["invite"]).await;
    on_loopback(attic, &["join", invite.printed(), "-d", "--memory", "0"]).await.printed();
    assert_eq!(coel_at(attic, ["chat", QUESTION]).await.printed(), PARIS);
    coel_at(attic, ["leave"]).await.printed();
    on_loopback(attic, &["run", "fixture", QUESTION]).await.refused(1, &["former mesh", "pull or import it again"]);
    assert!(!coel_at(attic, ["ls"]).await.printed().contains("fixture"));
}

#[tokio::test]
async fn a_joiner_names_the_mesh_and_knows_its_models() {
    let _turn = turn().await;
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [desk, attic] = folders.each_ref().map(|folder| folder.path());
    let _detached = [attic, desk].map(Detached);
    run(command(desk, &["up", "-d", "--name", "desk", "--model", fixture().to_str().unwrap()], LOOPBACK))
        .await
        .printed();
    let invite = coel_at(desk, ["invite"]).await;
    let joined = run(command(attic, &["join", invite.printed(), "-d", "--name", "attic"], LOOPBACK)).await;
    for said in ["Joined the mesh of desk, which now has 2 members", "will fetch its share of fixture"] {
        assert_eq!(joined.stderr.matches(said).count(), 1, "{joined:#?}");
    }
    assert!(coel_at(attic, ["ls"]).await.printed().contains("fixture"));

    let show = async || coel_at(attic, ["show", "fixture"]).await.printed().to_owned();
    eventually(async || show().await.contains("desk (complete), attic (complete)")).await;
    let shown = show().await;
    for fact in ["fixture on desk", " MiB, ", "2048 tokens", "abilities completion, tools"] {
        assert!(shown.contains(fact), "{fact}: {shown}");
    }
    coel_at(attic, ["show", "other"]).await.refused(1, &["unknown model 'other'"]);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_terminal_gets_events_unless_it_asks_for_logs() {
    let _turn = turn().await;
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [desk, attic] = folders.each_ref().map(|folder| folder.path());
    let _detached = [attic, desk].map(Detached);
    let up = |flags: &str| {
        let mut up = command(desk, &["up", "--name", "desk"], &format!("{LOOPBACK} {flags}"));
        up.env_remove("RUST_LOG").env_remove("COEL_LOG_FORMAT");
        up
    };
    let mut terminal = Terminal::start(up("--new"));
    let mut shown = terminal.exchange("", "desk is up: http://127.0.0.1:").await;
    shown += &terminal.exchange("", "Next: add a model with `coel pull").await;
    coel_at(desk, ["pull", fixture().to_str().unwrap()]).await.printed();
    shown += &terminal.exchange("", "fixture is ready").await;
    let invite = coel_at(desk, ["invite"]).await.printed().to_owned();
    on_loopback(attic, &["join", &invite, "--detach", "--name", "attic", "--memory", "0"]).await.printed();
    shown += &terminal.exchange("", "attic joined the mesh.").await;
    assert_eq!(coel_at(attic, ["chat", QUESTION]).await.printed(), PARIS);
    let log = std::fs::read_to_string(attic.join("coel.log")).unwrap();
    assert!(log.contains(" INFO ") && !log.contains("--memory"), "a client needs no memory: {log}");
    coel_at(attic, ["leave"]).await.printed();
    shown += &terminal.exchange("", "attic is no longer in the mesh.").await;
    assert!(shown.contains("Next: run `coel chat`") && !shown.contains("INFO") && !shown.contains("WARN"), "{shown}");
    for data in [attic, desk] {
        coel_at(data, ["stop"]).await.printed();
    }
    terminal.exchange("", "desk has stopped.").await;

    let mut with_filter = up("");
    with_filter.env("RUST_LOG", "coel=info");
    for command in [up("--verbose"), up("--log-format text"), with_filter] {
        let mut terminal = Terminal::start(command);
        assert!(terminal.exchange("", "desk is up").await.contains("INFO"));
        coel_at(desk, ["stop"]).await.printed();
    }

    let brief = on_loopback(attic, &["join", &invite, "--detach"]).await;
    brief.refused(1, &["no member responds", "Start the node", "/ip4/127.0.0.1/tcp/", "--verbose"]);
    let verbose = on_loopback(attic, &["join", &invite, "--detach", "--verbose"]).await;
    let nested = "no peer was reached";
    assert!(!brief.stderr.contains(nested) && verbose.stderr.contains(nested), "{brief:#?} {verbose:#?}");
}

/// Reads lines until a node announces that it is up.
async fn until_up(output: &mut (impl AsyncBufReadExt + Unpin)) {
    let mut lines = output.lines();
    while !guarded(lines.next_line()).await.unwrap().expect("the output has ended").contains(" is up: ") {}
}

#[tokio::test]
async fn logs_follow_a_detached_node_across_a_restart() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path();
    let _detached = Detached(data);
    run(command(data, &["up", "--new", "--detach", "--api-key", "hunter2"], LOOPBACK)).await.printed();
    for (key, warns) in [("hunter2", false), ("other", true)] {
        let up = run(command(data, &["up", "--detach", "--api-key", key], "")).await;
        assert!(up.code == Some(0) && !up.stderr.contains("still open"), "{up:#?}");
        assert_eq!(up.stderr.contains("requires another API key"), warns, "{up:#?}");
    }
    let mut follow = command(data, &["logs", "--follow"], "");
    follow.stdout(Stdio::piped());
    let mut follower = spawn(follow);
    let mut output = BufReader::new(follower.stdout.take().unwrap());
    until_up(&mut output).await;
    let running = coel_at(data, ["logs"]).await;
    assert!(running.printed().contains(" is up: ") && running.stderr.is_empty(), "{running:#?}");

    coel_at(data, ["stop"]).await.printed();
    let keyless = run(command(data, &["up", "--detach"], LOOPBACK)).await;
    keyless.printed();
    assert!(keyless.stderr.contains("still requires an API key (undo with --reset api-key)"), "{keyless:#?}");
    until_up(&mut output).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn logs_come_from_the_journal_unless_a_detached_node_ran_later() {
    let _turn = turn().await;
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    let unit = home.path().join(".config/systemd/user/coel.service");
    std::fs::create_dir_all(unit.parent().unwrap()).unwrap();
    std::fs::write(&unit, format!("ExecStart=coel up --data {}", data.display())).unwrap();
    crate::launch::install(home.path(), "journalctl", "#!/bin/sh\necho \"$@\"\n");
    let logs = |flags| {
        let mut logs = command(&data, &["logs"], flags);
        logs.env_clear().env("HOME", home.path()).env("PATH", home.path());
        run(logs)
    };
    assert_eq!(logs("-f -n 5").await.printed(), "--user-unit=coel --no-pager --output=cat --lines=5 --follow");

    std::fs::create_dir(&data).unwrap();
    let mut log = File::create(data.join("coel.log")).unwrap();
    writeln!(log, "detached").unwrap();
    assert_eq!(logs("").await.printed(), "detached");
    log.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(logs("").await.printed().starts_with("--user-unit"));
    std::fs::write(&unit, "ExecStart=coel up --data /other").unwrap();
    assert_eq!(logs("").await.printed(), "detached");

    // The service was installed before the detached node ran, and now starts a node itself.
    let mut definition = File::create(&unit).unwrap();
    write!(definition, "ExecStart=coel up --data {}", data.display()).unwrap();
    for file in [definition, File::create(data.join("lock")).unwrap()] {
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    assert_eq!(logs("").await.printed(), "detached");
    let mut up = command(&data, &["up", "--new"], LOOPBACK);
    up.stdout(Stdio::null()).stderr(Stdio::null());
    let _service = spawn(up);
    eventually(async || data.join("node.json").exists()).await;
    assert!(logs("").await.printed().starts_with("--user-unit"));
    coel_at(&data, ["stop"]).await.printed();
    assert!(logs("").await.printed().starts_with("--user-unit"), "the service ran last");
}
