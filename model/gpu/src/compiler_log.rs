//! Finds the cause of a failed compilation in NVRTC's log, where warnings may precede it.

/// The first line of `log` that reports an error, with single spaces between its words. Line breaks may be escaped,
/// as they are in CubeCL's nested errors.
pub(crate) fn first_error(log: &str) -> Option<String> {
    let log = log.replace("\\n", "\n").replace("\\\"", "\"");
    let line = log.split(['\n', '\0']).find(|line| reports_error(line))?;
    Some(line.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// A severity is followed by a colon or by the diagnostic's number. The same word in quoted source is not.
fn reports_error(line: &str) -> bool {
    let mut mentions = ["error", "fatal"].into_iter().flat_map(|severity| line.split(severity).skip(1));
    mentions.any(|rest| rest.trim_start().starts_with([':', '#']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_and_quoted_source_are_skipped() {
        let warning = "default_program(9): warning #177-D: variable \"x\" was declared\n  float error = x;\n\n";
        for (line, expected) in [
            ("ptxas fatal   : Unresolved extern function 'f'", "ptxas fatal : Unresolved extern function 'f'"),
            ("  p(3): error: identifier \"y\" is undefined", "p(3): error: identifier \"y\" is undefined"),
            ("p(3): error #20: no", "p(3): error #20: no"),
        ] {
            let log = format!("{warning}{line}\np(4): error: a later one\n");
            assert_eq!(first_error(&log).as_deref(), Some(expected));
            assert_eq!(first_error(&format!("{log:?}")).as_deref(), Some(expected));
        }
        assert_eq!(first_error(warning), None);
    }
}
