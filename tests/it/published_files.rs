//! Published model files are read completely, or refused.

use std::fs;
use std::path::Path;

use coel_cloud::testing::Hub;
use coel_testnet::cluster::node::Start;
use coel_weights::gguf::{Header, Writer};
use coel_weights::matrix::DType;

use crate::model_update::write;
use crate::support::{coel_at, lone_node, post, run, turn, unloaded, until};

/// A file from llama.cpp's converter that announces its last block as an MTP layer, and the index of that block.
fn announcing(name: &str, architecture: &str) -> (Writer, i64) {
    let file = fs::read(format!("{}/../model/tests/gguf/{name}.gguf", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let header = Header::parse(&file, file.len() as u64).unwrap();
    let blocks = header.metadata.get_integer(&format!("{architecture}.block_count")).unwrap().unwrap();
    let mut writer = Writer::new(header.metadata);
    writer.metadata.insert(format!("{architecture}.nextn_predict_layers"), 1u32);
    for tensor in header.tensors {
        let bytes = file[tensor.offset as usize..][..tensor.bytes as usize].to_vec();
        writer.add(tensor.name, &tensor.shape, tensor.kind, bytes);
    }
    (writer, blocks - 1)
}

/// Writes a DeepSeek-V4 file with an `extra` tensor in its last block. An MTP tensor makes an import drop the block, as
/// earlier releases did. Names of equal length keep all weights at the same offsets.
fn publish_v4(path: &Path, extra: &str) {
    let (mut writer, last) = announcing("deepseek-v4-fp4", "deepseek4");
    writer.add(format!("blk.{last}.{extra}"), &[8], DType::F32, vec![0; 32]);
    write(path, writer.to_bytes());
    fs::File::options().write(true).open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
}

#[tokio::test]
async fn a_layer_that_would_be_left_out_refuses_an_import_and_a_pull() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let (path, (writer, last)) = (mesh.folder().join("hub/a-F16.gguf"), announcing("granite-moe", "granitemoe"));
    write(&path, writer.to_bytes());
    let hub = Hub::start("coel/tiny", path.parent().unwrap()).await.unwrap();
    for line in [["model", "import", path.to_str().unwrap()], ["model", "pull", "coel/tiny"]] {
        let mut command = unloaded(line);
        command.env("COEL_DATA", mesh.nodes()[0].data()).env("HF_ENDPOINT", hub.endpoint()).env("HF_HUB_OFFLINE", "0");
        run(command).await.refused(1, &[&format!("blk.{last}."), "unused", "nextn_predict_layers"]);
    }
}

#[tokio::test]
async fn a_model_without_its_last_layer_is_refused_until_it_is_imported_again() {
    let _turn = turn().await;
    let mut mesh = lone_node().await;
    let (data, path) = (mesh.nodes()[0].data(), mesh.folder().join("v4.gguf"));
    publish_v4(&path, "nextn.enorm.weights");
    let import = ["model", "import", path.to_str().unwrap()];
    let first = coel_at(&data, [&import[..], &["--name", "mine"]].concat()).await.printed().to_owned();
    assert!(mesh.node(0).stop().await);
    publish_v4(&path, "exp_probs_b_vl.bias");
    mesh.node(0).start(&Start::Again).await.unwrap();
    let warns = |warnings: &[String]| warnings.iter().any(|warning| warning.contains("lacks its last layer"));
    assert!(warns(&until(&mut mesh, 0, "it is loaded", |status| status.readiness.ready).await.warnings));
    let url = format!("{}/v1/completions", mesh.nodes()[0].api().unwrap());
    let (code, reply) = post(&url, r#"{"model": "mine", "prompt": [1, 2], "max_tokens": 1}"#).await;
    assert!(code == 400 && warns(&[reply.to_string()]), "{code} {reply}");
    let second = coel_at(&data, import).await;
    assert!(second.printed().starts_with("mine ") && second.printed() != first, "{second:?}");
    until(&mut mesh, 0, "the whole model serves", |status| status.readiness.ready && !warns(&status.warnings)).await;
}

#[tokio::test]
async fn a_model_without_its_last_layer_is_repaired_by_pulling_the_same_commit() {
    let _turn = turn().await;
    let served = tempfile::tempdir().unwrap();
    let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
    let (mesh, mut printed) = (crate::pull::mesh(&hub, &["a"]).await, Vec::new());
    for (extra, flags) in [("nextn.enorm.weights", &["--name", "mine"][..]), ("exp_probs_b_vl.bias", &[])] {
        publish_v4(&served.path().join("v4-F16.gguf"), extra);
        let pulled = coel_at(&mesh.nodes()[0].data(), [&["pull", "coel/tiny"], flags].concat()).await;
        printed.push(pulled.printed().to_owned());
    }
    assert!(printed[1].starts_with("mine ") && printed[0] != printed[1], "{printed:?}");
}

#[cfg(unix)]
#[tokio::test]
async fn an_ollama_model_is_updated_after_its_manifest_has_moved() {
    let _turn = turn().await;
    let mesh = lone_node().await;
    let store = mesh.folder().join("ollama");
    let blob = |number: u8| store.join(format!("blobs/sha256-{number:064}"));
    let publish = |number: u8, manifest: &Path| {
        let (mut writer, _) = announcing("granite-moe", "granitemoe");
        writer.metadata.insert("granitemoe.nextn_predict_layers", 0u32);
        writer.tensors[0].bytes[0] ^= number;
        write(&blob(number), writer.to_bytes());
        let (kind, digest) = ("application/vnd.ollama.image.model", format!("sha256:{number:064}"));
        write(manifest, serde_json::json!({"layers": [{"mediaType": kind, "digest": digest}]}).to_string());
    };
    let import = async || {
        let mut command = unloaded(["model", "import", "tiny:1b"]);
        command.env("COEL_DATA", mesh.nodes()[0].data()).env("OLLAMA_MODELS", &store);
        run(command).await.printed().to_owned()
    };
    publish(0, &store.join("manifests/registry.ollama.ai/library/tiny/1b"));
    let first = import().await;
    let folder = store.join("manifests-v2/ollama.com/library/tiny");
    publish(1, &blob(2));
    fs::create_dir_all(&folder).unwrap();
    std::os::unix::fs::symlink(blob(2), folder.join("1b")).unwrap();
    let second = import().await;
    assert!(second.starts_with("tiny:1b ") && second != first, "{first} {second}");
}
