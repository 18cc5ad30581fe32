//! Finds out whether a Modelfile's `TEMPLATE` is known to give other prompts than a chat template does. Pure.
//!
//! coel does not run Go's templates. But the text outside their blocks is in every prompt, so it can be compared.

/// Shorter words are parts of markers, such as the `s` of `<s>`, which a tokenizer may add instead.
const WORD_BYTES_MIN: usize = 3;

/// The first word that `template` always writes, and that `prompt` lacks.
pub(super) fn missing_word<'a>(template: &'a str, prompt: &str) -> Option<&'a str> {
    let texts = unconditional_texts(template).into_iter();
    let mut words = texts.flat_map(|text| text.split(|character: char| !character.is_alphanumeric()));
    words.find(|word| word.len() >= WORD_BYTES_MIN && !prompt.contains(*word))
}

/// The texts of a Go template that are outside every action and block.
fn unconditional_texts(template: &str) -> Vec<&str> {
    let mut texts = Vec::new();
    let mut depth = 0_usize;
    let mut rest = template;
    while !rest.is_empty() {
        let (text, action) = rest.split_once("{{").unwrap_or((rest, ""));
        if depth == 0 {
            texts.push(text);
        }
        let action = action.trim_start_matches('-').trim_start();
        match action.split(|character: char| !character.is_alphanumeric()).next() {
            Some("if" | "range" | "with" | "define" | "block") => depth += 1,
            Some("end") => depth = depth.saturating_sub(1),
            _ => {}
        }
        let action = if action.starts_with("/*") { after(action, "*/") } else { action };
        rest = after(action, "}}");
    }
    texts
}

fn after<'a>(text: &'a str, end: &str) -> &'a str {
    text.split_once(end).map_or("", |(_, rest)| rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_that_every_prompt_has_is_compared() {
        let prompt = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n";
        for (template, missing) in [
            ("{{ .Prompt }}", None),
            ("<s><|im_start|>user\n{{ .Prompt }}<|im_end|>\n<|im_start|>assistant\n", None),
            ("{{- if .Tools }}Tools:{{ range .Tools }}{{ . }}{{ end }} listed{{- end }}user", None),
            ("{{/* Write {{ .Prompt }} once. */}}{{ .Prompt }}", None),
            ("{{ if .System }}{{ .System }}{{ end }}### Instruction: {{ .Prompt }}", Some("Instruction")),
            ("<|im_start|>user\n{{ .Prompt }} Answer in rhymes.", Some("Answer")),
        ] {
            assert_eq!(missing_word(template, prompt), missing, "{template}");
        }
    }
}
