//! The commands that the main job suggests at its end.

use std::path::Path;

use coel_node::internal::shell_word;

use crate::main_job::job::Job;
use crate::main_job::report::Report;
use crate::system::process::NODE_ARGUMENT;

/// The model of the README, which is suggested after a run on the bundled one.
const PUBLISHED_MODEL: &str = "ibm-granite/granite-3.1-1b-a400m-instruct";

/// The suggestions printed after a run with `--once`. `model` is the value of `--model`, if any.
pub(crate) fn after_exit(model: Option<&Path>) -> String {
    let (testnet, coel) = commands();
    let (verb, model) = match model {
        Some(model) => ("Keep the mesh running", shell_word(&model.to_string_lossy())),
        None => ("Run a published model (2.7 GB)", PUBLISHED_MODEL.to_owned()),
    };
    format!(
        "\nTry next:\n  {verb}, and use its API and dashboard:\n    {testnet} --model {model}\n  \
         Chat on this machine alone:\n    {coel} run {model}\n  \
         Start a mesh, and invite another machine from a second terminal:\n    {coel} up --model {model}\n    \
         {coel} invite"
    )
}

/// The suggestions printed when the mesh keeps running.
pub(crate) fn while_running(job: &Job, report: &Report) -> String {
    let Some(first) = report.nodes.first() else {
        return String::new();
    };
    let body = serde_json::json!({
        "model": job.model_name,
        "messages": [{"role": "user", "content": "What is 12 times 11?"}],
    });
    format!(
        "\nThe mesh stays up until Ctrl-C. Every node serves the API:\n  curl --noproxy '*' \
         {api}/v1/chat/completions -H 'content-type: application/json' -d '{body}'\nand reports its status:\n  \
         {coel} status --data {data}\nStop one with `kill -9 {pid}` and ask again: the others take over.",
        coel = commands().1,
        api = first.api,
        data = first.data,
        pid = first.pid,
    )
}

/// The shell commands that run this program and `coel`. After `cargo run`, `coel` may not be built yet.
fn commands() -> (String, String) {
    let program = std::env::current_exe().unwrap_or_else(|_| "coel-testnet".into());
    let quoted = |path: &Path| shell_word(&path.to_string_lossy());
    let coel = match program.with_file_name(format!("coel{}", std::env::consts::EXE_SUFFIX)) {
        coel if coel.exists() => quoted(&coel),
        _ if std::env::var_os("CARGO").is_some() => "cargo run --release -p coel-node --".to_owned(),
        _ => format!("{} {NODE_ARGUMENT}", quoted(&program)),
    };
    (quoted(&program), coel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suggestions_name_the_model_as_one_shell_word() {
        assert!(after_exit(None).contains(&format!(" run {PUBLISHED_MODEL}\n")));
        assert!(after_exit(Some("my models/it's".as_ref())).contains(r" up --model 'my models/it'\''s'"));
    }
}
