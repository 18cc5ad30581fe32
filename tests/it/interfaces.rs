//! Checks that every command, flag, variable, configuration key, route, JSON field and metric in `interfaces/list.txt`
//! still exists.
//!
//! An entry may leave the list only if no user page shows it. `COEL_UPDATE_INTERFACES=1` adds the interfaces that the
//! list lacks. `COEL_INTERFACES_OF=PATH` inspects another `coel` binary, such as a release.

mod command_line;
mod fields;
mod node;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use coel_store::{TEST_DISK_READING, TEST_DISK_VARIABLE};

use crate::support::{coel, launcher, program, run, testnet, turn};

/// Lines of the list, such as `flag coel up --memory`.
type Interfaces = BTreeSet<String>;

fn other_binary() -> Option<PathBuf> {
    std::env::var_os("COEL_INTERFACES_OF").map(PathBuf::from)
}

/// A command line that starts with `coel` or `coel-testnet`, in an environment without the caller's settings.
fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = match (words.next(), other_binary()) {
        (Some("coel"), Some(binary)) => Command::new(binary),
        (Some("coel"), None) => launcher().coel([""; 0]),
        _ => Command::new(program()),
    };
    command.args(words).stdin(Stdio::null()).env_clear();
    command.envs([("HOME", "/nonexistent/home"), ("COLUMNS", "10000"), ("COEL_DEVICE", "cpu")]);
    command.env(TEST_DISK_VARIABLE, TEST_DISK_READING).env("COEL_TEST_LOAD", "load.json");
    command
}

fn list_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("it/interfaces/list.txt")
}

/// Held while the list is read or written.
static LIST: Mutex<()> = Mutex::new(());

/// The listed interfaces of these kinds that are not among `found`. Extends the list instead if asked to.
fn missing(kinds: &[&str], found: Interfaces) -> Vec<String> {
    let _list = LIST.lock().unwrap();
    let listed: Interfaces = std::fs::read_to_string(list_path()).unwrap().lines().map(str::to_owned).collect();
    if std::env::var_os("COEL_UPDATE_INTERFACES").is_some() {
        std::fs::write(list_path(), listed.union(&found).map(|line| format!("{line}\n")).collect::<String>()).unwrap();
        return Vec::new();
    }
    let is_checked = |line: &&String| kinds.contains(&line.split(' ').next().unwrap());
    for kind in kinds {
        assert!(listed.iter().any(|line| line.starts_with(&format!("{kind} "))), "the list has no {kind}");
    }
    listed.difference(&found).filter(is_checked).cloned().collect()
}

#[tokio::test]
async fn listed_commands_flags_variables_and_keys_still_exist() {
    let mut lost = Vec::new();
    for line in missing(&["command", "flag", "env", "variable", "key"], command_line::advertised().await) {
        if !command_line::is_accepted(&line).await {
            lost.push(line);
        }
    }
    assert!(lost.is_empty(), "these interfaces have disappeared; keep them as aliases: {lost:#?}");
}

#[tokio::test]
async fn routes_json_fields_and_metrics_stay() {
    let _turn = turn().await;
    let mut lost = missing(&["route", "json", "metric", "label"], node::exposed().await);
    // One node rounds nothing, so `rounded_stages` checks this field.
    lost.retain(|line| !line.ends_with(".usage.coel.quality"));
    assert!(lost.is_empty(), "these interfaces have disappeared: {lost:#?}");
}

#[tokio::test]
async fn removed_command_line_interfaces_are_noticed() {
    let gone =
        ["command coel gone", "command coel model gone", "flag coel up --gone", "flag coel status -g", "key gone"];
    for line in gone.into_iter().chain(["env coel up COEL_GONE", "variable COEL_NO_SUCH_VARIABLE"]) {
        assert!(!command_line::is_accepted(line).await, "{line}");
    }
    assert!(command_line::is_accepted("flag coel chat --no-word-wrap").await, "a hidden alias");
}

/// Tested directly, because whether a real plan suggests this change depends on measured speed.
#[test]
fn a_plan_names_a_change_of_precision() {
    let change = coel_placement::Change::Precision(coel_store::Bounds::AUTO);
    assert!(serde_json::to_value(change).unwrap()["precision"].is_string());
}

#[tokio::test]
async fn the_version_names_the_commit() {
    let (coel, testnet) = (coel(["--version"]).await, testnet(["--version"]).await);
    let release = coel.printed().strip_prefix("coel ").unwrap();
    assert_eq!(testnet.printed(), format!("coel-testnet {release}"));
    let rest = release.strip_prefix(env!("CARGO_PKG_VERSION")).unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    if !root.join(".git").exists() || Command::new("git").arg("--version").output().is_err() {
        return assert_eq!(rest, "");
    }
    let commit = rest.strip_prefix(" (").and_then(|rest| rest.strip_suffix(')')).expect(release);
    // HEAD may have moved since the build.
    let mut git = Command::new("git");
    git.args(["--git-dir=.git", "cat-file", "-t", commit]).current_dir(root);
    assert_eq!((commit.len(), run(git).await.printed()), (7, "commit"));
}
