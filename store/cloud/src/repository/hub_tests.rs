use super::tests::{WEIGHTS, WEIGHTS_BYTES, checkpoint, limits, weights};
use super::*;
use crate::testing::controls::{damage, list_hashes};
use crate::testing::{COMMIT, EXPIRED_TOKEN, Fault, Hub};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

const OTHER_SHARD: &str = "model-00002-of-00002.safetensors";

/// A mock Hub and an empty `HF_HOME`.
struct Setup {
    served: TempDir,
    home: TempDir,
    hub: Hub,
}

impl Setup {
    async fn new() -> Self {
        let served = checkpoint();
        let hub = Hub::start("org/name", served.path()).await.unwrap();
        hub.send_hashes();
        Self { served, home: tempfile::tempdir().unwrap(), hub }
    }

    fn cloud(&self, more: &[(&str, &str)]) -> Cloud {
        let endpoint = self.hub.endpoint();
        let variables = [("HF_ENDPOINT", endpoint.as_str()), ("HF_HOME", self.home.path().to_str().unwrap())];
        Cloud::new(Environment::new(variables.iter().chain(more).copied()), limits()).unwrap()
    }

    async fn open(&self, more: &[(&str, &str)]) -> Result<Repository, Error> {
        self.cloud(more).open(&"org/name".parse().unwrap()).await
    }

    async fn download(&self, names: &[&str]) -> Result<PathBuf, Error> {
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        self.open(&[]).await?.download(&names, |done, total| assert!(done <= total)).await
    }

    async fn download_all(&self) -> PathBuf {
        self.download(&[CONFIG, "tokenizer.json", "empty.txt", INDEX, WEIGHTS, OTHER_SHARD]).await.unwrap()
    }

    fn cache(&self) -> PathBuf {
        self.home.path().join("hub/models--org--name")
    }

    /// The `Range` headers of the requests for weights.
    fn ranges(&self) -> Vec<String> {
        let requests = self.hub.requests().into_iter().filter(|request| request.is_for_weights);
        requests.map(|request| request.headers["range"].clone()).collect()
    }
}

#[tokio::test]
async fn a_file_is_resolved_once_without_a_range_and_again_when_its_url_expires() {
    let setup = Setup::new().await;
    let repository = setup.open(&[("HF_TOKEN", "secret")]).await.unwrap();
    for round in 1..=2 {
        let reads = (0..20).map(|start| repository.read(WEIGHTS, start..start + 100));
        for (start, read) in futures::future::try_join_all(reads).await.unwrap().into_iter().enumerate() {
            assert_eq!(read, weights()[start..start + 100]);
        }
        let mut resolves = setup.hub.requests();
        resolves.retain(|request| request.path.contains("/resolve/"));
        assert_eq!(resolves.len(), round);
        assert!(resolves.iter().all(|request| !request.headers.contains_key("range")), "{resolves:?}");
        assert_eq!(
            resolves[round - 1].headers[":method"],
            ["HEAD", "GET"][round - 1],
            "a URL may be signed for one method"
        );
        setup.hub.expire_signatures();
    }
    for request in setup.hub.requests() {
        assert_eq!(request.headers.contains_key("authorization"), !request.is_for_weights, "{request:?}");
    }
}

#[tokio::test]
async fn an_expired_token_hides_no_public_repository_and_is_sent_once() {
    let setup = Setup::new().await;
    fs::write(setup.home.path().join("token"), EXPIRED_TOKEN).unwrap();
    let snapshot = setup.download_all().await;
    assert_eq!(fs::read(snapshot.join(WEIGHTS)).unwrap(), weights());
    let requests = setup.hub.requests();
    assert_eq!(requests.iter().filter(|request| request.headers.contains_key("authorization")).count(), 1);

    // A commit needs no description, so the first request is for a file.
    let setup = Setup::new().await;
    let pinned = format!("hf://org/name@{COMMIT}").parse().unwrap();
    let repository = setup.cloud(&[("HF_TOKEN", EXPIRED_TOKEN)]).open(&pinned).await.unwrap();
    assert_eq!(repository.read(WEIGHTS, 0..9).await.unwrap(), weights()[..9]);
}

#[tokio::test]
async fn a_rejected_token_is_named_if_the_repository_needs_one() {
    let setup = Setup::new().await;
    let file = setup.home.path().join("token");
    fs::write(&file, EXPIRED_TOKEN).unwrap();
    setup.hub.require_token("secret");
    for (variables, origin) in [(&[][..], file.to_str().unwrap()), (&[("HF_TOKEN", "wrong")], "HF_TOKEN")] {
        let error = setup.open(variables).await.err().unwrap().to_string();
        assert!(error.contains(&format!("rejects the token in {origin} as invalid or expired")), "{error}");
    }
}

#[tokio::test]
async fn a_token_that_was_rejected_by_mistake_is_tried_again() {
    let setup = Setup::new().await;
    let cloud = setup.cloud(&[("HF_TOKEN", "secret")]);
    let location = "org/name".parse().unwrap();
    setup.hub.require_token("another");
    assert!(cloud.open(&location).await.is_err());
    setup.hub.require_token("secret");
    assert_eq!(cloud.open(&location).await.unwrap().read(WEIGHTS, 0..9).await.unwrap(), weights()[..9]);
}

#[tokio::test]
async fn a_refusal_within_the_quota_is_retried_without_waiting_for_the_window() {
    let setup = Setup::new().await;
    let repository = setup.open(&[]).await.unwrap();
    // A wait for this window would exceed the limit, and fail the read.
    setup.hub.misbehave([Fault::Status(429, vec![("ratelimit", "\"resolvers\";r=480;t=86400".into())])]);
    assert_eq!(repository.read(WEIGHTS, 0..9).await.unwrap(), weights()[..9]);
}

#[tokio::test]
async fn thousands_of_range_reads_need_only_one_resolve() {
    let setup = Setup::new().await;
    let repository = setup.open(&[]).await.unwrap();
    for start in 0..3001 {
        repository.read(WEIGHTS, start..start + 1).await.unwrap();
    }
    assert_eq!(setup.hub.requests().iter().filter(|it| !it.is_for_weights).count(), 2, "the listing and the resolve");

    setup.hub.misbehave([Fault::Status(429, vec![("ratelimit", "\"resolvers\";r=0;t=86400".into())])]);
    assert_eq!(repository.read(WEIGHTS, 0..1).await.unwrap_err().retry_after().unwrap().as_secs(), 86_400);
}

#[tokio::test]
async fn a_tiktoken_vocabulary_counts_as_a_tokenizer() {
    let setup = Setup::new().await;
    fs::rename(setup.served.path().join("tokenizer.json"), setup.served.path().join("tiktoken.model")).unwrap();
    setup.download(&[CONFIG, "tiktoken.model", INDEX, WEIGHTS, OTHER_SHARD]).await.unwrap();
    assert!(setup.cache().join("refs/main").exists(), "the snapshot is complete");
    let web = setup.cloud(&[]).open(&setup.hub.web().parse().unwrap()).await.unwrap();
    assert!(web.files().await.unwrap().iter().any(|file| file.name == "tiktoken.model"));
}

#[tokio::test]
async fn a_download_has_the_standard_layout_and_is_not_repeated() {
    let setup = Setup::new().await;
    fs::create_dir(setup.served.path().join("nested")).unwrap();
    fs::write(setup.served.path().join("nested/file"), "hello\n").unwrap();
    let snapshot = setup.download(&["nested/file"]).await.unwrap();
    assert_eq!(snapshot, setup.cache().join("snapshots").join(COMMIT));
    let blob = "../../../blobs/5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03";
    assert_eq!(fs::read_link(snapshot.join("nested/file")).unwrap().to_str(), Some(blob));
    assert!(!setup.cache().join("refs/main").exists(), "the snapshot has no weights yet");

    setup.download_all().await;
    assert_eq!(fs::read(snapshot.join(WEIGHTS)).unwrap(), weights());
    assert_eq!(fs::read_to_string(setup.cache().join("refs/main")).unwrap(), COMMIT);
    let before = setup.hub.requests().len();
    setup.download_all().await;
    assert_eq!(setup.hub.requests().len(), before + 1, "only the revision is checked");
}

#[tokio::test]
async fn a_download_resumes_and_a_damaged_part_is_fetched_again() {
    let setup = Setup::new().await;
    let interrupted = async || {
        let repository = setup.open(&[]).await.unwrap();
        setup.hub.misbehave([Fault::BreakOff(100_000), Fault::status(400), Fault::status(400)]);
        repository.download(&[WEIGHTS.into()], |_, _| ()).await.unwrap_err();
        let partial = fs::read_dir(setup.cache().join("blobs")).unwrap().next().unwrap().unwrap().path();
        assert_eq!(partial.extension().unwrap(), "incomplete");
        partial
    };
    interrupted().await;
    let before = setup.ranges().len();
    assert_eq!(fs::read(setup.download(&[WEIGHTS]).await.unwrap().join(WEIGHTS)).unwrap(), weights());
    assert_eq!(setup.ranges()[before..], ["bytes=100000-299999"]);

    fs::remove_dir_all(setup.cache()).unwrap();
    fs::write(interrupted().await, b"damaged").unwrap();
    assert_eq!(fs::read(setup.download(&[WEIGHTS]).await.unwrap().join(WEIGHTS)).unwrap(), weights());
}

#[tokio::test]
async fn a_download_with_the_wrong_hash_is_not_kept() {
    let setup = Setup::new().await;
    let repository = setup.open(&[]).await.unwrap();
    repository.read(WEIGHTS, 0..1).await.unwrap();
    fs::write(setup.served.path().join(WEIGHTS), vec![0; WEIGHTS_BYTES as usize]).unwrap();
    let error = repository.download(&[WEIGHTS.into()], |_, _| ()).await.unwrap_err();
    assert!(error.to_string().contains("does not have the hash"), "{error}");
    assert_eq!(fs::read_dir(setup.cache().join("blobs")).unwrap().count(), 0);
}

#[tokio::test]
async fn cached_files_are_read_locally_and_the_others_from_the_hub() {
    let setup = Setup::new().await;
    let snapshot = setup.download(&[WEIGHTS]).await.unwrap();
    let blob = snapshot.join(WEIGHTS).canonicalize().unwrap();
    let cloud = setup.cloud(&[]);
    let repository = cloud.open(&"org/name".parse().unwrap()).await.unwrap();
    let before = cloud.bytes_read();
    assert_eq!(repository.read(WEIGHTS, 7..200_000).await.unwrap(), weights()[7..200_000]);
    assert_eq!(repository.read(OTHER_SHARD, 4..9).await.unwrap(), &b"other"[..]);
    assert_eq!(cloud.bytes_read() - before, 5);
    assert_eq!(repository.cached(OTHER_SHARD).await.unwrap(), None);

    // The same content, downloaded for another commit.
    fs::rename(&snapshot, snapshot.with_file_name("0".repeat(40))).unwrap();
    assert_eq!(repository.cached(WEIGHTS).await.unwrap(), Some(blob.clone()));
    fs::rename(snapshot.with_file_name("0".repeat(40)), &snapshot).unwrap();

    fs::write(blob, b"truncated").unwrap();
    assert_eq!(repository.cached(WEIGHTS).await.unwrap(), None);
    assert_eq!(repository.read(WEIGHTS, 0..9).await.unwrap(), weights()[..9]);
}

#[tokio::test]
async fn offline_mode_makes_no_request() {
    let setup = Setup::new().await;
    let offline = [("HF_HUB_OFFLINE", "1")];
    let error = setup.open(&offline).await.unwrap_err().to_string();
    assert!(error.contains("HF_HUB_OFFLINE") && error.contains(setup.cache().to_str().unwrap()), "{error}");
    assert_eq!(setup.hub.requests(), []);

    let snapshot = setup.download_all().await;
    let before = setup.hub.requests().len();
    let repository = setup.open(&offline).await.unwrap();
    assert_eq!(repository.location().to_string(), format!("hf://org/name@{COMMIT}"));
    assert_eq!(repository.read(WEIGHTS, 1..5).await.unwrap(), weights()[1..5]);
    assert_eq!(repository.download(&[WEIGHTS.into()], |_, _| ()).await.unwrap(), snapshot);
    let pinned = setup.cloud(&offline).open(repository.location()).await.unwrap();
    assert_eq!(pinned.files().await.unwrap().len(), 6);
    assert!(pinned.read("README.md", 0..1).await.unwrap_err().to_string().contains("HF_HUB_OFFLINE"));
    assert_eq!(setup.hub.requests().len(), before);
}

#[tokio::test]
async fn a_blob_that_repositories_share_keeps_its_published_hash() {
    let setup = Setup::new().await;
    let blob = setup.download_all().await.join(WEIGHTS).canonicalize().unwrap();
    let shared = setup.home.path().join("e".repeat(64));
    fs::rename(&blob, &shared).unwrap();
    coel_os::file::link_file(&shared, &blob).unwrap();
    let repository = setup.open(&[("HF_HUB_OFFLINE", "1")]).await.unwrap();
    let published = crate::published_sha256(&repository, WEIGHTS).await.unwrap();
    assert_eq!(published.as_deref(), blob.file_name().unwrap().to_str());
}

#[tokio::test]
async fn only_a_complete_snapshot_is_used_when_the_hub_fails() {
    let setup = Setup::new().await;
    let snapshot = setup.download_all().await;
    setup.hub.require_token("secret");
    assert_eq!(setup.open(&[]).await.unwrap().read(WEIGHTS, 1..5).await.unwrap(), weights()[1..5]);
    fs::remove_file(snapshot.join(OTHER_SHARD)).unwrap();
    assert_eq!(setup.open(&[]).await.unwrap_err().problem(), &Problem::Denied { status: 401 });
}

#[tokio::test]
async fn a_damaged_file_is_fetched_once_more_and_then_refused() {
    let setup = Setup::new().await;
    list_hashes(&setup.hub).unwrap();
    let repository = setup.open(&[]).await.unwrap();
    damage(&setup.hub, WEIGHTS, 70_000, 4);
    let whole = repository.read_whole(WEIGHTS, WEIGHTS_BYTES).await.unwrap_err();
    for error in [whole, setup.download(&[WEIGHTS]).await.unwrap_err()].map(|error| error.to_string()) {
        assert!([WEIGHTS, "org/name", "does not have the hash"].iter().all(|word| error.contains(word)), "{error}");
    }
    damage(&setup.hub, WEIGHTS, 70_000, 1);
    assert_eq!(repository.read_whole(WEIGHTS, WEIGHTS_BYTES).await.unwrap(), weights());
    damage(&setup.hub, WEIGHTS, 70_000, 1);
    assert_eq!(fs::read(setup.download(&[WEIGHTS]).await.unwrap().join(WEIGHTS)).unwrap(), weights());
}

#[tokio::test]
async fn an_oversized_listing_is_refused_by_its_number_of_files() {
    let setup = Setup::new().await;
    let files = (0..20_001).map(|number| (number.to_string(), 1)).collect();
    let files = crate::hugging_face::Description::of(files, COMMIT.into()).siblings;
    let problem = setup.open(&[]).await.unwrap().with_sizes(files).await.unwrap_err();
    assert!(problem.to_string().contains("more than 20000 files"), "{problem}");
}
