//! `--quality` between stages: what is rounded, what usage and status say, and which cached pages are shared.

use coel_store::Split;
use coel_testnet::ask::Transcript;
use coel_testnet::cluster::client::Client;
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::stages::{self, Goal, MODEL, spec};
use coel_testnet::network::link::Shape;
use coel_testnet::progress::Progress;
use coel_testnet::{Prompts, network};
use serde_json::{Value, json};

use crate::stages::{alone, assert_same, client, mesh, shares};
use crate::support::{QUESTION, coel_at, fixture, has_namespaces, launcher, post, turn};

/// The values in a row of the bundled model.
const WIDTH: f64 = 256.0;

async fn complete(client: &Client, prompt: &[u32]) -> Transcript {
    let body = json!({
        "model": MODEL, "prompt": prompt, "max_tokens": 4, "temperature": 0, "ignore_eos": true, "logprobs": 2,
    });
    client.complete(body).await.unwrap()
}

fn quality(reply: &Transcript) -> &Value {
    &reply.usage["coel"]["quality"]
}

async fn bytes_sent(mesh: &Mesh) -> f64 {
    let mut bytes = 0.0;
    for node in 0..mesh.nodes().len() {
        bytes += client(mesh, node).metrics().await.unwrap().get("coel_stage_sent_bytes_total").unwrap();
    }
    bytes
}

#[tokio::test]
async fn rounded_rows_are_smaller_and_never_share_pages_with_exact_ones() {
    let _turn = turn().await;
    let model = fixture();
    let shares = shares(&model);
    let mut nodes = Vec::from(["exact", "rounded"].map(|name| spec(name, shares.stage(2), &shares)));
    nodes[1].flags.extend(["--quality=balanced", "--fuse=1"].map(Into::into));
    let ((mesh, _), alone) = tokio::join!(mesh(&model, Split::Layers, nodes, Goal::STAGED), alone(&model));
    let [exact, rounded] = [0, 1].map(|node| client(&mesh, node));
    let mut prompts = Prompts::of(&model).unwrap();
    let prompt = prompts.take(200);

    let before = bytes_sent(&mesh).await;
    let first = complete(&rounded, &prompt).await;
    let bytes_per_value = (bytes_sent(&mesh).await - before) / 200.0 / WIDTH;
    assert!(bytes_per_value < 1.4, "{bytes_per_value} bytes per value");
    assert_eq!(quality(&first), "int6");

    let lossless = complete(&exact, &prompt).await;
    assert_eq!((quality(&lossless), lossless.cached_tokens()), (&Value::Null, 0));
    assert_same(&lossless, &complete(&client(&alone, 0), &prompt).await);
    assert!(first.first_difference(&lossless).is_some(), "rounding changes log-probabilities");

    let again = complete(&rounded, &prompt).await;
    assert_eq!(again.cached_tokens(), 192);
    assert_same(&again, &first);
    assert_eq!(quality(&complete(&rounded, &prompts.take(3)).await), "int6", "a prompt below one page");

    let api = mesh.nodes()[1].api().unwrap();
    let chat = json!({"messages": [{"role": "user", "content": QUESTION}]});
    for (route, mut body) in [("chat/completions", chat), ("completions", json!({"prompt": QUESTION}))] {
        let url = format!("{api}/v1/{route}");
        body["max_tokens"] = 2.into();
        assert_eq!(post(&url, body.to_string()).await.1["usage"]["coel"]["quality"], "int6", "{route}");
        body["stream"] = true.into();
        body["stream_options"] = json!({"include_usage": true});
        let (_, events) = post(&url, body.to_string()).await;
        assert!(events.as_str().unwrap().contains(r#""quality":"int6""#), "{events}");
    }

    let status = coel_at(&mesh.nodes()[1].data(), ["status"]).await;
    let unused = Vec::from_iter(status.printed().lines().filter(|line| line.starts_with("unused")));
    assert!(matches!(unused[..], [line] if line.contains("--fuse has no effect")), "{unused:?}");
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn auto_rounds_the_first_request_on_a_slow_link() {
    let _turn = turn().await;
    if !has_namespaces("rounded_stages::auto_rounds_the_first_request_on_a_slow_link", &["--net", "--mount"]).await {
        return;
    }
    let mut mesh = Mesh::new(launcher().with_split(Split::Layers)).unwrap();
    let shares = shares(&fixture());
    let (links, hosts) = network::hosts(2, 0, mesh.folder()).await.unwrap();
    for (node, (name, host)) in ["a", "b"].into_iter().zip(hosts).enumerate() {
        let mut spec = spec(name, shares.stage(2), &shares);
        spec.flags.push("--quality=auto:int8".into());
        mesh.add(spec).unwrap().place(host);
        links.lock().link(node, 1 - node).reshape(Shape { bytes_per_s: 500e3, ..Shape::default() });
    }
    stages::assemble(&mut mesh, &fixture(), Goal::STAGED.at_once(), &mut Progress::new()).await.unwrap();
    assert_eq!(quality(&complete(&client(&mesh, 0), &[10, 20, 30]).await), "auto:int8");
}
