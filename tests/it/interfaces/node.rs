//! Runs nodes with the bundled model, and finds their routes, JSON fields and metrics.
//!
//! | Line | Meaning |
//! |---|---|
//! | `route GET /metrics` | An HTTP route |
//! | `json coel status .nodes[].name` | A field of a command's `--json` output, or of a route's response |
//! | `metric coel_x_total`, `label coel_x_total kind` | A metric, and one of its labels |
//!
//! It uses only the command line and HTTP, so that it also works with a released binary.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use coel_cloud::testing::Hub;
use coel_placement::size::Size;
use coel_testnet::ask::local_client;
use coel_testnet::system::process::Process;
use serde_json::{Value, json};

use super::fields::paths;
use super::{Interfaces, command, other_binary};
use crate::support::{MODEL, QUESTION, eventually, eventually_some, fixture, get, guarded, run};

const POLL: Duration = Duration::from_millis(100);
const NODE_FLAGS: &str = "--api 127.0.0.1:0 --listen /ip4/127.0.0.1/tcp/0 --mdns false --memory 512MiB --kv-tokens 512";
const REPOSITORY: &str = "coel/tiny";

/// Commands that take `--json` and `--data`.
const NODE_COMMANDS: [&str; 11] = [
    "invite",
    "invite ls",
    "model ls",
    "weights ls",
    "weights fetch",
    "weights verify",
    "weights gc",
    "plan",
    "history",
    "doctor",
    "status",
];

/// Starts a node with `coel WORDS`, and returns it with the address of its API.
async fn start(words: &str, variable: (&str, &str), data: &Path) -> (Process, String) {
    let log = data.with_extension("log");
    let mut up = command(&format!("coel {words} {NODE_FLAGS}"));
    up.envs([variable]).arg("--data").arg(data);
    let mut node = Process::start(up, &log).unwrap();
    let api = eventually_some(async || {
        assert_eq!(node.ended(), None, "{}", std::fs::read_to_string(&log).unwrap());
        let file = std::fs::read(data.join("node.json")).ok()?;
        Some(serde_json::from_slice::<Value>(&file).unwrap()["api"].as_str().unwrap().to_owned())
    })
    .await;
    (node, api)
}

async fn until_ready(api: &str) {
    eventually(async || get(&format!("{api}/readyz")).await.0 == 200).await;
}

pub async fn exposed() -> Interfaces {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    // A lossy wire needs a calibration, so the status has a task in progress.
    let (mut node, api) = start("up --new", ("COEL_QUALITY", "bf16"), &data).await;

    let mut found = Found::default();
    let (model, on_node) = (fixture(), ["--data".as_ref(), data.as_os_str()]);
    found.command("model import", &format!("--name {MODEL}"), &[model.as_os_str(), on_node[0], on_node[1]]).await;
    until_ready(&api).await;
    // An earlier release may report no tasks.
    if other_binary().is_none() {
        guarded(found.progress(&api, &on_node)).await;
    }
    found.routes(&api).await;
    for name in NODE_COMMANDS {
        found.command(name, "", &on_node).await;
    }
    if other_binary().is_none() {
        found.command("requests", "", &on_node).await;
    }
    found.command("weights export", "", &[folder.path().join("export").as_os_str(), on_node[0], on_node[1]]).await;
    found.metrics(&get(&format!("{api}/metrics")).await.1);
    found.command("launch", "opencode --print", &on_node).await;
    found.adapter_commands(&model, folder.path(), &on_node).await;
    found.encoder_routes(&api, &data).await;
    found.model_commands(&on_node).await;
    node.kill();
    found.local_commands(&model, folder.path()).await;
    found.transfer_commands(folder.path()).await;
    found.0
}

#[derive(Default)]
struct Found(Interfaces);

impl Found {
    fn fields(&mut self, of: &str, text: &str) {
        // These depend on timing, on the generated tokens and on measured speed.
        let unstable = [".event/", ".logprobs.top_logprobs[].", ".alternatives[].change.precision"];
        let is_stable = |path: &String| !unstable.iter().any(|part| path.contains(part));
        self.0.extend(paths(text).into_iter().filter(is_stable).map(|path| format!("json {of} {path}")));
    }

    /// A command that fails adds no fields. Its error appears in the output of a failed test.
    async fn command(&mut self, name: &str, flags: &str, args: &[&OsStr]) {
        let mut command = command(&format!("coel {name} --json"));
        command.args(flags.split_whitespace()).args(args);
        let ended = run(command).await;
        if ended.code != Some(0) {
            eprintln!("coel {name}: {}", ended.stderr);
        }
        self.fields(&format!("coel {name}"), &ended.stdout);
    }

    /// Waits until the dashboard and the status have each shown a background task. Its thread has idle priority, so it
    /// may start late, and on a fast machine it may end before the other commands do.
    async fn progress(&mut self, api: &str, on_node: &[&OsStr]) {
        let client = local_client().build().unwrap();
        let wanted = ["json GET /v1/coel/mesh .models.progress[].kind", "json coel status .progress[].kind"];
        loop {
            let mut sample = Self::default();
            sample.request("GET /v1/coel/mesh", client.get(format!("{api}/v1/coel/mesh"))).await;
            sample.command("status", "", on_node).await;
            self.0.extend(sample.0.into_iter().filter(|line| line.contains(".progress[].")));
            if wanted.iter().all(|line| self.0.contains(*line)) {
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Runs the commands about a model and its cache, and at last removes the model.
    async fn model_commands(&mut self, on_node: &[&OsStr]) {
        for name in
            ["ps", "model default", "model precision", "model context", "model replicas", "cache ls", "cache clear"]
        {
            self.command(name, "", on_node).await;
        }
        for (name, flags) in [("key add", "app"), ("key ls", ""), ("key rm", "app")] {
            self.command(name, flags, on_node).await;
        }
        self.command("model alias", &format!("other {MODEL}"), on_node).await;
        for name in ["show", "model template", "model load", "model unload", "model rm"] {
            self.command(name, MODEL, on_node).await;
        }
    }

    /// Trains an adapter, takes it through every command, and at last removes it.
    async fn adapter_commands(&mut self, model: &Path, folder: &Path, on_node: &[&OsStr]) {
        let paths = ["chats.jsonl", "general.txt", "trained", "exported", "merged"].map(|name| folder.join(name));
        let [chats, general, trained, exported, merged] = paths.each_ref().map(|path| path.as_os_str());
        let chat = |word: &str| {
            let messages = ["user", "assistant"].map(|role| json!({"role": role, "content": word}));
            format!("{}\n", json!({ "messages": messages }))
        };
        std::fs::write(chats, String::from_iter("a b c d e f g h i j".split(' ').map(chat))).unwrap();
        std::fs::write(general, "The river rose in the night, and nobody in the town saw it.").unwrap();
        let flags = "--force --steps 1 --batch-size 2 --rank 2 --kl-weight 0 --threads 1 --model";
        let files = [model.as_os_str(), chats, "--general-text".as_ref(), general, "--out".as_ref(), trained];
        self.command("train", flags, &files).await;
        for (name, flags, path) in [
            ("adapter import", "--name echo", Some(trained)),
            ("adapter export", "echo", Some(exported)),
            ("adapter merge", "echo echo@1 --sum --name echo --out", Some(merged)),
            ("adapter ls", "", None),
            ("adapter rollback", "echo", None),
            ("adapter rm", "echo@2", None),
            ("adapter rm", "echo", None),
        ] {
            self.command(name, flags, &[path.as_slice(), on_node].concat()).await;
        }
    }

    /// Pulls the model into a new mesh, pushes a part of it to a second node, and restores it after the log is lost.
    async fn transfer_commands(&mut self, folder: &Path) {
        let hub = Hub::start(REPOSITORY, fixture()).await.unwrap();
        let endpoint = hub.endpoint();
        let on_hub = ("HF_ENDPOINT", endpoint.as_str());
        let data = folder.join("puller");
        let on_puller = async |words: &str| {
            let mut command = command(&format!("coel {words}"));
            command.envs([on_hub]).env("HF_HOME", folder.join("hf")).arg("--data").arg(&data);
            run(command).await.printed().to_owned()
        };
        let (_puller, api) = start("up --new --name puller", on_hub, &data).await;
        self.fields("coel model pull", &on_puller(&format!("model pull {REPOSITORY} --json")).await);
        until_ready(&api).await;

        let join = format!("join {} --name peer", on_puller("invite").await);
        let (mut peer, api) = start(&join, on_hub, &folder.join("peer")).await;
        until_ready(&api).await;
        // The events depend on whether the peer has the expert already. After the first push, it has.
        let push = "weights push peer --expert 0.3 --precision exact --json";
        on_puller(push).await;
        self.fields("coel weights push", &on_puller(push).await);
        on_puller("stop").await;
        peer.kill();

        std::fs::remove_dir_all(data.join("log")).unwrap();
        let (mut restorer, _) = start("up --new", on_hub, &data).await;
        self.fields("coel model restore", &on_puller("model restore --json").await);
        restorer.kill();
    }

    async fn local_commands(&mut self, model: &Path, folder: &Path) {
        let text = folder.join("text");
        std::fs::write(&text, QUESTION.repeat(8)).unwrap();
        let (model, text) = (model.as_os_str(), text.as_os_str());
        self.command("model inspect", "--memory 512MiB", &[model]).await;
        self.command("generate", "Hello --max-tokens 2 --model", &[model]).await;
        self.command("bench", "--prompt 8 --gen 2 --rounds 1 --model", &[model]).await;
        self.command("eval", "--model", &[model, "--text".as_ref(), text]).await;
        self.command("model gate-bias", "--kl 0.1 --model", &[model, "--text".as_ref(), text]).await;
        let out = folder.join("predictor");
        let files = [model, "--text".as_ref(), text, "--validation".as_ref(), text, "--out".as_ref(), out.as_os_str()];
        self.command("predictor train", "--tokens 32 --model", &files).await;
        self.command("predictor eval", "--tokens 32 --model", &[model, "--text".as_ref(), text]).await;
        self.predictor_bench(&[model, "--text".as_ref(), text]).await;
    }

    /// The benchmark needs a budget that some experts do not fit. Its refusal of a smaller one names the minimum.
    async fn predictor_bench(&mut self, files: &[&OsStr]) {
        let flags = "--prompt 8 --gen 8 --rounds 1 --model";
        let mut too_small = command(&format!("coel predictor bench --memory 1MB {flags}"));
        too_small.args(files);
        let refusal = run(too_small).await.stderr;
        let least = refusal.split("at least ").nth(1).and_then(|rest| rest.split(" is needed").next());
        let Size(least_bytes) = least.expect(&refusal).parse().unwrap();
        self.command("predictor bench", &format!("--memory {} {flags}", least_bytes + (6 << 20)), files).await;
    }

    async fn routes(&mut self, api: &str) {
        let client = local_client().build().unwrap();
        let one_model = format!("/v1/models/{MODEL}");
        for path in ["/", "/health", "/healthz", "/readyz", "/metrics", "/v1/models", &one_model, "/v1/coel/mesh"] {
            self.request(&format!("GET {path}"), client.get(format!("{api}{path}"))).await;
        }
        let messages = json!([{"role": "user", "content": QUESTION}]);
        let posts = [
            ("chat/completions", json!({"messages": messages, "max_tokens": 3, "logprobs": true, "top_logprobs": 1})),
            ("completions", json!({"prompt": QUESTION, "max_tokens": 3, "logprobs": 1})),
            ("responses", json!({"input": QUESTION, "max_output_tokens": 16})),
            ("messages", json!({"messages": messages, "max_tokens": 3})),
            ("messages/count_tokens", json!({"messages": messages})),
        ];
        for (path, mut body) in posts {
            let (route, post) = (format!("POST /v1/{path}"), || client.post(format!("{api}/v1/{path}")));
            body["model"] = MODEL.into();
            body["temperature"] = 0.into();
            self.request(&route, post().json(&body)).await;
            self.request(&format!("{route} (error)"), post().json(&json!({}))).await;
            if path.ends_with("completions") {
                body["stream_options"] = json!({"include_usage": true});
            }
            body["stream"] = true.into();
            if !path.ends_with("count_tokens") {
                self.request(&format!("{route} (stream)"), post().json(&body)).await;
            }
        }
        let (responses, body) =
            (format!("{api}/v1/responses"), json!({"input": QUESTION, "max_output_tokens": 16, "temperature": 0}));
        let created: Value = guarded(client.post(&responses).json(&body).send()).await.unwrap().json().await.unwrap();
        let id = created["id"].as_str().unwrap();
        self.request("GET /v1/coel/requests (id)", client.get(format!("{api}/v1/coel/requests?id={id}"))).await;
        let stored = format!("{responses}/{id}");
        self.request("GET /v1/responses/{id}", client.get(&stored)).await;
        self.request("DELETE /v1/responses/{id}", client.delete(&stored)).await;
        for path in ["/api/version", "/api/tags", "/api/ps", "/v1/coel/nodes", "/v1/coel/requests"] {
            self.request(&format!("GET {path}"), client.get(format!("{api}{path}"))).await;
        }
        for (path, body) in [
            ("/v1/responses/input_tokens", json!({"input": QUESTION})),
            ("/tokenize", json!({"content": QUESTION, "with_pieces": true})),
            ("/detokenize", json!({"tokens": [70]})),
        ] {
            self.request(&format!("POST {path}"), client.post(format!("{api}{path}")).json(&body)).await;
        }
        // The mesh has this model, so the pull downloads nothing.
        for (path, body) in [("/api/pull", json!({"model": MODEL})), ("/v1/coel/markdown", json!({"text": "a"}))] {
            self.request(&format!("POST {path}"), client.post(format!("{api}{path}")).json(&body)).await;
        }
        let options = json!({"temperature": 0, "num_predict": 3});
        let body = json!({"model": MODEL, "options": options, "stream": false});
        for (path, field, prompt) in
            [("chat", "messages", messages), ("generate", "prompt", json!(QUESTION)), ("show", "verbose", json!(false))]
        {
            let mut body = body.clone();
            body[field] = prompt;
            self.request(&format!("POST /api/{path}"), client.post(format!("{api}/api/{path}")).json(&body)).await;
        }
    }

    async fn encoder_routes(&mut self, api: &str, data: &Path) {
        let client = local_client().build().unwrap();
        for name in ["bert", "bert-reranker"] {
            let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../model/encoder/tests/text").join(name);
            let args = [model.as_os_str(), "--data".as_ref(), data.as_os_str()];
            self.command("model import", &format!("--name {name}"), &args).await;
        }
        for (path, body) in [
            ("/v1/embeddings", json!({"model": "bert", "input": "a"})),
            ("/api/embed", json!({"model": "bert", "input": "a"})),
            ("/api/embeddings", json!({"model": "bert", "prompt": "a"})),
            (
                "/v1/rerank",
                json!({"model": "bert-reranker", "query": "a", "documents": ["b"], "return_documents": true}),
            ),
            ("/v2/rerank", json!({"model": "bert-reranker", "query": "a", "documents": ["b"]})),
            ("/rerank", json!({"model": "bert-reranker", "query": "a", "documents": ["b"]})),
        ] {
            self.request(&format!("POST {path}"), client.post(format!("{api}{path}")).json(&body)).await;
        }
    }

    async fn request(&mut self, route: &str, request: reqwest::RequestBuilder) {
        let mut response = guarded(request.send()).await.unwrap();
        if [404, 405].contains(&response.status().as_u16()) {
            return;
        }
        let mut body = Vec::new();
        while let Some(chunk) = guarded(response.chunk()).await.unwrap() {
            body.extend(chunk);
            // This stream never ends, so stop once it has sent the placement and the node's memory.
            let has = |part| String::from_utf8_lossy(&body).contains(part);
            if route.ends_with("/coel/mesh") && body.ends_with(b"\n\n") && has("\"layer/") && has("\"trunk\"") {
                break;
            }
        }
        self.0.insert(format!("route {}", route.split(" (").next().unwrap()));
        self.fields(route, &String::from_utf8_lossy(&body));
    }

    fn metrics(&mut self, text: &str) {
        for sample in text.lines().filter(|line| !line.starts_with('#')) {
            let series = sample.rsplit_once(' ').unwrap().0;
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let labels = labels.split(',').filter_map(|label| label.split_once('='));
            self.0.extend(labels.map(|(label, _)| format!("label {name} {label}")));
            self.0.insert(format!("metric {name}"));
        }
    }
}
