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
    // Try all eight combinations of the three capabilities.
    (0..8).any(|bits| compose(bits & 1 > 0, bits & 2 > 0, bits & 4 > 0) == template)
}

fn compose(chats: bool, reasons: bool, infills: bool) -> String {
    let mut outline = NOTE.to_owned();
    if infills {
        outline += "{{ if .Suffix }}{{ .Prompt }}{{ .Suffix }}{{ else }}";
    }
    if chats {
        outline += "{{ .System }}\n{{ if .Tools }}{{ .Tools }}{{ end }}\n{{ range .Messages }}{{ .Role }}: ";
        if reasons {
            outline += "{{ if $.Think }}<think>{{ .Thinking }}</think>{{ end }}";
        }
        outline += "{{ .Content }}{{ if .ToolCalls }}{{ .ToolCalls }}{{ end }}\n{{ end }}";
    } else {
        outline += "{{ .Prompt }}";
    }
    if infills {
        outline += "{{ end }}";
    }
    outline
}
