//! `--threads` sets the size of a node's compute pool.

use std::process::Stdio;

use crate::support::{coel_at, fixture, turn, unloaded, until_at};

/// Sets `--priority normal`, because at low priority the pool would shrink while other tests run.
const UP: &str = "up --new --listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu --priority normal";

#[tokio::test]
async fn threads_setting_sizes_the_compute_pool() {
    let _turn = turn().await;
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("coel.toml"), "threads = 257").unwrap();
    coel_at(data.path(), UP.split(' ')).await.refused(2, &["--threads must be at most 256"]);

    let mut command = unloaded(UP.split(' '));
    command.arg("--data").arg(data.path()).arg("--model").arg(fixture()).env("COEL_THREADS", "3");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let node = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
    until_at(data.path(), |status| status.readiness.ready).await;
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.id().unwrap())).unwrap();
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    assert_eq!(names.filter(|name| name.starts_with("coel-helper-")).count(), 2);
}
