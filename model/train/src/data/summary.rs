//! Shortens a list of problems for the user. A mistake in an export repeats on every line.

use std::collections::BTreeMap;

use super::{Dataset, Problem};

const SHOWN_PER_KIND_MAX: usize = 10;
const SHOWN_MAX: usize = 50;

/// The problems that were found in reading the files, before any record is encoded.
pub fn reading_problems(dataset: &Dataset) -> &[Problem] {
    &dataset.problems
}

/// One line for each of the first problems of each kind, and counts of the others.
pub fn summarize_problems(problems: &[Problem]) -> Vec<String> {
    let mut kinds = Vec::<Vec<&Problem>>::new();
    let mut indices = BTreeMap::new();
    for problem in problems {
        let index = *indices.entry(kind(&problem.cause)).or_insert(kinds.len());
        if index == kinds.len() {
            kinds.push(Vec::new());
        }
        kinds[index].push(problem);
    }
    let mut lines = Vec::new();
    let mut unlisted = 0;
    for alike in kinds {
        if lines.len() >= SHOWN_MAX {
            unlisted += alike.len();
            continue;
        }
        lines.extend(alike.iter().take(SHOWN_PER_KIND_MAX).map(ToString::to_string));
        if alike.len() > SHOWN_PER_KIND_MAX {
            lines.push(format!("... and {} more like this", alike.len() - SHOWN_PER_KIND_MAX));
        }
    }
    if unlisted > 0 {
        lines.push(format!("... and {unlisted} more of other kinds"));
    }
    lines
}

/// A cause without its numbers and without the line that it quotes.
fn kind(cause: &str) -> String {
    cause.split(": `").next().unwrap_or_default().replace(|c: char| c.is_ascii_digit(), "")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Place;

    fn summary(causes: impl Iterator<Item = String>) -> Vec<String> {
        let problem = |(line, cause)| Problem::new("a".into(), Some(Place::Line(line)), cause);
        summarize_problems(&(1..).zip(causes).map(problem).collect::<Vec<_>>())
    }

    #[test]
    fn a_repeated_problem_hides_no_other() {
        let repeated = (0..1000).map(|number| format!("column {number}: no quotes: `{}`", "x".repeat(number)));
        let lines = summary(repeated.chain(["it is empty".into()]));
        assert_eq!(lines[9], "a: line 10: column 9: no quotes: `xxxxxxxxx`");
        assert_eq!(lines[10..], ["... and 990 more like this", "a: line 1001: it is empty"]);
    }

    #[test]
    fn many_kinds_are_counted() {
        let lines = summary((0..80).map(|length| "x".repeat(length)));
        assert_eq!(lines[SHOWN_MAX..], ["... and 30 more of other kinds"]);
    }
}
