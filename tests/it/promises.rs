//! Miscellaneous guarantees: text input of the local tools, health checks, rate-limited pulls, signals and the service
//! unit.

#[cfg(unix)]
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use coel_cloud::testing::{Fault, Hub};
use coel_testnet::ask::local_client;
use coel_testnet::cluster::node::{NodeSpec, Start};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::support::{
    coel, coel_at, eventually_every, fixture, founded_by, guarded, program, run, spec, turn, unloaded,
};

const REPOSITORY: &str = "coel/tiny";

#[tokio::test]
async fn a_piped_windows_text_has_the_perplexity_of_the_plain_file() {
    let _turn = turn().await;
    let (folder, model) = (tempfile::tempdir().unwrap(), fixture());
    let (file, text) = (folder.path().join("text"), "The river rose in the night.\nNobody saw it.\n".repeat(4));
    std::fs::write(&file, &text).unwrap();
    let eval = |file| ["eval", "--model", model.to_str().unwrap(), "--window", "16", "--text", file];
    let plain = coel(eval(file.to_str().unwrap())).await;

    let refused = coel(eval(file.to_str().unwrap()).iter().chain(&["--memory", "1MiB"])).await;
    // The KV cache is sized for one page of 32 tokens, not for the whole context.
    refused.refused(1, &["KV cache 384.0 KiB,"]);

    let mut command = tokio::process::Command::from(unloaded(eval("-")));
    let mut piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    piped.stdin.take().unwrap().write_all(&utf16).await.unwrap();
    let piped = guarded(piped.wait_with_output()).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&piped.stdout).trim(), plain.printed());
}

#[tokio::test]
async fn a_rate_limited_pull_reports_the_status_and_the_delay() {
    let _turn = turn().await;
    let (hub, home) = (Hub::start(REPOSITORY, fixture()).await.unwrap(), tempfile::tempdir().unwrap());
    let mesh = founded_by(NodeSpec { env: vec![("HF_ENDPOINT".into(), hub.endpoint().into())], ..spec("a") }).await;
    let data = mesh.nodes()[0].data();
    let inspect = ["model", "inspect", REPOSITORY];
    let pull = ["model", "pull", REPOSITORY, "--data", data.to_str().unwrap()];
    for (args, log) in [(&inspect[..], "warn"), (&inspect, "off"), (&pull, "off")] {
        hub.misbehave([Fault::Status(429, vec![("retry-after", "300".into())])]);
        let mut command = tokio::process::Command::from(unloaded(args));
        command.env("HF_ENDPOINT", hub.endpoint()).env("HF_HUB_CACHE", home.path()).env("RUST_LOG", log);
        let mut waiting = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut lines = BufReader::new(waiting.stderr.take().unwrap()).lines();
        let line = guarded(lines.next_line()).await.unwrap().unwrap();
        assert!(line.contains("Waiting 300 s") && line.contains("(429)"), "{args:?}: {line}");
    }
    assert!(mesh.nodes()[0].tail().contains("Waiting 300 s"), "{}", mesh.nodes()[0].tail());
}

#[tokio::test]
async fn a_service_unit_omits_secrets_and_refuses_an_unmounted_data_folder() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let [data, marker] = ["disk", "marker"].map(|name| folder.path().join(name));
    std::fs::create_dir(&data).unwrap();
    let mut install =
        unloaded(["service", "install", "--print", "--data", data.to_str().unwrap(), "--", "--api-key", "s3cret"]);
    install.envs([("HF_TOKEN", "s3cret"), ("https_proxy", "http://me:s3cret@proxy"), ("CUDA_VISIBLE_DEVICES", "1")]);
    let ended = run(install).await;
    #[cfg(target_os = "linux")]
    for part in [" --require-mesh\n", "\nEnvironment=CUDA_VISIBLE_DEVICES=1\n", "\nEnvironmentFile=/"] {
        assert!(ended.printed().contains(part), "{part}: {ended:#?}");
    }
    assert!(["COEL_API_KEY", "HF_TOKEN", "https_proxy"].iter().all(|name| ended.stderr.contains(name)), "{ended:#?}");
    assert!(!format!("{ended:?}").contains("s3cret"), "{ended:#?}");

    let (model, marker) = (fixture(), marker.to_str().unwrap());
    std::fs::write(marker, "").unwrap();
    for guard in [&["--require-mesh"][..], &["--mesh-marker", marker]] {
        let up = ["up", "--model", model.to_str().unwrap()];
        coel_at(&data, up.iter().chain(guard)).await.refused(1, &["not mounted"]);
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 0);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_testnet_ends_on_signals_and_closed_pipes_as_coel_does() {
    let _turn = turn().await;
    let folder = tempfile::Builder::new().prefix("c").tempdir_in("/tmp").unwrap();
    let testnet = |args: &[&str]| {
        let mut command = Command::new(program());
        command.args(args).env("TMPDIR", folder.path()).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut command = tokio::process::Command::from(command);
        command.kill_on_drop(true);
        command
    };
    let files = || std::fs::read_dir(folder.path()).unwrap().count();

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let ended = guarded(testnet(&["model"]).stdout(writer).spawn().unwrap().wait_with_output()).await.unwrap();
    assert_eq!((ended.status.signal(), &ended.stderr[..], files()), (Some(libc::SIGPIPE), &b""[..], 0));

    for (args, signal, code) in [
        (&["--once"][..], libc::SIGINT, Some(1)),
        (&["--once"], libc::SIGTERM, None),
        (&[], libc::SIGTERM, Some(0)),
        // This benchmark computes for a long time, on a thread that cannot be cancelled.
        (&["bench", "placement"], libc::SIGINT, Some(1)),
    ] {
        let mut child = testnet(args).stdout(Stdio::null()).spawn().unwrap();
        let pid = child.id().unwrap();
        eventually_every(Duration::from_millis(5), async || handles(pid, libc::SIGINT) && handles(pid, libc::SIGTERM))
            .await;
        // SAFETY: kill has no memory preconditions, and the child is not reaped yet.
        unsafe { libc::kill(pid.cast_signed(), signal) };
        let ended = guarded(child.wait()).await.unwrap();
        assert_eq!((ended.code(), ended.signal(), files()), (code, code.is_none().then_some(signal), 0), "{args:?}");
    }
}

#[tokio::test]
async fn a_node_whose_udp_port_is_taken_continues_on_tcp() {
    let _turn = turn().await;
    let mut mesh = crate::support::lone_node().await;
    let node = mesh.node(0);
    assert!(node.stop().await);
    let _taken = std::net::UdpSocket::bind(("127.0.0.1", node.port())).unwrap();
    node.start(&Start::Again).await.unwrap();
    assert!(std::fs::read_to_string(node.log()).unwrap().contains("continuing on TCP"), "{}", node.tail());
    std::net::TcpStream::connect(("127.0.0.1", node.port())).unwrap();
}

/// Whether a process has installed a handler for `signal`.
fn handles(pid: u32, signal: i32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    u64::from_str_radix(caught.trim(), 16).unwrap() >> (signal - 1) & 1 == 1
}

#[cfg_attr(target_os = "macos", ignore = "its loopback interface has one IPv4 address")]
#[tokio::test]
async fn commands_find_a_node_as_soon_as_it_is_healthy() {
    let _turn = turn().await;
    let data = tempfile::tempdir().unwrap();
    // Use another loopback address, because other tests could take the port on 127.0.0.1.
    let free = std::net::TcpListener::bind("127.0.0.77:0").unwrap().local_addr().unwrap().to_string();
    // A killed node leaves this file behind.
    let file = data.path().join("node.json");
    std::fs::write(&file, "{}").unwrap();
    let flags = ["--api", &free, "--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "false", "--store-only"];
    let node = crate::support::start(data.path(), ["up", "--new"].iter().chain(&flags));
    // The request waits in the listen backlog, so the node answers it as early as it can.
    let client = local_client().build().unwrap();
    let health = format!("http://{free}/healthz");
    eventually_every(Duration::from_millis(2), async || client.get(&health).send().await.is_ok()).await;
    assert_eq!(coel_node::control::NodeFile::read(data.path()).map(|file| file.pid), node.id());
}
