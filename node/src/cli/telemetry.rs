//! Sets up `tracing` logs on stderr, as text or JSON. A terminal gets only the warnings, as plain lines, unless logs
//! were asked for. Commands print their own data to stdout.

mod escape;
mod plain;

use std::io::IsTerminal;
use std::sync::OnceLock;

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

use super::console::{LogWriter, note};
use escape::{JsonLines, TextFields};
use plain::PlainLines;
pub(super) use plain::from_log as plain_line;

/// A node's default filter: coel's own events, and dependency warnings except those that unauthenticated peers can
/// trigger at will. Targets match by prefix, so `coel` covers all of its crates.
pub const NODE_FILTER: &str = "warn,coel=info,openraft=off,libp2p_yamux=error,libp2p_identify=error";
/// The filter of a node that runs for the duration of a command. The command itself reports failed requests, and
/// why its model does not load. It may also be about to remove that cause, by importing a checkpoint from a new path.
pub const CHAT_FILTER: &str = "off,coel=warn,coel_node::deployment::generation=error,\
    coel_node::deployment::hosting::machine::retry=error,coel_transfer::fetch::source=error";
/// The filter of all other commands.
pub const COMMAND_FILTER: &str = "warn";
/// Replaces [`NODE_FILTER`] on a terminal, where the node prints events instead.
const PLAIN_NODE_FILTER: &str = "off,coel=warn";

static IS_PLAIN: OnceLock<bool> = OnceLock::new();

/// Log targets of earlier releases, each with its current target.
const MOVED: [(&str, &str); 27] = [
    ("coel_node", "coel_api"),
    ("coel_node", "coel_base"),
    ("coel_node", "coel_pipeline"),
    ("coel_node", "coel_transfer"),
    ("coel_node::base", "coel_node::util"),
    ("coel_node::cloud", "coel_node::catalog::cloud"),
    ("coel_node::dashboard", "coel_node::monitor::dashboard"),
    ("coel_node::experts", "coel_node::deployment::experts"),
    ("coel_node::generation", "coel_node::deployment::generation"),
    ("coel_node::hosting", "coel_node::deployment::hosting"),
    ("coel_node::http", "coel_api::http"),
    ("coel_node::lifecycle", "coel_node::util::lifecycle"),
    ("coel_node::mesh::attachments", "coel_node::mesh::weights::attachments"),
    ("coel_node::mesh::census", "coel_node::mesh::weights::census"),
    ("coel_node::mesh::disk", "coel_node::mesh::weights::quota"),
    ("coel_node::mesh::exclusion", "coel_node::mesh::membership::exclusion"),
    ("coel_node::mesh::leader", "coel_node::mesh::planning::leader"),
    ("coel_node::mesh::members", "coel_node::mesh::membership::members"),
    ("coel_node::mesh::original", "coel_node::mesh::membership::duplicate"),
    ("coel_node::mesh::orphan", "coel_node::mesh::membership::orphan"),
    ("coel_node::mesh::raft_network", "coel_node::mesh::consensus::raft_network"),
    ("coel_node::mesh::readmission", "coel_node::mesh::membership::readmission"),
    ("coel_node::mesh::residency", "coel_node::mesh::planning::residency"),
    ("coel_node::mesh::routing", "coel_node::mesh::planning::routing"),
    ("coel_node::mesh::split", "coel_node::mesh::planning::split"),
    ("coel_node::registry", "coel_node::catalog::registry"),
    ("coel_node::weights", "coel_transfer"),
];

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Whether stderr gets plain lines for a person instead of log records.
pub(super) fn is_plain() -> bool {
    IS_PLAIN.get() == Some(&true)
}

/// Starts logging, with `default_filter` unless `RUST_LOG` is set. `format` is the one that the user has asked for. A
/// second call changes nothing.
pub(super) fn init_for_user(format: Option<LogFormat>, default_filter: &str) {
    let has_filter = std::env::var_os("RUST_LOG").is_some_and(|text| !text.is_empty());
    let is_plain = format.is_none() && !has_filter && std::io::stderr().is_terminal();
    if !*IS_PLAIN.get_or_init(|| is_plain) {
        return init(format.unwrap_or_default(), default_filter);
    }
    let filter = EnvFilter::new(if default_filter == NODE_FILTER { PLAIN_NODE_FILTER } else { default_filter });
    let subscriber = tracing_subscriber::fmt().with_env_filter(without_false_errors(filter));
    let _ = subscriber.event_format(PlainLines).with_writer(|| LogWriter).try_init();
}

fn without_false_errors(filter: EnvFilter) -> EnvFilter {
    // coel turns the index of CubeCL's kernel cache off, which CubeCL reports as an error.
    filter.add_directive("cubecl_common::cache_file=off".parse().expect("a valid directive"))
}

/// Like [`init_for_user`], but always writes log records.
pub fn init(format: LogFormat, default_filter: &str) {
    let filter = match std::env::var("RUST_LOG").map(|text| with_moved_targets(&text)) {
        // `EnvFilter::new` would report invalid directives with `eprintln!`, which can panic.
        Ok(text) if !text.is_empty() => EnvFilter::try_new(&text).unwrap_or_else(|error| {
            note(format_args!("ignoring invalid directives in RUST_LOG: {error}"));
            let valid: Vec<_> = text.split(',').filter(|directive| EnvFilter::try_new(directive).is_ok()).collect();
            EnvFilter::new(valid.join(","))
        }),
        _ => EnvFilter::new(default_filter),
    };
    let subscriber = tracing_subscriber::fmt().with_env_filter(without_false_errors(filter));
    let _ = match format {
        LogFormat::Text => {
            let has_colors = std::io::stderr().is_terminal();
            subscriber.with_ansi(has_colors).fmt_fields(TextFields).with_writer(|| LogWriter).try_init()
        }
        LogFormat::Json => subscriber.json().with_writer(|| JsonLines(LogWriter)).try_init(),
    };
}

/// Prepends directives to `filter`, so that log targets of earlier releases still match code that has moved.
fn with_moved_targets(filter: &str) -> String {
    let mut directives = Vec::new();
    for (old, new) in MOVED {
        for directive in filter.split(',') {
            let Some(rest) = directive.trim().strip_prefix(old) else { continue };
            // An alias for a whole crate does not cover its modules: `coel_node::x` must not enable `coel_api::x`.
            if old.contains("::") || !rest.starts_with("::") {
                directives.push(format!("{new}{rest}"));
            }
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_of_earlier_releases_match_the_code_that_moved() {
        for (given, added) in [
            ("", ""),
            ("warn,coel=debug,coel_node::mesh=trace", ""),
            ("coel_node::weights::fetch=debug", "coel_transfer::fetch=debug,"),
            ("coel_node::mesh::leader=debug", "coel_node::mesh::planning::leader=debug,"),
            ("info,coel_node::hosting", "coel_node::deployment::hosting,"),
            (
                "coel_node::weights=off,coel_node=info",
                "coel_api=info,coel_base=info,coel_pipeline=info,coel_transfer=info,coel_transfer=off,",
            ),
        ] {
            assert_eq!(with_moved_targets(given), format!("{added}{given}"));
        }
    }
}
