//! After a pull or an import, its name serves the source's current bytes, and only what was missing has been downloaded.

use std::fs;
use std::path::{Path, PathBuf};

use coel_cloud::testing::Hub;
use coel_cloud::testing::controls::squash;
use coel_image::test_png;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::{NodeSpec, Start};
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use data_encoding::BASE64;
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use crate::encoder_sources::copy;
use crate::pull::{mesh, mesh_of};
use crate::support::{Ended, coel_at, eventually, fixture, lone_node, post, run, spec, turn, unloaded, until};

const WEIGHTS: &str = "model.safetensors";
/// Only the commands have it.
const TOKEN: &str = "made-up";

/// A repository on a hub of its own.
struct Repository {
    name: &'static str,
    folder: TempDir,
    hub: Hub,
    commits: u32,
}

impl Repository {
    async fn new(name: &'static str, files: &Path) -> Self {
        let folder = tempfile::tempdir().unwrap();
        copy(files, folder.path());
        let hub = Hub::start(name, folder.path()).await.unwrap();
        squash(&hub, 0).unwrap();
        Self { name, folder, hub, commits: 0 }
    }

    fn dir(&self) -> &str {
        self.folder.path().to_str().unwrap()
    }

    /// Makes the current files the only commit.
    fn publish(&mut self) {
        self.commits += 1;
        squash(&self.hub, self.commits).unwrap();
    }

    fn tune(&mut self, file: &str, word: &str) {
        tune(&self.folder.path().join(file), word);
        self.publish();
    }

    /// Pulls this repository. `rest` continues the command line after its name.
    async fn pull(&self, mesh: &Mesh, rest: &str) -> Ended {
        let mut command = unloaded(format!("pull {}{rest}", self.name).split(' '));
        command.env("COEL_DATA", mesh.nodes()[0].data()).env("HF_ENDPOINT", self.hub.endpoint()).env("HF_TOKEN", TOKEN);
        run(command).await
    }

    /// The id that a pull gives, after checking that it downloaded less than this many MiB.
    async fn pull_within(&self, mesh: &Mesh, rest: &str, mebibytes: u64) -> String {
        let before = self.hub.bytes_sent();
        let id = id(self.pull(mesh, rest).await);
        let sent = self.hub.bytes_sent() - before;
        assert!(sent < mebibytes << 20, "{sent} bytes");
        id
    }
}

fn vision() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/vision/idefics3")
}

type Tensor = (String, Value, Vec<u8>);

/// The tensors of a safetensors file, in its order.
fn read_tensors(path: &Path) -> Vec<Tensor> {
    let bytes = fs::read(path).unwrap();
    let (length, rest) = bytes.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let header: Map<String, Value> = serde_json::from_slice(header).unwrap();
    let mut tensors = Vec::new();
    for (name, entry) in header.into_iter().filter(|(name, _)| name != "__metadata__") {
        let [start, end] = [0, 1].map(|side| entry["data_offsets"][side].as_u64().unwrap() as usize);
        tensors.push((name, entry, data[start..end].to_vec()));
    }
    tensors.sort_by_key(|(_, entry, _)| entry["data_offsets"][0].as_u64());
    tensors
}

fn write_tensors(path: &Path, tensors: Vec<Tensor>) {
    let mut header = Map::new();
    let mut data = Vec::new();
    for (name, mut entry, bytes) in tensors {
        entry["data_offsets"] = json!([data.len(), data.len() + bytes.len()]);
        header.insert(name, entry);
        data.extend(bytes);
    }
    let header = serde_json::to_vec(&header).unwrap();
    let next = path.with_extension("next");
    fs::write(&next, [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat()).unwrap();
    fs::rename(next, path).unwrap();
}

/// Negates the first 16-bit tensor whose name contains `word`.
fn tune(path: &Path, word: &str) {
    let mut tensors = read_tensors(path);
    let (_, _, bytes) = tensors.iter_mut().find(|(name, ..)| name.contains(word)).unwrap();
    bytes.iter_mut().skip(1).step_by(2).for_each(|byte| *byte ^= 0x80);
    write_tensors(path, tensors);
}

#[track_caller]
fn id(ended: Ended) -> String {
    ended.printed().split_whitespace().last().unwrap().to_owned()
}

async fn coel(mesh: &Mesh, args: &[&str]) -> Ended {
    coel_at(&mesh.nodes()[0].data(), args.to_vec()).await
}

/// The id of the model with this name or alias.
async fn selected(mesh: &Mesh, name: &str) -> String {
    let models: Vec<Value> = coel(mesh, &["ls", "--json"]).await.json();
    let has_name =
        |model: &&Value| model["name"] == name || model["aliases"].as_array().unwrap().contains(&json!(name));
    models.iter().find(has_name).unwrap()["id"].as_str().unwrap().to_owned()
}

/// Asks the first node about an image.
async fn show_image(mesh: &Mesh, model: &str) -> (u16, Value) {
    let url = format!("data:image/png;base64,{}", BASE64.encode(&test_png(50, 40, 1)));
    let messages = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]);
    let body = json!({"model": model, "messages": messages, "max_tokens": 2, "temperature": 0, "logprobs": true});
    post(&format!("{}/v1/chat/completions", mesh.nodes()[0].api().unwrap()), body.to_string()).await
}

/// The log-probabilities of a reply about an image.
async fn look(mesh: &Mesh, model: &str) -> Value {
    let (code, reply) = show_image(mesh, model).await;
    assert_eq!(code, 200, "{reply}");
    reply["choices"][0]["logprobs"].clone()
}

/// Restarts the first node without its largest blob.
async fn lose_a_blob(mesh: &mut Mesh) {
    mesh.node(0).stop().await;
    let folders = fs::read_dir(mesh.nodes()[0].data().join("blobs")).unwrap().flatten();
    let files = folders.flat_map(|folder| fs::read_dir(folder.path())).flatten().flatten();
    fs::remove_file(files.max_by_key(|file| file.metadata().unwrap().len()).unwrap().path()).unwrap();
    mesh.node(0).start(&Start::Again).await.unwrap();
    until(mesh, 0, "it leads", |status| status.leader.is_some()).await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_fine_tune_takes_its_name_from_a_wrong_alias_and_downloads_only_its_changed_shard() {
    let _turn = turn().await;
    let mut tuned = Repository::new("other/tuned", &fixture()).await;
    let dir = tuned.folder.path().to_owned();
    let (last, rest): (Vec<_>, _) =
        read_tensors(&dir.join(WEIGHTS)).into_iter().partition(|it| it.0.contains("layers.5."));
    let mut index = Map::new();
    for (file, tensors) in [("rest.safetensors", rest), ("last.safetensors", last)] {
        index.extend(tensors.iter().map(|(name, ..)| (name.clone(), json!(file))));
        write_tensors(&dir.join(file), tensors);
    }
    fs::write(dir.join("model.safetensors.index.json"), json!({"weight_map": index}).to_string()).unwrap();
    fs::remove_file(dir.join(WEIGHTS)).unwrap();
    let base = Repository::new("maker/base", &dir).await;
    tuned.tune("last.safetensors", "o_proj");
    let mesh = &lone_node().await;
    let first = id(base.pull(mesh, "").await);
    coel(mesh, &["model", "alias", tuned.name, base.name]).await.printed();

    let second = tuned.pull_within(mesh, "", 16).await;
    assert_ne!(first, second);
    assert_eq!(id(coel(mesh, &["model", "import", tuned.dir()]).await), second);
    assert_eq!([selected(mesh, base.name).await, selected(mesh, tuned.name).await], [first, second]);
}

#[tokio::test]
async fn another_tower_is_another_model_or_an_update() {
    let _turn = turn().await;
    let mut base = Repository::new("maker/base", &vision()).await;
    let mut tuned = Repository::new("other/tuned", &vision()).await;
    let mesh = &lone_node().await;
    let first = id(base.pull(mesh, "").await);
    let before = look(mesh, base.name).await;
    assert_eq!(id(tuned.pull(mesh, "").await), first, "a copy is the same model");

    tuned.tune(WEIGHTS, "connector");
    let second = id(tuned.pull(mesh, "").await);
    let other = look(mesh, tuned.name).await;
    assert!(second != first && other != before);
    assert_eq!(look(mesh, base.name).await, before);
    assert_eq!(id(tuned.pull(mesh, "").await), second);
    assert_eq!(id(coel(mesh, &["model", "import", tuned.dir()]).await), second);

    base.tune(WEIGHTS, "connector");
    coel(mesh, &["rm", tuned.name]).await.printed();
    assert!(base.pull(mesh, "").await.stderr.contains("the new version replaces"));
    assert_eq!(look(mesh, base.name).await, other);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_alias_of_a_mirror_follows_only_the_mirror() {
    let _turn = turn().await;
    let mut base = Repository::new("maker/base", &vision()).await;
    let mut mirror = Repository::new("other/mirror", &vision()).await;
    let mesh = &lone_node().await;
    let first = id(base.pull(mesh, "").await);
    assert_eq!(id(mirror.pull(mesh, " --name short").await), first);
    assert_eq!(id(base.pull(mesh, "").await), first);

    base.tune(WEIGHTS, "o_proj");
    let second = id(base.pull(mesh, "").await);
    assert_ne!(second, first);
    assert_eq!(selected(mesh, "short").await, first);
    assert_eq!(id(mirror.pull(mesh, " --name short").await), first);

    mirror.tune(WEIGHTS, "o_proj");
    assert_eq!(id(mirror.pull(mesh, " --name short").await), second);
    assert_eq!(selected(mesh, "short").await, second);

    mirror.tune(WEIGHTS, "down_proj");
    let third = id(mirror.pull(mesh, " --name short").await);
    assert!(third != first && third != second);
    assert_eq!([selected(mesh, base.name).await, selected(mesh, "short").await], [second, third]);
}

#[tokio::test]
async fn pulling_again_follows_the_source_and_downloads_only_what_is_missing() {
    let _turn = turn().await;
    let mut source = Repository::new("maker/work", &fixture()).await;
    let mesh = &mut mesh(&source.hub, &["a"]).await;
    let first = id(source.pull(mesh, "").await);
    source.publish();
    assert_eq!(source.pull_within(mesh, " --name short", 1).await, first);
    assert_eq!(selected(mesh, "short").await, first);
    // The node repairs itself from the commit that exists.
    lose_a_blob(mesh).await;
    coel(mesh, &["weights", "verify", "--repair"]).await.printed();

    source.hub.require_token(TOKEN);
    lose_a_blob(mesh).await;
    assert_eq!(source.pull_within(mesh, "", 5).await, first);
    coel(mesh, &["weights", "verify"]).await.printed();

    let config = source.folder.path().join("config.json");
    fs::write(&config, fs::read_to_string(&config).unwrap() + "\n").unwrap();
    source.publish();
    let second = source.pull_within(mesh, " --name short", 1).await;
    assert_ne!(second, first);
    for name in [source.name, "short"] {
        assert_eq!(selected(mesh, name).await, second);
    }
    coel(mesh, &["chat", "Hello", "--max-tokens", "1"]).await.printed();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_blob_is_not_reused_for_the_same_bytes_of_another_type() {
    let _turn = turn().await;
    let mut source = Repository::new("maker/work", &fixture()).await;
    let mesh = &lone_node().await;
    let first = id(source.pull(mesh, "").await);
    let path = source.folder.path().join(WEIGHTS);
    let mut tensors = read_tensors(&path);
    let name = "model.layers.5.input_layernorm.weight";
    tensors.iter_mut().find(|it| it.0 == name).unwrap().1["dtype"] = "F16".into();
    write_tensors(&path, tensors);
    source.publish();
    let second = id(source.pull(mesh, "").await);
    assert_ne!(second, first);
    assert_eq!(id(coel(mesh, &["model", "import", source.dir()]).await), second);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_helper_contributes_no_parts_of_the_old_version_to_an_update() {
    let _turn = turn().await;
    let source = Repository::new("maker/work", &fixture()).await;
    let mesh = &mesh(&source.hub, &["a", "b"]).await;
    let pull = ["pull", &source.hub.web()];
    let first = id(coel(mesh, &pull).await);
    let path = source.folder.path().join(WEIGHTS);
    let mut tensors = read_tensors(&path);
    tensors.iter_mut().for_each(|(_, _, bytes)| bytes[0] ^= 1);
    write_tensors(&path, tensors);
    let second = id(coel(mesh, &pull).await);
    assert_ne!(second, first);
    assert_eq!(id(coel(mesh, &["model", "import", source.dir()]).await), second);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn run_does_not_take_a_folder_for_the_model_with_another_tower() {
    let _turn = turn().await;
    let mesh = &lone_node().await;
    let folders = ["base", "tuned"].map(|name| mesh.folder().join(name));
    folders.iter().for_each(|folder| copy(&vision(), folder));
    tune(&folders[1].join(WEIGHTS), "connector");
    for is_new in [true, false] {
        for folder in &folders {
            let ended = coel(mesh, &["run", folder.to_str().unwrap(), "Hello", "--max-tokens", "1"]).await;
            ended.printed();
            assert_eq!(ended.stderr.contains("takes images"), is_new, "{ended:?}");
        }
    }
    assert_ne!(look(mesh, "base").await, look(mesh, "tuned").await);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_ladder_follows_a_squashed_history_and_a_change_of_one_weight() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    let [mut low, high] = [Encoding::Q4_0, Encoding::Q8_0].map(|it| checkpoint.to_gguf(|_, _| Some(it)).unwrap());
    low.write(&folder.path().join("tiny-Q4_0.gguf")).unwrap();
    high.write(&folder.path().join("tiny-Q8_0.gguf")).unwrap();
    let mut source = Repository::new("maker/tiny", folder.path()).await;
    let mesh = &mesh(&source.hub, &["a"]).await;
    let first = id(source.pull(mesh, ":Q4_0..Q8_0").await);
    source.publish();
    let again = source.pull(mesh, ":Q4_0..Q8_0").await;
    assert!(again.stderr.contains("rung Q8_0 is now read from the current commit"), "{again:?}");
    assert_eq!(id(again), first);
    coel(mesh, &["weights", "fetch", "--layer", "0", "--precision", "Q8_0"]).await.printed();

    low.tensors.iter_mut().find(|it| it.name == "blk.5.attn_output.weight").unwrap().bytes[2] ^= 1;
    low.write(&source.folder.path().join("tiny-Q4_0.gguf")).unwrap();
    source.publish();
    assert_ne!(id(source.pull(mesh, ":Q4_0..Q8_0").await), first);
    coel(mesh, &["model", "precision", "Q8_0"]).await.printed();
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_ladder_with_another_higher_rung_is_another_model() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    let [low, mut high] = [Encoding::Q4_0, Encoding::Q8_0].map(|it| checkpoint.to_gguf(|_, _| Some(it)).unwrap());
    low.write(&folder.path().join("tiny-Q4_0.gguf")).unwrap();
    high.write(&folder.path().join("tiny-Q8_0.gguf")).unwrap();
    let base = Repository::new("maker/tiny", folder.path()).await;
    high.tensors.iter_mut().find(|it| it.name == "blk.5.attn_output.weight").unwrap().bytes[2] ^= 1;
    high.write(&folder.path().join("tiny-Q8_0.gguf")).unwrap();
    let other = Repository::new("other/tiny", folder.path()).await;
    let mesh = &lone_node().await;
    let first = id(base.pull(mesh, ":Q4_0..Q8_0").await);
    let second = id(other.pull(mesh, ":Q4_0..Q8_0").await);
    assert_ne!(first, second);
    assert_eq!(id(base.pull(mesh, ":Q4_0..Q8_0").await), first);
    assert_eq!(id(other.pull(mesh, ":Q4_0..Q8_0").await), second);

    high.tensors.iter_mut().find(|it| it.name == "blk.5.attn_output.weight").unwrap().bytes[3] ^= 1;
    high.write(&folder.path().join("tiny-Q8_0.gguf")).unwrap();
    let paths = ["tiny-Q4_0.gguf", "tiny-Q8_0.gguf"].map(|name| folder.path().join(name));
    let import = ["model", "import", paths[0].to_str().unwrap(), paths[1].to_str().unwrap()];
    let local = id(coel(mesh, &import).await);
    assert!(local != first && local != second);
    assert_eq!(id(coel(mesh, &import).await), local);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn images_are_still_read_if_the_importer_stops_after_updating_only_the_tower() {
    let _turn = turn().await;
    let flags = vec!["--upload-limit".into(), "100kB/s".into()];
    let mut mesh = mesh_of(vec![spec("desk"), NodeSpec { flags, ..spec("laptop") }]).await;
    let laptop = mesh.nodes()[1].data();
    let folder = mesh.folder().join("eyes");
    copy(&vision(), &folder);
    let import = ["model", "import", folder.to_str().unwrap(), "--name", "eyes"];
    coel_at(&laptop, import).await.printed();
    let desk_has_tower = async || {
        let listed: Value = coel(&mesh, &["weights", "ls", "--json"]).await.json();
        listed["slices"].as_array().unwrap().iter().any(|row| row["part"] == "encoder" && row["here"] == true)
    };
    eventually(desk_has_tower).await;
    until(&mut mesh, 1, "the desk has a copy", |status| status.readiness.ready && status.replicas_min >= 2).await;

    tune(&folder.join(WEIGHTS), "connector");
    coel_at(&laptop, import).await.printed();
    mesh.node(1).stop().await;
    eventually(async || show_image(&mesh, "eyes").await.0 == 200).await;
}
