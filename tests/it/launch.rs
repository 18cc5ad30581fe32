//! `coel launch` on a real node, with shell scripts as the agents. `tests/agents/run.py` launches the real ones.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use coel_testnet::cluster::steps::import;
use coel_testnet::progress::Progress;
use serde_json::{Value, json};

use crate::support::{Copy, MODEL, launcher, run, spec, turn, unloaded, until};

const KEY: &str = "s3cret";
/// A mock agent that prints its arguments to stdout and its environment to stderr, unless it is asked for its
/// configuration.
const AGENT: &str = r#"#!/bin/sh
case "$*" in
'debug config') printf '%s\n' "$OPENCODE_CONFIG_CONTENT"; exit;;
*app-server) printf '{"id": 1, "result": {"config": {"model_provider": "%s"}}}\n' "${MANAGED:-coel}"; exit;;
esac
printf '%s\n' "${0##*/}" "$@"
/usr/bin/env >&2
exit 7
"#;

/// `coel launch --data DATA LINE`, with `home` as both `HOME` and the only entry of `PATH`.
fn launch(home: &Path, data: &Path, line: &str) -> Command {
    let mut command = unloaded(["launch", "--data"]);
    command.arg(data).args(line.split(' ')).env_clear().env("PATH", home).env("HOME", home);
    command
}

pub fn install(home: &Path, name: &str, script: &str) {
    // Write it from a subprocess. If this process did, a child forked by another test could inherit the descriptor, and
    // running the script would fail with ETXTBSY.
    let mut write = Command::new("sh");
    write.args(["-c", "printf %s \"$1\" > \"$2\"", "-", script]).arg(home.join(name));
    assert!(write.status().unwrap().success());
    fs::set_permissions(home.join(name), fs::Permissions::from_mode(0o755)).unwrap();
}

#[tokio::test]
async fn a_missing_agent_or_node_is_explained() {
    let home = tempfile::tempdir().unwrap();
    let (home, data) = (home.path(), home.path().join("data"));
    let packages = [("codex", "@openai/codex"), ("claude", "@anthropic-ai/claude-code"), ("opencode", "opencode-ai")];
    for (agent, package) in packages {
        run(launch(home, &data, agent)).await.refused(1, &[&format!("`npm install -g {package}`")]);
    }
    run(launch(home, &data, "other")).await.refused(2, &["codex, claude, opencode"]);
    run(launch(home, &data, "codex --json")).await.refused(2, &["--print"]);
    run(launch(home, &data, "codex --print")).await.refused(1, &["coel up"]);
}

#[tokio::test]
async fn an_agent_starts_with_the_settings_that_are_printed() {
    let _turn = turn().await;
    let (home, model, mut mesh) = (tempfile::tempdir().unwrap(), Copy::new(), Mesh::new(launcher()).unwrap());
    let node = NodeSpec { kv_tokens: 1024, flags: ["--api-key", KEY].map(Into::into).into(), ..spec("a") };
    let (home, data) = (home.path(), mesh.create(node).await.unwrap().data());
    let with_key = |line: &str| {
        let mut command = launch(home, &data, line);
        command.env("COEL_API_KEY", KEY).env("CLAUDE_CODE_USE_BEDROCK", "1");
        command
    };
    run(with_key("codex --print")).await.refused(1, &["no model is registered"]);
    import(&mesh, model.dir(), MODEL, &mut Progress::new()).await.unwrap();
    let api = until(&mut mesh, 0, "ready", |status| status.readiness.ready).await.api;

    for (agent, context) in [
        ("codex", "model_context_window=1024\n"),
        ("claude", "CLAUDE_CODE_MAX_CONTEXT_TOKENS=1024\n"),
        ("opencode", r#"{"context":1024,"output":256}"#),
    ] {
        let printed = run(with_key(&format!("{agent} --print --json -- --model --help"))).await;
        assert!(printed.printed().contains("<API key>") && !printed.stdout.contains(KEY), "{printed:#?}");
        let recipe: Value = serde_json::from_str(&printed.stdout.replace("<API key>", KEY)).unwrap();
        let files = recipe["files"].as_object().unwrap();
        assert!(files.len() == usize::from(agent == "codex") && !files.keys().any(|path| Path::new(path).exists()));

        install(home, agent, AGENT);
        let ended = run(with_key(&format!("{agent} -- --model --help"))).await;
        ended.refused(7, &[&format!("Warning: {agent} needs a context of at least"), "coel-tiny has 1024."]);
        assert_eq!(json!(ended.stdout.lines().collect::<Vec<_>>()), recipe["command"]);
        assert!(ended.stdout.ends_with("\n--model\n--help\n") && !ended.stdout.contains(KEY), "{ended:#?}");
        for (name, value) in recipe["env"].as_object().unwrap() {
            let line = format!("{name}={}", value.as_str().unwrap());
            assert!(ended.stderr.lines().any(|set| set == line), "no {line} in {ended:#?}");
        }
        assert_eq!(ended.stderr.contains("CLAUDE_CODE_USE_BEDROCK"), agent != "claude");
        let all = ended.stdout + &ended.stderr;
        assert!(all.contains(context) && all.contains(&api), "{all}");
        for (path, text) in files {
            assert_eq!(*text, fs::read_to_string(path).unwrap());
        }
    }
    assert_eq!(fs::read_dir(home).unwrap().count(), 3, "only the agents are in the home folder");

    run(with_key("claude -- --cloud")).await.refused(1, &["`--cloud` in the agent's arguments"]);
    run(with_key("codex -- exec -c model_provider=other")).await.refused(1, &["`model_provider`"]);
    run(with_key("opencode -- run -m other/big")).await.refused(1, &["`--model other/big`"]);
    install(home, "opencode", "#!/bin/sh\necho '{\"enabled_providers\": [\"other\"]}'\n");
    run(with_key("opencode")).await.refused(1, &["`enabled_providers` in opencode's managed settings"]);
    let mut managed = with_key("codex");
    managed.env("MANAGED", "other");
    run(managed).await.refused(1, &["`model_provider` in Codex's settings from device management"]);
    for (agent, check) in [("codex", "`codex app-server` failed"), ("opencode", "`opencode debug config` failed")] {
        for code in [0, 7] {
            install(home, agent, &format!("#!/bin/sh\necho started\nexit {code}\n"));
            let ended = run(with_key(agent)).await;
            ended.refused(1, &[check]);
            assert_eq!(ended.stdout, "");
        }
    }

    run(launch(home, &data, "claude --api-key wrong")).await.refused(1, &["the API key is missing or wrong"]);
    run(launch(home, &data, "claude")).await.refused(7, &["ANTHROPIC_AUTH_TOKEN=coel-owner-"]);
    run(with_key("claude --model other")).await.refused(1, &["other"]);
    fs::write(data.join("coel.toml"), format!("api_key = '{KEY}'")).unwrap();
    run(launch(home, &data, "claude --model coel-tiny")).await.refused(7, &["ANTHROPIC_AUTH_TOKEN=s3cret"]);
    let printed = run(launch(home, &data, "claude --print")).await;
    assert!(printed.printed().contains("export ANTHROPIC_AUTH_TOKEN='<API key>'\n"), "{printed:#?}");
    install(home, "claude", "#!/no/such/shell\n");
    run(launch(home, &data, "claude")).await.refused(1, &["cannot start"]);
}
