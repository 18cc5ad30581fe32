//! Formats `coel show`.

use std::io::{self, Write};

use coel_base::shell::shell_operand;
use coel_placement::size::Size;

use super::{line, models};
use crate::control::description::{Description, Holder};

/// Prints a line for each known fact.
pub fn description(out: &mut impl Write, model: &Description) -> io::Result<()> {
    let summary = &model.summary;
    let list = |items: &[String]| (!items.is_empty()).then(|| items.join(", "));
    let size = [
        summary.size_bytes.map(|bytes| Size(bytes).to_string()),
        model.parameters.map(parameters),
        model.weight_type.clone(),
    ];
    let facts = [
        ("model", Some(format!("{}, {}", models::name(summary), models::state(summary)))),
        ("aliases", list(&summary.aliases)),
        ("id", Some(summary.id.clone())),
        ("source", Some(model.source.clone().unwrap_or_else(|| "not recorded".into()))),
        ("family", model.family.clone()),
        ("size", list(&Vec::from_iter(size.into_iter().flatten()))),
        ("context", context(model)),
        ("abilities", list(&model.capabilities)),
        ("template", model.custom_template.then(|| replaced_template(&summary.name))),
        ("in memory", list(&summary.nodes)),
        ("on disk", list(&Vec::from_iter(model.holders.iter().map(holder)))),
        ("problem", summary.problem.clone()),
    ];
    for (label, fact) in facts {
        if let Some(fact) = fact {
            writeln!(out, "{label:<10}{}", line(&fact))?;
        }
    }
    Ok(())
}

fn replaced_template(model: &str) -> String {
    format!("replaced; `coel model template {}` shows it, and --reset restores the checkpoint's", shell_operand(model))
}

fn parameters(count: u64) -> String {
    match count {
        1_000_000_000.. => format!("{:.1} billion parameters", count as f64 / 1e9),
        1_000_000.. => format!("{:.1} million parameters", count as f64 / 1e6),
        _ => format!("{count} parameters"),
    }
}

fn context(model: &Description) -> Option<String> {
    match (model.context_tokens, model.context_limit) {
        (Some(tokens), Some(limit)) if tokens < limit => Some(format!("{tokens} tokens; the model supports {limit}")),
        (Some(tokens), _) => Some(format!("{tokens} tokens")),
        (None, limit) => limit.map(|limit| format!("up to {limit} tokens")),
    }
}

fn holder(holder: &Holder) -> String {
    let extent = match holder.parts {
        Some(parts) if parts == holder.parts_total => "complete".to_owned(),
        Some(parts) => format!("{parts} of {} parts", holder.parts_total),
        None => "some parts".to_owned(),
    };
    format!("{} ({extent}{})", holder.name, if holder.up { "" } else { ", down" })
}
