//! Asks Codex's app server for its effective configuration. No session starts, and no prompt is sent.
//!
//! Settings from macOS device management and from a ChatGPT workspace outrank the flags of a launch. Only Codex can
//! obtain them: it downloads a workspace's settings with the user's login.

use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use serde_json::{Value, json};

use super::conflict::{ResolveError, Stop};
use super::recipe::Target;

/// Longer than the 20 s for which Codex waits for a workspace, so that its own error is reported.
const TIMEOUT: Duration = Duration::from_secs(60);
const READ_ID: u64 = 1;

/// The configuration that Codex would use if its flags chose the mesh as the provider.
pub(super) fn resolve(mut codex: Command, target: &Target) -> Result<Value, Stop> {
    let base_url = format!("model_providers.coel.base_url=http://{}/v1", target.address);
    for setting in ["model_provider=coel", "model_providers.coel.name=coel", &base_url] {
        codex.args(["-c", setting]);
    }
    ask(codex.arg("app-server")).map_err(|source| Stop::Unchecked { command: "codex app-server", source })
}

fn ask(server: &mut Command) -> Result<Value, ResolveError> {
    let client = json!({ "name": "coel", "version": env!("CARGO_PKG_VERSION") });
    let requests = [
        json!({ "id": 0, "method": "initialize", "params": { "clientInfo": client } }),
        json!({ "method": "initialized" }),
        json!({ "id": READ_ID, "method": "config/read", "params": {} }),
    ];
    // The requests fit the pipe's buffer. The server exits when its input ends, even if it has not replied yet.
    let (stdin, mut input) = io::pipe()?;
    requests.iter().try_for_each(|request| writeln!(input, "{request}"))?;
    let mut server = server.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let output = BufReader::new(server.stdout.take().expect("stdout is piped"));
    let (send, replied) = mpsc::channel();
    std::thread::spawn(move || drop(send.send(find_reply(output))));
    let reply = replied.recv_timeout(TIMEOUT);
    drop(input);
    if reply.is_err() {
        server.kill()?;
    }
    let status = server.wait()?;
    match reply {
        Ok(Some(reply)) => configuration(reply),
        Ok(None) => Err(ResolveError::Failed(status)),
        Err(_) => Err(ResolveError::Io(io::ErrorKind::TimedOut.into())),
    }
}

/// The reply to `config/read`, or an earlier error.
fn find_reply(output: impl BufRead) -> Option<Value> {
    let mut messages = output.lines().map_while(Result::ok).filter_map(|line| line.parse::<Value>().ok());
    messages.find(|message| message["method"].is_null() && (message["id"] == READ_ID || message["error"].is_object()))
}

fn configuration(reply: Value) -> Result<Value, ResolveError> {
    let settings = &reply["result"]["config"];
    if settings["model_provider"].is_string() {
        return Ok(settings.clone());
    }
    let message = reply["error"]["message"].as_str().unwrap_or("its reply names no provider");
    Err(ResolveError::Refused { message: message.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reply_with_a_provider_counts_as_the_configuration() {
        let read = |last: Value| {
            let output = format!("a warning\n{}\n{}\n{last}\n", json!({"id": 0}), json!({"id": 1, "method": "ask"}));
            find_reply(output.as_bytes()).map(configuration)
        };
        let settings = json!({"model_provider": "other"});
        assert_eq!(read(json!({"id": 1, "result": {"config": settings}})).unwrap().unwrap(), settings);
        let refused = read(json!({"id": 0, "error": {"message": "no workspace"}})).unwrap().unwrap_err();
        assert_eq!(refused.to_string(), "no workspace");
        assert!(read(json!({"id": 1, "result": {}})).unwrap().is_err());
        assert!(read(json!({"method": "configWarning"})).is_none());
    }
}
