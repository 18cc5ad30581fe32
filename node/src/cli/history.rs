//! `coel history`.

use std::fmt::Display;
use std::io::{self, Write};

use coel_base::text::printable_json;
use unicode_width::UnicodeWidthStr;

use super::console::{cell, note};
use super::requests::clock_time;
use super::wrap::{WordWrap, terminal_columns};
use super::{ClientArgs, Failure, print};
use crate::control::history::{HistoryItem, HistoryStream};
use crate::monitor::history::HistoryEntry;

/// The width of the term column under `--follow`, where later terms are unknown. It holds those of a sole voter that
/// has restarted hundreds of times.
const FOLLOWED_TERM_WIDTH: usize = 10;
/// With less room, effects are not wrapped.
const EFFECT_WIDTH_MIN: usize = 20;

#[derive(Debug, clap::Args)]
pub(super) struct History {
    #[command(flatten)]
    client: ClientArgs,
    /// Keep printing entries as they are committed. With --json, print one object per line.
    #[arg(long, short)]
    follow: bool,
}

impl History {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let stream = HistoryStream::open(&self.client.data.dir, self.follow).await?;
        match (self.client.output.json, self.follow) {
            (false, false) => table(&all_entries(stream).await?),
            (false, true) => followed_table(stream).await,
            (true, false) => print::json(&all_entries(stream).await?),
            (true, true) => json_lines(stream).await,
        }
    }
}

/// The next entry. A gap before it is reported on stderr.
async fn next_entry(stream: &mut HistoryStream) -> Result<Option<HistoryEntry>, Failure> {
    while let Some(item) = stream.next().await? {
        match item {
            HistoryItem::Entry(entry) => return Ok(Some(entry)),
            HistoryItem::Compacted(gap) => {
                note(format_args!("Entries {} to {} were compacted into a snapshot.", gap.start(), gap.end()));
            }
        }
    }
    Ok(None)
}

async fn all_entries(mut stream: HistoryStream) -> Result<Vec<HistoryEntry>, Failure> {
    let mut entries = Vec::new();
    while let Some(entry) = next_entry(&mut stream).await? {
        entries.push(entry);
    }
    Ok(entries)
}

fn table(entries: &[HistoryEntry]) -> Result<(), Failure> {
    let term_width = entries.iter().map(|entry| entry.term.to_string().len()).fold("term".len(), usize::max);
    header(term_width)?;
    for entry in entries {
        entry_row(entry, term_width)?;
    }
    Ok(())
}

/// Prints rows as they arrive.
async fn followed_table(mut stream: HistoryStream) -> Result<(), Failure> {
    let mut next = next_entry(&mut stream).await?;
    header(FOLLOWED_TERM_WIDTH)?;
    while let Some(entry) = next {
        entry_row(&entry, FOLLOWED_TERM_WIDTH)?;
        next = next_entry(&mut stream).await?;
    }
    Ok(())
}

fn header(term_width: usize) -> io::Result<()> {
    row(&"index", &"term", "author", "stored", "effect", term_width)
}

fn entry_row(entry: &HistoryEntry, term_width: usize) -> io::Result<()> {
    let role = entry.role.as_ref().map(|role| format!(" (now: {})", role.text)).unwrap_or_default();
    let effect = format!("{}{role}", entry.effect);
    let stored = entry.stored_ms.map_or_else(|| "-".to_owned(), clock_time);
    row(&entry.index, &entry.term, entry.author.as_deref().unwrap_or("-"), &stored, &effect, term_width)
}

fn row(
    index: &dyn Display,
    term: &dyn Display,
    author: &str,
    stored: &str,
    effect: &str,
    term_width: usize,
) -> io::Result<()> {
    let start = format!("{index:>6}  {term:>term_width$}  {:<14}  {stored:<20}  ", cell(author));
    let indent = start.width();
    let mut effect = cell(effect);
    // In a pipe, each entry stays on one line.
    if let Some(columns) = terminal_columns().filter(|columns| *columns >= indent + EFFECT_WIDTH_MIN) {
        let mut wrap = WordWrap::new(columns - indent);
        effect = (wrap.push(&effect) + &wrap.finish()).replace('\n', &format!("\n{:indent$}", ""));
    }
    writeln!(io::stdout(), "{start}{effect}")
}

async fn json_lines(mut stream: HistoryStream) -> Result<(), Failure> {
    while let Some(entry) = next_entry(&mut stream).await? {
        writeln!(io::stdout(), "{}", printable_json(&serde_json::to_string(&entry)?))?;
    }
    Ok(())
}
