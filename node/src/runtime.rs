//! Runs one node: starts its tasks in order, supervises them, and stops them in order.
//!
//! Each task gets only the handles that it needs. Invariants: only one process runs on a data folder; a failed task
//! stops the node; an address is announced only once the node listens on it; and HTTP responds only once commands can
//! reach the node.

mod api_pull;
mod certificate;
mod open;
mod owner;
mod service;
mod tasks;
mod wiring;

use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coel_api::http;
use coel_api::http::protection::{Protection, serve_protected};
use coel_api::http::tls::Tls;
use coel_api::service::api_url;
use coel_base::shell::shell_path;
use coel_base::system::run_blocking;
use coel_gossip::{Handle, Identity, Multiaddr, PeerId, StartError};
use coel_model::serve::device;
use coel_model::serve::device_name::{Device, DeviceError};
use coel_model::serve::disk::PromptCache;
use coel_model::serve::scratch::gpu_memory;
use coel_model::system::guest::set_background_yields;
use coel_os::access::{Open, create_private_folder, open_private, write_private};
use coel_os::channel::{PATH_BYTES_MAX, connect, short_temp_dir};
use coel_os::file::Stamp;
use coel_os::process::{limit_free_heap, open_files_max, raise_open_files};
use coel_os::signals::{Stop, StopSignals};
use coel_placement::budget::Limits;
use coel_placement::size::Size;
use coel_store::{Blobs, Log, LogError, drop_ballast, make_data_private, take_ballast};
use coel_weights::input::fault;
use futures::future::join_all;
use open::{open, open_log};
pub(crate) use owner::check_owner;
use tasks::Running;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};
use wiring::{Node, wire_up};

use crate::config::{NodeConfig, TlsFiles};
use crate::control::{LOCK_NAME, Listener, NodeFile, SOCKET_NAME, dispatch};
use crate::deployment::hosting::Broker;
use crate::deployment::hosting::broker::Devices;
use crate::deployment::hosting::budget::Request;
use crate::mesh;
use crate::mesh::admission::invite::Invite;
use crate::mesh::admission::protocol::JoinError;
use crate::mesh::keys::MeshKeys;
use crate::mesh::membership::data_folder::no_mesh;
use crate::mesh::membership::former_member::LEFT_MARKER;
use crate::mesh::membership::identity::{self, IdentityError};
use crate::mesh::membership::readmission::Readmitted;
use crate::mesh::membership::{duplicate, removal};
use crate::mesh::{MeshView, prompt_cache};
use crate::util::lifecycle::Lifecycle;
use crate::util::removed::Removed;
use crate::util::workers::spawn_for_clients;
use crate::util::{beat, test_variables};

/// Time to wait for a port that another process holds, since that process may be about to exit.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time to wait for a port after an in-process restart, while the old connections close. A QUIC handshake times out
/// after 10 s.
const RESTART_PORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between attempts to bind a port that is in use.
const PORT_RETRY: Duration = Duration::from_millis(250);
/// Time to wait for a command such as `coel ls`, which locks the folder of a stopped node while it reads it.
const READER_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between a node's attempts to lock its folder. It is far shorter than a reader's, so that readers which
/// follow each other do not keep the node out.
const LOCK_RETRY: Duration = Duration::from_millis(10);
const BALLAST_PERIOD: Duration = Duration::from_secs(60);

/// The way in which a node enters a mesh.
#[derive(Debug)]
pub(crate) enum Origin {
    /// Creates a new mesh.
    New,
    /// Resumes the membership in its data folder.
    Existing,
    /// Joins with an invite.
    Join(Invite),
}

/// An error that prevented a node from starting, or stopped it.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another process has locked the data folder.
    #[error("the data folder {} is in use by another coel process; stop its node with `coel stop`, give it new flags with `coel restart`, or choose another folder with --data", .0.display())]
    InUse(PathBuf),
    /// The data folder is another user's.
    #[error("{0}")]
    OtherOwner(#[from] owner::OtherOwner),
    /// The data folder is in a mesh already.
    #[error("the data folder {} already belongs to a mesh; start it with `coel up --data {}`, or choose another folder with --data", .0.display(), shell_path(.0))]
    HasMesh(PathBuf),
    /// The data folder is in no mesh.
    #[error("{}", no_mesh(.0))]
    NoMesh(PathBuf),
    /// HTTP cannot listen.
    #[error("the API cannot listen on {address}: {source}; free that port, or choose another address with --api")]
    Api { address: SocketAddr, source: std::io::Error },
    /// An operating system error.
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
    /// The requested device does not exist.
    #[error("{0}")]
    Device(#[from] DeviceError),
    /// `--vram` is set, but no GPU can be used.
    #[error(
        "--vram {vram} is set, but --device {device} found no usable GPU; run with --device cuda:N to see why, or start without \
         --vram (`--reset vram` if it is remembered)"
    )]
    VramOfCpu { vram: Size, device: String },
    /// The swarm did not start.
    #[error("{0}")]
    Gossip(#[from] StartError),
    /// The identity is unusable.
    #[error("{0}")]
    Identity(#[from] IdentityError),
    /// The identity file was removed or replaced.
    #[error(
        "the log in {} belongs to a node with another identity. Restore its identity.key, rejoin with `coel join INVITE`, or, if \
         the mesh's voters are permanently lost, continue from this copy with `coel recover`", .0.display()
    )]
    OtherIdentity(PathBuf),
    /// Another process is running with this node's identity.
    #[error(
        "another process runs with the identity of this node, {}, and started before this one: the data folder {} is a copy or a \
         restored backup of a running node. This process has stopped; run only one of the two. To make this a separate node, give it \
         an empty data folder: `coel join INVITE --data DIR`",
        peer, data.display()
    )]
    Duplicate { data: PathBuf, peer: PeerId },
    /// The log could not be opened.
    #[error("{0}")]
    Log(#[from] LogError),
    /// The blob store could not be opened.
    #[error("{0}")]
    Blobs(#[from] coel_store::BlobError),
    /// The join failed.
    #[error("{0}")]
    Join(#[from] JoinError),
    /// A task of the running node failed permanently.
    #[error("{0}")]
    Fatal(String),
}

fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> RunError {
    let what = what.into();
    move |source| RunError::Io { what, source }
}

/// The events that stop the node, in addition to SIGTERM.
pub(crate) struct Shutdown {
    /// Whether SIGINT stops the node.
    pub on_interrupt: bool,
    pub requested: CancellationToken,
}

impl Default for Shutdown {
    fn default() -> Self {
        Self { on_interrupt: true, requested: CancellationToken::new() }
    }
}

/// Why a node has ended without an error of its own.
pub(crate) enum Exit {
    Stopped,
    /// It is no longer a member, so starting it again does not help.
    Removed(Removed),
}

/// Whether the data folder belongs to a mesh.
pub(crate) fn has_mesh(data: &Path) -> bool {
    Log::exists(data) || Readmitted::read(data).is_some()
}

/// Whether a node has been in a mesh on this data folder, or has been admitted to one.
pub(crate) fn had_mesh(data: &Path) -> bool {
    data.join("index").exists() || !mesh::membership::bootstrap::read(data).is_empty()
}

/// Whether the folder has no mesh because its node has left one, and not because its log was lost.
pub(crate) fn has_left(data: &Path) -> bool {
    data.join(LEFT_MARKER).exists()
}

/// Runs a node until `shutdown`, `coel leave` or a fatal error stops it. Once the node listens, calls `started` with
/// the limits on the selected device.
///
/// # Errors
/// [`RunError`]. Everything that was started has been stopped.
pub(crate) async fn run_until(
    mut config: NodeConfig,
    origin: Origin,
    shutdown: Shutdown,
    started: impl FnOnce(&NodeFile, &Limits) + Send,
) -> Result<Exit, RunError> {
    let mut signals = Signals::new(shutdown).map_err(io("signals"))?;
    let data = config.data.clone();
    let tls =
        config.tls.as_ref().map(TlsFiles::load).transpose().map_err(|error| RunError::Fatal(error.to_string()))?;
    create_private_folder(&data).map_err(data_fault(&data))?;
    let lock_file = lock_after_readers(&data).await?;
    make_data_private(&data);
    // Tells `coel logs` when a node last started. The node itself does not need it.
    let _ = lock_file.set_modified(SystemTime::now());
    // Remove a stale file, left by a node that was killed or copied with the folder.
    NodeFile::remove(&data);
    raise_open_files();
    limit_free_heap(config.limits.memory_bytes);
    set_background_yields(config.engine.yields);
    // Open the prompt cache before anything else is written, so that it can free space on a full disk.
    let folder = data.clone();
    let cache_bytes = config.cache_disk_bytes;
    // While `_reclaimable` lives, the cache shrinks whenever weights or databases need its space.
    let (cache, _reclaimable) = run_blocking(move || prompt_cache::open(folder, cache_bytes)).await;
    // Deletes the ballast file only if the disk is too full to open the databases.
    drop_ballast(&data);
    match (&origin, has_mesh(&data), removal::of_folder(&data).await) {
        (Origin::Existing, _, Some(removed)) => return Ok(Exit::Removed(removed)),
        (Origin::New, true, None) => return Err(RunError::HasMesh(data)),
        (Origin::Existing, false, None) => return Err(RunError::NoMesh(data)),
        _ => {}
    }
    let request = Request::of(&config);
    let wanted_devices = config.devices().to_vec();
    let devices = if config.store_only {
        Devices { limits: vec![config.limits], ..Devices::default() }
    } else {
        tokio::select! {
            devices = run_blocking(move || select_devices(request, &wanted_devices)) => devices?,
            () = signals.received() => return Ok(Exit::Stopped),
        }
    };
    let mut broker = Broker::with(devices);
    let limits = broker.limits();
    let identity = identity::load_or_create(&data.join("identity.key"))?;
    if let Some(address) = duplicate::find(&data, &identity).await? {
        error!(%address, "another process with the identity of this node listens there");
        return Err(RunError::Duplicate { data, peer: identity.peer_id() });
    }
    // A machine-wide lock on the identity, held until this function returns. If another process has it, this is an
    // error only for the sole member of a mesh.
    let mut identity_lock = duplicate::claim(&identity);
    if identity_lock.is_none() && Log::exists(&data) && Log::is_alone(&data).await.unwrap_or(false) {
        // The other process may be about to exit.
        tokio::time::sleep(PORT_TIMEOUT).await;
        identity_lock = duplicate::claim(&identity);
        if identity_lock.is_none() {
            return Err(RunError::Duplicate { data, peer: identity.peer_id() });
        }
    }
    let mut started = Some(started);
    let mut report_first_start = |file: &NodeFile| {
        if let Some(started) = started.take() {
            started(file, &limits);
        }
    };
    let mut origin = origin;
    let mut kept_blobs = None;
    loop {
        let kept = Kept { blobs: kept_blobs, cache: cache.clone(), tls: tls.clone() };
        let ended = run_once(
            config.clone(),
            broker.clone(),
            identity.clone(),
            origin,
            kept,
            &mut report_first_start,
            &mut signals,
        )
        .await?;
        let (api, blobs) = match ended {
            Ended::Restart { api, blobs } => (api, blobs),
            Ended::Exit(exit) => return Ok(exit),
        };
        // Restart on the same port, so that clients can reconnect.
        config.api = api;
        origin = Origin::Existing;
        kept_blobs = Some(blobs);
        broker = Broker::with(broker.devices());
    }
}

/// Selects and checks each device, which takes seconds on a GPU, and derives its limits from its free memory.
fn select_devices(request: Request, wanted: &[Device]) -> Result<Devices, RunError> {
    let mut devices = Devices::default();
    for request in wanted.iter().map(|device| request.on(*device)) {
        let selection = device::select(request.device, request.executor)?;
        if let (Some(vram), Device::Cpu) = (request.limits.vram_bytes, selection.device) {
            return Err(RunError::VramOfCpu { vram: Size(vram), device: request.device.to_string() });
        }
        let gpu = gpu_memory(selection.device, request.executor, None);
        let is_first_device = devices.limits.is_empty();
        if is_first_device && gpu.is_some_and(|gpu| !gpu.is_shared) {
            devices.measured_gpu = Some(selection.device);
        }
        devices.limits.push(request.limits_on(gpu));
        devices.unusable.extend(selection.skipped.iter().filter(|(gpu, _)| selection.is_faulty(*gpu)).cloned());
    }
    Ok(devices)
}

/// The outcome of a run that did not fail.
enum Ended {
    Exit(Exit),
    /// The node restarts, with HTTP at the same address.
    Restart {
        api: SocketAddr,
        /// The blob store, which is reused instead of reopened. Requests and threads of the previous run may keep it
        /// alive for any length of time, and its file lock would prevent opening it again.
        blobs: Arc<Blobs>,
    },
}

/// What outlives a run.
struct Kept {
    /// The blob store of the previous run, if this is a restart.
    blobs: Option<Arc<Blobs>>,
    cache: PromptCache,
    tls: Option<Tls>,
}

/// Runs a node once. The caller holds the data folder's lock.
async fn run_once(
    config: NodeConfig,
    broker: Broker,
    identity: Identity,
    origin: Origin,
    kept: Kept,
    started: &mut (dyn FnMut(&NodeFile) + Send),
    signals: &mut Signals,
) -> Result<Ended, RunError> {
    let Kept { blobs: kept_blobs, cache, tls } = kept;
    let data = config.data.clone();
    let is_restart = kept_blobs.is_some();
    let port_timeout = if is_restart { RESTART_PORT_TIMEOUT } else { PORT_TIMEOUT };
    let newcomer = matches!(origin, Origin::Join(_)) && !Log::exists(&data);
    let api = http::bind(config.api).await.map_err(|source| RunError::Api { address: config.api, source })?;
    let address = api[0].local_addr().map_err(io("HTTP"))?;
    let is_new = matches!(origin, Origin::New);
    let gossip = tokio::select! {
        started = start_network(&config, identity, is_new, port_timeout) => started?,
        () = signals.received() => return Ok(Ended::Exit(Exit::Stopped)),
    };
    duplicate::wait_longer_if_copied(&data, &gossip);
    let opening = async {
        match kept_blobs {
            Some(blobs) => open_log(&config, origin, &gossip, &data).await.map(|log| (log, blobs)),
            None => open(&config, origin, &gossip, &data).await,
        }
    };
    let opened = tokio::select! {
        opened = opening => opened,
        () = signals.received() => {
            gossip.shutdown().await;
            return Ok(Ended::Exit(Exit::Stopped));
        }
    };
    let (log, blobs) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            gossip.shutdown().await;
            return Err(error);
        }
    };
    let lifecycle = Lifecycle::default();
    let node = Node {
        config,
        limits: broker.limits(),
        broker,
        gossip: gossip.clone(),
        log: log.clone(),
        blobs: blobs.clone(),
        cache: cache.clone(),
        newcomer,
        lifecycle: lifecycle.clone(),
    };
    let outcome = serve(node, api, address, tls, started, signals).await;
    NodeFile::remove(&data);
    let removed = lifecycle.removed();
    if let Some(removed) = &removed
        && let Err(error) = removal::record(&data, log.node_id(), log.mesh_id(), removed)
    {
        warn!(%error, "cannot record this node's removal");
    }
    log.shutdown().await;
    let duplicate = gossip.duplicate();
    gossip.shutdown().await;
    if let Some(duplicate) = duplicate {
        // Report the duplicate identity first, because any other error follows from it.
        return Err(RunError::Duplicate { data, peer: duplicate.peer });
    }
    if lifecycle.has_left() || removed.is_some() {
        prompt_cache::abandon(cache).await;
    }
    if lifecycle.has_left() {
        mark_as_left(&data);
        let log = data.join("log");
        std::fs::remove_dir_all(&log).map_err(io(log.display().to_string()))?;
    }
    if let Some(removed) = removed {
        return Ok(Ended::Exit(Exit::Removed(removed)));
    }
    match (outcome, lifecycle.fatal()) {
        (Err(error), _) => Err(error),
        (Ok(()), Some(why)) => Err(RunError::Fatal(why)),
        (Ok(()), None) if lifecycle.is_restarting() => Ok(Ended::Restart { api: address, blobs }),
        (Ok(()), None) => Ok(Ended::Exit(Exit::Stopped)),
    }
}

/// Starts the network, once its ports are free. If only a UDP port stays in use, it starts without QUIC.
async fn start_network(
    config: &NodeConfig,
    identity: Identity,
    is_new: bool,
    port_timeout: Duration,
) -> Result<Handle, RunError> {
    let deadline = tokio::time::Instant::now() + port_timeout;
    let mut listen = config.listen.clone();
    let starts_closed = config.is_closed_while_alone && (is_new || Log::is_alone(&config.data).await.unwrap_or(false));
    let is_tcp = |address: &Multiaddr| address.protocol_stack().any(|name| name == "tcp");
    loop {
        let mut swarm = coel_gossip::Config::new(identity.clone());
        swarm.listen = listen.clone();
        swarm.peers = config.peers.clone();
        swarm.mdns = config.mdns;
        swarm.starts_closed = starts_closed;
        swarm.strangers_max = strangers_max();
        swarm.announced = config.announce.clone();
        swarm.relay = config.relay;
        swarm.status.threshold = config.load_threshold;
        match coel_gossip::start_as(swarm, mesh::membership::releases::agent()).await {
            Err(StartError::PortInUse { .. }) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(PORT_RETRY).await;
            }
            // The deadline has passed. Give up this UDP address, provided that a TCP address remains.
            Err(StartError::PortInUse { address })
                if !is_tcp(&address) && listen.contains(&address) && listen.iter().any(is_tcp) =>
            {
                listen.retain(|other| *other != address);
            }
            Err(error) => return Err(error.into()),
            Ok(gossip) => {
                for address in config.listen.iter().filter(|address| !listen.contains(address)) {
                    warn!(%address, "the UDP port is in use, so QUIC is unavailable; continuing on TCP");
                }
                return Ok(gossip);
            }
        }
    }
}

/// The connection limit for unauthenticated peers. It applies separately to pending and to established connections, and
/// is an eighth of the file descriptor limit, clamped to 8..=64.
fn strangers_max() -> u32 {
    (open_files_max() / 8).clamp(8, 64) as u32
}

/// Creates the ballast file, which reserves disk space, whenever there is room for it. The node deletes the file at
/// startup if the disk is full, so that it can still start.
async fn keep_ballast(data: PathBuf) {
    loop {
        let folder = data.clone();
        run_blocking(move || take_ballast(&folder)).await;
        beat::sleep(BALLAST_PERIOD).await;
    }
}

/// Deletes the prompt cache, and records that the node has left its mesh. The weights are kept, since they are valid in
/// any mesh.
fn mark_as_left(data: &Path) {
    // Opening the cache with a budget of 0 deletes it.
    drop(prompt_cache::open(data.to_owned(), 0));
    // Without the marker, the user only has to create the next mesh with `coel up --new`.
    let _ = write_private(&data.join(LEFT_MARKER), &[]);
}

/// Locks the data folder until the returned file is dropped.
///
/// # Errors
/// [`RunError::InUse`] if another process holds the lock, and [`RunError::OtherOwner`] for root in another user's folder.
pub fn lock(data: &Path) -> Result<File, RunError> {
    check_owner(data)?;
    let path = data.join(LOCK_NAME);
    let file = open_private(&path, Open::Append).map_err(data_fault(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(RunError::InUse(data.to_owned())),
        Err(TryLockError::Error(source)) => Err(data_fault(&path)(source)),
    }
}

/// Like [`lock`], but waits briefly for a process that is not a node.
pub(crate) async fn lock_after_readers(data: &Path) -> Result<File, RunError> {
    let deadline = tokio::time::Instant::now() + READER_TIMEOUT;
    loop {
        match lock(data) {
            Err(RunError::InUse(_)) if tokio::time::Instant::now() < deadline && !is_served(data).await => {
                tokio::time::sleep(LOCK_RETRY).await;
            }
            locked => return locked,
        }
    }
}

/// Whether a node accepts connections on the folder's control socket.
async fn is_served(data: &Path) -> bool {
    let Some(node) = NodeFile::read(data) else { return false };
    connect(&node.socket).await.is_ok()
}

/// Starts the node's tasks, and runs until one of them ends or a stop is requested.
async fn serve(
    node: Node,
    api: Vec<TcpListener>,
    address: SocketAddr,
    tls: Option<Tls>,
    started: &mut (dyn FnMut(&NodeFile) + Send),
    signals: &mut Signals,
) -> Result<(), RunError> {
    if let Some(notice) = test_variables::notice() {
        info!("{notice}");
    }
    let (socket, mut control) = bind_control(&node.config.data)?;
    let (mut running, service) = tasks::start(&node, wire_up(&node, address));
    if let Some((files, tls)) = node.config.tls.clone().zip(tls.clone()) {
        running.tasks.spawn("certificate", certificate::follow(files, tls));
    }
    let file = write_node_file(&node, address, socket)?;
    // Start HTTP only now: a client that sees /healthz respond may run a command, which needs `node.json`.
    let stopping = node.lifecycle.stopping().clone().cancelled_owned();
    let keys = Arc::new(MeshKeys::new(running.view.clone()));
    let protection = Protection { keys: Some(keys), requires_key: node.config.requires_key, tls };
    let options = node.config.http.clone();
    let web = spawn_for_clients(serve_protected(api, Arc::new(service), options, protection, stopping));
    info!(api = file.api, "listening");
    started(&file);

    supervise(&node, &mut running, &mut control, signals).await;

    info!("stopping");
    // If the whole mesh is shutting down, planning around the nodes that have already gone would lose the layout.
    running.view.hold_placement(true);
    hand_over_needed_vote(&node, &running.view).await;
    let served = web.await;
    join_all(running.deployments.all().iter().map(|model| model.loaded.flush_prompt_cache())).await;
    running.tasks.shutdown().await;
    served.map_err(|error| RunError::Fatal(error.to_string()))
}

/// Writes `node.json`, through which commands find the node.
fn write_node_file(node: &Node, api: SocketAddr, socket: PathBuf) -> Result<NodeFile, RunError> {
    let file = NodeFile {
        pid: std::process::id(),
        peer_id: node.gossip.local_peer_id().to_string(),
        name: node.config.name.clone(),
        api: api_url(api, node.config.tls.is_some()),
        socket,
        is_temporary: node.config.is_temporary,
    };
    file.write(&node.config.data).map_err(io("node.json"))?;
    Ok(file)
}

/// Accepts commands until the node begins to stop. A signal, or the end of any task, stops it.
async fn supervise(node: &Node, running: &mut Running, control: &mut Listener, signals: &mut Signals) {
    let Node { gossip, lifecycle, .. } = node;
    loop {
        tokio::select! {
            () = lifecycle.stopping().cancelled() => break,
            () = gossip.stopped() => match gossip.duplicate() {
                // The swarm stops by itself when it finds that this process duplicates another's identity.
                Some(_) => lifecycle.stop(),
                None => lifecycle.fail("the network task has crashed; see the log".into()),
            },
            () = signals.received() => lifecycle.stop(),
            conversation = control.next() => {
                let handles = running.commands.clone();
                let training = running.training.clone();
                spawn_for_clients(dispatch::converse(conversation, handles, training));
            }
            Some(why) = running.tasks.next_end() => lifecycle.fail(why),
        }
    }
}

/// Hands over this node's Raft vote if the quorum depends on it. During a rolling upgrade the node stays a voter
/// instead, so that the upgraded voters can reach a majority and take over.
async fn hand_over_needed_vote(node: &Node, view: &MeshView) {
    let is_upgrading = !view.other_releases().is_empty();
    if is_upgrading || node.lifecycle.is_restarting() || node.lifecycle.has_left() {
        return;
    }
    tokio::select! {
        biased;
        () = node.gossip.stopped() => {}
        () = node.log.hand_over() => {}
    }
}

/// Stop requests for this process. A request that arrives during a restart is kept until the next wait.
struct Signals {
    signals: StopSignals,
    requested: CancellationToken,
}

impl Signals {
    fn new(shutdown: Shutdown) -> std::io::Result<Self> {
        let stops = if shutdown.on_interrupt { &[Stop::Interrupt, Stop::Terminate][..] } else { &[Stop::Terminate] };
        Ok(Self { signals: StopSignals::new(stops)?, requested: shutdown.requested })
    }

    /// Waits for the next stop request.
    async fn received(&mut self) {
        tokio::select! {
            _ = self.signals.next() => {}
            () = self.requested.cancelled() => {}
        }
    }
}

/// Binds the control socket in the data folder. Falls back to a temporary folder if that path is too long or not UTF-8,
/// or if the file system does not support sockets (exFAT, some network shares). The socket's name there contains a hash
/// of the folder's path and inode, so that a folder which takes the place of another does not take its socket.
fn bind_control(data: &Path) -> Result<(PathBuf, Listener), RunError> {
    let in_data = data.join(SOCKET_NAME);
    let inode = Stamp::of(data).map_err(data_fault(data))?.inode;
    let hash = blake3::hash(&[data.as_os_str().as_encoded_bytes(), &inode.to_le_bytes()[..]].concat());
    let name = format!("coel-{}.sock", &hash.to_hex()[..16]);
    let bind = |path: PathBuf| match Listener::bind(&path) {
        Ok(listener) => Ok((path, listener)),
        Err(error) => Err(io("the control socket")(fault::at(&path)(error))),
    };
    let fits = |path: &PathBuf| path.is_absolute() && path.to_str().is_some_and(|text| text.len() <= PATH_BYTES_MAX);
    let preferred = [in_data, std::env::temp_dir().join(&name)];
    for path in preferred.into_iter().filter(fits) {
        if let Ok(bound) = bind(path) {
            return Ok(bound);
        }
    }
    bind(short_temp_dir().join(&name))
}

fn data_fault(path: &Path) -> impl Fn(std::io::Error) -> RunError + '_ {
    move |error| io("cannot use the data folder")(fault::at(path)(error))
}
