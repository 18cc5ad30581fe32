//! Emulated machines: one network namespace each, connected by shaped links.
//!
//! Each namespace has a TUN device whose packets come to this process, so the links apply to any program in it.
//! [`relay`] forwards the packets as [`switch`] and [`link`] decide. The caller must be root in a network namespace
//! (`unshare --user --map-root-user --net`). A namespace lives as long as its [`Host`], and never outlives this
//! process.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use coel_os::sync::lock;
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use self::switch::Switch;
use crate::system::linux;
use crate::system::process::{self, Process};

pub mod link;
pub mod nat;
#[cfg(target_os = "linux")]
mod relay;
pub(crate) mod switch;

#[cfg(not(target_os = "linux"))]
mod relay {
    use std::io::{ErrorKind, Result};

    use super::{Arc, File, Mutex, Switch};

    pub fn device(_: &str) -> Result<File> {
        Err(ErrorKind::Unsupported.into())
    }

    pub fn start(_: Vec<File>, _: &Arc<Mutex<Switch>>) -> Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}

const NAMESPACE_TIMEOUT: Duration = Duration::from_secs(10);
/// No process listens on this port, so a connection is refused after one round trip.
const CLOSED_PORT: u16 = 9;

/// A handle to the links between machines. They forward packets while any clone exists.
#[derive(Debug, Clone)]
pub struct Links(Arc<Mutex<Switch>>);

impl Links {
    /// Gives access to the links. Forwarding pauses while the lock is held.
    pub fn lock(&self) -> MutexGuard<'_, Switch> {
        lock(&self.0)
    }
}

/// An emulated machine's network namespace.
#[derive(Debug)]
pub struct Host {
    /// Keeps the namespace alive.
    keeper: Process,
    address: Ipv4Addr,
    /// Its NAT router, if it has one.
    router: Option<Box<Host>>,
}

/// Creates `count` machines, fully connected by unshaped links. `seed` determines loss and jitter.
///
/// # Errors
/// `ip` or `/dev/net/tun` is missing, or the caller may not create network namespaces.
pub async fn hosts(count: u8, seed: u64, folder: &Path) -> Result<(Links, Vec<Host>)> {
    linux::require("emulating links")?;
    let mut hosts = Vec::new();
    let mut devices = Vec::new();
    for machine in 0..usize::from(count) {
        let (host, device) = Host::new(machine, folder).await?;
        hosts.push(host);
        devices.push(device);
    }
    let switch = Arc::new(Mutex::new(Switch::new(hosts.len(), seed, Instant::now())));
    relay::start(devices, &switch).context("cannot start the relay")?;
    Ok((Links(switch), hosts))
}

impl Host {
    /// Creates a namespace without a network device.
    async fn begin(address: Ipv4Addr, folder: &Path) -> Result<Self> {
        let mut keeper = Command::new("unshare");
        keeper.args(["--net", "sleep", "infinity"]);
        let keeper = Process::start(keeper, &folder.join("network.log")).context("cannot run unshare")?;
        let host = Self { keeper, address, router: None };
        let ours = std::fs::read_link("/proc/self/ns/net")?;
        // The keeper shares our namespace until it has called `unshare`.
        let has_own_namespace = async {
            while std::fs::read_link(host.namespace()).ok().is_none_or(|namespace| namespace == ours) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(NAMESPACE_TIMEOUT, has_own_namespace)
            .await
            .context("timed out creating a network namespace")?;
        Ok(host)
    }

    /// Creates a machine, and returns it with its TUN device.
    async fn new(machine: usize, folder: &Path) -> Result<(Self, File)> {
        let host = Self::begin(switch::address(machine), folder).await?;
        let name = format!("coel{machine}");
        let device = relay::device(&name).context("cannot create a network device with /dev/net/tun")?;
        let mut move_device = Command::new("ip");
        move_device.args(["link", "set", &name, "netns", &host.keeper.pid().to_string(), "name", "eth0"]);
        finish(move_device)?;
        let address = format!("{}/23", host.address);
        for ip_args in [
            &["addr", "add", &address, "dev", "eth0"][..],
            &["link", "set", "eth0", "up"],
            &["link", "set", "lo", "up"],
        ] {
            let mut command = Command::new("ip");
            command.args(ip_args);
            finish(host.run(&command))?;
        }
        Ok((host, device))
    }

    /// Its network namespace, for [`visit`].
    pub fn namespace(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.keeper.pid()).into()
    }

    /// Its IP address, which is private if it is behind a NAT.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Replaces its address, as DHCP may. Packets to the old one are lost.
    ///
    /// # Errors
    /// The address was already changed, or the machine is behind a NAT.
    pub fn change_address(&self) -> Result<Ipv4Addr> {
        let old = self.address;
        let new = switch::second_address(self.address);
        shell(self, &format!("ip addr del {old}/23 dev eth0; ip addr add {new}/23 dev eth0"))?;
        Ok(new)
    }

    /// Wraps `command` to run in this machine's namespace.
    pub fn run(&self, command: &Command) -> Command {
        process::through(Command::new("nsenter").arg(format!("--net={}", self.namespace().display())), command)
    }
}

/// Runs a task on a new thread in a machine's network namespace.
///
/// # Errors
/// The namespace is gone, or the thread may not enter it.
pub async fn visit<F: Future>(namespace: PathBuf, task: impl FnOnce() -> F + Send + 'static) -> Result<F::Output>
where
    F::Output: Send + 'static,
{
    let (mut sender, result) = oneshot::channel();
    let visit = move || {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
        let output = File::open(namespace)
            .and_then(|namespace| linux::enter_network(&namespace))
            .and_then(|()| runtime())
            .map(|runtime| {
                runtime.block_on(async {
                    tokio::select! {
                        output = task() => Some(output),
                        // The caller was cancelled.
                        () = sender.closed() => None,
                    }
                })
            });
        if let Some(output) = output.transpose() {
            let _ = sender.send(output);
        }
    };
    std::thread::Builder::new().name("visitor".into()).spawn(visit).context("cannot start a thread")?;
    result.await.context("the task did not end")?.context("cannot enter a network namespace")
}

/// Measures the round-trip time from the caller's namespace, by connecting to a closed port.
pub(crate) async fn round_trip(to: Ipv4Addr) -> Duration {
    let begun = Instant::now();
    let _ = TcpStream::connect((to, CLOSED_PORT)).await;
    begun.elapsed()
}

/// Runs a command to its end, and fails with its stderr unless it succeeds.
fn finish(mut command: Command) -> Result<()> {
    let ended = command.output().with_context(|| format!("cannot run {}", command.get_program().display()))?;
    if !ended.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&ended.stderr).trim());
    }
    Ok(())
}

/// Runs a shell script on a machine, and stops at the first failure.
fn shell(host: &Host, lines: &str) -> Result<()> {
    let mut command = Command::new("sh");
    command.args(["-ec", lines]);
    finish(host.run(&command))
}
