//! Runs the commands in the README's `sh` blocks against the built binaries.
//!
//! The bundled model replaces the Hub model, so everything runs offline. A comment that starts with `# On ` switches to
//! a new machine, which here is a new data folder on loopback.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use coel_node::control::NodeFile;
use tempfile::TempDir;
use tokio::process::Child;

use crate::support::{QUESTION, eventually, exclusive_turn, fixture, get, program, run, unloaded};
use crate::tidy::root;

const HUB_MODEL: &str = "ibm-granite/granite-3.1-1b-a400m-instruct";
/// The README's placeholder for an invite.
const INVITE: &str = "coel1...";

/// The words of a command line, with double quotes and a trailing comment removed.
fn words(line: &str) -> Vec<&str> {
    let command = line.split(" # ").next().unwrap();
    let mut words = Vec::new();
    for (part, is_quoted) in command.split('"').zip([false, true].into_iter().cycle()) {
        if is_quoted { words.push(part) } else { words.extend(part.split_whitespace()) }
    }
    words
}

/// A data folder, and the node that runs on it.
struct Machine {
    node: Option<Child>,
    folder: TempDir,
}

impl Machine {
    fn new() -> Self {
        Self { node: None, folder: tempfile::tempdir().unwrap() }
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    fn coel(&self, args: &[OsString]) -> Command {
        let mut command = unloaded(args);
        command.env("COEL_DATA", self.data()).envs([
            ("COEL_API", "127.0.0.1:0"),
            ("COEL_LISTEN", "/ip4/127.0.0.1/tcp/0"),
            ("COEL_MDNS", "false"),
            ("COEL_DEVICE", "cpu"),
            ("HF_HUB_OFFLINE", "1"),
        ]);
        command
    }

    /// Starts a command that keeps running, and waits until its node serves the model.
    async fn serve(&mut self, args: &[OsString]) {
        let log = self.folder.path().join("log");
        let mut command = tokio::process::Command::from(self.coel(args));
        command.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap()).kill_on_drop(true);
        let mut node = command.spawn().unwrap();
        eventually(async || {
            assert!(node.try_wait().unwrap().is_none(), "{args:?}: {}", std::fs::read_to_string(&log).unwrap());
            let Some(file) = NodeFile::read(&self.data()) else { return false };
            get(&format!("{}/readyz", file.api)).await.0 == 200
        })
        .await;
        self.node = Some(node);
    }
}

#[tokio::test]
async fn the_commands_run() {
    let _turn = exclusive_turn().await;
    let readme = std::fs::read_to_string(root().join("README.md")).unwrap();
    let blocks = readme.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let (mut machines, mut invite, mut replies) = (vec![Machine::new()], String::new(), 0);
    for line in blocks.flat_map(str::lines).filter(|line| !line.is_empty()) {
        if line.starts_with("# On ") {
            machines.push(Machine::new());
            continue;
        }
        let machine = machines.last_mut().unwrap();
        let substitute = |args: &[&str]| -> Vec<OsString> {
            let one = |arg: &&str| match *arg {
                HUB_MODEL => fixture().into(),
                INVITE => invite.as_str().into(),
                arg => arg.into(),
            };
            args.iter().map(one).collect()
        };
        let words = words(line);
        let command = match words.as_slice() {
            ["cargo", "install", "--locked", "--path", folder] => {
                assert!(root().join(folder).join("src/main.rs").exists(), "{line}");
                continue;
            }
            // Skip it, since that command would run this test again.
            ["cargo", "test-all"] => continue,
            // It has a test of its own.
            ["cargo", "run", "--", "tour"] => continue,
            ["coel", "up" | "join", ..] => {
                machine.serve(&substitute(&words[1..])).await;
                continue;
            }
            ["coel", args @ ..] => machine.coel(&substitute(args)),
            ["coel-testnet", args @ ..] | ["cargo", "run", "--", args @ ..] => {
                let mut command = Command::new(program());
                command.args(substitute(args)).current_dir(machine.folder.path()).env("HF_HUB_OFFLINE", "1");
                command
            }
            _ => panic!("this test cannot run: {line}"),
        };
        let ended = run(command).await;
        let output = ended.printed();
        assert!(!output.is_empty(), "{line}: {ended:#?}");
        if words == ["coel", "invite"] {
            invite = output.into();
        } else if words.contains(&QUESTION) || words.contains(&"--once") {
            assert!(output.contains("The capital of France is Paris."), "{line}: {ended:#?}");
            replies += 1;
        }
    }
    assert!(replies >= 2 && !invite.is_empty(), "the README must show the testnet and a mesh of two machines");
}
