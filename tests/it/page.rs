//! The dashboard at `/`, in a real browser.
//!
//! Screenshots are kept in `page/` below the build folder's `tmp`.

use std::path::{Path, PathBuf};

use coel_testnet::mesh::Mesh;
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::support::{Copy, QUESTION, coel_at, fixture, launcher, mesh, post, spec, turn};

fn picture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("page").join(name)
}

/// Adds `fields` to the chat's next requests, and keeps the last request in `globalThis.sent`.
async fn add_to_requests(browser: &mut Browser, fields: Value) {
    let script = format!(
        "globalThis.plainFetch ??= fetch; globalThis.fetch = (path, options) => plainFetch(path, path !== '/v1/chat/completions' \
         ? options : {{ ...options, body: JSON.stringify(globalThis.sent = {{ ...JSON.parse(options.body), ...{fields} }}) }}); 0"
    );
    browser.value(&script).await;
}

#[tokio::test]
async fn dashboard_shows_the_mesh_and_serves_a_chat() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let (mut mesh, _, _) = mesh(3, 100).await;
    browser.resize(1280, 900, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    browser
        .until("document.querySelector('#health')?.textContent === 'Ready. Every expert has at least 3 replicas. The target is 2.'")
        .await;
    browser.until("document.querySelectorAll('#each tbody tr').length === 3").await;
    // The graph shows three machines, and the links between them.
    browser.until("document.querySelectorAll('#graph g').length === 3 && document.querySelectorAll('#graph line').length === 3").await;

    for happened in ["joined", "loaded .* experts", "fetched .* MiB"] {
        browser.until(&format!("/node-2 {happened}/.test(document.querySelector('#events').textContent)")).await;
    }

    // Use only the keyboard: tab to the question field, and later to an expert.
    browser.until("document.querySelector('#question')").await;
    while browser.value("document.activeElement.id").await != "question" {
        browser.press("Tab").await;
    }
    // Force greedy decoding, because with sampling the bundled model sometimes names another city.
    add_to_requests(&mut browser, json!({ "temperature": 0 })).await;
    browser.write(QUESTION).await;
    browser.press("Enter").await;
    browser
        .until("document.querySelector('#chat .assistant')?.textContent === 'The capital of France is Paris.'")
        .await;
    browser
        .until("/^[0-9]+ tokens, .* tokens.s, exact$/.test(document.querySelector('#chat .note').textContent)")
        .await;
    browser.until("Number(document.querySelector('#speed output').textContent) > 0").await;
    while browser.value("document.activeElement.tagName").await != "CANVAS" {
        browser.press("Tab").await;
    }
    for key in ["ArrowRight", "ArrowRight", "ArrowDown"] {
        browser.press(key).await;
    }
    browser.until("/^Layer 1, expert 1: on node-. .exact..* and node-. .exact.; usage/.test(document.querySelector('#expert').textContent)").await;
    browser.screenshot(&picture("wide.png")).await;

    browser.resize(375, 700, "dark").await;
    browser.until("document.documentElement.scrollWidth === 375").await;
    browser.screenshot(&picture("phone.png")).await;

    mesh.node(2).kill();
    browser.until("[...document.querySelectorAll('#events li')].some((event) => event.textContent.endsWith('node-3 is down'))").await;
    browser.until("document.querySelector('#health').textContent.includes('node-3 is down')").await;
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

const MARKDOWN: &str = "# Title\n\n- **bold** and `code`\n\n```\n<b>x</b>\n```\n\n<img src=x onerror=\"document.title=1\">\n\n\
                        [a](javascript:x) [b](https://example.org/b) ![c](https://example.org/c)";

#[tokio::test]
async fn a_model_is_picked_and_its_reply_is_shown_as_safe_markdown() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let (mut mesh, other) = (Mesh::new(launcher()).unwrap(), Copy::new());
    mesh.create(coel_testnet::node::NodeSpec { memory_bytes: 512 << 20, ..spec("anna") }).await.unwrap();
    let data = mesh.nodes()[0].data();
    other.edit("config.json", |config| config["max_position_embeddings"] = json!(4096));
    for (dir, name) in [(fixture(), "first"), (other.dir(), "<i>second")] {
        coel_at(&data, ["model", "import", dir.to_str().unwrap(), "--name", name]).await.printed();
    }
    coel_at(&data, ["model", "unload", "<i>second"]).await.printed();
    browser.resize(1280, 900, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    let states = |wanted: &str| {
        format!(
            "[...document.querySelectorAll('#models :is(b, .state)')].map((e) => e.textContent).join(' ') === '{wanted}'"
        )
    };
    browser.until(&states("<i>second unloaded first loaded")).await;
    assert_eq!(browser.value("document.querySelector('#picker').selectedOptions[0].text").await, "first");

    let pick = "picker.selectedIndex = 0; picker.dispatchEvent(new Event('change')); picker.value";
    let picked = browser.value(pick).await;
    browser.until("document.querySelector('#health').textContent.startsWith('Not loaded.')").await;
    // The page now shows the selected model instead of the default one.
    browser.until("document.querySelector('#model').textContent === '<i>second'").await;
    add_to_requests(&mut browser, json!({ "guided_choice": [MARKDOWN], "max_tokens": 400 })).await;
    browser.value("document.querySelector('#question').focus()").await;
    browser.write("**plain**").await;
    browser.press("Enter").await;
    browser.until("document.querySelector('#chat .note')?.textContent.includes('tokens/s')").await;
    browser.until("!document.querySelector('#chat [aria-busy]')").await;
    assert_eq!(browser.value("sent.model").await, picked);
    assert_eq!(browser.value("document.querySelector('#chat .user').innerHTML").await, "**plain**");
    let link = |name| {
        let url = format!("https://example.org/{name}");
        format!("<a href=\"{url}\" title=\"{url}\" target=\"_blank\" rel=\"noopener noreferrer\">{name}</a>")
    };
    let html = format!(
        "<h3>Title</h3><ul><li><strong>bold</strong> and <code>code</code></li></ul><pre>&lt;b&gt;x&lt;/b&gt;\n</pre>\
         <p>&lt;img src=x onerror=\"document.title=1\"&gt;\n</p><p><span>a</span> {} {}</p>",
        link("b"),
        link("c")
    );
    assert_eq!(browser.value("document.querySelector('#chat .assistant').innerHTML").await, html);
    browser.until(&states("<i>second loaded first loaded")).await;
    browser.screenshot(&picture("models.png")).await;
    browser.resize(375, 700, "dark").await;
    browser.until("document.documentElement.scrollWidth === 375").await;
    browser.screenshot(&picture("models-phone.png")).await;
    let topmost =
        "[...document.querySelectorAll('section:not([hidden])')].sort((a, b) => a.offsetTop - b.offsetTop)[0].id";
    assert_eq!(browser.value(topmost).await, "chat");

    // The button keeps the focus while its row changes.
    browser.value("document.querySelector('#models button').focus()").await;
    for state in ["unloaded", "loaded"] {
        browser.press("Enter").await;
        browser.until(&states(&format!("<i>second {state} first loaded"))).await;
    }

    let api = mesh.nodes()[0].api().unwrap();
    assert_eq!(browser.value("document.querySelector('#openai-url').textContent").await, format!("{api}/v1"));
    browser
        .value("navigator.clipboard.writeText = (text) => (globalThis.copied = text); snippet.nextSibling.click()")
        .await;
    let copied = browser.value("copied").await;
    let quoted: Vec<_> = copied.as_str().unwrap().split('\'').collect();
    let mut request: Value = serde_json::from_str(quoted[5]).unwrap();
    request["max_tokens"] = 1.into();
    assert_eq!(post(quoted[1], request.to_string()).await.1["model"], picked, "{copied}");

    coel_at(&data, ["model", "rm", "<i>second"]).await.printed();
    browser.until(&states("first loaded")).await;
    browser.until("picker.hidden && document.querySelector('#model').textContent === 'first'").await;

    // A download of the bundled model is over too soon to be seen, so inject a mock one.
    let loading = json!({
        "id": "1", "name": "big", "state": "loading", "aliases": [], "nodes": ["a"], "bytes_held": 1024, "bytes_assigned": 4096,
    });
    let import = json!({ "kind": "import", "model": "org/new", "text": "downloading", "done": 1, "total": 2 });
    let background = json!({ "kind": "background", "model_id": "1", "text": "<b>slicing", "done": 3, "total": 4 });
    let part = json!({ "all": [loading], "progress": [import, background] });
    let script = format!(
        "import('/page/models.js').then((models) => (models.showModels({part}), \
         [...document.querySelectorAll('#models progress')].map((bar) => [bar.position, bar.nextSibling.textContent])))"
    );
    assert_eq!(
        browser.value(&script).await,
        json!([[0.25, "1.0 KiB of 4.0 KiB"], [0.75, "<b>slicing"], [0.5, "downloading"]])
    );
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

#[tokio::test]
async fn pasted_and_dropped_images_get_the_same_reply_as_in_the_terminal() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let mut mesh = Mesh::new(launcher()).unwrap();
    mesh.create(coel_testnet::node::NodeSpec { memory_bytes: 512 << 20, ..spec("anna") }).await.unwrap();
    let (data, models) = (mesh.nodes()[0].data(), Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("model"));
    for (dir, name) in [("encoder/tests/text/bert", "bert"), ("tests/vision/idefics3", "smol")] {
        coel_at(&data, ["model", "import", models.join(dir).to_str().unwrap(), "--name", name]).await.printed();
    }
    let [first, second, text] =
        ["first.png", "second.png", "idefics3/config.json"].map(|name| models.join("tests/vision").join(name));
    browser.resize(1280, 900, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    browser.until("document.querySelector('#add-image')?.hidden === false").await;
    browser.until("document.querySelector('#models').textContent.includes('embeddings')").await;
    assert_eq!(browser.value("[...picker.options].map((option) => option.text)").await, json!(["smol"]));

    let shown = |within: &str, count: usize| {
        format!("[...document.querySelectorAll('{within} img')].filter((it) => it.naturalWidth).length === {count}")
    };
    browser.drop_file(&text).await;
    browser.until("document.querySelector('#image-problem').textContent.startsWith('config.json is not a PNG')").await;
    browser.drop_file(&second).await;
    browser.until(&shown("#attached", 1)).await;
    browser.paste_png(&std::fs::read(&first).unwrap()).await;
    browser.until(&shown("#attached", 2)).await;
    browser.drop_file(&second).await;
    browser.until(&shown("#attached", 3)).await;
    browser.screenshot(&picture("attached.png")).await;
    browser.value("document.querySelector('#attached button').click()").await;
    add_to_requests(&mut browser, json!({ "temperature": 0, "max_tokens": 12 })).await;
    for turns in 1..=2 {
        browser.write(QUESTION).await;
        browser.press("Enter").await;
        browser
            .until(&format!("document.querySelectorAll('.log:not([aria-busy]) .note:not(.error)').length === {turns}"))
            .await;
    }
    browser.until(&format!("{} && {}", shown(".user", 2), shown("#attached", 0))).await;
    browser.screenshot(&picture("images.png")).await;
    let resent = browser.value("sent.messages[0].content.map((part) => part.type)").await;
    assert_eq!(resent, json!(["image_url", "image_url", "text"]));
    assert_eq!(browser.complaints, [] as [&str; 0]);

    let chat = async |images: [&Path; 2]| {
        let [one, other] = images.map(|path| path.to_str().unwrap());
        coel_at(&data, ["chat", QUESTION, "--max-tokens", "12", "--image", one, "--image", other]).await
    };
    let reply = browser.value("sent.messages[1].content.trim()").await;
    assert_eq!(chat([&first, &second]).await.printed(), reply);
    assert_ne!(chat([&second, &first]).await.printed(), reply);
    chat([&first, &text]).await.refused(1, &["config.json", "PNG"]);
    for command in [&["chat"][..], &["launch", "codex", "--print"]] {
        coel_at(&data, [command, &["--model", "bert"]].concat()).await.refused(1, &["is an embedding model"]);
    }
    // A Codex that is installed on this machine must not be asked for its configuration.
    let mut launch = crate::support::unloaded(["launch", "codex", "--print", "--data"]);
    launch.arg(&data).env_remove("PATH");
    assert!(crate::support::run(launch).await.printed().contains(r#"["text","image"]"#));
}

#[tokio::test]
async fn node_names_and_chat_require_the_api_key() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let mut mesh = Mesh::new(launcher()).unwrap();
    let flags = ["--api-key", "s3cret"].map(Into::into).into();
    mesh.create(coel_testnet::node::NodeSpec { flags, ..spec("anna") }).await.unwrap();
    browser.resize(1280, 700, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    browser.until("document.querySelector('#each tbody')?.innerText.includes('node 1')").await;
    browser.until("document.querySelector('#chat').hidden && !document.querySelector('#key').hidden").await;
    assert_eq!(browser.value("document.documentElement.outerHTML.includes('anna')").await, false);
    browser.screenshot(&picture("without-key.png")).await;
    browser.value("document.querySelector('#key-value').focus()").await;
    browser.write("s3cret").await;
    browser.submit().await;
    browser.until("document.querySelector('#each tbody')?.innerText.includes('anna') && !document.querySelector('#chat').hidden").await;
    browser.until("snippet.textContent.includes('$COEL_API_KEY') && !document.body.innerText.includes('s3cret')").await;
    assert_eq!(browser.complaints, [] as [&str; 0]);
}
