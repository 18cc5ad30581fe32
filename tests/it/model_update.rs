//! A model whose file has changed is replaced while it serves.

use std::cell::Cell;
use std::fs;
use std::path::Path;

use coel_adapters::{Adapter, Target, peft};
use coel_cloud::testing::{COMMIT, Hub};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use serde_json::json;

use crate::support::{
    QUESTION, add_members, coel_at, eventually, fixture, guarded, is_down, json_at, launcher, lone_node, metric_at,
    post, run, spec, turn, unloaded, until,
};
use crate::weights::is_whole;

pub const SMALL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../model/tests/gguf/granite-moe.gguf");

/// The bundled model as a GGUF file. Versions differ in one weight of one expert or, if `is_retrained`, in one weight
/// of every matrix.
pub fn version(number: u8, is_retrained: bool) -> Vec<u8> {
    let mut file = Checkpoint::open(&fixture()).unwrap().to_gguf(|_, _| Some(Encoding::Q8_0)).unwrap();
    let changed = file.tensors.iter_mut().filter(|tensor| tensor.shape.len() == if is_retrained { 2 } else { 3 });
    changed.take(if is_retrained { usize::MAX } else { 1 }).for_each(|tensor| tensor.bytes[4] ^= number);
    file.to_bytes()
}

pub fn write(path: &Path, bytes: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, bytes).unwrap();
}

async fn add_adapter(mesh: &Mesh) {
    let (checkpoint, folder) = (Checkpoint::open(&fixture()).unwrap(), mesh.folder().join("facts"));
    let (spec, mut adapter) = (checkpoint.spec(), Adapter::new(checkpoint.spec()));
    adapter.layers.entry(0).or_default().initialize(spec, 0, Target::ATTENTION, 2, 2.0, 1).unwrap();
    peft::export(&adapter, spec, &folder, false).unwrap();
    coel_at(&mesh.nodes()[0].data(), ["adapter", "import", folder.to_str().unwrap()]).await.printed();
}

pub async fn ask(api: &str, model: &str) {
    let body = json!({"model": model, "messages": [{"role": "user", "content": QUESTION}], "max_tokens": 4});
    let (code, reply) = post(&format!("{api}/v1/chat/completions"), body.to_string()).await;
    assert_eq!(code, 200, "{model}: {reply}");
}

async fn keep_asking(api: &str, model: &str, is_done: &Cell<bool>) {
    while !is_done.get() {
        ask(api, model).await;
    }
    ask(api, model).await;
}

/// The node has memory for one version only.
#[tokio::test]
async fn a_file_that_was_overwritten_replaces_its_model_without_a_failed_request() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let (data, api) = (mesh.nodes()[0].data(), mesh.nodes()[0].api().unwrap());
    let [path, other] = ["tiny.gguf", "other.gguf"].map(|name| mesh.folder().join(name));
    let mut file = Checkpoint::open(&fixture()).unwrap().to_gguf(|_, _| None).unwrap();
    file.write(&path).unwrap();
    let import = ["model", "import", path.to_str().unwrap(), "--name", "mine"];
    let first = coel_at(&data, [&import[..], &["--wait"]].concat()).await;
    coel_at(&data, ["model", "alias", "daily", "mine"]).await.printed();
    coel_at(&data, ["model", "load", "mine", "--pin"]).await.printed();
    add_adapter(&mesh).await;

    // One weight changes, and a longer header shifts all tensors.
    file.tensors.iter_mut().find(|tensor| tensor.shape.len() == 3).unwrap().bytes[0] ^= 1;
    file.metadata.insert("general.description", "corrected ".repeat(20).as_str());
    for path in [&path, &other] {
        fs::write(path, file.to_bytes()).unwrap();
    }
    coel_at(&data, ["model", "import", other.to_str().unwrap(), "--name", "mine"]).await.refused(1, &["another name"]);
    fs::remove_file(other).unwrap();
    let is_done = Cell::new(false);
    let update = async {
        let second = coel_at(&data, import).await;
        assert_ne!(second.printed(), first.printed());
        assert!(second.stderr.contains("adapters (facts) were trained on other weights"), "{second:#?}");
        until(&mut mesh, 0, "the new version serves", |it| it.models.len() == 1 && it.readiness.ready).await;
        is_done.set(true);
    };
    tokio::join!(keep_asking(&api, "daily", &is_done), keep_asking(&api, "mine:facts", &is_done), update);
    let models = json_at(&data, "model ls").await;
    assert_eq!(json!([models[0]["name"], models[0]["pinned"], models[0]["default"]]), json!(["mine", true, true]));

    fs::copy(SMALL, &path).unwrap();
    coel_at(&data, import).await.refused(1, &["'mine' was not updated", "adapters (facts)"]);
    assert!(coel_at(&data, ["adapter", "ls"]).await.printed().contains("facts"));
    assert!(
        coel_at(&data, &import[..3]).await.printed().starts_with("tiny "),
        "an import without --name must not update 'mine'"
    );
}

#[tokio::test]
async fn an_update_sends_a_peer_only_the_changed_blobs() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let (a, path) = (mesh.nodes()[0].data(), mesh.folder().join("tiny.gguf"));
    let import = ["model", "import", path.to_str().unwrap()];
    write(&path, version(0, false));
    let first = coel_at(&a, import).await;
    coel_at(&a, ["model", "alias", "daily", "tiny"]).await.printed();
    add_adapter(&mesh).await;
    add_members(&mut mesh, [spec("b")]).await;
    until(&mut mesh, 1, "b serves", |it| it.readiness.ready).await;
    let (b, apis) = (mesh.nodes()[1].data(), [0, 1].map(|index| mesh.nodes()[index].api().unwrap()));
    let received_once_whole = async || {
        eventually(async || is_whole(&b, &[]).await).await;
        metric_at(&apis[1], "coel_weights_received_bytes_total").await
    };
    ask(&apis[1], "tiny:facts").await;
    let whole_bytes = guarded(received_once_whole()).await;

    write(&path, version(1, false));
    let pinned = format!("org/tiny@{COMMIT}");
    coel_at(&a, ["model", "alias", &pinned, "tiny"]).await.printed();
    coel_at(&a, import).await.refused(1, &["was not updated", &pinned]);
    coel_at(&a, ["model", "alias", "--rm", &pinned]).await.printed();
    let is_done = Cell::new(false);
    let update = async {
        assert_ne!(coel_at(&a, import).await.printed(), first.printed());
        until(&mut mesh, 1, "the new version serves", |it| it.models.len() == 1 && it.readiness.ready).await;
        is_done.set(true);
    };
    tokio::join!(keep_asking(&apis[0], "daily", &is_done), keep_asking(&apis[1], "tiny:facts", &is_done), update);
    // Only one of the 144 experts and the manifest are transferred.
    let update_bytes = guarded(received_once_whole()).await - whole_bytes;
    assert!((1..whole_bytes / 50).contains(&update_bytes), "{update_bytes} of {whole_bytes}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn a_version_that_does_not_fit_is_refused_while_a_member_is_off() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher()).unwrap();
    let mut desk = NodeSpec { memory_bytes: 12 << 20, ..spec("desk") };
    desk.flags.push("--auto-paging=false".into());
    let data = mesh.create(desk).await.unwrap().data();
    let path = mesh.folder().join("tiny.gguf");
    let import = ["model", "import", path.to_str().unwrap()];
    write(&path, fs::read(SMALL).unwrap());
    coel_at(&data, import).await.printed();
    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("laptop") }]).await;
    until(&mut mesh, 1, "the laptop knows the model", |it| it.readiness.ready).await;
    mesh.node(1).stop().await;
    until(&mut mesh, 0, "the laptop is off", |it| is_down(it, "laptop") && it.readiness.ready).await;
    write(&path, version(0, false));
    coel_at(&data, import).await.refused(1, &["'tiny' was not updated", "does not fit", "laptop"]);
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn each_ollama_tag_is_a_separate_update_source() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let (data, store) = (mesh.nodes()[0].data(), mesh.folder().join("ollama"));
    let publish = |manifest: &str, number: u8| {
        let blob = store.join(format!("blobs/sha256-{number:064}"));
        if !blob.exists() {
            write(&blob, version(number, false));
        }
        let layer =
            json!({"mediaType": "application/vnd.ollama.image.model", "digest": format!("sha256:{number:064}")});
        write(&store.join("manifests/registry.ollama.ai").join(manifest), json!({"layers": [layer]}).to_string());
    };
    let coel = async |line: &str| {
        let mut command = unloaded(line.split(' '));
        command.env("COEL_DATA", &data).env("OLLAMA_MODELS", &store);
        command.env("HF_HUB_OFFLINE", "1").env("HF_HUB_CACHE", mesh.folder().join("hub"));
        run(command).await
    };
    for manifest in ["library/tiny/1b", "library/tiny/latest", "library/tiny/chat", "org/tiny/latest"] {
        publish(manifest, 0);
    }
    coel("model inspect org/tiny").await.refused(1, &["Hugging Face cache"]);
    coel("model inspect registry.ollama.ai/org/tiny").await.printed();

    let first = coel("model import tiny:1b").await;
    assert_eq!(coel("model pull tiny:latest").await.printed(), first.printed());
    coel("run tiny:chat Hello --max-tokens 1").await.printed();
    coel("model alias --rm tiny:chat").await.printed();
    publish("library/other/1b", 1);
    coel("model import other:1b --name tiny:1b").await.refused(1, &["another name"]);
    publish("library/tiny/1b", 2);
    coel("model import tiny:1b").await.refused(1, &["was not updated", "alias 'tiny:latest'"]);
    publish("library/tiny/latest", 2);
    let second = coel("model import tiny:1b").await;
    assert!(second.printed().starts_with("tiny:1b ") && second.printed() != first.printed(), "{second:?}");
    ask(&mesh.nodes()[0].api().unwrap(), "tiny:latest").await;
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_hub_cache_updates_only_a_model_that_came_from_its_main_branch() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher()).unwrap();
    let [published, cache] = ["published", "cache"].map(|name| mesh.folder().join(name));
    write(&published.join("tiny-Q8_0.gguf"), version(0, true));
    let hub = Hub::start("org/tiny", published).await.unwrap();
    let env = vec![("HF_ENDPOINT".into(), hub.endpoint().into()), ("HF_HUB_CACHE".into(), cache.clone().into())];
    let data = mesh.create(NodeSpec { env, ..spec("a") }).await.unwrap().data();
    let pull = ["model", "pull", "org/tiny:Q8_0"];
    coel_at(&data, pull).await.printed();

    let cached = |commit: u8, name: &str| cache.join(format!("models--org--tiny/snapshots/{commit:040}/{name}.gguf"));
    let set_main = |commit: u8| write(&cache.join("models--org--tiny/refs/main"), format!("{commit:040}"));
    let files = [cached(1, "tiny-Q8_0"), cached(2, "tiny-Q8_0"), cached(1, "tiny-Q8_1")];
    files.iter().zip(1..).for_each(|(path, number)| write(path, version(number, true)));
    set_main(1);
    // The Hub fails, so the pull falls back on the cache.
    hub.require_token("unknown");
    coel_at(&data, pull).await.refused(1, &["another model"]);

    let import =
        async |path: &Path| coel_at(&data, ["model", "import", path.to_str().unwrap(), "--name", "mine"]).await;
    let first = import(&files[0]).await;
    for other in &files[1..] {
        import(other).await.refused(1, &["another name"]);
    }
    set_main(2);
    assert_ne!(import(&files[1]).await.printed(), first.printed());
}
