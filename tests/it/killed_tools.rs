//! Sends SIGKILL at random points of the weight tools. Rerunning the command must then succeed, and the mesh must lose
//! no weights.
//!
//! The victim is the command, its node, both, or a command on a stopped node's folder. `COEL_KILL_ROUNDS` and
//! `COEL_KILL_SEED` set the number of kills and the seed. The seed determines the tool, the victim and the delay, but
//! not process scheduling.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::system::process::Process;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::precision::all_serve;
use crate::support::{Copy, MODEL, add_members, coel_at, guarded, launcher, lone_node, setting, spec, turn, until};
use crate::weights::{blob_path, hashes, ls, source};

/// Default number of kills.
const ROUNDS: usize = 4;
/// Time for background downloads to finish after a round.
const DOWNLOAD_TIMEOUT_S: usize = 60;
/// Maximum number of files to corrupt before a repair.
const DAMAGED_MAX: usize = 40;
const NODES: [&str; 2] = ["a", "b"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tool {
    Fetch,
    Repair,
    Clean,
    Export,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Victim {
    Command,
    Node,
    Both,
    /// The command, running without a node.
    Alone,
}

/// Every valid combination of tool and victim. `fetch` needs a node.
const KILL_CASES: [(Tool, Victim); 15] = [
    (Tool::Fetch, Victim::Command),
    (Tool::Repair, Victim::Node),
    (Tool::Clean, Victim::Both),
    (Tool::Export, Victim::Alone),
    (Tool::Fetch, Victim::Node),
    (Tool::Repair, Victim::Both),
    (Tool::Clean, Victim::Alone),
    (Tool::Export, Victim::Command),
    (Tool::Fetch, Victim::Both),
    (Tool::Repair, Victim::Alone),
    (Tool::Clean, Victim::Command),
    (Tool::Export, Victim::Node),
    (Tool::Repair, Victim::Command),
    (Tool::Clean, Victim::Node),
    (Tool::Export, Victim::Both),
];

const FETCH: [&str; 5] = ["weights", "fetch", "--all", "--precision", "exact"];

/// Two nodes that can each store the whole model.
struct Rig {
    mesh: Mesh,
    rng: StdRng,
    /// Duration of each tool's last uninterrupted run, by tool and by whether the node was stopped.
    takes: BTreeMap<(Tool, bool), Duration>,
}

impl Rig {
    /// Starts both nodes, then deletes the checkpoint, so that each blob is a separate file.
    async fn new(seed: u64) -> Self {
        let (mut mesh, checkpoint) = (lone_node().await, Copy::new());
        // With the mesh serving Q8, `gc` may remove exact weights.
        coel_at(&mesh.nodes()[0].data(), ["model", "precision", "q8"]).await.printed();
        guarded(mesh.nodes()[0].import(checkpoint.dir(), Some(MODEL))).await.unwrap();
        add_members(&mut mesh, [spec(NODES[1])]).await;
        let mut rig = Self { mesh, rng: StdRng::seed_from_u64(seed), takes: BTreeMap::new() };
        rig.settle().await;
        coel_at(&rig.data(1), FETCH).await.printed();
        drop(checkpoint);
        coel_at(&rig.data(0), FETCH).await.printed();
        rig
    }

    fn data(&self, node: usize) -> PathBuf {
        self.mesh.nodes()[node].data()
    }

    async fn settle(&mut self) {
        for node in 0..NODES.len() {
            until(&mut self.mesh, node, "serving", |status| all_serve(status, 2)).await;
        }
    }

    /// The paths of a node's slices, by names such as `3.7 base`.
    async fn held(&self, node: usize) -> BTreeMap<String, PathBuf> {
        let data = self.data(node);
        let here = ls(&data, &[]).await.slices.into_iter().filter(|row| row.here);
        here.map(|row| (format!("{} {}", row.part, row.slice), blob_path(&data, &row.blob))).collect()
    }

    async fn held_by_any(&self) -> BTreeSet<String> {
        let (one, other) = tokio::join!(self.held(0), self.held(1));
        one.into_keys().chain(other.into_keys()).collect()
    }

    /// Creates work for `tool` on a node.
    async fn prepare(&mut self, node: usize, tool: Tool, victim: Victim) {
        let data = self.data(node);
        if tool != Tool::Clean && victim != Victim::Alone {
            // The other node is the source of exact weights.
            coel_at(&self.data(1 - node), FETCH).await.printed();
        }
        if matches!(tool, Tool::Repair | Tool::Clean) || victim == Victim::Alone {
            coel_at(&data, FETCH).await.printed();
            return;
        }
        // Remove some weights, by `gc` or by deleting their files.
        if self.rng.random() {
            coel_at(&data, ["weights", "gc"]).await.printed();
        } else {
            self.lose(node, 0.8).await;
        }
    }

    /// Deletes a random `share` of a node's exact weights without notifying the node.
    async fn lose(&mut self, node: usize, share: f64) {
        let exact = self.held(node).await.into_iter().filter(|(slice, _)| slice.ends_with(" exact"));
        for (_, path) in exact.filter(|_| self.rng.random_bool(share)) {
            fs::remove_file(path).unwrap();
        }
    }

    /// Flips a bit in some files, and deletes or truncates others.
    fn damage(&mut self, files: &[&PathBuf]) {
        let damaged = self.rng.random_range(1..=DAMAGED_MAX);
        for path in files.sample(&mut self.rng, damaged) {
            let mut bytes = fs::read(path).unwrap();
            match self.rng.random_range(0..4) {
                0 => fs::remove_file(path).unwrap(),
                1 => fs::write(path, &bytes[..bytes.len() / 2]).unwrap(),
                _ => {
                    let at = self.rng.random_range(0..bytes.len());
                    bytes[at] ^= 1;
                    fs::write(path, bytes).unwrap();
                }
            }
        }
    }

    /// Kills `victim` at a random point of `tool`, and reruns the tool. Returns whether it was still running at the
    /// kill.
    async fn round(&mut self, tool: Tool, victim: Victim) -> bool {
        // If both nodes have a blob, `gc` keeps the first node's copy.
        let node = if tool == Tool::Clean { 1 } else { self.rng.random_range(0..NODES.len()) };
        let data = self.data(node);
        self.prepare(node, tool, victim).await;
        let (before, own) = (self.held_by_any().await, self.held(node).await);
        if tool == Tool::Clean {
            // The other node loses weights that it still advertises.
            self.lose(1 - node, 0.1).await;
        }
        if victim == Victim::Alone {
            assert!(self.mesh.node(node).stop().await);
        }
        if tool == Tool::Repair {
            // Without a node, only slices that derive from exact weights can be repaired.
            let may_go =
                |slice: &str| victim != Victim::Alone || [" base", " refine"].iter().any(|end| slice.ends_with(end));
            self.damage(&own.iter().filter(|(slice, _)| may_go(slice)).map(|(_, path)| path).collect::<Vec<_>>());
        }
        let out = tempfile::tempdir().unwrap();
        let dir = out.path().join("again");
        let args: Vec<&std::ffi::OsStr> = match tool {
            Tool::Fetch => FETCH.iter().map(AsRef::as_ref).collect(),
            Tool::Repair => ["weights", "verify", "--repair"].iter().map(AsRef::as_ref).collect(),
            Tool::Clean => ["weights", "gc"].iter().map(AsRef::as_ref).collect(),
            Tool::Export => vec!["weights".as_ref(), "export".as_ref(), dir.as_os_str()],
        };

        let log = out.path().join("log");
        let command = launcher().coel(args.iter().copied().chain(["--data".as_ref(), data.as_os_str()]));
        let mut command = Process::start(command, &log).unwrap();
        let takes = self.takes.get(&(tool, victim == Victim::Alone)).copied().unwrap_or(Duration::from_millis(300));
        tokio::time::sleep(takes.mul_f64(self.rng.random())).await;
        let was_at_work = command.ended().is_none();
        if matches!(victim, Victim::Command | Victim::Both | Victim::Alone) {
            command.kill();
        }
        if matches!(victim, Victim::Node | Victim::Both) {
            self.mesh.node(node).kill();
            let ended =
                command.wait(Duration::from_secs(60)).await.expect("the command detects that its node has exited");
            assert!(!was_at_work || !ended.success(), "{}", fs::read_to_string(&log).unwrap());
            self.mesh.node(node).start(&Start::Again).await.unwrap();
        }

        let since = Instant::now();
        coel_at(&data, &args).await.printed();
        self.takes.insert((tool, victim == Victim::Alone), since.elapsed());
        coel_at(&data, ["weights", "verify"]).await.printed();
        let now = self.held(node).await;
        match tool {
            Tool::Fetch => {
                let rows = ls(&data, &[]).await.slices;
                assert!(rows.iter().all(|row| row.here || row.slice != "exact"), "{rows:#?}");
            }
            Tool::Repair => {
                // The node may also have gained slices, because the leader keeps placing replicas.
                let missing: Vec<_> = own.keys().filter(|slice| !now.contains_key(*slice)).collect();
                assert!(missing.is_empty(), "not repaired: {missing:#?}");
            }
            Tool::Clean => {}
            Tool::Export => assert_eq!(hashes(&dir), source()),
        }
        if victim == Victim::Alone {
            self.mesh.node(node).start(&Start::Again).await.unwrap();
        }
        self.settle().await;
        let repair: &[&str] = if tool == Tool::Clean { &["--repair"] } else { &[] };
        coel_at(&self.data(1 - node), ["weights", "verify"].iter().chain(repair)).await.printed();
        let lost: Vec<_> = before.difference(&self.held_by_any().await).cloned().collect();
        assert_eq!(lost, Vec::<String>::new());
        // Weights that the other node lost may still be downloading.
        for _ in 0..DOWNLOAD_TIMEOUT_S {
            if leftover_files(&data).is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(leftover_files(&data), Vec::<PathBuf>::new());
        was_at_work
    }
}

/// Temporary, quarantined and partial files in a data folder.
fn leftover_files(data: &Path) -> Vec<PathBuf> {
    let names = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    let odd = names(data).into_iter().filter(|path| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.ends_with(".tmp") || name.starts_with("damaged")
    });
    odd.chain(names(&data.join("partial"))).collect()
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn killed_weight_tools_resume_without_data_loss() {
    let _turn = turn().await;
    let rounds = setting("COEL_KILL_ROUNDS").unwrap_or(ROUNDS);
    let seed = setting("COEL_KILL_SEED").unwrap_or_else(crate::support::seed);
    eprintln!("COEL_KILL_SEED={seed} COEL_KILL_ROUNDS={rounds}");
    let mut rig = Rig::new(seed).await;
    let first = rig.rng.random_range(0..KILL_CASES.len());
    let (mut kills, mut late) = (BTreeMap::<_, usize>::new(), 0);
    for (tool, victim) in KILL_CASES.into_iter().cycle().skip(first) {
        eprintln!("{tool:?} {victim:?}");
        match rig.round(tool, victim).await {
            true => *kills.entry((tool, victim)).or_default() += 1,
            false => late += 1,
        }
        if kills.values().sum::<usize>() >= rounds {
            break;
        }
    }
    eprintln!("killed while running: {kills:?}; {late} kills came too late and do not count");
}
