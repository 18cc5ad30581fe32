//! Runs `coel-testnet tour` as a user does.

use std::process::Command;

use tempfile::TempDir;

use crate::support::{program, run, turn};

/// The command, and the folder in which it creates its own.
fn tour() -> (Command, TempDir) {
    let folder = tempfile::Builder::new().prefix("c").tempdir_in(coel_os::channel::short_temp_dir()).unwrap();
    let mut command = Command::new(program());
    command.arg("tour").env("TMPDIR", folder.path());
    (command, folder)
}

#[tokio::test]
async fn the_tour_shows_five_steps_offline_and_leaves_nothing_behind() {
    let _turn = turn().await;
    let (mut command, folder) = tour();
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    command.env("http_proxy", format!("http://{}", proxy.local_addr().unwrap())).env("HF_HUB_OFFLINE", "1");
    let ended = run(command).await;
    let text = ended.printed();
    let steps = [
        ["$ coel join INVITE", "laptop and attic see each other"],
        ["still see 100 % (load updates: 1 sent, 1 suppressed)", "see 60 % (load updates: 2 sent, 1 suppressed)"],
        ["coel-tiny: replicates", "each layer has 3 replicas"],
        ["tuned executor", "took over"],
        ["rose from Q4_0 to Q8_0", "rose from Q8_0 to BF16"],
    ];
    for (number, expected) in (1..).zip(steps) {
        let step = text.split("\n\n").nth(number).unwrap();
        assert!(step.starts_with(&format!("{number}. ")) && step.contains("$ coel "), "{text}");
        assert!(expected.iter().all(|words| step.contains(words)), "{expected:?}: {text}");
    }
    assert!(text.lines().chain(ended.stderr.lines()).all(|line| line.chars().count() <= 100), "{text}");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    proxy.set_nonblocking(true).unwrap();
    assert!(proxy.accept().is_err(), "the tour used the proxy");
}

#[cfg(unix)]
#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn ctrl_c_ends_the_tour_and_its_nodes() {
    use tokio::io::{AsyncBufReadExt, BufReader};

    use crate::support::guarded;

    let _turn = turn().await;
    let (command, folder) = tour();
    let mut command = tokio::process::Command::from(command);
    let mut tour = command.stdout(std::process::Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(tour.stdout.take().unwrap()).lines();
    while !guarded(lines.next_line()).await.unwrap().unwrap().starts_with("2. ") {}
    let mesh = folder.path().read_dir().unwrap().next().unwrap().unwrap().path();
    let pid = |name: &str| coel_node::control::NodeFile::read(&mesh.join(name).join("data")).unwrap().pid;
    let nodes = ["desk", "attic", "laptop"].map(pid);

    // SAFETY: kill has no memory preconditions, and the child is not reaped yet.
    unsafe { libc::kill(tour.id().unwrap().cast_signed(), libc::SIGINT) };
    assert_eq!(guarded(tour.wait()).await.unwrap().code(), Some(1));
    assert_eq!(nodes.map(coel_os::process::cpu_time), [None; 3]);
    assert!(!mesh.exists());
}
