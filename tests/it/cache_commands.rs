//! Listing and deleting the prompt cache on disk, opting out of it, and how it gives up disk space for weights.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use coel_store::{Blobs, Reclaimable, Split, cache_room_bytes, free_disk_bytes, register_cache};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::Start;
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use coel_testnet::faults::disk;
use serde_json::{Value, json};

use crate::families::stage_bytes;
use crate::stages::{client, mesh, shares};
use crate::support::{coel_at, eventually, fixture, has_namespaces, turn};

fn files(mesh: &Mesh, node: usize) -> Vec<PathBuf> {
    let below = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    below(mesh.nodes()[node].data().join("cache")).flat_map(below).collect()
}

async fn coel(mesh: &Mesh, node: usize, command: &str) -> String {
    coel_at(&mesh.nodes()[node].data(), command.split(' ')).await.printed().to_string()
}

async fn cache(mesh: &Mesh, command: &str) -> Value {
    serde_json::from_str(&coel(mesh, 0, &format!("cache {command} --json")).await).unwrap()
}

/// Sends a prompt of eight full pages, and returns its cached tokens.
async fn ask(mesh: &Mesh, token: u32, cache_disk: bool) -> u64 {
    let body = json!({"model": MODEL, "prompt": vec![token; 280], "max_tokens": 2, "cache_disk": cache_disk});
    client(mesh, 0).complete(body).await.unwrap().cached_tokens()
}

pub async fn stored_tokens(mesh: &Mesh) -> [u64; 2] {
    let listing = cache(mesh, "ls").await;
    [0, 1].map(|node| listing["nodes"][node]["models"][0]["tokens"].as_u64().unwrap_or(0))
}

#[tokio::test]
async fn every_stage_honors_an_opt_out_a_clear_a_removal_and_a_departure() {
    let _turn = turn().await;
    let (shares, goal) = (shares(&fixture()), Goal::STAGED.at_once());
    let nodes = ["a", "b"].map(|name| spec(name, stage_bytes(&shares), &shares));
    let (mut mesh, _) = mesh(&fixture(), Split::Layers, nodes.into(), goal).await;
    assert_eq!([ask(&mesh, 5, false).await, ask(&mesh, 5, false).await, ask(&mesh, 6, true).await], [0, 256, 0]);
    eventually(async || stored_tokens(&mesh).await.iter().all(|tokens| *tokens >= 256)).await;
    assert_eq!(stored_tokens(&mesh).await, [256; 2], "only one of the prompts may be stored");
    let table = coel(&mesh, 1, "cache ls").await;
    assert_eq!((table.matches(" ago").count(), table.matches("written today").count()), (2, 2), "{table}");

    // The clear reaches b although both nodes restart before they meet again.
    assert!(mesh.node(1).stop().await);
    assert_eq!(cache(&mesh, "clear").await["absent"], json!(["b"]));
    assert!(mesh.node(0).stop().await);
    assert_eq!([0, 1].map(|node| files(&mesh, node).is_empty()), [true, false]);
    for node in 0..2 {
        mesh.node(node).start(&Start::Again).await.unwrap();
    }
    eventually(async || files(&mesh, 1).is_empty()).await;
    stages::wait_for(&mut mesh, goal).await.unwrap();
    assert_eq!(ask(&mesh, 6, true).await, 0);
    eventually(async || stored_tokens(&mesh).await == [256; 2]).await;

    assert_eq!(cache(&mesh, "clear").await["absent"], json!([]));
    assert_eq!([0, 1].map(|node| files(&mesh, node).len()), [0; 2]);
    assert_eq!(ask(&mesh, 6, true).await, 0, "a clear also empties the cache in memory");
    eventually(async || stored_tokens(&mesh).await == [256; 2]).await;

    // A stopped node clears its own folder, and passes the clear on when it starts.
    assert!(mesh.node(1).stop().await);
    coel(&mesh, 1, "cache clear").await;
    assert_eq!([0, 1].map(|node| files(&mesh, node).is_empty()), [false, true]);
    mesh.node(1).start(&Start::Again).await.unwrap();
    eventually(async || files(&mesh, 0).is_empty()).await;
    stages::wait_for(&mut mesh, goal).await.unwrap();
    assert_eq!(ask(&mesh, 6, true).await, 0);
    eventually(async || stored_tokens(&mesh).await == [256; 2]).await;

    let entry = files(&mesh, 1).remove(0);
    coel(&mesh, 0, &format!("model rm {MODEL}")).await;
    eventually(async || files(&mesh, 0).is_empty() && files(&mesh, 1).is_empty()).await;

    // A stage can leave only now that no model needs it, so give it an entry again.
    fs::create_dir_all(entry.parent().unwrap()).unwrap();
    fs::write(&entry, "an entry").unwrap();
    coel(&mesh, 1, "leave").await;
    assert!(!mesh.nodes()[1].data().join("cache").exists());
    mesh.shut_down().await;
}

/// A cache that is one file.
struct Filler(fs::File);

impl Reclaimable for Filler {
    fn bytes(&self) -> u64 {
        self.0.metadata().unwrap().len()
    }

    fn reclaim(&self, bytes: u64) {
        self.0.set_len(self.bytes().saturating_sub(bytes)).unwrap();
    }
}

#[tokio::test]
async fn weights_count_a_cache_as_free_space_and_take_it() {
    let _turn = turn().await;
    if !has_namespaces("cache_commands::weights_count_a_cache_as_free_space_and_take_it", &["--mount"]).await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (data, path) = (folder.path(), folder.path().join("cache"));
    disk::mount(data, "size=96m").unwrap();
    let (blobs, weights) = (Blobs::open(data).unwrap(), vec![1; 8 << 20]);
    fs::write(&path, vec![0; 32 << 20]).unwrap();
    assert!(blobs.put(&weights).unwrap_err().is_full_disk());

    let cache: Arc<dyn Reclaimable> = Arc::new(Filler(fs::File::options().write(true).open(&path).unwrap()));
    register_cache(data, &cache);
    assert!(free_disk_bytes(data).unwrap() > 90 << 20 && blobs.space_bytes(0) > 26 << 20);
    assert_eq!(cache_room_bytes(data), 0, "a cache leaves more free than weights do");
    blobs.put(&weights).unwrap();
    assert!((8 << 20..=24 << 20).contains(&cache.bytes()), "{} bytes remain", cache.bytes());
}
