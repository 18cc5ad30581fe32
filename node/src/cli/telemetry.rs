//! Logs: `tracing` to stderr, as text or JSON. Data goes to stdout and is printed by the commands, never from here.

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

use super::console::{LogWriter, note};

/// The filter of a node: what coel does, and warnings of its dependencies, except those that unauthenticated peers can
/// trigger at will.
pub const NODE_FILTER: &str = "warn,coel=info,coel_node=info,coel_gossip=info,coel_store=info,coel_model=info,openraft=off,\
     libp2p_yamux=error,libp2p_identify=error";
/// The filter of a node that shares its terminal with a chat. The chat itself reports failed requests.
pub const CHAT_FILTER: &str = "off,coel=warn,coel_node::deployment::generation=error";
/// The filter of all other commands.
pub const COMMAND_FILTER: &str = "warn";

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts logging, with `default_filter` unless `RUST_LOG` is set. A second call changes nothing.
pub fn init(format: LogFormat, default_filter: &str) {
    let filter = match std::env::var("RUST_LOG") {
        // `EnvFilter::new` would report invalid directives with `eprintln!`, which can panic.
        Ok(text) if !text.is_empty() => EnvFilter::try_new(&text).unwrap_or_else(|error| {
            note(format_args!("ignoring invalid directives in RUST_LOG: {error}"));
            let valid: Vec<_> = text.split(',').filter(|directive| EnvFilter::try_new(directive).is_ok()).collect();
            EnvFilter::new(valid.join(","))
        }),
        _ => EnvFilter::new(default_filter),
    };
    let subscriber = tracing_subscriber::fmt().with_writer(|| LogWriter).with_env_filter(filter);
    let _ = match format {
        LogFormat::Text => subscriber.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())).try_init(),
        LogFormat::Json => subscriber.json().try_init(),
    };
}
