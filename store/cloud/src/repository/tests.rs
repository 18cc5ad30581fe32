use super::*;
use crate::error::Kind;
use crate::testing::{COMMIT, Fault, Hub};
use std::time::Duration;
use tempfile::TempDir;

pub(super) const WEIGHTS: &str = "model-00001-of-00002.safetensors";
pub(super) const WEIGHTS_BYTES: u64 = 300_000;

pub(super) fn weights() -> Vec<u8> {
    (0..WEIGHTS_BYTES).map(|index| (index * 31 / 7) as u8).collect()
}

pub(super) fn checkpoint() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| std::fs::write(folder.path().join(name), bytes).unwrap();
    write("config.json", br#"{"model_type":"qwen2_moe"}"#);
    write("tokenizer.json", b"{}");
    write("empty.txt", b"");
    write(WEIGHTS, &weights());
    write("model-00002-of-00002.safetensors", b"the other shard");
    let index =
        format!(r#"{{"weight_map":{{"a":"{WEIGHTS}","b":"model-00002-of-00002.safetensors","c":"{WEIGHTS}"}}}}"#);
    write(INDEX, index.as_bytes());
    folder
}

/// Limits with negligible backoff.
pub(super) fn limits() -> Limits {
    Limits {
        attempts: 4,
        first_pause: Duration::from_millis(1),
        longest_pause: Duration::from_millis(2),
        silence: Duration::from_secs(20),
        ..Limits::default()
    }
}

fn client(hub: &Hub, limits: Limits) -> Cloud {
    let endpoint = hub.endpoint();
    let variables = [
        ("HF_ENDPOINT", endpoint.as_str()),
        ("HF_TOKEN", "hf_secret"),
        ("AWS_ENDPOINT", &endpoint),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "aws_secret"),
        ("AWS_SESSION_TOKEN", "aws_session_secret"),
        ("GOOGLE_BASE_URL", &endpoint),
        ("GOOGLE_SKIP_SIGNATURE", "true"),
        ("AZURE_STORAGE_ENDPOINT", &endpoint),
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_SKIP_SIGNATURE", "true"),
    ];
    Cloud::new(Environment::new(variables), limits).unwrap()
}

async fn started() -> (TempDir, Hub, Cloud, Repository) {
    let folder = checkpoint();
    let hub = Hub::start("org/name", folder.path()).await.unwrap();
    hub.require_token("hf_secret");
    let cloud = client(&hub, limits());
    let repository = cloud.open(&"org/name".parse().unwrap()).await.unwrap();
    (folder, hub, cloud, repository)
}

/// The `Range` headers of the requests for weights.
fn ranges(hub: &Hub) -> Vec<String> {
    let requests = hub.requests().into_iter().filter(|request| request.is_for_weights);
    requests.map(|request| request.headers["range"].clone()).collect()
}

#[tokio::test]
async fn a_repository_is_pinned_listed_and_read_by_range() {
    let (_folder, hub, cloud, repository) = started().await;
    assert_eq!(repository.location().to_string(), format!("hf://org/name@{COMMIT}"));
    let names: Vec<_> = repository.files().await.unwrap().iter().map(|file| (file.name.as_str(), file.bytes)).collect();
    assert_eq!(names.len(), 6);
    assert!(names.is_sorted() && names.contains(&(WEIGHTS, WEIGHTS_BYTES)), "{names:?}");
    assert_eq!(hub.requests().len(), 1, "one request pins and lists the repository");

    assert_eq!(repository.read(WEIGHTS, 1000..200_000).await.unwrap(), weights()[1000..200_000]);
    assert_eq!(repository.read(WEIGHTS, 0..8).await.unwrap(), weights()[..8]);
    assert_eq!(repository.read(WEIGHTS, 5..5).await.unwrap(), Bytes::new());
    assert_eq!(repository.read_whole("empty.txt", 0).await.unwrap(), Bytes::new());
    assert_eq!(repository.read_whole("config.json", 1000).await.unwrap(), &br#"{"model_type":"qwen2_moe"}"#[..]);
    let mut reader = repository.stream(WEIGHTS, 0..WEIGHTS_BYTES);
    let mut streamed = Vec::new();
    while let Some(piece) = reader.next().await.unwrap() {
        streamed.extend_from_slice(&piece);
    }
    assert_eq!(streamed, weights());
    assert_eq!(cloud.bytes_read(), hub.bytes_sent());

    // The file is resolved once for all ranges, and the token goes only to the endpoint.
    let requests = hub.requests();
    assert_eq!(requests.iter().filter(|request| request.path.ends_with(WEIGHTS) && !request.is_for_weights).count(), 1);
    assert_eq!(ranges(&hub).len(), 3);
    for request in requests {
        assert_eq!(request.headers.contains_key("authorization"), !request.is_for_weights, "{request:?}");
    }
}

#[tokio::test]
async fn a_pinned_repository_opens_without_a_request() {
    let (_folder, hub, cloud, repository) = started().await;
    let before = hub.requests().len();
    let again = cloud.open(repository.location()).await.unwrap();
    assert_eq!(hub.requests().len(), before);
    assert_eq!(again.read(WEIGHTS, 7..9).await.unwrap(), weights()[7..9]);
    assert_eq!(again.files().await.unwrap(), repository.files().await.unwrap());
}

#[tokio::test]
async fn a_busy_server_is_retried() {
    let (_folder, hub, _, repository) = started().await;
    let wait = |seconds: &str| Fault::Status(429, vec![("retry-after", seconds.to_owned())]);
    hub.misbehave([wait("0"), Fault::status(500), Fault::status(503)]);
    assert_eq!(repository.read(WEIGHTS, 0..10).await.unwrap(), weights()[..10]);

    hub.misbehave([wait("100000")]);
    let error = repository.read(WEIGHTS, 0..10).await.unwrap_err();
    assert_eq!((error.kind(), error.retry_after()), (Kind::Retryable, Some(Duration::from_secs(100_000))));

    hub.misbehave(vec![Fault::status(502); 4]);
    let error = repository.read(WEIGHTS, 0..10).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::Busy { status: 502, wait: None });

    hub.misbehave_every(2, Fault::status(500));
    for start in 0..10 {
        assert_eq!(repository.read(WEIGHTS, start..start + 1).await.unwrap(), weights()[start as usize..][..1]);
    }
}

#[tokio::test]
async fn ignored_and_wrong_ranges_give_specific_errors() {
    let (_folder, hub, _, repository) = started().await;
    hub.misbehave([Fault::IgnoreRange]);
    let error = repository.read(WEIGHTS, 10..20).await.unwrap_err();
    assert_eq!((error.kind(), error.problem()), (Kind::Fatal, &Problem::NoRanges));
    assert!(error.to_string().starts_with(&format!("{WEIGHTS} of hf://org/name@{COMMIT}: the server ignores ranges")));

    hub.misbehave([Fault::OtherRange]);
    let error = repository.read(WEIGHTS, 10..20).await.unwrap_err();
    assert!(matches!(error.problem(), Problem::WrongRange { asked, .. } if *asked == (10..20)), "{error}");

    let error = repository.read(WEIGHTS, WEIGHTS_BYTES..WEIGHTS_BYTES + 5).await.unwrap_err();
    assert_eq!((error.kind(), error.problem()), (Kind::Fatal, &Problem::PastEnd));
    let error = repository.read(WEIGHTS, WEIGHTS_BYTES - 5..WEIGHTS_BYTES + 5).await.unwrap_err();
    assert!(matches!(error.problem(), Problem::WrongRange { .. }), "{error}");
}

#[tokio::test]
async fn an_interrupted_body_resumes_at_its_offset() {
    let (_folder, hub, cloud, repository) = started().await;
    let before = (cloud.bytes_read(), hub.bytes_sent());
    hub.misbehave([Fault::BreakOff(100_000), Fault::BreakOff(50_000)]);
    assert_eq!(repository.read(WEIGHTS, 0..WEIGHTS_BYTES).await.unwrap(), weights());
    assert_eq!(ranges(&hub), ["bytes=0-299999", "bytes=100000-299999", "bytes=150000-299999"]);
    assert_eq!((cloud.bytes_read() - before.0, hub.bytes_sent() - before.1), (WEIGHTS_BYTES, WEIGHTS_BYTES));

    hub.misbehave([Fault::BreakOff(3)]);
    assert_eq!(repository.read_whole("config.json", 1000).await.unwrap().len(), 26, "a whole-file read restarts");
}

#[tokio::test]
async fn a_broken_connection_and_a_rate_limit_are_named_plainly() {
    let (_folder, hub, _, repository) = started().await;
    for (fault, cause) in [
        (Fault::BreakOff(0), "the connection broke, or the reply is not HTTP; check the network"),
        (Fault::status(429), "the server's rate limit was reached (429); try again later"),
    ] {
        hub.misbehave(vec![fault; 4]);
        let error = repository.read(WEIGHTS, 0..10).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test]
async fn a_stalled_request_times_out_and_is_retried() {
    let folder = checkpoint();
    let hub = Hub::start("org/name", folder.path()).await.unwrap();
    let silence = Duration::from_millis(300);
    // Allow many attempts, because a loaded machine can cause real stalls.
    let patient = client(&hub, Limits { silence, attempts: 100, ..limits() });
    let pinned = format!("org/name@{COMMIT}").parse().unwrap();
    let repository = patient.open(&pinned).await.unwrap();
    hub.misbehave([Fault::Stall(0), Fault::Stall(100_000)]);
    assert_eq!(repository.read(WEIGHTS, 0..WEIGHTS_BYTES).await.unwrap(), weights());

    let hasty = client(&hub, Limits { silence, attempts: 1, ..limits() });
    hub.misbehave([Fault::Stall(0)]);
    let error = hasty.open(&pinned).await.unwrap().read(WEIGHTS, 0..10).await.unwrap_err();
    assert_eq!((error.kind(), error.problem()), (Kind::Retryable, &Problem::Stalled(silence)));
}

#[tokio::test]
async fn errors_give_advice_and_contain_no_secrets() {
    let (_folder, hub, cloud, repository) = started().await;
    let other = Cloud::new(Environment::new([("HF_ENDPOINT", hub.endpoint())]), limits()).unwrap();
    let error = other.open(&"org/name".parse().unwrap()).await.unwrap_err();
    assert_eq!((error.kind(), error.problem()), (Kind::Refused, &Problem::Denied { status: 401 }));
    assert!(error.to_string().contains("set HF_TOKEN"), "{error}");

    hub.misbehave([Fault::Status(403, vec![("x-error-code", "GatedRepo".into())])]);
    let error = cloud.open(&"org/name".parse().unwrap()).await.unwrap_err();
    assert_eq!((error.kind(), error.problem()), (Kind::Refused, &Problem::Gated));
    assert!(error.to_string().contains("https://huggingface.co/org/name"), "{error}");

    let error = cloud.open(&"org/name@v9".parse().unwrap()).await.unwrap_err();
    assert!(error.is_missing() && error.to_string().contains("hf://org/name@v9"), "{error}");
    let error = repository.read("other.safetensors", 0..1).await.unwrap_err();
    assert!(error.is_missing());
    for error in [format!("{error} {error:?}"), format!("{cloud:?} {repository:?}")] {
        assert!(!error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn an_expired_signed_url_is_resolved_again() {
    let (_folder, hub, _, repository) = started().await;
    assert_eq!(repository.read(WEIGHTS, 0..1).await.unwrap(), weights()[..1]);
    hub.misbehave([Fault::status(403)]);
    assert_eq!(repository.read(WEIGHTS, 1..2).await.unwrap(), weights()[1..2]);
    let asked = hub.requests().into_iter().filter(|request| request.path.contains("/resolve/")).count();
    assert_eq!(asked, 2);
}

#[tokio::test]
async fn oversized_lengths_and_unsafe_names_are_rejected_early() {
    let (_folder, hub, _, repository) = started().await;
    hub.misbehave([Fault::Promise(1 << 60)]);
    let error = repository.read_whole("config.json", 1000).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::Changed, "the length differs from the listing");
    let error = repository.read_whole(WEIGHTS, 1000).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::TooLong { bytes: WEIGHTS_BYTES, most: 1000 });
    let before = hub.requests().len();
    let error = repository.read(WEIGHTS, 0..u64::MAX).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::TooLong { bytes: u64::MAX, most: READ_BYTES_MAX });
    let error = repository.read("../config.json", 0..1).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::UnsafeName("../config.json".into()));
    assert_eq!(hub.requests().len(), before);

    // Without a listed size, the limit alone rejects an absurd length.
    let web = client(&hub, limits()).open(&hub.web().parse().unwrap()).await.unwrap();
    hub.misbehave([Fault::Promise(1 << 60)]);
    let error = web.read_whole("config.json", 1000).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::TooLong { bytes: 1 << 60, most: 1000 });
}

#[tokio::test]
async fn a_web_folder_is_listed_by_conventional_file_names() {
    let (folder, hub, cloud, _) = started().await;
    let web = cloud.open(&hub.web().parse().unwrap()).await.unwrap();
    let names: Vec<_> = web.files().await.unwrap().iter().map(|file| file.name.as_str()).collect();
    assert_eq!(names, ["config.json", WEIGHTS, "model-00002-of-00002.safetensors", INDEX, "tokenizer.json"]);
    assert_eq!(web.read(WEIGHTS, 5..500).await.unwrap(), weights()[5..500]);

    // Same length, different version.
    std::fs::write(folder.path().join(WEIGHTS), vec![0; WEIGHTS_BYTES as usize]).unwrap();
    let error = web.read(WEIGHTS, 5..500).await.unwrap_err();
    assert_eq!((error.kind(), error.problem()), (Kind::Fatal, &Problem::Changed));

    std::fs::write(folder.path().join(INDEX), r#"{"weight_map":{"a":"../../etc/passwd"}}"#).unwrap();
    let web = cloud.open(&hub.web().parse().unwrap()).await.unwrap();
    assert_eq!(web.files().await.unwrap_err().problem(), &Problem::UnsafeName("../../etc/passwd".into()));

    std::fs::remove_file(folder.path().join(INDEX)).unwrap();
    let web = cloud.open(&hub.web().parse().unwrap()).await.unwrap();
    let error = web.files().await.unwrap_err();
    assert!(error.to_string().contains("there is no model.safetensors"), "{error}");
}

#[tokio::test]
async fn a_bucket_is_read_by_the_same_rules() {
    let (_folder, hub, cloud, _) = started().await;
    let bucket = cloud.open(&"s3://files".parse().unwrap()).await.unwrap();
    let files = bucket.files().await.unwrap();
    assert!(files.len() == 6 && files.contains(&File { name: WEIGHTS.into(), bytes: WEIGHTS_BYTES }), "{files:?}");

    hub.misbehave([Fault::Status(503, vec![("retry-after", "0".into())]), Fault::BreakOff(100_000)]);
    assert_eq!(bucket.read(WEIGHTS, 0..WEIGHTS_BYTES).await.unwrap(), weights());
    assert_eq!(bucket.read_whole("config.json", 1000).await.unwrap().len(), 26);
    hub.misbehave([Fault::IgnoreRange]);
    assert_eq!(bucket.read(WEIGHTS, 1..2).await.unwrap_err().problem(), &Problem::NoRanges);
    hub.misbehave([Fault::status(403)]);
    let error = bucket.read(WEIGHTS, 1..2).await.unwrap_err();
    assert!(error.to_string().contains("set AWS_ACCESS_KEY_ID"), "{error}");
    let region = vec![("x-amz-bucket-region", "eu-west-1".into()), ("location", "http://127.0.0.1:1/".into())];
    hub.misbehave([Fault::Status(301, region)]);
    let error = bucket.read(WEIGHTS, 1..2).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::Elsewhere { region: Some("eu-west-1".into()) });
    assert!(bucket.read("none", 0..1).await.unwrap_err().is_missing());

    let bucket = cloud.open(&"gs://files".parse().unwrap()).await.unwrap();
    assert_eq!(bucket.files().await.unwrap().len(), 6);
    assert_eq!(bucket.read(WEIGHTS, 3..9).await.unwrap(), weights()[3..9]);
    let bucket = cloud.open(&"az://files".parse().unwrap()).await.unwrap();
    assert_eq!(bucket.read(WEIGHTS, 3..9).await.unwrap(), weights()[3..9]);
}

#[tokio::test]
async fn a_folder_is_read_by_the_same_rules() {
    let (folder, hub, cloud, _) = started().await;
    let before = hub.requests().len();
    let local = cloud.open(&folder.path().to_str().unwrap().parse().unwrap()).await.unwrap();
    assert_eq!(local.files().await.unwrap().len(), 6);
    assert_eq!(local.read(WEIGHTS, 10..290_000).await.unwrap(), weights()[10..290_000]);
    let error = local.read(WEIGHTS, WEIGHTS_BYTES - 1..WEIGHTS_BYTES + 1).await.unwrap_err();
    assert_eq!(error.problem(), &Problem::PastEnd);
    std::fs::remove_file(folder.path().join(WEIGHTS)).unwrap();
    assert!(local.read(WEIGHTS, 0..1).await.unwrap_err().is_missing());
    assert_eq!(hub.requests().len(), before);
}

#[tokio::test]
async fn a_local_gguf_model_is_found_despite_models_in_subfolders() {
    let (_checkpoint, _hub, cloud, _) = started().await;
    let (folder, shards) = (tempfile::tempdir().unwrap(), ["m-Q8_0-00001-of-00002.gguf", "m-Q8_0-00002-of-00002.gguf"]);
    std::fs::create_dir(folder.path().join("other")).unwrap();
    for name in [shards[0], shards[1], "other/m-Q4_K_M.gguf"] {
        std::fs::write(folder.path().join(name), "GGUF").unwrap();
    }
    let by_file = cloud.open(&folder.path().join(shards[1]).into()).await.unwrap();
    assert_eq!(by_file.files().await.unwrap(), shards.map(|name| File { name: name.into(), bytes: 4 }));
    let by_folder = cloud.open(&folder.path().to_owned().into()).await.unwrap();
    for repository in [by_file, by_folder] {
        assert_eq!(repository.gguf_files().await.unwrap().unwrap(), shards);
    }
}

#[tokio::test]
async fn an_unreachable_server_is_named_without_its_login_or_path() {
    // The port is reserved, but nothing listens on it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let server = socket.local_addr().unwrap();
    for (proxy, or_proxy) in [(String::new(), ""), (format!("http://me:hunter2@{server}"), " or to the proxy")] {
        let variables = [("HF_ENDPOINT", format!("http://me:hunter2@{server}/private")), ("HTTP_PROXY", proxy)];
        let cloud = Cloud::new(Environment::new(variables), Limits { attempts: 1, ..limits() }).unwrap();
        let error = cloud.open(&"org/name".parse().unwrap()).await.unwrap_err().to_string();
        assert!(error.contains(&format!("cannot be reached: no connection to {server}{or_proxy}: ")), "{error}");
        assert!(!error.contains("hunter2") && !error.contains("/private"), "{error}");
    }
}

#[tokio::test]
async fn proxy_variables_and_no_proxy_are_honoured() {
    let folder = checkpoint();
    let proxy = Hub::start("org/name", folder.path()).await.unwrap();
    let through = |excluded: &str| {
        // Nothing listens on this port.
        let variables = [
            ("HF_ENDPOINT", "http://127.0.0.1:1"),
            ("no_proxy", excluded),
            ("HTTP_PROXY", &proxy.endpoint()),
            ("ALL_PROXY", "socks://127.0.0.1:1"),
        ];
        Cloud::new(Environment::new(variables), Limits { attempts: 1, ..limits() }).unwrap()
    };
    let error = through("").open(&"org/name".parse().unwrap()).await.unwrap_err();
    assert!(error.is_missing(), "{error}");
    assert!(proxy.requests()[0].path.starts_with("http://127.0.0.1:1/api/models/org/name/"));
    let error = through("127.0.0.1").open(&"org/name".parse().unwrap()).await.unwrap_err();
    assert!(matches!(error.problem(), Problem::Unreachable(_)), "{error}");
    let variables = Environment::new([("HTTPS_PROXY", "not a proxy:hunter2")]);
    let error = Cloud::new(variables, limits()).unwrap_err().to_string();
    assert!(error.contains("HTTPS_PROXY") && !error.contains("hunter2"), "{error}");
    let error = Cloud::new(Environment::new([("ALL_PROXY", "sock5://proxy")]), limits()).unwrap_err().to_string();
    assert!(error.contains("ALL_PROXY"), "{error}");
}

#[tokio::test]
async fn a_socks_proxy_is_greeted_in_socks5() {
    for scheme in ["socks", "socks5"] {
        let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = proxy.local_addr().unwrap();
        let variables = [("HF_ENDPOINT", format!("http://{address}")), ("ALL_PROXY", format!("{scheme}://{address}"))];
        let cloud = Cloud::new(Environment::new(variables), limits()).unwrap();
        let location = "org/name".parse().unwrap();
        let first_byte = async { tokio::io::AsyncReadExt::read_u8(&mut proxy.accept().await.unwrap().0).await };
        tokio::select! {
            biased;
            version = first_byte => assert_eq!(version.unwrap(), 5),
            opened = cloud.open(&location) => panic!("{scheme}: {}", opened.unwrap_err()),
        }
    }
}
