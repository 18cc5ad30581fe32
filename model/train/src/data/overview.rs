//! The data summary shown before training. Each function returns paragraphs: a heading and indented lines.

use std::collections::{BTreeMap, BTreeSet};

use coel_model::text::tokenizer::Tokenizer;

use super::{Dataset, Example};

/// The files that are used, and those that are not.
pub(crate) fn files(training: &Dataset, validation: Option<&Dataset>) -> Vec<String> {
    let used = |(file, count): (&str, usize)| format!("{file} ({})", records(count));
    // A file of a folder may also have been given directly, or for validation.
    let used_files = training.files().chain(validation.into_iter().flat_map(Dataset::files));
    let mut listed: BTreeSet<&str> = used_files.map(|(file, _)| file).collect();
    let mut skipped = Vec::new();
    for (file, why) in training.skipped.iter().chain(validation.iter().flat_map(|dataset| &dataset.skipped)) {
        let is_new = listed.insert(file.as_str());
        if is_new {
            skipped.push(format!("{file} ({why})"));
        }
    }
    let paragraphs = [
        paragraph("Training data:", training.files().map(used)),
        match validation {
            Some(dataset) => paragraph("Validation data:", dataset.files().map(used)),
            None => Some("Validation data: held out from the training data.".into()),
        },
        paragraph("Files left out:", skipped.into_iter()),
    ];
    paragraphs.into_iter().flatten().collect()
}

/// `left_out` maps each unused field to the number of records that have it.
pub(crate) fn fields(left_out: &BTreeMap<String, usize>) -> Option<String> {
    paragraph("Fields left out:", left_out.iter().map(|(what, count)| format!("{what} ({})", records(*count))))
}

pub(crate) fn example(example: &Example, tokenizer: &Tokenizer) -> Option<String> {
    let heading =
        format!("One example as the model sees it ({} tokens; it learns those between « and »):", example.tokens.len());
    paragraph(&heading, marked(example, tokenizer).split('\n').map(|line| format!("| {line}")))
}

/// The text of all tokens, with the targets in «».
pub(super) fn marked(example: &Example, tokenizer: &Tokenizer) -> String {
    let mut bytes = Vec::new();
    let mut position = 0;
    for (end, mark) in example.trained.iter().flat_map(|range| [(range.start, "«"), (range.end, "»")]) {
        for token in &example.tokens[position..end] {
            bytes.extend_from_slice(tokenizer.token_bytes(*token));
        }
        bytes.extend_from_slice(mark.as_bytes());
        position = end;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// `None` without any lines.
fn paragraph(heading: &str, lines: impl Iterator<Item = String>) -> Option<String> {
    let lines: Vec<_> = lines.map(|line| line.replace('\n', "\\n")).collect();
    (!lines.is_empty()).then(|| format!("{heading}\n  {}", lines.join("\n  ")))
}

fn records(count: usize) -> String {
    format!("{count} record{}", if count == 1 { "" } else { "s" })
}
