//! Sets up `tracing` logs on stderr, as text or JSON. A terminal gets only the warnings, as plain lines, unless logs
//! were asked for. Commands print their own data to stdout.

mod escape;
mod plain;

use std::io::IsTerminal;
use std::sync::OnceLock;

use clap::ValueEnum;
use coel_base::requests::Recorder;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::console::{LogWriter, note};
use escape::{JsonLines, TextFields};
use plain::PlainLines;
pub(super) use plain::plain_line;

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
    let subscriber = tracing_subscriber::fmt().with_env_filter(with_fixed_directives(filter));
    let _ = subscriber.event_format(PlainLines).with_writer(|| LogWriter).finish().with(Recorder).try_init();
}

fn with_fixed_directives(filter: EnvFilter) -> EnvFilter {
    // coel turns the index of CubeCL's kernel cache off, which CubeCL reports as an error.
    Recorder::admit(filter).add_directive("cubecl_common::cache_file=off".parse().expect("a valid directive"))
}

/// Starts writing log records.
fn init(format: LogFormat, default_filter: &str) {
    let filter = match std::env::var("RUST_LOG") {
        // `EnvFilter::new` would report invalid directives with `eprintln!`, which can panic.
        Ok(text) if !text.is_empty() => EnvFilter::try_new(&text).unwrap_or_else(|error| {
            note(format_args!("ignoring invalid directives in RUST_LOG: {error}"));
            let valid: Vec<_> = text.split(',').filter(|directive| EnvFilter::try_new(directive).is_ok()).collect();
            EnvFilter::new(valid.join(","))
        }),
        _ => EnvFilter::new(default_filter),
    };
    let subscriber = tracing_subscriber::fmt().with_env_filter(with_fixed_directives(filter));
    let _ = match format {
        LogFormat::Text => {
            let has_colors = std::io::stderr().is_terminal();
            let subscriber = subscriber.with_ansi(has_colors).fmt_fields(TextFields).with_writer(|| LogWriter);
            subscriber.finish().with(Recorder).try_init()
        }
        LogFormat::Json => subscriber.json().with_writer(|| JsonLines(LogWriter)).finish().with(Recorder).try_init(),
    };
}
