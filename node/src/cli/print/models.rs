//! The mesh's models in the text of `coel model ls` and `coel status`.

use std::io::{self, Write};

use super::{line, table};
use crate::config::Size;
use crate::monitor::status::{ModelState, ModelSummary, RemovalStatus};

/// A table of the models, and a line for each problem. Columns that no model has a value for are left out.
pub fn list(out: &mut impl Write, models: &[ModelSummary], with_ids: bool) -> io::Result<()> {
    type Cell = fn(&ModelSummary) -> String;
    let mut columns: Vec<(&str, Cell)> = vec![
        ("model", |model| format!("{}{}", model.name, if model.default { " (default)" } else { "" })),
        ("state", state),
        ("aliases", |model| model.aliases.join(", ")),
        ("memory shares", shares),
        ("requests", requests),
        ("weights", |model| model.source_type.clone().unwrap_or_default()),
        ("size", |model| model.size_bytes.map(|bytes| Size(bytes).to_string()).unwrap_or_default()),
    ];
    if with_ids {
        columns.push(("id", |model| model.id.clone()));
    }
    columns.retain(|(_, cell)| models.iter().any(|model| !cell(model).is_empty()));
    let header: Vec<_> = columns.iter().map(|(title, _)| *title).collect();
    let or_dash = |text: String| if text.is_empty() { "-".to_owned() } else { text };
    let rows = models.iter().map(|model| columns.iter().map(|(_, cell)| or_dash(cell(model))).collect());
    let numbers = header.iter().position(|title| *title == "size").unwrap_or(header.len());
    writeln!(out, "{}", table(&header, numbers, rows))?;
    for model in models {
        if let Some(problem) = &model.problem {
            writeln!(out, "problem   {}: {}", line(&model.name), line(problem))?;
        }
    }
    Ok(())
}

/// A line for each removed model whose weights some nodes still have.
pub fn removals(out: &mut impl Write, removals: &[RemovalStatus]) -> io::Result<()> {
    removals.iter().try_for_each(|RemovalStatus { name, waiting_for, .. }| {
        writeln!(out, "removed   {}: still on the disk of {}", line(name), line(&waiting_for.join(", ")))
    })
}

fn state(model: &ModelSummary) -> String {
    let progress = match model.state {
        ModelState::Loading if model.bytes_held < model.bytes_assigned => {
            format!(" {} %", u128::from(model.bytes_held) * 100 / u128::from(model.bytes_assigned))
        }
        _ => String::new(),
    };
    format!("{}{progress}{}", model.state_in_words(), if model.pinned { ", pinned" } else { "" })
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
    fn only_columns_with_values_are_shown_and_names_are_text() {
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
        list(&mut text, &[loading, stuck], true).unwrap();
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
