//! Requests shaped like those of coding agents, on a real node. `tests/agents/run.py` runs the agents themselves.

use serde_json::Value;

use crate::support::{mesh, post, sse, turn};

struct Agent {
    route: &'static str,
    /// A conversation whose last tool result is `RESULT`.
    request: &'static str,
    /// JSON pointers to the fields of an event that add up to the prompt's token count.
    prompt_tokens: &'static [&'static str],
    /// The marker of a successful stream.
    end: &'static str,
}

const AGENTS: [Agent; 3] = [
    Agent {
        route: "/v1/responses",
        request: include_str!("../agents/requests/codex.json"),
        prompt_tokens: &["/response/usage/input_tokens"],
        end: "event: response.completed",
    },
    Agent {
        route: "/v1/messages?beta=true",
        request: include_str!("../agents/requests/claude-code.json"),
        prompt_tokens: &["/usage/input_tokens", "/usage/cache_read_input_tokens"],
        end: "event: message_stop",
    },
    Agent {
        route: "/v1/chat/completions",
        request: include_str!("../agents/requests/opencode.json"),
        prompt_tokens: &["/usage/prompt_tokens"],
        end: "data: [DONE]",
    },
];

impl Agent {
    /// Sends the request with this tool result, and returns the length of its prompt.
    async fn ask(&self, api: &str, result: &str) -> u64 {
        let mut body: Value = serde_json::from_str(&self.request.replace("RESULT", result)).unwrap();
        // The reply's content does not matter, so stop it early.
        body["temperature"] = 0.into();
        let stop = if self.route.contains("messages") { "stop_sequences" } else { "stop" };
        body[stop] = vec![" ", "e", "\n"].into();
        let (status, stream) = post(&format!("{api}{}", self.route), body.to_string()).await;
        assert_eq!(status, 200, "{}: {stream}", self.route);
        let stream = stream.as_str().unwrap();
        assert!(stream.contains(self.end), "{stream}");
        let tokens = |event: Value| self.prompt_tokens.iter().filter_map(|path| event.pointer(path)?.as_u64()).sum();
        sse::events(stream).into_iter().map(tokens).max().unwrap()
    }
}

#[tokio::test]
async fn the_tool_result_in_each_agents_request_reaches_the_model() {
    let _turn = turn().await;
    let (mesh, ..) = mesh(1, 100).await;
    let api = mesh.nodes()[0].api().unwrap();
    for agent in AGENTS {
        let (short, long) = (agent.ask(&api, "the").await, agent.ask(&api, "the the the the").await);
        assert_eq!(long, short + 3, "{}", agent.route);
    }
}
