//! A testnet node: a real `coel` process with its own folder.
//!
//! The folder (`data`, `log`) and the flags outlive the process, so that it can be killed and restarted as the same
//! node. State is always read from the control socket, the process or the log, and never cached.

use std::ffi::OsString;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use coel_api::service::ModelInfo;
use coel_cloud::Environment;
use coel_model::serve::setup::ExecutorKind;
use coel_node::control::{ControlRequest, NodeFile};
use coel_node::import::Until;
use coel_node::monitor::status::StatusDocument;
use coel_os::child::Signal;
use serde::de::DeserializeOwned;

use crate::cluster::requests;
use crate::faults::disk::copy_or_link;
use crate::network::Host;
use crate::system::linux;
use crate::system::process::{self, Launcher, Process, describe};

/// Timeout for startup, as a guard against hangs. A node binds its control socket before anything else.
const START_TIMEOUT: Duration = Duration::from_secs(90);
const START_POLL: Duration = Duration::from_millis(50);
/// Status is served from memory, so a node that takes longer is stuck.
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for a graceful shutdown before the node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a command, which may load a model.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
/// A file in the data folder from which the node reads mock load values instead of measuring the machine. If the file
/// is missing, the node reports no load.
pub(crate) const LOAD_FILE: &str = "load.json";
/// The API port of the only node in a network namespace. It is fixed, so that it survives restarts.
pub(super) const MACHINE_API_PORT: u16 = 4680;

/// A node's configuration.
#[derive(Debug, Clone, Default)]
pub struct NodeSpec {
    /// The name of the node and of its folder.
    pub name: String,
    /// `--memory`.
    pub memory_bytes: u64,
    /// `--kv-tokens`, or 0 for the node's default.
    pub kv_tokens: usize,
    /// Extra flags, passed verbatim. `--listen` and `--api` replace the default addresses.
    pub flags: Vec<OsString>,
    /// Environment variables, in addition to the inherited ones.
    pub env: Vec<(OsString, OsString)>,
    /// CPU affinity. Empty means all cores.
    pub cores: Vec<usize>,
    /// A shell command to run instead of coel. Memory and flags are then ignored.
    pub program: Option<String>,
}

/// The command that starts a node.
#[derive(Debug, Clone)]
pub enum Start {
    /// `coel up --new`.
    New,
    /// `coel join INVITE`.
    Join(String),
    /// `coel up`, for a node that is already a member.
    Again,
}

/// A node, running or not.
#[derive(Debug)]
pub struct Node {
    spec: NodeSpec,
    folder: PathBuf,
    port: u16,
    launcher: Launcher,
    /// The emulated machine that it runs on, if any.
    host: Option<Arc<Host>>,
    /// Whether it shares its machine with another node, which has the default ports.
    shares_host: bool,
    /// Whether it measures the real machine instead of reading [`LOAD_FILE`].
    senses_load: bool,
    process: Option<Process>,
}

impl Node {
    /// A node with a folder below `root`, not started yet.
    ///
    /// # Errors
    /// An I/O error, or no free port.
    pub(crate) fn new(root: &Path, launcher: Launcher, spec: NodeSpec) -> Result<Self> {
        let folder = root.join(&spec.name);
        std::fs::create_dir(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self {
            spec,
            folder,
            port: free_port()?,
            launcher,
            host: None,
            shares_host: false,
            senses_load: false,
            process: None,
        })
    }

    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// The parent of its data folder and log file.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// The log file.
    pub fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// The TCP and QUIC port for peers.
    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn spec(&self) -> &NodeSpec {
        &self.spec
    }

    /// Assigns it to an emulated machine.
    pub fn place(&mut self, host: Host) {
        self.host = Some(Arc::new(host));
    }

    /// Assigns it to the machine of another node.
    pub(crate) fn place_beside(&mut self, host: Option<Arc<Host>>) {
        self.host = host;
        self.shares_host = true;
    }

    /// Its emulated machine, if any.
    pub fn host(&self) -> Option<&Arc<Host>> {
        self.host.as_ref()
    }

    /// Replaces the extra flags for the next start.
    pub fn set_flags(&mut self, flags: Vec<OsString>) {
        self.spec.flags = flags;
    }

    /// Sets `--memory` for the next start.
    pub(crate) fn set_memory(&mut self, memory_bytes: u64) {
        self.spec.memory_bytes = memory_bytes;
    }

    /// Restricts it to these cores from its next start on.
    pub(crate) fn pin(&mut self, cores: Vec<usize>) {
        self.spec.cores = cores;
    }

    /// Replaces the environment variables for the next start.
    pub fn set_env(&mut self, env: Vec<(OsString, OsString)>) {
        self.spec.env = env;
    }

    /// Makes it measure the real machine from the next start on. By default it reports no outside load.
    pub(crate) fn sense_load(&mut self) {
        self.senses_load = true;
    }

    /// The id of its latest process, which may have exited. `None` if it was never started.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Resident memory of its process.
    pub fn rss_bytes(&self) -> Option<u64> {
        self.process.as_ref()?.rss_bytes()
    }

    /// Peak resident memory of its process.
    pub(crate) fn peak_rss_bytes(&self) -> Option<u64> {
        self.process.as_ref()?.peak_rss_bytes()
    }

    /// `http://127.0.0.1:PORT`.
    ///
    /// # Errors
    /// The node is not up.
    pub fn api(&self) -> Result<String> {
        Ok(self.file()?.api)
    }

    /// Its libp2p identity.
    ///
    /// # Errors
    /// The node is not up.
    pub fn peer_id(&self) -> Result<String> {
        Ok(self.file()?.peer_id)
    }

    fn file(&self) -> Result<NodeFile> {
        NodeFile::read(&self.data()).ok_or_else(|| anyhow!("{} is not up", self.name()))
    }

    /// The arguments of the node's command.
    fn args(&self, start: &Start) -> Vec<OsString> {
        let mut args: Vec<OsString> = match start {
            Start::New => vec!["up".into(), "--new".into()],
            Start::Join(invite) => vec!["join".into(), invite.into()],
            Start::Again => vec!["up".into()],
        };
        let is_given = |name: &str| self.spec.flags.iter().any(|given| given == name);
        let mut flag = |name: &str, value: OsString| args.extend([name.into(), value]);
        flag("--data", self.data().into());
        let address = self.host.as_ref().map_or(Ipv4Addr::LOCALHOST, |host| host.address());
        if !is_given("--listen") {
            flag("--listen", format!("/ip4/{address}/udp/{}/quic-v1", self.port).into());
            flag("--listen", format!("/ip4/{address}/tcp/{}", self.port).into());
        }
        let is_alone = self.host.is_some() && !self.shares_host;
        if !is_given("--api") {
            let port = if is_alone { MACHINE_API_PORT } else { 0 };
            flag("--api", format!("127.0.0.1:{port}").into());
        }
        flag("--memory", self.spec.memory_bytes.to_string().into());
        if self.spec.kv_tokens > 0 {
            flag("--kv-tokens", self.spec.kv_tokens.to_string().into());
        }
        flag("--name", self.name().into());
        flag("--mdns", "false".into());
        let executor = self.launcher.executor();
        if executor != ExecutorKind::default() && !is_given("--executor") {
            flag("--executor", executor.name().into());
        }
        args.extend(self.spec.flags.iter().cloned());
        args
    }

    /// Starts the process and waits until its control socket responds.
    ///
    /// # Errors
    /// The process exits or does not respond. The error includes the log tail.
    pub async fn start(&mut self, start: &Start) -> Result<()> {
        self.spawn(start)?;
        self.wait_up().await
    }

    pub(crate) fn spawn(&mut self, start: &Start) -> Result<()> {
        let mut command = match &self.spec.program {
            Some(line) => {
                let mut shell = Command::new("sh");
                shell.arg("-c").arg(line).current_dir(&self.folder);
                shell
            }
            None => self.launcher.coel(self.args(start)),
        };
        // The node's own `--device` flag overrides this.
        command.env("COEL_DEVICE", "cpu");
        command.envs(self.launcher.node_settings());
        if !self.senses_load {
            command.env("COEL_TEST_LOAD", LOAD_FILE);
        }
        // Ignore the settings that the node saved at earlier starts.
        command.env("COEL_RESET", "all");
        if std::env::var_os("RUST_LOG").is_none() {
            command.env("RUST_LOG", "info,openraft=warn");
        }
        command.envs(self.spec.env.iter().cloned());
        if !self.spec.cores.is_empty() {
            command = process::pinned(&self.spec.cores, &command);
        }
        if let Some(host) = &self.host {
            command = host.run(&command);
        }
        let process = Process::start(command, &self.log());
        self.process = Some(process.with_context(|| format!("cannot start {}", self.name()))?);
        Ok(())
    }

    pub(crate) async fn wait_up(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            // Compare the pid, because a killed process leaves a stale node file behind.
            if self.file().is_ok_and(|file| Some(file.pid) == self.pid()) && self.status().await.is_ok() {
                return Ok(());
            }
            self.check_alive()?;
            if Instant::now() > deadline {
                bail!("{} did not come up within {} s\n{}", self.name(), START_TIMEOUT.as_secs(), self.tail());
            }
            tokio::time::sleep(START_POLL).await;
        }
    }

    /// Whether the process runs.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| process.ended().is_none())
    }

    /// # Errors
    /// The process has exited or never started. After an exit, the error includes the status and the log tail.
    pub fn check_alive(&mut self) -> Result<()> {
        match self.process.as_mut().map(Process::ended) {
            Some(None) => Ok(()),
            Some(Some(ended)) => bail!("{} {}\n{}", self.name(), describe(ended), self.tail()),
            None => bail!("{} was not started", self.name()),
        }
    }

    /// Sends a request over the control socket.
    ///
    /// # Errors
    /// The node refuses the request or is not running.
    pub async fn ask<T: DeserializeOwned>(&self, request: ControlRequest) -> Result<T> {
        self.follow(request, |_, _, _| {}).await
    }

    /// Like [`ask`](Self::ask), but `progress` receives each step's name, the amount done and the total.
    ///
    /// # Errors
    /// The node refuses the request or is not running.
    pub async fn follow<T: DeserializeOwned>(
        &self,
        request: ControlRequest,
        progress: impl FnMut(&str, u64, u64),
    ) -> Result<T> {
        requests::follow(&self.data(), request, progress).await.with_context(|| format!("asking {}", self.name()))
    }

    /// Imports the checkpoint in `dir`, and waits until it is sliced and calibrated.
    ///
    /// # Errors
    /// The node refuses the checkpoint or is not running.
    pub async fn import(&self, dir: PathBuf, name: Option<&str>) -> Result<ModelInfo> {
        self.ask(requests::import(dir, name, Until::Complete)).await
    }

    /// Runs `coel ARGS` on its data folder, and fails if the command does.
    pub(crate) async fn run(&self, args: &[&str]) -> Result<()> {
        self.output(args).await.map(drop)
    }

    /// Like [`run`](Self::run), and returns the command's stdout. The command gets the node's cloud variables.
    pub(crate) async fn output(&self, args: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(self.launcher.coel(args));
        let line = args.join(" ");
        command.arg("--data").arg(self.data()).kill_on_drop(true);
        command.envs(self.spec.env.iter().filter(|(name, _)| name.to_str().is_some_and(Environment::reads)).cloned());
        let output = tokio::time::timeout(COMMAND_TIMEOUT, command.output()).await;
        let output = output.with_context(|| format!("`coel {line}` did not end\n{}", self.tail()))??;
        ensure!(output.status.success(), "`coel {line}`: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The node's view of itself and the mesh.
    ///
    /// # Errors
    /// The node does not respond.
    pub async fn status(&self) -> Result<StatusDocument> {
        let answer = tokio::time::timeout(STATUS_TIMEOUT, self.ask(ControlRequest::Status)).await;
        answer
            .map_err(|_| anyhow!("{} did not report its status within {} s", self.name(), STATUS_TIMEOUT.as_secs()))?
    }

    /// Sends SIGSTOP. The node stops responding, but its connections stay open.
    pub fn suspend(&mut self) {
        self.signal(Signal::Suspend);
    }

    /// Sends SIGCONT.
    pub fn resume(&mut self) {
        self.signal(Signal::Resume);
    }

    /// Gives its threads idle priority. Only on Linux.
    pub(crate) fn give_way(&self) {
        self.pid().into_iter().for_each(linux::give_way);
    }

    pub(crate) fn signal(&mut self, signal: Signal) {
        if let Some(process) = &mut self.process {
            process.send(signal);
        }
    }

    /// Sends SIGTERM, without waiting for the graceful shutdown.
    pub fn terminate(&mut self) {
        self.signal(Signal::Terminate);
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        if let Some(process) = &mut self.process {
            process.kill();
        }
    }

    /// Stops the node by a control request, or by SIGTERM if that fails, and kills it after a timeout. Returns whether
    /// it exited gracefully.
    pub async fn stop(&mut self) -> bool {
        if !self.is_running() {
            return true;
        }
        let request = self.ask::<serde_json::Value>(ControlRequest::Stop);
        let is_accepted = matches!(tokio::time::timeout(STATUS_TIMEOUT, request).await, Ok(Ok(_)));
        let Some(process) = &mut self.process else {
            return true;
        };
        if !is_accepted {
            process.send(Signal::Terminate);
        }
        let ended = process.wait(STOP_TIMEOUT).await.is_some();
        process.kill();
        ended
    }

    /// Waits for the process to exit. `None` on timeout, or if it never started.
    pub async fn wait_end(&mut self) -> Option<std::process::ExitStatus> {
        self.process.as_mut()?.wait(START_TIMEOUT).await
    }

    /// The last lines of its log.
    pub fn tail(&self) -> String {
        process::log_tail(&self.log())
    }
}

/// Copies a stopped node's data folder. Blobs, which are named by their hash and never change, are linked if possible.
pub(crate) fn clone_data(from: &Path, to: &Path) -> Result<()> {
    // A blob's name is its hash in hex.
    copy_or_link(from, to, |name| name.len() == 2 * blake3::OUT_LEN)
}

/// A port that is free for TCP and UDP on loopback. It is below the ephemeral range, so that it stays free while the
/// node restarts. Each process starts its search at a different port.
pub(crate) fn free_port() -> Result<u16> {
    const PORTS: std::ops::Range<u16> = 20_000..32_000;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let span = u32::from(PORTS.end - PORTS.start);
    let start = std::process::id().wrapping_mul(97) % span;
    for _ in 0..PORTS.len() {
        let step = u32::from(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = PORTS.start + ((start + step) % span) as u16;
        let address = (Ipv4Addr::LOCALHOST, port);
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return Ok(port);
        }
    }
    bail!("no port between {} and {} is free on 127.0.0.1", PORTS.start, PORTS.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(root: &Path) -> Node {
        let flags = vec!["--peer".into(), "x".into()];
        let spec = NodeSpec { name: "a".into(), memory_bytes: 7, kv_tokens: 9, flags, ..NodeSpec::default() };
        Node::new(root, Launcher::of("false"), spec).unwrap()
    }

    #[test]
    fn a_node_is_started_again_with_the_same_address() {
        let root = tempfile::tempdir().unwrap();
        let node = node(root.path());
        let (first, again) = (node.args(&Start::New), node.args(&Start::Again));
        assert_eq!(first[2..], again[1..]);
        assert!(again.contains(&"--memory".into()) && again.contains(&"7".into()) && again.ends_with(&["x".into()]));
    }

    #[cfg(unix)]
    #[tokio::test]
    async fn early_exit_is_reported_with_the_log_tail() {
        let root = tempfile::tempdir().unwrap();
        let mut node = node(root.path());
        std::fs::write(node.log(), "first\nlast words\n").unwrap();
        let error = node.start(&Start::New).await.unwrap_err().to_string();
        assert!(error.contains("a ended with exit code 1") && error.contains("last words"), "{error}");
        assert!(node.stop().await);
    }

    #[test]
    fn free_ports_are_distinct() {
        assert_ne!(free_port().unwrap(), free_port().unwrap());
    }
}
