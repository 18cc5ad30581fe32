//! Generates the pages in `docs/reference` from the built binaries and compares them with the committed ones.
//!
//! With `COEL_UPDATE_DOCS=1` the tests rewrite the pages instead. Text above a page's marker is not generated.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::help::{Entry, Help};
use crate::support::{get, launcher, mesh, program, run, turn};
use crate::tidy::root;

const MARKER: &str = "<!-- The rest of this page is generated. See CONTRIBUTING.md to update it. -->\n";
/// The home folder that the binaries see. The pages show it as `~`.
const HOME: &str = "/nonexistent/home";

fn check(page: &str, generated: &str) {
    let path = root().join("docs/reference").join(page);
    let committed = std::fs::read_to_string(&path).unwrap();
    let (introduction, _) = committed.split_once(MARKER).expect("the page has no marker");
    let expected = format!("{introduction}{MARKER}{generated}");
    if std::env::var_os("COEL_UPDATE_DOCS").is_some() {
        std::fs::write(&path, expected).unwrap();
    } else {
        let difference = committed.lines().zip(expected.lines()).find(|(old, new)| old != new);
        assert!(committed == expected, "{page} is out of date; rerun with COEL_UPDATE_DOCS=1\n{difference:#?}");
    }
}

/// The help of a command such as `coel model ls`, independent of the caller's environment and terminal.
async fn help(command: &str) -> Help {
    let mut words = command.split(' ');
    let name = words.next().unwrap();
    let mut process = if name == "coel" { launcher().coel([""; 0]) } else { Command::new(program()) };
    process.arg0(name).args(words).arg("--help").env_clear().env("HOME", HOME).env("COLUMNS", "10000");
    let ended = run(process).await;
    Help::parse(&ended.printed().replace(HOME, "~"))
}

/// The keys of `coel.toml`, taken from the error for an unknown one.
async fn config_keys() -> BTreeSet<String> {
    let data = tempfile::tempdir().unwrap();
    std::fs::write(data.path().join("coel.toml"), "no_such_key = 1").unwrap();
    let mut up = launcher().coel(["up"]);
    up.env("COEL_DATA", data.path());
    let ended = run(up).await;
    ended.refused(2, &["expected one of"]);
    let list = ended.stderr.split_once("expected one of").unwrap().1.lines().next().unwrap();
    list.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// The options of `coel up` that are also configuration keys, each with its key.
async fn settings(keys: &BTreeSet<String>) -> Vec<(String, Entry)> {
    let with_key = |entry: Entry| Some((keys.get(&entry.flag()?.replace('-', "_"))?.clone(), entry));
    help("coel up").await.entries.into_iter().filter_map(with_key).collect()
}

fn row(cells: &[&str]) -> String {
    let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|").replace('\n', "<br>")).collect();
    format!("| {} |\n", cells.join(" | "))
}

fn table_head(columns: &[&str]) -> String {
    format!("\n{}|{}\n", row(columns), "---|".repeat(columns.len()))
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

/// Renders a section for `binary` and for each of its subcommands. A command that accepts all `settings` links to them
/// instead of listing them.
async fn commands(binary: &str, settings: &[(String, Entry)]) -> String {
    let is_setting = |entry: &Entry| settings.iter().any(|(_, setting)| setting.name == entry.name);
    let (mut page, mut pending) = (String::new(), vec![binary.to_owned()]);
    while let Some(command) = pending.pop() {
        let help = help(&command).await;
        let level = if command.split(' ').count() > 2 { "###" } else { "##" };
        page +=
            &format!("\n{level} {command}\n\n{}\n\n```text\n{}\n```\n", help.about.join("\n\n"), help.usage.join("\n"));

        let subcommands: Vec<_> = help.subcommands().map(|entry| format!("{command} {}", entry.name)).collect();
        if !subcommands.is_empty() {
            page += &table_head(&["Command", "Description"]);
        }
        for (name, entry) in subcommands.iter().zip(help.subcommands()) {
            page += &row(&[&format!("[{}](#{})", entry.name, name.replace(' ', "-")), &entry.description]);
        }
        pending.extend(subcommands.into_iter().rev());

        let has_settings =
            !settings.is_empty() && help.entries.iter().filter(|entry| is_setting(entry)).count() == settings.len();
        let is_listed = |entry: &&Entry| match entry.flag() {
            Some("help") => false,
            Some("log-format") => command == binary,
            _ => !(entry.is_command() || has_settings && is_setting(entry)),
        };
        for (index, entry) in help.entries.iter().filter(is_listed).enumerate() {
            if index == 0 {
                page += &table_head(&["Argument", "Description"]);
            }
            let variable = entry.variable.as_ref().map(|name| format!(" [env: `{name}`]")).unwrap_or_default();
            page += &row(&[&code(&entry.name), &format!("{}{variable}", entry.description)]);
        }
        if has_settings {
            page += "\nAlso accepts all [node settings](config.md).\n";
        }
    }
    page
}

#[tokio::test]
async fn commands_are_up_to_date() {
    let settings = settings(&config_keys().await).await;
    check("cli.md", &commands("coel", &settings).await);
    check("testnet-cli.md", &commands("coel-testnet", &[]).await);
}

#[tokio::test]
async fn configuration_is_up_to_date() {
    let mut keys = config_keys().await;
    let settings = settings(&keys).await;
    let mut page = String::new();
    for section in settings.chunk_by(|(_, a), (_, b)| a.section == b.section) {
        page += &format!("\n## {}\n", section[0].1.section);
        page += &table_head(&["Key", "Flag", "Variable", "Description"]);
        for (key, entry) in section {
            let variable = entry.variable.as_deref().map(code).unwrap_or_default();
            page += &row(&[&code(key), &code(&entry.name), &variable, &entry.description]);
            keys.remove(key);
        }
    }
    let others: Vec<_> = keys.iter().map(|key| code(key)).collect();
    check("config.md", &format!("{page}\nOther keys: {}.\n", others.join(", ")));
}

#[tokio::test]
async fn metrics_are_up_to_date() {
    let _turn = turn().await;
    let (mesh, _, _) = mesh(1, 100).await;
    let (status, text) = get(&format!("{}/metrics", mesh.nodes()[0].api().unwrap())).await;
    assert_eq!(status, 200);
    let mut rows = BTreeSet::new();
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (_, description) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let sample = lines.find(|line| !line.starts_with('#')).unwrap().rsplit_once(' ').unwrap().0;
        let (name, labels) = sample.split_once('{').unwrap_or((sample, ""));
        let name = if kind == "histogram" { name.trim_end_matches("_sum") } else { name };
        let labels: Vec<_> = labels.split(',').filter_map(|label| Some(code(label.split_once('=')?.0))).collect();
        rows.insert(row(&[&code(name), kind, &labels.join(", "), description]));
    }
    check("metrics.md", &(table_head(&["Metric", "Type", "Labels", "Description"]) + &String::from_iter(rows)));
}
