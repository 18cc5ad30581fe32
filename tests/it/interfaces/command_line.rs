//! Finds commands, flags, environment variables and configuration keys.
//!
//! | Line | Meaning |
//! |---|---|
//! | `command coel up` | A command |
//! | `flag coel up --memory` | A long or short flag of a command |
//! | `env coel up COEL_MEMORY` | A variable that sets an argument of a command |
//! | `variable HF_TOKEN` | A variable without a flag. Not listed automatically; the sources must have it as a string literal |
//! | `key memory` | A key of `coel.toml` |

use std::process::Command;

use super::{Interfaces, command};
use crate::manual::help::Help;
use crate::support::run;

/// The interfaces listed by `--help` and by the error for an unknown configuration key.
pub async fn advertised() -> Interfaces {
    let mut found = config_keys().await;
    let mut pending = vec!["coel".to_owned(), "coel-testnet".to_owned()];
    while let Some(line) = pending.pop() {
        let help = Help::parse(run(command(&format!("{line} --help"))).await.printed());
        pending.extend(help.subcommands().map(|entry| format!("{line} {}", entry.name)));
        for entry in &help.entries {
            let flags = entry.name.split([' ', ',', '[', '=']).filter(|word| word.starts_with('-'));
            let flags = flags.filter(|flag| !["-h", "--help"].contains(flag));
            found.extend(flags.map(|flag| format!("flag {line} {}", flag.trim_end_matches('.'))));
            found.extend(entry.variable.iter().map(|variable| format!("env {line} {variable}")));
        }
        found.insert(format!("command {line}"));
    }
    found
}

async fn config_keys() -> Interfaces {
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("coel.toml"), "no_such_key = 1").unwrap();
    let mut up = command("coel up");
    up.arg("--data").arg(data.path());
    let refusal = run(up).await.stderr;
    let list = refusal.split_once("expected one of").and_then(|(_, list)| list.lines().next()).unwrap_or_default();
    list.split('`').skip(1).step_by(2).map(|key| format!("key {key}")).collect()
}

/// Whether an unadvertised interface still works, for example as a hidden alias.
pub async fn is_accepted(line: &str) -> bool {
    match line.split_once(' ').unwrap() {
        ("command", line) => run(command(&format!("{line} --help"))).await.code == Some(0),
        ("flag", line) => {
            // Attach a value, so that `--help` is not parsed as the flag's value and the command never runs.
            let ended = run(command(&format!("{line}=1 --help"))).await;
            !["unexpected argument", "unrecognized subcommand"].iter().any(|error| ended.stderr.contains(error))
        }
        // The help of `coel run` leaves out the node's settings.
        ("env", line) => {
            let (path, variable) = line.rsplit_once(' ').unwrap();
            // The help shows a variable that is set with its value, and the list has it that way.
            let name = variable.split_once('=').map_or(variable, |(name, _)| name);
            let mut program = coel_node::cli::command();
            program.build();
            let mut words = path.split(' ');
            let start = (words.next() == Some("coel")).then_some(&program);
            let found = words.fold(start, |command, word| command.and_then(|command| command.find_subcommand(word)));
            found.is_some_and(|command| command.get_arguments().any(|arg| arg.get_env().is_some_and(|it| it == name)))
        }
        ("variable", name) => {
            let mut grep = Command::new("grep");
            grep.args(["-rqF", "--include=*.rs", "--exclude=*tests.rs", "--exclude-dir=tests", &format!("\"{name}\"")]);
            grep.args(["model", "node", "store"]).current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
            run(grep).await.code == Some(0)
        }
        _ => false,
    }
}
