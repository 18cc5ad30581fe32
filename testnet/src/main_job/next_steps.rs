//! The commands that the main job suggests at its end.

use std::path::{Path, PathBuf};

use coel_base::shell::{shell_path, shell_word};
use coel_gpu::hardware::HAS_BACKENDS;

use crate::main_job::job::Job;
use crate::main_job::report::Report;

/// The model of the README, which is suggested after a run on the bundled one.
const PUBLISHED_MODEL: &str = "ibm-granite/granite-3.1-1b-a400m-instruct";
const INSTALL_HINT: &str = "\nTo get `coel`, run `cargo install --locked --path node` in a checkout.";

/// The suggestions printed after a run with `--once`. `model` is the value of `--model`, if any.
pub(crate) fn after_exit(model: Option<&Path>) -> String {
    let Commands { testnet, coel, hint } = Commands::of_this_program();
    let (verb, model) = match model {
        Some(model) => ("Keep the mesh running", shell_path(model)),
        None => ("Run a published model (2.7 GB)", PUBLISHED_MODEL.to_owned()),
    };
    format!(
        "\nTry next:\n  {verb}, and use its API and dashboard:\n    {testnet} --model {model}\n  \
         Chat on this machine alone:\n    {coel} run {model}\n  \
         Start a mesh, and invite another machine from a second terminal:\n    {coel} up --model {model}\n    \
         {coel} invite{hint}"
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
    let Commands { coel, hint, .. } = Commands::of_this_program();
    format!(
        "\nThe mesh stays up until Ctrl-C. Every node serves the API:\n  curl --noproxy '*' \
         {api}/v1/chat/completions \\\n    -H 'content-type: application/json' \\\n    -d {body}\n\
         and reports its status:\n  {coel} status --data {data}{failover}{hint}",
        api = first.api,
        body = shell_word(&body.to_string()),
        data = shell_word(&first.data),
        failover = failover_advice(report.nodes.iter().map(|node| (node.name.as_str(), node.pid))),
    )
}

/// A line that suggests killing one of `nodes`, each a name with its process id. It spares the first, whose address the
/// other suggestions use.
fn failover_advice<'a>(nodes: impl Iterator<Item = (&'a str, u32)>) -> String {
    match nodes.skip(1).last() {
        Some((name, pid)) => format!("\nStop {name} with `kill -9 {pid}` and ask again: the others take over."),
        None => String::new(),
    }
}

/// The shell commands that run this program and `coel`.
struct Commands {
    testnet: String,
    coel: String,
    /// A last line, if `coel` must be installed first.
    hint: &'static str,
}

impl Commands {
    fn of_this_program() -> Self {
        let program = std::env::current_exe().unwrap_or_else(|_| "coel-testnet".into());
        let search_path: Vec<_> = std::env::var_os("PATH").iter().flat_map(std::env::split_paths).collect();
        Self::of(&program, &search_path, std::env::var_os("CARGO").is_some())
    }

    fn of(program: &Path, search_path: &[PathBuf], is_run_by_cargo: bool) -> Self {
        let folder = program.parent().unwrap_or(program);
        let name = format!("coel{}", std::env::consts::EXE_SUFFIX);
        let sibling = folder.join(&name);
        let is_in_cargo_target = folder.join(".cargo-lock").exists();
        // `coel` may not be built yet, or be left from an older build.
        if is_in_cargo_target && (is_run_by_cargo || !sibling.exists()) {
            return Self { testnet: cargo_run(folder, "coel-testnet"), coel: cargo_run(folder, "coel-node"), hint: "" };
        }
        let testnet = shell_path(program);
        if sibling.exists() {
            return Self { testnet, coel: shell_path(&sibling), hint: "" };
        }
        let is_installed = search_path.iter().any(|folder| folder.join(&name).exists());
        Self { testnet, coel: "coel".into(), hint: if is_installed { "" } else { INSTALL_HINT } }
    }
}

/// Runs `package` with the profile and features of the build in `folder`. Any others would compile everything again.
fn cargo_run(folder: &Path, package: &str) -> String {
    let profile = match &*folder.file_name().unwrap_or_default().to_string_lossy() {
        "debug" => String::new(),
        "release" => " --release".into(),
        other => format!(" --profile {}", shell_word(other)),
    };
    let features = if HAS_BACKENDS { "" } else { " --no-default-features" };
    format!("cargo run{profile}{features} -p {package} --")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_reuse_the_present_build() {
        let target = tempfile::tempdir().unwrap();
        let commands = |folder: &str, file: &str, is_run_by_cargo| {
            let folder = target.path().join(folder);
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::write(folder.join(file), "").unwrap();
            let Commands { coel, hint, .. } = Commands::of(&folder.join("coel-testnet"), &[], is_run_by_cargo);
            coel.replace(" --no-default-features", "") + hint
        };
        let coel = format!("coel{}", std::env::consts::EXE_SUFFIX);
        assert_eq!(commands("debug", ".cargo-lock", false), "cargo run -p coel-node --");
        assert_eq!(commands("debug", &coel, true), "cargo run -p coel-node --");
        assert_eq!(commands("release", ".cargo-lock", true), "cargo run --release -p coel-node --");
        assert_eq!(commands("dist", ".cargo-lock", true), "cargo run --profile dist -p coel-node --");
        assert_eq!(commands("bin", "other", false), format!("coel{INSTALL_HINT}"));
        assert_eq!(commands("bin", &coel, false), shell_word(&target.path().join("bin").join(&coel).to_string_lossy()));
    }

    #[test]
    fn the_node_to_kill_is_not_the_one_to_ask() {
        let nodes = [("node-1", 11), ("node-2", 12), ("node-3", 13)];
        assert!(failover_advice(nodes.into_iter()).starts_with("\nStop node-3 with `kill -9 13`"));
        assert_eq!(failover_advice(nodes.into_iter().take(1)), "");
    }

    #[test]
    fn the_suggestions_name_the_model_as_one_shell_word() {
        assert!(after_exit(None).contains(&format!(" run {PUBLISHED_MODEL}\n")));
        assert!(after_exit(Some("my models/it's".as_ref())).contains(r" up --model 'my models/it'\''s'"));
    }
}
