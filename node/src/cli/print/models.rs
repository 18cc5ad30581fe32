//! Model tables for `coel ls`, `coel ps` and `coel status`.

use std::io::{self, Write};

use coel_api::service::encoders::ModelKind;
use coel_placement::size::Size;
use comfy_table::Table;

use super::{line, narrow, table};
use crate::cli::listing;
use crate::mesh::view::progress::WorkStatus;
use crate::monitor::status::{ModelState, ModelSummary, RemovalStatus, StatusDocument};

type Column<'a> = (&'a str, &'a dyn Fn(&ModelSummary) -> String);

/// The start of a model's id, which commands accept in its place.
pub fn short_id(id: &str) -> String {
    const DIGITS: usize = 12;
    id.chars().take(DIGITS).collect()
}

/// Prints the model table.
pub fn list(out: &mut impl Write, models: &[ModelSummary], verbose: bool) -> io::Result<()> {
    // A full id leaves a terminal no room for the other columns.
    let is_table = !verbose || listing::is_piped();
    let detail = |text: String| if verbose { text } else { String::new() };
    let columns: [Column<'_>; 10] = [
        ("model", &name),
        ("kind", &kind),
        ("state", &state),
        ("aliases", &|model| model.aliases.join(", ")),
        (if is_table { "memory shares" } else { "shares" }, &|model| detail(shares(model))),
        ("requests", &|model| detail(requests(model))),
        ("weights", &|model| model.rungs.list().or_else(|| model.source_type.clone()).unwrap_or_default()),
        ("size", &|model| model.size_bytes.map(|bytes| Size(bytes).to_string()).unwrap_or_default()),
        ("disk", &|model| model.disk_bytes.map(|bytes| Size(bytes).to_string()).unwrap_or_default()),
        ("id", &|model| if verbose { model.id.clone() } else { short_id(&model.id) }),
    ];
    if is_table {
        writeln!(out, "{}", listing::text(model_table(&columns, "size", models)))
    } else {
        paragraphs(out, &columns, models)
    }
}

/// Prints each model as labelled lines, one for each of its cells that is not empty.
fn paragraphs(out: &mut impl Write, columns: &[Column<'_>], models: &[ModelSummary]) -> io::Result<()> {
    for (index, model) in models.iter().enumerate() {
        if index > 0 {
            writeln!(out)?;
        }
        for (title, cell) in columns {
            let text = cell(model);
            if !text.is_empty() {
                writeln!(out, "{title:<10}{}", line(&text))?;
            }
        }
    }
    Ok(())
}

/// Prints a narrow table of each model's nodes and context length, and a line for each problem.
pub fn brief(out: &mut impl Write, models: &[ModelSummary], status: &StatusDocument) -> io::Result<()> {
    writeln!(out, "{}", narrow::fit(brief_table(models, status)))?;
    narrow::wrapped(out, |out| problems(out, models))
}

/// The table of [`brief`], at its full width.
pub fn brief_table(models: &[ModelSummary], status: &StatusDocument) -> Table {
    let memory = |bytes| if bytes > 0 { Size(bytes).to_string() } else { String::new() };
    let columns: [Column<'_>; 6] = [
        ("model", &name),
        ("state", &state),
        ("nodes", &|model| model.nodes.join(", ")),
        ("requests", &requests),
        ("context", &|model| status.context_tokens.get(&model.id).map(|tokens| tokens.to_string()).unwrap_or_default()),
        ("memory here", &|model| memory(model.memory_bytes)),
    ];
    model_table(&columns, "context", models)
}

/// Builds a table without the columns that are empty for every model. Columns from `first_number` on are right-aligned.
fn model_table(columns: &[Column<'_>], first_number: &str, models: &[ModelSummary]) -> Table {
    let columns: Vec<_> =
        columns.iter().filter(|(_, cell)| models.iter().any(|model| !cell(model).is_empty())).collect();
    let header: Vec<_> = columns.iter().map(|(title, _)| *title).collect();
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let rows = models.iter().map(|model| columns.iter().map(|(_, cell)| or_dash(cell(model))).collect());
    table(&header, header.iter().position(|title| *title == first_number).unwrap_or(header.len()), rows)
}

/// Prints a line for each model that has a problem.
pub fn problems(out: &mut impl Write, models: &[ModelSummary]) -> io::Result<()> {
    for model in models {
        if let Some(problem) = &model.problem {
            writeln!(out, "problem   {}: {}", line(&model.name), line(problem))?;
        }
    }
    Ok(())
}

/// Prints each member's current phase for each model.
pub(in crate::cli) fn progress(out: &mut impl Write, all: &[WorkStatus]) -> io::Result<()> {
    all.iter().try_for_each(|work| writeln!(out, "progress  {}", line(&work.with_model())))
}

/// Prints the removed models whose weights are still on some nodes.
pub fn removals(out: &mut impl Write, removals: &[RemovalStatus]) -> io::Result<()> {
    removals.iter().try_for_each(|RemovalStatus { name, waiting_for, .. }| {
        writeln!(out, "removed   {}: still on the disk of {}", line(name), line(&waiting_for.join(", ")))
    })
}

pub(super) fn name(model: &ModelSummary) -> String {
    format!("{}{}", model.name, if model.default { " (default)" } else { "" })
}

fn kind(model: &ModelSummary) -> String {
    let word = match model.kind {
        ModelKind::Text => "",
        ModelKind::Vision => "vision",
        ModelKind::Embedding => "embedding",
        ModelKind::Reranker => "reranker",
    };
    word.into()
}

pub(super) fn state(model: &ModelSummary) -> String {
    let progress = match model.state {
        ModelState::Loading if model.bytes_held < model.bytes_assigned => {
            format!(" {} %", u128::from(model.bytes_held) * 100 / u128::from(model.bytes_assigned))
        }
        _ => String::new(),
    };
    let marks = [(model.pinned, ", pinned"), (model.local, ", local"), (model.unregistered, ", unregistered")];
    let marks: String = marks.into_iter().filter_map(|(applies, mark)| applies.then_some(mark)).collect();
    format!("{}{progress}{marks}", model.state_in_words())
}

fn shares(model: &ModelSummary) -> String {
    let each = model.shares.iter().map(|share| format!("{} {}", share.name, Size(share.bytes)));
    each.collect::<Vec<_>>().join(", ")
}

fn requests(model: &ModelSummary) -> String {
    let each = [(model.requests_running, "running"), (model.requests_waiting, "waiting")];
    let each = each.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_columns_are_hidden_and_names_are_escaped() {
        let model = |name: &str| ModelSummary { name: name.into(), id: "ab".repeat(6), ..ModelSummary::default() };
        let loading = ModelSummary {
            state: ModelState::Loading,
            default: true,
            pinned: true,
            bytes_held: 1,
            bytes_assigned: 4,
            requests_waiting: 2,
            ..model("big")
        };
        let stuck =
            ModelSummary { state: ModelState::Unloaded, problem: Some("no\nmemory".into()), ..model("a\x1b[2J") };
        let mut text = Vec::new();
        let models = [loading, stuck];
        list(&mut text, &models, true).unwrap();
        problems(&mut text, &models).unwrap();
        let text = String::from_utf8(text).unwrap();
        let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        assert_eq!(
            lines.filter(|line| line.contains(char::is_alphabetic)).collect::<Vec<_>>(),
            [
                "model state requests id",
                "big (default) loading 25 %, pinned 2 waiting abababababab",
                "a␛[2J unloaded - abababababab",
                "problem a␛[2J: no␊memory",
            ]
        );
    }
}
