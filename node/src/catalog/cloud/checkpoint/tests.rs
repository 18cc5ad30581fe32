//! Opens the bundled model through a local hub, bucket and web server.

use coel_cloud::testing::Hub;
use coel_cloud::{Cloud, Environment, Limits};
use coel_weights::parts::parts;

use super::headers::HEADER_BYTES;
use super::open::CONFIG;
use super::*;
use crate::catalog::cloud::CloudModels;

fn fixture() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/fixture")
}

#[tokio::test]
async fn remote_checkpoint_matches_local_and_reads_only_headers() {
    let (hub, dir) = (Hub::start("coel/tiny", fixture()).await.unwrap(), tempfile::tempdir().unwrap());
    let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
    let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
    let opened =
        CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), is_model_file, HeaderRead::Ahead)
            .await
            .unwrap();
    let local = Checkpoint::open(&fixture()).unwrap();
    assert_eq!(opened.parts(), parts(&local));
    let weights = std::fs::read(fixture().join("model.safetensors")).unwrap();
    let described: u64 = local.files().iter().map(|(_, path)| path.metadata().unwrap().len()).sum();
    assert!(hub.bytes_sent() < described + 2 * HEADER_BYTES + 4096, "{} of {}", hub.bytes_sent(), weights.len());

    let part = opened.parts().last().unwrap();
    let data = part.tensors.iter().flat_map(|t| &weights[t.offset as usize..][..t.bytes as usize]);
    let exact: Vec<u8> = part.header().iter().chain(data).copied().collect();
    let end = exact.len() as u64;
    for range in [0..end, 0..10, 5..end - 3, end - 1..end, 700..70_000] {
        let read = opened.read_whole(part, range.clone()).await.unwrap();
        assert!(read[..] == exact[range.start as usize..range.end as usize], "{range:?}");
    }
}

#[tokio::test]
async fn part_keys_are_stable_until_the_file_changes() {
    let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for file in std::fs::read_dir(fixture()).unwrap().flatten().filter(|file| file.path().is_file()) {
        std::fs::copy(file.path(), served.path().join(file.file_name())).unwrap();
    }
    let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
    let environment = [
        ("AWS_ENDPOINT", hub.endpoint()),
        ("AWS_ACCESS_KEY_ID", "key".into()),
        ("AWS_SECRET_ACCESS_KEY", "secret".into()),
    ];
    let cloud = Cloud::new(Environment::new(environment), Limits::default()).unwrap();
    let keys = async |location: &str| {
        let repository = cloud.open(&location.parse().unwrap()).await.unwrap();
        let opened =
            CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), is_model_file, HeaderRead::Ahead)
                .await
                .unwrap();
        opened.parts().iter().map(|part| opened.part_key(part)).collect::<Vec<_>>()
    };
    let folder = served.path().display().to_string();
    let places = [hub.web(), "s3://files".into(), folder];
    let mut before = Vec::new();
    for place in &places {
        before.push(keys(place).await);
        assert_eq!(keys(place).await, before[before.len() - 1], "{place}");
    }
    let file = std::fs::File::options().append(true).open(served.path().join("model.safetensors")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    for (place, before) in places.iter().zip(&before) {
        assert!(keys(place).await.iter().zip(before).all(|(now, then)| now != then), "{place}");
    }
}

#[tokio::test]
async fn tied_head_index_and_lfs_pointer_are_handled_as_in_a_folder() {
    let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for file in std::fs::read_dir(fixture()).unwrap().flatten().filter(|file| file.path().is_file()) {
        std::fs::copy(file.path(), served.path().join(file.file_name())).unwrap();
    }
    let path = |name: &str| served.path().join(name);
    let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
    let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
    let open = async || {
        let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
        CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), is_model_file, HeaderRead::Ahead).await
    };
    // A head that is stored although the configuration ties it to the embeddings.
    let config = std::fs::read_to_string(path("config.json")).unwrap();
    let tied = config.replace("\"tie_word_embeddings\": false", "\"tie_word_embeddings\": true");
    std::fs::write(path("config.json"), tied).unwrap();
    let opened = open().await.unwrap();
    let refused = opened.check_head().await.unwrap_err().to_string();
    assert!(refused.contains("lm_head.weight differs from model.embed_tokens.weight"), "{refused}");
    assert!(refused.contains("coel/tiny") && !refused.contains("headers"), "{refused}");
    let [head, embeddings] = opened.headers().copied_head().unwrap();
    let mut weights = std::fs::read(path("model.safetensors")).unwrap();
    let from = embeddings.offset as usize;
    weights.copy_within(from..from + embeddings.bytes.len(), head.offset as usize);
    std::fs::write(path("model.safetensors"), weights).unwrap();
    open().await.unwrap().check_head().await.unwrap();

    // The index takes precedence over a `model.safetensors` that it does not list.
    let names = opened.headers().tensors().iter().map(|(name, _)| (name.to_owned(), "model-1.safetensors".into()));
    let index = serde_json::json!({"weight_map": names.collect::<serde_json::Map<_, _>>()});
    std::fs::rename(path("model.safetensors"), path("model-1.safetensors")).unwrap();
    std::fs::write(path("model.safetensors.index.json"), index.to_string()).unwrap();
    let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 9\n";
    std::fs::write(path("model.safetensors"), pointer).unwrap();
    assert_eq!(open().await.unwrap().weight_files, ["model-1.safetensors"]);
    std::fs::write(path("model-1.safetensors"), pointer).unwrap();
    let refused = open().await.err().unwrap().to_string();
    assert!(refused.contains("model-1.safetensors but a Git LFS pointer"), "{refused}");
}

#[tokio::test]
async fn a_tiktoken_vocabulary_is_fetched_with_the_headers() {
    let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for name in [CONFIG, "model.safetensors"] {
        std::fs::copy(fixture().join(name), served.path().join(name)).unwrap();
    }
    std::fs::write(served.path().join(TIKTOKEN), "IQ== 0\n").unwrap();
    let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
    let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
    let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
    let opened =
        CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), is_model_file, HeaderRead::Ahead)
            .await
            .unwrap();
    assert!(opened.files().iter().any(|file| file.name == TIKTOKEN));
    assert!(opened.headers().read_files().unwrap().iter().any(|(name, _)| name == TIKTOKEN));
}

#[tokio::test]
async fn an_ngram_hash_must_agree_with_the_configuration() {
    let (served, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let source = fixture().join("../tests/families/qwen4-exp");
    std::fs::copy(source.join("model.safetensors"), served.path().join("model.safetensors")).unwrap();
    let hub = Hub::start("coel/tiny", served.path()).await.unwrap();
    let cloud = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), Limits::default()).unwrap();
    let check = async |config: &serde_json::Value| {
        std::fs::write(served.path().join(CONFIG), config.to_string()).unwrap();
        let repository = cloud.open(&"coel/tiny".parse().unwrap()).await.unwrap();
        CloudCheckpoint::open_temporary(repository, dir.path().join("headers"), is_model_file, HeaderRead::Ahead)
            .await
            .unwrap()
            .check_ngram_hash()
            .await
    };
    let mut config = serde_json::from_slice(&std::fs::read(source.join(CONFIG)).unwrap()).unwrap();
    check(&config).await.unwrap();
    config["text_config"]["seed"] = 5.into();
    let refused = check(&config).await.unwrap_err().to_string();
    assert!(refused.contains("layer_multipliers"), "{refused}");
}

#[tokio::test]
async fn symlinked_snapshot_is_readable() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("models--coel--tiny/snapshots/0123abcd");
    std::fs::create_dir_all(&snapshot).unwrap();
    for file in std::fs::read_dir(fixture()).unwrap().flatten().filter(|file| file.path().is_file()) {
        coel_os::file::link_file(file.path().canonicalize().unwrap(), snapshot.join(file.file_name())).unwrap();
    }
    let models = CloudModels::new(dir.path().join("cloud"));
    // Both the snapshot folder and the folder of its repository can be opened.
    let opened = models.open(&snapshot.clone().into()).await.unwrap();
    let repository = models.open(&dir.path().join("models--coel--tiny").into()).await.unwrap();
    assert_eq!(repository.location(), opened.location());
    let part = opened.parts().last().unwrap();
    let read = opened.read_whole(part, 0..part.header().len() as u64 + part.data_bytes()).await.unwrap();
    assert!(read.starts_with(&part.header()) && read.iter().skip(part.header().len()).any(|byte| *byte != 0));
}

#[test]
fn adjacent_tensors_are_read_in_one_piece() {
    let part = parts(&Checkpoint::open(&fixture()).unwrap()).pop().unwrap();
    let end = part.header().len() as u64 + part.data_bytes();
    let all = pieces(&part, 0..end);
    let files = all.iter().filter_map(|piece| if let Piece::File { bytes, .. } = piece { Some(bytes) } else { None });
    assert_eq!(files.map(|bytes| bytes.end - bytes.start).sum::<u64>(), part.data_bytes());
    assert!(all.len() <= 1 + part.tensors.len() && matches!(all[0], Piece::Header(_)), "{all:?}");
    assert!(pieces(&part, end..end).is_empty());
}
