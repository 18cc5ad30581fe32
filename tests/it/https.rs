//! HTTPS on real nodes: from a certificate and a key file, with clear errors for files that do not work.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use coel_api::http::tls::{OutOfDate, Tls};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::steps::import;
use coel_testnet::progress::Progress;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::support::{
    MODEL, QUESTION, add_members, coel_at, eventually, eventually_some, fixture, get, guarded, launcher, run, spec,
    turn, unloaded, until,
};

/// The files of a self-signed certificate for 127.0.0.1.
struct Certificate {
    cert: PathBuf,
    key: PathBuf,
}

impl Certificate {
    fn write(folder: &Path, name: &str) -> Self {
        Self::write_with(folder, name, |_| {})
    }

    fn write_with(folder: &Path, name: &str, change: fn(&mut rcgen::CertificateParams)) -> Self {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        change(&mut params);
        let key = rcgen::KeyPair::generate().unwrap();
        let files = Self { cert: folder.join(format!("{name}.crt")), key: folder.join(format!("{name}.key")) };
        std::fs::write(&files.cert, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&files.key, key.serialize_pem()).unwrap();
        files
    }

    fn flags(&self) -> [&str; 4] {
        ["--tls-cert", self.cert.to_str().unwrap(), "--tls-key", self.key.to_str().unwrap()]
    }

    fn client(&self) -> reqwest::Client {
        let root = reqwest::Certificate::from_pem(&std::fs::read(&self.cert).unwrap()).unwrap();
        reqwest::Client::builder().no_proxy().tls_certs_only([root]).build().unwrap()
    }
}

#[tokio::test]
async fn a_node_serves_https_and_its_own_commands_keep_working() {
    let _turn = turn().await;
    let mut mesh = Mesh::new(launcher()).unwrap();
    let certificate = Certificate::write(mesh.folder(), "a");
    mesh.create(NodeSpec { flags: certificate.flags().map(Into::into).into(), ..spec("a") }).await.unwrap();
    import(&mesh, fixture(), MODEL, &mut Progress::new()).await.unwrap();
    let api = until(&mut mesh, 0, "it serves", |status| status.readiness.ready).await.api;
    assert!(api.starts_with("https://127.0.0.1:"), "{api}");

    let body = json!({"messages": [{"role": "user", "content": QUESTION}], "temperature": 0, "stream": true});
    let request = certificate.client().post(format!("{api}/v1/chat/completions")).json(&body);
    let stream = guarded(async { request.send().await?.text().await }).await.unwrap();
    assert!(stream.contains("chat.completion.chunk") && stream.trim_end().ends_with("[DONE]"), "{stream}");
    let distrustful = Certificate::write(mesh.folder(), "other").client();
    assert!(guarded(distrustful.get(format!("{api}/healthz")).send()).await.is_err());

    let data = mesh.nodes()[0].data();
    assert!(coel_at(&data, ["chat", QUESTION]).await.printed().contains("Paris"));
    let mut elsewhere = unloaded(["chat", QUESTION, "--fallback", &api, "--data"]);
    elsewhere.arg(mesh.folder().join("elsewhere"));
    run(elsewhere).await.refused(1, &["refused the node: its certificate is not trusted"]);
    let plain = api.replace("https", "http");
    assert!(coel_at(&data, ["launch", "claude", "--print"]).await.printed().contains(&plain));

    add_members(&mut mesh, [NodeSpec { memory_bytes: 0, ..spec("b") }]).await;
    let nodes = format!("{}/v1/coel/nodes", mesh.nodes()[1].api().unwrap());
    let listed = eventually_some(async || {
        let listing: Value = serde_json::from_str(&get(&nodes).await.1).unwrap();
        listing["nodes"][0]["api"].as_str().map(str::to_owned)
    });
    assert_eq!(listed.await, api);

    let renewed = Certificate::write(mesh.folder(), "a").client();
    eventually(async || renewed.get(format!("{api}/healthz")).send().await.is_ok()).await;
}

#[test]
fn a_certificate_outside_its_dates_is_recognized() {
    let folder = tempfile::tempdir().unwrap();
    let out_of_date = |change: fn(&mut rcgen::CertificateParams)| {
        let Certificate { cert, key } = Certificate::write_with(folder.path(), "a", change);
        let [cert, key] = [cert, key].map(|path| std::fs::read_to_string(path).unwrap());
        Tls::from_pem(&cert, &key).unwrap().out_of_date()
    };
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_704_067_200);
    assert_eq!(out_of_date(|_| {}), None);
    let expired = out_of_date(|params| params.not_after = rcgen::date_time_ymd(2024, 1, 1));
    assert_eq!(expired, Some(OutOfDate::Expired { at }));
    let early = out_of_date(|params| params.not_before = rcgen::date_time_ymd(3000, 1, 1));
    assert_matches!(early, Some(OutOfDate::NotValidYet { .. }));
}

#[tokio::test]
async fn files_that_cannot_serve_https_are_named_and_create_nothing() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let good = Certificate::write(folder.path(), "good");
    let other = Certificate::write(folder.path(), "other");
    let write = |name: &str, label: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n")).unwrap();
        path
    };
    for (cert, key, words) in [
        (&folder.path().join("missing.crt"), &good.key, ["--tls-cert", "missing.crt"]),
        (&good.key, &good.key, ["good.key", "no certificate"]),
        (&write("bad.crt", "CERTIFICATE"), &good.key, ["bad.crt", "certificate is damaged"]),
        (&good.cert, &good.cert, ["--tls-key", "no private key"]),
        (&good.cert, &write("bad.key", "PRIVATE KEY"), ["bad.key", "key is damaged"]),
        (&good.cert, &write("locked.key", "ENCRYPTED PRIVATE KEY"), ["locked.key", "password"]),
        (&good.cert, &other.key, ["other.key", "does not belong"]),
    ] {
        let files = Certificate { cert: cert.clone(), key: key.clone() };
        coel_at(&data, ["up", "--new"].into_iter().chain(files.flags())).await.refused(1, &words);
        assert!(!data.exists());
    }
}

#[cfg(unix)]
#[tokio::test]
async fn stalled_handshakes_lock_nobody_out() {
    use std::os::unix::process::CommandExt;

    use tokio::io::AsyncWriteExt;

    /// The node takes a quarter as many connections.
    const FILES_MAX: u64 = 256;
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let certificate = Certificate::write(folder.path(), "a");
    let mut up =
        unloaded("up --new --listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu".split(' '));
    up.args(certificate.flags()).arg("--data").arg(&data).stderr(std::process::Stdio::null());
    // SAFETY: setrlimit is async-signal-safe.
    unsafe {
        up.pre_exec(|| {
            match libc::setrlimit(libc::RLIMIT_NOFILE, &libc::rlimit { rlim_cur: FILES_MAX, rlim_max: FILES_MAX }) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        });
    }
    let _node = tokio::process::Command::from(up).kill_on_drop(true).spawn().unwrap();
    let api = eventually_some(async || coel_node::control::NodeFile::read(&data)).await.api;

    let mut stalled = Vec::new();
    for _ in 0..FILES_MAX / 2 {
        let mut socket = TcpStream::connect(api.trim_start_matches("https://")).await.unwrap();
        socket.write_all(&[0x16, 3]).await.unwrap();
        stalled.push(socket);
    }
    let response = guarded(certificate.client().get(format!("{api}/healthz")).send()).await.unwrap();
    assert_eq!(response.status(), 200);
}
