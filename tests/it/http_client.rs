//! The unmodified `openai` and `anthropic` clients from PyPI against a mesh: the API's contract as client code sees it.
//!
//! The clients are installed once, into a virtual environment in the build folder. On a machine without Python or
//! without access to the package index the test is skipped, unless `COEL_REQUIRE_PYTHON` is set. `COEL_SKIP_PYTHON=1`
//! skips it without trying.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::{MODEL, QUESTION, get, has_ipv6, mesh, post, report_skip, skip, turn};

/// Requests that clients of other servers commonly send. The parser's own tests read the same table.
const VARIATIONS: &str = include_str!("../../node/api/src/http/tests/variations.json");

/// A hang guard; an install over a slow connection takes a minute.
const LIMIT: Duration = Duration::from_secs(420);

/// Runs a command to its end and returns its output.
async fn run(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(LIMIT, output).await.map_err(|_| format!("{command:?} hangs"))?;
    let output = output.map_err(|error| format!("{command:?}: {error}"))?;
    let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() { Ok(said) } else { Err(format!("{command:?}: {}\n{said}", output.status)) }
}

/// The interpreter of the virtual environment `name`, with these requirements installed.
async fn install(name: &str, requirements: &[&str]) -> Result<PathBuf, String> {
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let python = venv.join("bin/python");
    let modules: Vec<_> = requirements.iter().filter_map(|requirement| requirement.split("==").next()).collect();
    let has_client = |python: &Path| {
        let mut command = Command::new(python);
        command.args(["-c", &format!("import {}", modules.join(", "))]);
        command
    };
    if run(&mut has_client(&python)).await.is_ok() {
        return Ok(python);
    }
    run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&venv)).await?;
    let pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
    run(Command::new(&python).args(pip).args(requirements)).await?;
    run(&mut has_client(&python)).await?;
    Ok(python)
}

/// Like [`install`]. `None` if that fails and the test may be skipped.
pub async fn python_with(name: &str, requirements: &[&str]) -> Option<PathBuf> {
    if std::env::var("COEL_SKIP_PYTHON").is_ok_and(|value| value == "1") {
        report_skip("COEL_SKIP_PYTHON is set");
        return None;
    }
    let installed = install(name, requirements).await;
    if let Err(reason) = &installed {
        println!("{reason}");
        skip(
            "COEL_REQUIRE_PYTHON",
            &format!("installing {requirements:?} needs python3 with venv, and access to PyPI"),
        );
    }
    installed.ok()
}

/// Runs a script of `tests/python` and returns its output.
pub async fn run_script(python: &Path, script: &str, args: &[&str]) -> Result<String, String> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("python").join(script);
    // The node is on this machine, so no proxy applies, even if PyPI is reached through one.
    run(Command::new(python).arg(script).args(args).env("NO_PROXY", "127.0.0.1").env("no_proxy", "127.0.0.1")).await
}

#[tokio::test]
async fn the_unmodified_clients_work() {
    let Some(python) = python_with("openai-client", &["openai", "anthropic"]).await else { return };
    let _turn = turn().await;
    let (mesh, _, _) = mesh(1, 100).await;
    let api = mesh.nodes()[0].api().unwrap();
    for script in ["openai_client.py", "anthropic_client.py"] {
        match run_script(&python, script, &[&api, MODEL, "Paris"]).await {
            Ok(transcript) => println!("{transcript}"),
            Err(reason) => panic!("{reason}\n{}", mesh.nodes()[0].tail()),
        }
    }
}

#[tokio::test]
async fn ordinary_variations_of_a_request_are_answered() {
    let _turn = turn().await;
    let (mesh, _, _) = mesh(1, 100).await;
    let api = mesh.nodes()[0].api().unwrap();
    let table: Vec<Value> = serde_json::from_str(VARIATIONS).unwrap();
    let mut refused = Vec::new();
    for variation in &table {
        let (path, prompt, more) = match &variation["chat"] {
            Value::Null => ("completions", json!({"prompt": "The capital of France is"}), &variation["text"]),
            more => ("chat/completions", json!({"messages": [{"role": "user", "content": QUESTION}]}), more),
        };
        let mut body = json!({"model": MODEL, "max_tokens": 4}).as_object().unwrap().clone();
        body.extend(prompt.as_object().unwrap().clone());
        body.extend(more.as_object().unwrap().clone());
        let (status, reply) = post(&format!("{api}/v1/{path}"), Value::from(body).to_string()).await;
        println!("{status} {}: {}", variation["name"], reply["error"]["message"].as_str().unwrap_or_default());
        if status != 200 || !reply["choices"][0]["finish_reason"].is_string() {
            refused.push((&variation["name"], reply));
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
    // `localhost` may be either address of this machine.
    if has_ipv6() {
        let there_too = api.replace("127.0.0.1", "[::1]");
        assert_eq!(get(&format!("{there_too}/v1/models/")).await.0, 200);
    }
}
