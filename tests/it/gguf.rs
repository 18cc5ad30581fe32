//! Tests quantized GGUF files, named by path and by tag, on one machine and in a mesh. The Hub is a mock on loopback.

use std::path::{Path, PathBuf};

use coel_cloud::testing::Hub;
use coel_store::Precision;
use coel_testnet::cluster::node::NodeSpec;
use coel_weights::checkpoint::Checkpoint;
use coel_weights::packed::Encoding;
use serde_json::Value;
use tempfile::TempDir;

use crate::precision::{all_serve, manifest};
use crate::support::{Copy, Ended, QUESTION, coel_at, fixture, founded_by, run, spec, turn, unloaded, until};

const REPOSITORY: &str = "coel/tiny-GGUF";
const Q4: &str = "tiny-Q4_0.gguf";
const Q8: &str = "Q8_0/tiny-Q8_0-00001-of-00002.gguf";

/// A repository with the bundled model as [`Q4`] and as [`Q8`], and the Hub that serves it.
struct Published {
    folder: TempDir,
    hub: Hub,
}

impl Published {
    async fn new() -> Self {
        let (folder, checkpoint) = (tempfile::tempdir().unwrap(), Checkpoint::open(&fixture()).unwrap());
        let files = folder.path().join("files");
        std::fs::create_dir_all(files.join("Q8_0")).unwrap();
        let converted = |encoding| {
            let is_packed = |name: &str, shape: &[usize]| shape.len() > 1 && !name.contains("ffn_gate_inp");
            checkpoint.to_gguf(|name, shape| is_packed(name, shape).then_some(encoding)).unwrap()
        };
        converted(Encoding::Q4_0).write(&files.join(Q4)).unwrap();
        converted(Encoding::Q8_0).write_split(&files.join("Q8_0"), "tiny-Q8_0", 2).unwrap();
        std::fs::write(files.join("mmproj-F16.gguf"), "not a model").unwrap();
        Self { hub: Hub::start(REPOSITORY, files).await.unwrap(), folder }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("files").join(name)
    }

    /// Runs `coel ARGS` in the temporary folder, with the mock Hub and separate caches.
    async fn coel(&self, args: &[&str]) -> Ended {
        let mut command = unloaded(args);
        command.current_dir(self.folder.path()).env("HF_ENDPOINT", self.hub.endpoint());
        command.env("HF_HOME", "hf").env("HF_HUB_CACHE", "hf/hub").env("XDG_CACHE_HOME", "cache");
        run(command).await
    }

    async fn generate(&self, model: &str, flags: &[&str]) -> Ended {
        let args =
            ["generate", "--model", model, "--device", "cpu", "--chat", "--max-tokens", "12", "--json", QUESTION];
        self.coel(&[&args, flags].concat()).await
    }

    fn node(&self, name: &str) -> NodeSpec {
        NodeSpec { env: vec![("HF_ENDPOINT".into(), self.hub.endpoint().into())], ..spec(name) }
    }
}

/// Parses a command's JSON output, without the draft counts, which depend on timing.
#[track_caller]
fn json(ended: &Ended) -> Value {
    let mut printed: Value = ended.json();
    if let Some(fields) = printed.as_object_mut() {
        fields.retain(|name, _| name != "drafted_tokens" && name != "accepted_tokens");
    }
    printed
}

#[track_caller]
pub(crate) fn assert_same_file(exported: &Path, original: &Path) {
    assert!(std::fs::read(exported).unwrap() == std::fs::read(original).unwrap(), "{exported:?} differs");
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn local_tools_accept_paths_and_tags_and_explain_precision_flags() {
    let _turn = turn().await;
    let published = Published::new().await;
    let by_path = json(&published.generate(text(&published.path(Q4)), &[]).await);
    assert!(by_path["text"].as_str().unwrap().contains("Paris"), "{by_path}");
    assert_eq!((&by_path["source_type"], &by_path["quantized_twice"]), (&"Q4_0".into(), &false.into()));

    let untagged = published.generate(REPOSITORY, &[]).await;
    assert!(json(&untagged) == by_path && untagged.stderr.contains(Q4), "{untagged:?}");
    let sent = published.hub.bytes_sent();
    assert!(sent < published.path(Q4).metadata().unwrap().len() + (2 << 20), "only one quantization is downloaded");
    let as_is = published.generate(&format!("hf.co/{REPOSITORY}:q4_0"), &["--precision", "q4"]).await;
    assert!(json(&as_is) == by_path && as_is.stderr.contains("used as they are"), "{as_is:?}");
    assert!(published.hub.bytes_sent() - sent < 64 << 10, "it is in the cache");

    let too_precise = published.generate(text(&published.path(Q4)), &["--precision", "q8"]).await;
    too_precise.refused(2, &["are Q4_0", "pull a Q8_0 GGUF"]);
    published.generate(&format!("{REPOSITORY}:Q5_K_M"), &[]).await.refused(1, &["Q5_K_M", "available: Q4_0, Q8_0"]);
    published.coel(&["model", "slice", text(&published.path(Q4)), "refused"]).await.refused(1, &["Q4_0 already"]);

    let url = format!("{}/{Q8}", published.hub.web().trim_end_matches('/'));
    let twice = published.generate(&url, &["--precision", "q4"]).await;
    assert!(json(&twice)["quantized_twice"] == true && twice.stderr.contains("twice"), "{twice:?}");
    let sliced = published.coel(&["model", "slice", text(&published.path("Q8_0")), "slices"]).await;
    assert!(sliced.printed().is_empty() && sliced.stderr.contains("twice"), "{sliced:?}");
    assert_eq!(json(&published.generate("slices", &["--precision", "q4"]).await), json(&twice));

    let inspected = json(&published.coel(&["model", "inspect", &format!("{REPOSITORY}:Q8_0"), "--json"]).await);
    let bytes = |form: &str| inspected["experts"][form].as_u64();
    assert!(inspected["source_type"] == "Q8_0" && bytes("refine").is_none(), "{inspected}");
    assert_eq!(bytes("exact"), Some(6 * 24 * 3 * 96 * 256 / 32 * 34));
}

#[tokio::test]
async fn a_mesh_pulls_serves_verifies_and_exports_a_split_gguf_unchanged() {
    let _turn = turn().await;
    let published = Published::new().await;
    let mut mesh = founded_by(published.node("a")).await;
    let invite = mesh.invite(1).await.unwrap();
    // This node asks for Q4 slices, which would be half the size, but a quantized GGUF model has none.
    let frugal = NodeSpec { flags: vec!["--precision".into(), "q4".into()], ..published.node("b") };
    mesh.join(vec![frugal], &invite).await.unwrap();
    until(&mut mesh, 0, "the peer is up", |status| status.nodes.iter().any(|node| node.liveness == "up")).await;
    let (a, b) = (mesh.nodes()[0].data(), mesh.nodes()[1].data());

    let name = format!("{REPOSITORY}:Q8_0");
    let pulled = json(&coel_at(&a, ["model", "pull", &name, "--json"]).await);
    assert_eq!(pulled["name"], name);
    let status = until(&mut mesh, 1, "both serve", |status| all_serve(status, 2) && status.readiness.ready).await;
    assert!(status.placement.values().flatten().all(|replica| replica.precision == Precision::Exact));
    assert!(status.warnings.iter().any(|warning| warning.contains("--precision q4") && warning.contains("Q8_0")));
    let manifest = manifest(&mesh, &status);
    assert_eq!(manifest.blobs().count(), manifest.files.len() + manifest.trunk.len() + manifest.experts.len());
    assert!(coel_at(&b, ["chat", QUESTION]).await.printed().contains("Paris"));
    assert_eq!(json(&coel_at(&b, ["model", "ls", "--json"]).await)[0]["source_type"], "Q8_0");
    coel_at(&a, ["model", "precision", "q4"]).await.refused(1, &["Q8_0", "twice", "Q4_K_M"]);
    coel_at(&b, ["weights", "verify"]).await.printed();

    let exported = published.folder.path().join("exported");
    coel_at(&b, ["weights", "export", text(&exported)]).await.printed();
    // A repeated export restores a missing file beside finished ones.
    std::fs::remove_file(exported.join("tiny-Q8_0-00002-of-00002.gguf")).unwrap();
    coel_at(&b, ["weights", "export", text(&exported)]).await.printed();
    for shard in ["tiny-Q8_0-00001-of-00002.gguf", "tiny-Q8_0-00002-of-00002.gguf"] {
        assert_same_file(&exported.join(shard), &published.path("Q8_0").join(shard));
    }
    let alone = published.folder.path().join("alone");
    for _ in 0..2 {
        let said = coel_at(&b, ["weights", "export", "default", text(&alone), "--gguf"]).await;
        assert_eq!(said.printed().matches("wrote ").count(), 2, "{said:#?}");
        assert_eq!(crate::weights::hashes(&alone), crate::weights::hashes(&published.path("Q8_0")));
    }
    // The id is a hash of every weight, so an equal id shows that the weights are identical.
    for source in [exported, published.path(&Q8.replace("00001-of", "00002-of"))] {
        assert_eq!(json(&coel_at(&a, ["model", "import", text(&source), "--json"]).await), pulled, "{source:?}");
    }
    let other = json(&coel_at(&a, ["model", "pull", &format!("{REPOSITORY}:Q4_0"), "--json"]).await);
    assert!(other["name"] == format!("{REPOSITORY}:Q4_0") && other["id"] != pulled["id"], "{other}");
}

#[tokio::test]
async fn every_command_refuses_an_unsupported_architecture_before_any_weights() {
    const LOOPBACK: &str = "--listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu";
    let _turn = turn().await;
    let copy = Copy::new();
    let mut writer = Checkpoint::open(&fixture()).unwrap().to_gguf(|_, _| None).unwrap();
    writer.metadata.insert("general.architecture", "jamba");
    writer.write_split(&copy.dir(), "tiny-BF16", 2).unwrap();
    copy.edit("config.json", |config| {
        config["architectures"][0] = "JambaForCausalLM".into();
        config["model_type"] = "jamba".into();
    });
    let published =
        Published { folder: tempfile::tempdir().unwrap(), hub: Hub::start(REPOSITORY, copy.dir()).await.unwrap() };
    let mesh = founded_by(published.node("a")).await;
    let running = mesh.nodes()[0].data();
    for (tag, data, refusal) in [
        ("", "first", "unsupported architecture JambaForCausalLM"),
        (":BF16", "second", "unsupported GGUF architecture \"jamba\""),
    ] {
        let model = format!("{REPOSITORY}{tag}");
        for args in [
            vec!["generate", "--model", &model, QUESTION],
            vec!["model", "pull", &model, "--data", text(&running)],
            ["up", "--model", &model, "--data", data].into_iter().chain(LOOPBACK.split(' ')).collect(),
        ] {
            let before = published.hub.bytes_sent();
            published.coel(&args).await.refused(1, &[refusal]);
            // Only the file listing is downloaded, plus `config.json` or the first 256 KiB of one shard.
            let sent = published.hub.bytes_sent() - before;
            assert!(sent < if tag.is_empty() { 16 << 10 } else { 272 << 10 }, "{args:?}: {sent} bytes");
        }
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn ngram_and_routing_tables_are_pulled_exported_and_imported_as_the_same_model() {
    let _turn = turn().await;
    let goldens = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/tests/gguf");
    let folder = tempfile::tempdir().unwrap();
    let published = Published { folder, hub: Hub::start(REPOSITORY, &goldens).await.unwrap() };
    let mesh = founded_by(published.node("a")).await;
    let data = mesh.nodes()[0].data();
    for (name, table_bytes) in [("qwen4-exp", Some(240 * 32 * 2)), ("deepseek-v4-fp4", None)] {
        let source = format!("{REPOSITORY}:{name}.gguf");
        let inspected = json(&published.coel(&["model", "inspect", &source, "--json"]).await);
        assert_eq!(inspected["table_bytes"].as_u64(), table_bytes);
        let pulled = json(&coel_at(&data, ["model", "pull", &source, "--name", name, "--wait", "--json"]).await);
        let exported = published.folder.path().join(name);
        // The target is a folder, whatever its name.
        for target in [&exported, &exported.with_extension("gguf")] {
            coel_at(&data, ["weights", "export", text(target), "--model", name]).await.printed();
            assert_same_file(&target.join(format!("{name}.gguf")), &goldens.join(format!("{name}.gguf")));
        }
        for path in [exported, goldens.join(format!("{name}.gguf"))] {
            let imported = json(&coel_at(&data, ["model", "import", text(&path), "--name", name, "--json"]).await);
            assert_eq!(imported["id"], pulled["id"], "{path:?}");
        }
    }
}
