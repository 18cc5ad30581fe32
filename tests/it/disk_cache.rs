//! A chat resumes from the disk cache after its KV pages have left memory. Its output is bit-identical to that of an
//! uncached run.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use coel_model::serve::device_name::Device;
use coel_model::serve::drivers::memory;
use coel_store::Split;
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::stages::{ATTEMPTS, client, mesh, shares};
use crate::support::{POLL, coel_at, eventually, fixture, guarded, seed, setting, skip, turn};
use crate::{adapters, context, families};

/// The most tokens of the previous prompt that a resumed chat may compute again.
const RECOMPUTED_MAX: usize = 96;
const CHAT_TOKENS: usize = 330;
const TURN_TOKENS: usize = 40;
const REPLY_TOKENS: usize = 8;

#[derive(Debug, Clone, Copy)]
enum Damage {
    FlipBit,
    Truncate,
    ZeroHalf,
    /// Overwrites the file with a randomly chosen cache file from any node.
    Replace,
    Delete,
}

struct Rig {
    mesh: Mesh,
    goal: Goal,
    /// The model or adapter that requests name.
    model: &'static str,
    rng: StdRng,
    /// The requests so far, each with its reply and a description.
    replies: Vec<(Value, Transcript, String)>,
}

impl Rig {
    async fn start(model: &Path, split: Split, nodes: Vec<NodeSpec>) -> Self {
        let goal = if split == Split::Layers { Goal::STAGED } else { Goal::SERVING }.at_once();
        let (mesh, _) = mesh(model, split, nodes, goal).await;
        Self { mesh, goal, model: MODEL, rng: StdRng::seed_from_u64(seed()), replies: Vec::new() }
    }

    /// Two nodes, neither of which holds the model alone.
    async fn split(model: &Path, split: Split) -> Self {
        let shares = shares(model);
        let bytes = if split == Split::Layers { families::stage_bytes(&shares) } else { shares.percent(70) };
        Self::start(model, split, ["a", "b"].map(|name| spec(name, bytes, &shares)).into()).await
    }

    /// Random ids that every test model has.
    fn tokens(&mut self, count: usize) -> Vec<u32> {
        (0..count).map(|_| self.rng.random_range(3..250)).collect()
    }

    fn request(&self, prompt: &[u32]) -> Value {
        json!({
            "model": self.model, "prompt": prompt, "max_tokens": REPLY_TOKENS, "temperature": 0, "ignore_eos": true,
            "logprobs": 1,
        })
    }

    /// Records a reply for [`verify`](Self::verify), and returns its cached tokens.
    async fn record(&mut self, body: Value, reply: Transcript, what: &str) -> usize {
        assert!(reply.error.is_none(), "{what}: {:?}\n{}", reply.error, self.mesh.last_words().await);
        let cached = reply.cached_tokens() as usize;
        println!("{what}: {cached} of {} tokens were cached", reply.usage["prompt_tokens"]);
        self.replies.push((body, reply, what.into()));
        cached
    }

    /// Adds `tokens` to the chat, sends it to node `entry`, and returns the cached tokens.
    async fn send(&mut self, entry: usize, chat: &mut Vec<u32>, tokens: usize, what: &str) -> usize {
        chat.extend(self.tokens(tokens));
        let body = self.request(chat);
        let reply = client(&self.mesh, entry).start(body.clone()).finish().await.unwrap();
        self.record(body, reply, what).await
    }

    async fn new_chat(&mut self) -> Vec<u32> {
        let mut chat = Vec::new();
        assert_eq!(self.send(0, &mut chat, CHAT_TOKENS, "a new chat").await, 0);
        chat
    }

    async fn assert_resumes(&mut self, entry: usize, chat: &mut Vec<u32>, what: &str) {
        let (old, cached) = (chat.len(), self.send(entry, chat, TURN_TOKENS, what).await);
        assert!(cached + RECOMPUTED_MAX >= old, "{what}: {cached} of {old}\n{}", self.mesh.last_words().await);
    }

    /// Compares every reply with an uncached one. The nodes restart without a disk cache, and `echo` bypasses the one
    /// in memory, because it needs the logits of every position.
    async fn verify(mut self) {
        for node in 0..self.mesh.nodes().len() {
            self.mesh.node(node).set_env(vec![("COEL_CACHE_DISK".into(), "0".into())]);
        }
        self.restart().await;
        for (mut body, reply, what) in self.replies {
            body["echo"] = true.into();
            let expected = client(&self.mesh, 0).complete(body).await.unwrap();
            assert_eq!(expected.cached_tokens(), 0);
            assert_eq!(
                reply.tokens,
                expected.tokens[expected.tokens.len() - REPLY_TOKENS..],
                "{what}: {}",
                reply.usage
            );
        }
    }

    async fn stop(&mut self) {
        for node in 0..self.mesh.nodes().len() {
            assert!(self.mesh.node(node).stop().await, "{}", self.mesh.last_words().await);
        }
    }

    fn kill(&mut self) {
        (0..self.mesh.nodes().len()).for_each(|node| self.mesh.node(node).kill());
    }

    /// Starts the nodes that are down, and waits until the mesh serves.
    async fn recover(&mut self) {
        for node in 0..self.mesh.nodes().len() {
            if !self.mesh.node(node).is_running() {
                self.mesh.node(node).start(&Start::Again).await.unwrap();
            }
        }
        stages::wait_for(&mut self.mesh, self.goal).await.unwrap();
    }

    async fn restart(&mut self) {
        self.stop().await;
        self.recover().await;
    }

    async fn coel(&self, args: &[&str]) {
        coel_at(&self.mesh.nodes()[0].data(), args).await.printed();
    }

    async fn until_metric(&self, node: usize, name: &str, wanted: fn(f64) -> bool) {
        eventually(async || wanted(client(&self.mesh, node).metrics().await.unwrap().get(name).unwrap())).await;
    }

    /// The next request loads the model again.
    async fn unload(&self) {
        self.coel(&["model", "unload", MODEL]).await;
        for node in 0..self.mesh.nodes().len() {
            self.until_metric(node, "coel_layers", |layers| layers == 0.0).await;
        }
    }

    /// The paths of the KV cache files on all nodes.
    fn files(&self) -> BTreeSet<PathBuf> {
        let below = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = self.mesh.nodes().iter().flat_map(|node| below(node.data().join("cache"))).flat_map(below);
        files.filter(|file| file.extension().is_some_and(|extension| extension == "kv")).collect()
    }

    /// Damages each entry with this probability. A running node may delete one meanwhile.
    fn damage(&mut self, damage: Damage, probability: f64) {
        let files = Vec::from_iter(self.files());
        for file in &files {
            let mut bytes = fs::read(file).unwrap_or_default();
            if bytes.is_empty() || !self.rng.random_bool(probability) {
                continue;
            }
            let (at, half) = (self.rng.random_range(0..bytes.len()), bytes.len() / 2);
            match damage {
                Damage::FlipBit => bytes[at] ^= 0x40,
                Damage::Truncate => bytes.truncate(at),
                Damage::ZeroHalf => bytes[half..].fill(0),
                Damage::Replace => bytes = fs::read(files.choose(&mut self.rng).unwrap()).unwrap_or_default(),
                Damage::Delete => {
                    _ = fs::remove_file(file);
                    continue;
                }
            }
            fs::write(file, bytes).unwrap();
        }
    }

    /// Entries are written in the background, so a kill may come before the last of them.
    async fn assert_resumes_after_a_crash(&mut self) {
        for attempt in 1.. {
            let (before, mut chat) = (self.files(), self.new_chat().await);
            guarded(async {
                let mut seen = before.clone();
                while seen.is_subset(&before) || seen != self.files() {
                    seen = self.files();
                    tokio::time::sleep(POLL).await;
                }
            })
            .await;
            self.kill();
            self.recover().await;
            if self.send(0, &mut chat, TURN_TOKENS, "after a crash").await + RECOMPUTED_MAX >= CHAT_TOKENS {
                break;
            }
            assert!(attempt < ATTEMPTS, "no chat resumed after a crash\n{}", self.mesh.last_words().await);
        }
    }

    async fn check(mut self) {
        let mut chat = self.new_chat().await;
        // A node whose folder looks copied refuses calls for 3 s, so the next request finds it still starting.
        fs::write(self.mesh.nodes()[0].data().join("fingerprint"), "another disk").unwrap();
        self.restart().await;
        self.assert_resumes(self.mesh.nodes().len() - 1, &mut chat, "after a restart, through the last node").await;

        self.unload().await;
        self.damage(Damage::ZeroHalf, 1.0);
        let cached = self.send(0, &mut chat, TURN_TOKENS, "with damaged files").await;
        assert!(cached + RECOMPUTED_MAX < CHAT_TOKENS, "{cached} tokens came from damaged files");
        // The recomputed pages replace the damaged ones.
        self.unload().await;
        self.assert_resumes(0, &mut chat, "after an unload").await;

        self.assert_resumes_after_a_crash().await;
        self.verify().await;
    }

    /// Sends turns and edits of several chats between random faults.
    async fn run_with_faults(mut self, family: &str, requests: usize) {
        use Damage::{Delete, FlipBit, Replace, Truncate, ZeroHalf};
        let (mut chats, mut in_memory, mut disk_hits) = (vec![Vec::new(); 6], BTreeSet::new(), 0);
        for number in 0..requests {
            let (index, fault) = (self.rng.random_range(0..chats.len()), self.rng.random_range(0..32));
            let (chat, entry) = (&mut chats[index], self.rng.random_range(0..2));
            if chat.len() > 500 || self.rng.random_bool(0.2) {
                chat.truncate(self.rng.random_range(0..=chat.len()));
            }
            let damage = *[FlipBit, Truncate, ZeroHalf, Replace, Delete].choose(&mut self.rng).unwrap();
            match fault {
                0 => self.stop().await,
                1 | 2 => self.kill(),
                3..=5 => self.damage(damage, 0.15),
                _ => {}
            }
            if fault <= 2 {
                self.damage(damage, 0.1);
                self.recover().await;
                in_memory.clear();
            }
            let tokens = self.rng.random_range(1..250);
            chat.extend(self.tokens(tokens));
            let body = self.request(chat);
            let mut reply = client(&self.mesh, entry).start(body.clone());
            if fault >= 30 {
                reply.receives(self.rng.random_range(1..=REPLY_TOKENS)).await;
                self.mesh.node(1 - entry).kill();
                self.recover().await;
            }
            let what = format!("{family}: request {number} of seed {}, chat {index}", seed());
            let cached = self.record(body, reply.finish().await.unwrap(), &what).await;
            disk_hits += usize::from(in_memory.insert(index) && fault < 30 && cached > 0);
        }
        // Equal replies prove nothing unless some of them were restored.
        println!("{family}: {disk_hits} of {requests} requests hit the disk cache after a restart");
        assert!(disk_hits >= requests / 50, "{family}");
        let mut chat = self.new_chat().await;
        self.restart().await;
        self.assert_resumes(0, &mut chat, family).await;
        self.verify().await;
    }
}

async fn check_family(family: &str, split: Split) {
    let _turn = turn().await;
    println!("checking {family}, split by {split}");
    let folder = tempfile::tempdir().unwrap();
    Rig::split(&families::model(folder.path(), family), split).await.check().await;
}

/// The default family has recurrent layers, several residual streams, an indexer and n-grams.
#[tokio::test]
async fn stages_resume_after_a_restart_an_unload_and_a_crash() {
    check_family(&setting::<String>("COEL_FAMILY").unwrap_or_else(|| "qwen4-exp".into()), Split::Layers).await;
}

/// The default family has sliding windows.
#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_expert_split_resumes_after_a_restart_an_unload_and_a_crash() {
    check_family(&setting::<String>("COEL_FAMILY").unwrap_or_else(|| "gpt-oss".into()), Split::Experts).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn other_families_resume() {
    check_family("deepseek-v4", Split::Layers).await;
    check_family("gemma4", Split::Layers).await;
    check_family("nemotron-h", Split::Layers).await;
    check_family("qwen3_5-moe", Split::Experts).await;
    check_family("glm5-next", Split::Experts).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_gpu_resumes() {
    let _turn = turn().await;
    if memory(Device::Vulkan(0)).is_none() {
        return skip("COEL_REQUIRE_VULKAN", "there is no Vulkan device that reports its memory");
    }
    let folder = tempfile::tempdir().unwrap();
    let model = families::model(folder.path(), "qwen3_5-moe");
    let mut node = spec("gpu", 256 << 20, &shares(&model));
    node.flags.extend(["--device", "vulkan:0"].map(Into::into));
    let mut rig = Rig::start(&model, Split::Auto, vec![node]).await;
    let mut chat = rig.new_chat().await;
    rig.restart().await;
    rig.assert_resumes(0, &mut chat, "after a restart").await;
    rig.verify().await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn an_adapter_resumes_from_entries_of_its_own() {
    let _turn = turn().await;
    let shares = shares(&fixture());
    // The adapter needs memory too.
    let nodes = ["a", "b"].map(|name| spec(name, shares.stage(2) + (2 << 20), &shares));
    let mut rig = Rig::start(&fixture(), Split::Layers, nodes.into()).await;
    rig.coel(&["adapter", "import", &adapters::folder(&rig.mesh, "facts", &adapters::random_adapter(1, 1))]).await;
    rig.model = "model:facts";
    let mut chat = rig.new_chat().await;
    rig.restart().await;
    rig.assert_resumes(0, &mut chat, "the adapter").await;
    rig.model = MODEL;
    assert_eq!(rig.send(0, &mut chat, 0, "the base model").await, 0);
    rig.verify().await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_chat_resumes_after_eviction_and_memory_pressure() {
    let _turn = turn().await;
    let mut shares = shares(&fixture());
    shares.kv_tokens = 512;
    let mut rig = Rig::start(&fixture(), Split::Auto, vec![spec("a", shares.whole(), &shares)]).await;
    let mut chat = rig.new_chat().await;
    rig.send(0, &mut Vec::new(), 500, "a prompt that fills the pool").await;
    rig.assert_resumes(0, &mut chat, "after eviction").await;

    let mut chat = rig.new_chat().await;
    let load = rig.mesh.nodes()[0].data().join("load.json");
    fs::write(&load, json!({"memory": 0.8, "critical": true}).to_string()).unwrap();
    rig.until_metric(0, "coel_pressure_prefix_cache_bytes_total", |bytes| bytes > 0.0).await;
    fs::remove_file(load).unwrap();
    rig.assert_resumes(0, &mut chat, "after memory pressure").await;
    rig.verify().await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_chat_resumes_in_a_resized_pool() {
    let _turn = turn().await;
    let (model, node) = context::long_model_and_node();
    let mut rig = Rig::start(&model.dir(), Split::Auto, vec![node]).await;
    let data = rig.mesh.nodes()[0].data();
    context::serves(&data, 5120, true).await;
    let mut chat = rig.new_chat().await;
    for (minimum, tokens, is_exact) in [("8k", 8192, false), ("auto", 5120, true)] {
        rig.coel(&["model", "context", minimum]).await;
        context::serves(&data, tokens, is_exact).await;
    }
    rig.assert_resumes(0, &mut chat, "after two resizes").await;
    rig.verify().await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn kills_and_damaged_files_change_no_reply() {
    let _turn = turn().await;
    let setups = [
        ("qwen4-exp", Split::Layers),
        ("deepseek-v4", Split::Layers),
        ("gpt-oss", Split::Experts),
        ("qwen3-moe", Split::Experts),
    ];
    let requests = setting::<usize>("COEL_CACHE_REQUESTS").unwrap_or(120).div_ceil(setups.len());
    let mut seeds = StdRng::seed_from_u64(seed());
    let runs = setups.map(|(family, split)| {
        let rng = StdRng::from_rng(&mut seeds);
        async move {
            let folder = tempfile::tempdir().unwrap();
            let rig = Rig::split(&families::model(folder.path(), family), split).await;
            Rig { rng, ..rig }.run_with_faults(family, requests).await;
        }
    });
    futures::future::join_all(runs).await;
}
