//! Power cuts and SIGKILL on three nodes under writes: no acknowledged command is lost, the logs never diverge, and the
//! nodes converge again.
//!
//! The commands are invites, and each one that a node returned must be in every node's state. The seed determines the
//! victims, the timing and the data that survives, but not process scheduling.
//!
//! `COEL_POWER_CUT_ROUNDS` and `COEL_POWER_CUT_SEED` set the number of rounds and the seed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use coel_node::control::{ControlRequest, Scope};
use coel_node::mesh::admission::invite::Invite;
use coel_node::mesh::admission::verifier::invite_verifier;
use coel_node::monitor::status::StatusDocument;
use coel_store::{MeshState, Recovery, TokenHash};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::faults::disk::copy_folder;
use coel_testnet::faults::power_cut::{Disk, compile};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::support::{guarded, launcher, setting, spec, turn, until};

const NODES: [&str; 3] = ["a", "b", "c"];
/// Default number of rounds. A round takes a few seconds.
const ROUNDS: usize = 4;
/// Rounds between audits, which read the logs from disk.
const ROUNDS_TO_AUDIT: usize = 4;
/// Maximum commands per round. The state keeps 1,024 invites, enough for the commands of two audit intervals.
const COMMANDS_MAX: usize = 120;
const _: () = assert!(2 * ROUNDS_TO_AUDIT * COMMANDS_MAX < 1024);
/// Pause of a writer whose command failed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The commands that were acknowledged.
#[derive(Default)]
struct Acknowledged {
    /// Invites acknowledged since the last audit.
    since: BTreeSet<TokenHash>,
    total: usize,
}

/// Writes commands to all nodes concurrently, until dropped.
struct Load {
    /// Number of acknowledged commands.
    acknowledged: watch::Receiver<usize>,
    _writers: JoinSet<()>,
}

impl Load {
    fn on(nodes: &[PathBuf], into: &Arc<Mutex<Acknowledged>>) -> Self {
        let (count, acknowledged) = watch::channel(0);
        let mut writers = JoinSet::new();
        for data in nodes {
            let (data, into, count) = (data.clone(), Arc::clone(into), count.clone());
            writers.spawn(async move {
                for _ in 0..COMMANDS_MAX / NODES.len() {
                    let request = ControlRequest::Invite { uses: 1, ttl_s: 86_400 };
                    match Scope::from(data.as_path()).ask::<String>(request).await {
                        Ok(line) => {
                            let invite: Invite = line.parse().unwrap();
                            let mut into = into.lock().unwrap();
                            into.since.insert(invite_verifier(&invite.token));
                            into.total += 1;
                            count.send_modify(|count| *count += 1);
                        }
                        Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                    }
                }
            });
        }
        Self { acknowledged, _writers: writers }
    }

    /// Waits until `count` commands are acknowledged, or the writers have finished.
    async fn reaches(&mut self, count: usize) {
        let _ = guarded(self.acknowledged.wait_for(|acknowledged| *acknowledged >= count)).await;
    }
}

struct Cluster {
    mesh: Mesh,
    disks: Vec<Disk>,
    rng: StdRng,
    acknowledged: Arc<Mutex<Acknowledged>>,
    /// The commands that the last audit looked for.
    audited: BTreeSet<TokenHash>,
    cuts: usize,
    kills: usize,
}

impl Cluster {
    async fn new(seed: u64) -> Self {
        let mut mesh = Mesh::new(launcher()).unwrap();
        let library = compile(mesh.folder()).unwrap();
        let mut disks = Vec::new();
        for (index, name) in NODES.into_iter().enumerate() {
            let start = match index {
                0 => Start::New,
                _ => Start::Join(mesh.invite(1).await.unwrap()),
            };
            let node = mesh.add(spec(name)).unwrap();
            let disk = Disk::of(node.folder()).unwrap();
            disk.settle().unwrap();
            node.set_env(disk.env(&library));
            mesh.node(index).start(&start).await.unwrap();
            disks.push(disk);
        }
        let all_vote = |status: &StatusDocument| status.nodes.len() == 3 && status.nodes.iter().all(|node| node.voter);
        for index in 0..NODES.len() {
            until(&mut mesh, index, "three voters", all_vote).await;
        }
        let rng = StdRng::seed_from_u64(seed);
        Self { mesh, disks, rng, acknowledged: Arc::default(), audited: BTreeSet::new(), cuts: 0, kills: 0 }
    }

    async fn pause(&mut self, at_most_ms: u64) {
        let pause = self.rng.random_range(0..=at_most_ms);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }

    /// Kills a node, and sometimes cuts its power too.
    fn strike(&mut self, index: usize) {
        self.mesh.node(index).kill();
        if self.rng.random_bool(0.6) {
            self.disks[index].cut(&mut self.rng).unwrap();
            self.cuts += 1;
        } else {
            self.kills += 1;
        }
    }

    async fn start(&mut self, index: usize) {
        self.pause(1000).await;
        if self.rng.random_bool(0.2) {
            // Crash it again during startup.
            let limit = Duration::from_millis(self.rng.random_range(0..600));
            let _ = tokio::time::timeout(limit, self.mesh.node(index).start(&Start::Again)).await;
            self.strike(index);
        }
        self.mesh.node(index).start(&Start::Again).await.unwrap();
    }

    /// Crashes and restarts some nodes while commands are written to all of them.
    async fn round(&mut self) {
        let nodes: Vec<PathBuf> = self.mesh.nodes().iter().map(|node| node.data()).collect();
        let mut load = Load::on(&nodes, &self.acknowledged);
        let mut victims: Vec<usize> = (0..NODES.len()).collect();
        victims.shuffle(&mut self.rng);
        victims.truncate(self.rng.random_range(1..=NODES.len()));
        load.reaches(self.rng.random_range(0..COMMANDS_MAX / 3)).await;
        for &victim in &victims {
            self.pause(40).await;
            self.strike(victim);
        }
        victims.shuffle(&mut self.rng);
        for &victim in &victims {
            self.start(victim).await;
        }
    }

    /// Waits until all nodes have applied the same entries, and checks that their states are equal. Returns the applied
    /// index.
    async fn converge(&mut self) -> u64 {
        let mut reached = 0;
        for index in 0..NODES.len() {
            until(&mut self.mesh, index, "a leader", |status| status.leader.is_some()).await;
        }
        loop {
            let statuses = self.mesh.statuses().await;
            let statuses: Vec<StatusDocument> = statuses.into_iter().map(|status| status.unwrap()).collect();
            let of = |status: &StatusDocument| (status.leader, status.applied);
            let is_equal = statuses.iter().all(|status| of(status) == of(&statuses[0])) && statuses[0].leader.is_some();
            if is_equal {
                let first = &statuses[0];
                assert!(statuses.iter().all(|status| status.state_hash == first.state_hash), "diverged: {statuses:#?}");
                assert!(statuses.iter().all(|status| status.mesh == first.mesh && status.nodes.len() == NODES.len()));
                let ids: Vec<u64> = statuses.iter().map(|status| status.node_id.0).collect();
                assert_eq!(ids, [1, 2, 3]);
                return first.applied;
            }
            reached += 1;
            assert!(reached < 1800, "they do not converge: {statuses:#?}\n{}", self.mesh.last_words().await);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Crashes all nodes, and checks each log for the acknowledged commands. Entries after those may differ between
    /// logs.
    async fn audit(&mut self) {
        for index in 0..NODES.len() {
            self.strike(index);
        }
        let expected = std::mem::take(&mut self.acknowledged.lock().unwrap().since);
        for (index, name) in NODES.into_iter().enumerate() {
            let state = read_log(&self.mesh.nodes()[index].data()).await;
            let lost = self.audited.union(&expected).filter(|token| !state.invites.contains_key(token)).count();
            assert_eq!(lost, 0, "acknowledged commands that node {name} does not have");
        }
        self.audited = expected;
        for index in 0..NODES.len() {
            self.mesh.node(index).start(&Start::Again).await.unwrap();
        }
    }
}

/// The state in a stopped node's log. Opening a log runs crash recovery, so this opens a copy.
async fn read_log(data: &Path) -> MeshState {
    let copy = tempfile::tempdir().unwrap();
    copy_folder(&data.join("log"), &copy.path().join("log")).unwrap();
    Recovery::open(copy.path()).await.unwrap().state().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run by .ci/full slow"]
async fn acknowledged_commands_survive_power_cuts_and_kills() {
    let _turn = turn().await;
    let rounds = setting("COEL_POWER_CUT_ROUNDS").unwrap_or(ROUNDS);
    let seed = setting("COEL_POWER_CUT_SEED").unwrap_or_else(crate::support::seed);
    eprintln!("COEL_POWER_CUT_SEED={seed} COEL_POWER_CUT_ROUNDS={rounds}");
    let mut cluster = Cluster::new(seed).await;
    let mut applied = cluster.converge().await;
    for round in 1..=rounds {
        cluster.round().await;
        let now = cluster.converge().await;
        assert!(now >= applied, "round {round}: {now} entries are applied, after {applied} before");
        applied = now;
        if round % ROUNDS_TO_AUDIT == 0 || round == rounds {
            cluster.audit().await;
            applied = applied.max(cluster.converge().await);
            let total = cluster.acknowledged.lock().unwrap().total;
            let (cuts, kills) = (cluster.cuts, cluster.kills);
            eprintln!("round {round}: {cuts} power cuts, {kills} kills, {total} commands acknowledged, none lost");
        }
    }
}
