//! Strips Claude Code's billing line, such as `x-anthropic-billing-header: cc_version=2.1; cch=4f1a;`.
//!
//! The line starts the system prompt and changes between requests, so it would defeat the prefix cache. It is meant for
//! Anthropic's servers, not for the model.

const PREFIX: &str = "x-anthropic-billing-header:";

/// A system prompt, or a block of one, without a billing line at its start.
pub(in crate::http) fn without_billing_line(text: &str) -> &str {
    let Some((head, line)) = text.trim_start().split_at_checked(PREFIX.len()) else { return text };
    if !head.eq_ignore_ascii_case(PREFIX) {
        return text;
    }
    // Proxies join blocks without a line break, so strip only the `key=value;` fields and keep the rest of the line.
    let mut rest = line;
    loop {
        let field = rest.trim_start_matches(' ');
        let end = field.find(|c: char| c == ';' || c.is_whitespace()).unwrap_or(field.len());
        if !field[..end].contains('=') {
            break;
        }
        rest = field[end..].strip_prefix(';').unwrap_or(&field[end..]);
    }
    let has_no_fields = rest.len() == line.len();
    if has_no_fields {
        // Strip the whole line instead.
        rest = &line[line.find('\n').unwrap_or(line.len())..];
    }
    rest.trim_start()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_billing_line_is_removed() {
        for line in [
            " cc_version=2.1.7.a3; cc_entrypoint=cli; cch=1f;",
            " cch=1f;\r\n",
            " cch=1f\n\n",
            "a=1;b=2; ",
            " new format\n",
        ] {
            assert_eq!(without_billing_line(&format!("{PREFIX}{line}")), "", "{line}");
            assert_eq!(without_billing_line(&format!("\n{PREFIX}{line}You are a=b.")), "You are a=b.", "{line}");
        }
        assert_eq!(without_billing_line(&format!("{PREFIX} a=1;\nb=2;")), "b=2;");
        for kept in ["", " Be brief.", "Never send x-anthropic-billing-header: a=1;", &"é".repeat(30)] {
            assert_eq!(without_billing_line(kept), kept);
        }
    }
}
