//! `coel history`.

use std::fmt::Display;
use std::io::{self, Write};

use super::console::{cell, note, printable_json};
use super::{ClientArgs, Failure, print};
use crate::control::history::{HistoryItem, HistoryRequest, HistoryStream};
use crate::monitor::history::HistoryEntry;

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
        let stream = HistoryRequest { follow: self.follow }.ask(&self.client.data.dir).await?;
        match (self.client.output.json, self.follow) {
            (false, _) => table(stream).await,
            (true, false) => json_array(stream).await,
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

async fn table(mut stream: HistoryStream) -> Result<(), Failure> {
    let mut next = next_entry(&mut stream).await?;
    row(&"index", &"term", "author", "effect")?;
    while let Some(entry) = next {
        row(&entry.index, &entry.term, entry.author.as_deref().unwrap_or("-"), &entry.effect)?;
        next = next_entry(&mut stream).await?;
    }
    Ok(())
}

/// The widths are fixed, because rows are printed as they arrive.
fn row(index: &dyn Display, term: &dyn Display, author: &str, effect: &str) -> io::Result<()> {
    writeln!(io::stdout(), "{index:>6}  {term:>4}  {:<14}  {}", cell(author), cell(effect))
}

async fn json_array(mut stream: HistoryStream) -> Result<(), Failure> {
    let mut entries = Vec::new();
    while let Some(entry) = next_entry(&mut stream).await? {
        entries.push(entry);
    }
    print::json(&entries)
}

async fn json_lines(mut stream: HistoryStream) -> Result<(), Failure> {
    while let Some(entry) = next_entry(&mut stream).await? {
        writeln!(io::stdout(), "{}", printable_json(&serde_json::to_string(&entry)?))?;
    }
    Ok(())
}
