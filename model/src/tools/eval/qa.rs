//! Question answering, scored against true answers and a reference implementation's answers.

use std::{
    io::{BufRead, Read},
    path::Path,
};

use coel_weights::input::json::parse_record;
use serde::{Deserialize, Serialize};

use super::{EvalError, LocalError, LocalModel};
use crate::{
    text::{sampling::SamplingParams, sequence::GenerateParams},
    tools::text_file::{self, failed},
};

/// The answer length limit.
pub const ANSWER_TOKENS_MAX: usize = 40;

/// The fraction of answers that must equal the reference's to pass.
pub const REFERENCE_SHARE_MIN: f64 = 0.995;

/// The maximum length of a line. The file itself may have any length.
const LINE_BYTES_MAX: u64 = 4 << 20;

/// One line of the file.
#[derive(Deserialize)]
struct Question {
    question: String,
    answer: String,
    reference: Option<String>,
}

/// The result of a question-answering evaluation.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct QaReport {
    pub questions: usize,
    /// Fraction of correct answers.
    pub accuracy: f64,
    /// Fraction of answers equal to `reference`, among the lines that have one; `null` if none has.
    pub reference_equal: Option<f64>,
    /// Whether that fraction reaches [`REFERENCE_SHARE_MIN`], if there are references.
    pub passed: bool,
}

/// Answers each line of a JSONL file greedily, with the chat template and no system turn.
pub fn eval_qa(model: &LocalModel, file: &Path) -> Result<QaReport, EvalError> {
    let name = || file.display().to_string();
    let mut reader = text_file::open(file)?;
    let params = GenerateParams {
        max_tokens: Some(ANSWER_TOKENS_MAX),
        sampling: SamplingParams::greedy(),
        ..GenerateParams::default()
    };
    let mut questions = 0usize;
    let mut right = 0usize;
    let mut references = 0usize;
    let mut equal = 0usize;
    for number in 1u64.. {
        let invalid = |why: String| EvalError::Input { file: name(), why: format!("line {number}: {why}") };
        let mut line = Vec::new();
        let bytes_read = (&mut reader).take(LINE_BYTES_MAX + 1).read_until(b'\n', &mut line).map_err(failed(file))?;
        if bytes_read == 0 {
            break;
        }
        let Some(record) = parse(&line).map_err(|error| invalid(error.to_string()))? else { continue };
        text_file::check_prompt(model, &record.question).map_err(invalid)?;
        let reply = match model.chat(&record.question, params.clone(), |_| {}) {
            Ok(completion) => completion.text,
            Err(error @ (LocalError::Text(_) | LocalError::Sequence(_))) => return Err(invalid(error.to_string())),
            Err(error) => return Err(error.into()),
        };
        questions += 1;
        right += usize::from(reply.trim() == record.answer.trim());
        if let Some(reference) = record.reference {
            references += 1;
            equal += usize::from(reply.trim() == reference.trim());
        }
    }
    if questions == 0 {
        return Err(EvalError::Input { file: name(), why: "it contains no questions".into() });
    }
    let reference_equal = (references > 0).then(|| equal as f64 / references as f64);
    Ok(QaReport {
        questions,
        accuracy: right as f64 / questions as f64,
        reference_equal,
        passed: reference_equal.is_none_or(|share| share >= REFERENCE_SHARE_MIN),
    })
}

const FORM: &str = r#"each line holds one record, such as {"question": "...", "answer": "..."}"#;

/// A line that is not a [`Question`].
#[derive(Debug, thiserror::Error)]
enum LineError {
    #[error("it is longer than {} MiB; {FORM}", LINE_BYTES_MAX >> 20)]
    TooLong,
    #[error("{cause}; {FORM}")]
    Malformed { cause: serde_json::Error },
}

/// The question on a line; `None` for a blank one.
fn parse(line: &[u8]) -> Result<Option<Question>, LineError> {
    if line.len() as u64 > LINE_BYTES_MAX {
        return Err(LineError::TooLong);
    }
    // In concatenated files, any line may start with a byte order mark.
    let line = String::from_utf8_lossy(line);
    let line = line.trim_start_matches('\u{feff}').trim();
    if line.is_empty() {
        return Ok(None);
    }
    parse_record(line).map(Some).map_err(|cause| LineError::Malformed { cause })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faulty_record_is_explained_without_type_names() {
        assert!(parse(b" \r\n").unwrap().is_none());
        let record = parse("\u{feff}{\"question\": \"q\", \"answer\": \"a\", \"id\": 1}\n".as_bytes());
        assert_eq!(record.unwrap().unwrap().answer, "a");
        for (line, named) in [
            (r#"{"question": "q", "answer": 42}"#, "answer"),
            (r#"{"prompt": "q", "answer": "a"}"#, "question"),
            (r#""a question""#, "object"),
        ] {
            let error = parse(line.as_bytes()).err().unwrap().to_string();
            let (cause, _) = error.split_once("; each line").unwrap();
            assert!(cause.contains(named) && !cause.contains("struct") && !cause.contains("line 1"), "{error}");
        }
    }
}
