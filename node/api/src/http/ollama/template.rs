//! The `template` of `/api/show`.
//!
//! Apps search it for variables such as `.Tools` and `.Suffix` to learn what a model can do. A model's own template is
//! in Jinja, so they get an outline in Go's syntax that has the right variables. No prompt is rendered with it.

use crate::service::ModelDetails;

const NOTE: &str = "{{/* The inputs of this model. coel renders prompts with the model's own template. */ -}}\n";

pub(super) fn outline(details: &ModelDetails) -> String {
    compose(details.chats, details.reasons, details.infill.is_some())
}

/// Whether a client has sent an outline back unchanged.
pub(super) fn is_outline(template: &str) -> bool {
    (0..8).any(|bits| compose(bits & 1 > 0, bits & 2 > 0, bits & 4 > 0) == template)
}

fn compose(chats: bool, reasons: bool, infills: bool) -> String {
    let parts = [
        (true, NOTE),
        (infills, "{{ if .Suffix }}{{ .Prompt }}{{ .Suffix }}{{ else }}"),
        (!chats, "{{ .Prompt }}"),
        (chats, "{{ .System }}\n{{ if .Tools }}{{ .Tools }}{{ end }}\n{{ range .Messages }}{{ .Role }}: "),
        (chats && reasons, "{{ if $.Think }}<think>{{ .Thinking }}</think>{{ end }}"),
        (chats, "{{ .Content }}{{ if .ToolCalls }}{{ .ToolCalls }}{{ end }}\n{{ end }}"),
        (infills, "{{ end }}"),
    ];
    parts.into_iter().filter_map(|(applies, part)| applies.then_some(part)).collect()
}
