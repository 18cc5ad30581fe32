//! The dashboard at `/`, in a real browser.
//!
//! Screenshots are kept in `page/` below the build folder's `tmp`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use coel_cloud::testing::controls::{delay, hold_from, release};
use coel_cloud::testing::{Fault, Hub};
use coel_testnet::cluster::mesh::Mesh;
use coel_testnet::cluster::node::NodeSpec;
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::support::{
    Copy, QUESTION, coel_at, eventually_every, fixture, founded_by, import_as, launcher, mesh, post, spec, turn,
};

const CHAT: &str = "/v1/chat/completions";

fn picture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("page").join(name)
}

/// Adds `fields` to the chat's next requests, and keeps the last request in `globalThis.sent`.
async fn add_to_requests(browser: &mut Browser, fields: Value) {
    let script = format!(
        "globalThis.plainFetch ??= fetch; globalThis.fetch = (path, options) => plainFetch(path, !path.endsWith('{CHAT}') \
         ? options : {{ ...options, body: JSON.stringify(globalThis.sent = {{ ...JSON.parse(options.body), ...{fields} }}) }}); 0"
    );
    browser.value(&script).await;
}

/// Opens a view by its tab.
async fn visit(browser: &mut Browser, view: &str) {
    browser.click(&format!("nav [href^='#{view}']")).await;
    browser.until(&format!("document.body.dataset.view === '{view}'")).await;
}

/// Waits until the text of the first element that matches `selector` matches the regular expression.
async fn until_match(browser: &mut Browser, selector: &str, pattern: &str) {
    browser.until(&format!("/{pattern}/.test(document.querySelector('{selector}')?.textContent ?? '')")).await;
}

async fn until_visible(browser: &mut Browser, selector: &str, is_visible: bool) {
    browser.until(&format!("document.querySelector('{selector}')?.checkVisibility() === {is_visible}")).await;
}

async fn until_draft(browser: &mut Browser, text: &str) {
    browser.until(&format!("document.querySelector('#question')?.value === {}", json!(text))).await;
}

/// Checks that the console has no errors but those of requests that were refused with `status`.
fn check_only_refusals(browser: &mut Browser, status: u16) {
    browser.complaints.retain(|complaint| !complaint.contains(&format!("status of {status}")));
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

/// Waits until the elements that match `selector` have exactly these texts.
async fn until_texts(browser: &mut Browser, selector: &str, texts: &[&str]) {
    let found = format!("[...document.querySelectorAll('{selector}')].map((it) => it.textContent)");
    browser.until(&format!("JSON.stringify({found}) === JSON.stringify({})", json!(texts))).await;
}

/// Sends a message from the chat's view, and waits until its reply has ended.
async fn send(browser: &mut Browser, message: &str) {
    let earlier = browser.value("document.querySelectorAll('article:not(:has(.error))').length").await;
    browser.fill("#question", message).await;
    browser.click("#send").await;
    let ended = "document.querySelectorAll('.log:not([aria-busy]) article:not(:has(.error))').length";
    browser.until(&format!("{ended} > {earlier}")).await;
}

/// Checks that the current view fits a phone's width, and returns to a wide window.
async fn check_on_phone(browser: &mut Browser, name: &str) {
    browser.screenshot(&picture(&format!("{name}.png"))).await;
    browser.resize(375, 700, "dark").await;
    browser.until("document.documentElement.scrollWidth === 375").await;
    browser.screenshot(&picture(&format!("{name}-phone.png"))).await;
    browser.resize(1280, 900, "light").await;
}

/// Opens the timeline of the latest request, and returns to the list.
async fn check_requests(browser: &mut Browser) {
    visit(browser, "requests").await;
    until_match(browser, "#requests .entries li", "finished.*on node-1.*tokens").await;
    check_on_phone(browser, "requests").await;
    browser.click("#requests .entries a").await;
    until_match(browser, "#requests .timeline", "prefill.*node-[1-3] .layers .*decode").await;
    check_on_phone(browser, "timeline").await;
    browser.click("#requests .back").await;
    until_visible(browser, "#requests .entries a", true).await;
    until_texts(browser, "#requests .timeline", &[]).await;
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
    until_texts(&mut browser, "#each .badge", &["Ready"; 3]).await;
    until_texts(&mut browser, "#each .holds span", &["All 6 layers", "144 of 144 experts, exact"].repeat(3)).await;
    browser.until("document.querySelector('#machines').getBoundingClientRect().bottom < innerHeight / 2").await;
    until_texts(&mut browser, ".map .axis", &["Layer", "Expert"]).await;
    until_texts(&mut browser, ".ticks.y span", &["0", "1", "2", "3", "4", "5"]).await;
    // The graph shows three machines, and the links between them.
    browser.until("document.querySelectorAll('#graph g').length === 3 && document.querySelectorAll('#graph line').length === 3").await;

    for happened in ["joined", "loaded .* experts", "fetched .* MiB"] {
        browser.until(&format!("/node-2 {happened}/.test(document.querySelector('#events').textContent)")).await;
    }

    // Use only the keyboard: tab to the chat, and later to an expert.
    browser.tab_to("nav [href^='#chat']").await;
    browser.press("Enter").await;
    browser.until("document.activeElement.id === 'question' && chat.offsetWidth === innerWidth").await;
    // Force greedy decoding, because with sampling the bundled model sometimes names another city.
    add_to_requests(&mut browser, json!({ "temperature": 0 })).await;
    browser.write(QUESTION).await;
    browser.press("Enter").await;
    browser
        .until("document.querySelector('#chat .assistant')?.textContent === 'The capital of France is Paris.'")
        .await;
    until_match(&mut browser, ".log .note", "^.+: [0-9]+ tokens, .* tokens.s, exact, on node-[1-3]").await;
    browser.until("Number(document.querySelector('#speed output').textContent) > 0").await;
    check_on_phone(&mut browser, "chat").await;
    check_requests(&mut browser).await;
    visit(&mut browser, "overview").await;
    browser.tab_to("canvas").await;
    for key in ["ArrowRight", "ArrowRight", "ArrowDown"] {
        browser.press(key).await;
    }
    browser.until("/^Layer 1, expert 1: on node-. .exact..* and node-. .exact.; usage/.test(document.querySelector('#expert').textContent)").await;
    // The pointer finds the expert that the axes' labels name.
    let point = "['x', 'y'].map((axis) => document.querySelector(`.ticks.${axis} :last-child`).getBoundingClientRect()) \
                 .map(({ x, y, width, height }, isY) => (isY ? y + height / 2 : x + width / 2))";
    let point = serde_json::from_value(browser.value(point).await).unwrap();
    browser.move_mouse(point).await;
    let label = |axis| format!("document.querySelector('.ticks.{axis} :last-child').textContent");
    browser
        .until(&format!("expert.textContent.startsWith(`Layer ${{{}}}, expert ${{{}}}:`)", label("y"), label("x")))
        .await;
    check_on_phone(&mut browser, "overview").await;

    mesh.node(2).kill();
    browser.until("[...document.querySelectorAll('#events li')].some((event) => event.textContent.endsWith('node-3 is down'))").await;
    browser.until("document.querySelector('#health').textContent.includes('node-3 is down')").await;
    until_texts(&mut browser, "#each [data-presence=down] h3", &["node-3 Down"]).await;
    assert_eq!(browser.complaints, [] as [&str; 0]);

    // Without its own node, the page claims no speed, and the chat stays readable.
    mesh.node(0).kill();
    until_match(&mut browser, "#health", "^This node is not responding").await;
    until_visible(&mut browser, "#speed", false).await;
    visit(&mut browser, "chat").await;
    browser.fill("#question", "Hello").await;
    browser.click("#send").await;
    until_match(&mut browser, ".log .error", "Lost the connection").await;
    until_draft(&mut browser, "Hello").await;
    let opacities = "['main', '#chat'].map((it) => getComputedStyle(document.querySelector(it)).opacity)";
    assert_eq!(browser.value(opacities).await, json!(["1", "1"]));
}

const MARKDOWN: &str = "# Title\n\n- **bold** and `code`\n\n```\n<b>x</b>\n```\n\n<img src=x onerror=\"document.title=1\">\n\n\
                        [a](javascript:x) [b](https://example.org/b) ![c](https://example.org/c)";

#[tokio::test]
async fn a_model_is_picked_and_its_reply_is_shown_as_safe_markdown() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let (mut mesh, other) = (Mesh::new(launcher()).unwrap(), Copy::new());
    mesh.create(NodeSpec { memory_bytes: 512 << 20, ..spec("anna") }).await.unwrap();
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

    browser.tab_to("#picker").await;
    browser.press("ArrowUp").await;
    let picked = browser.value("picker.value").await;
    browser.reload().await;
    until_match(&mut browser, "#health", "^Not loaded").await;
    until_texts(&mut browser, "#each .badge", &["Idle"]).await;
    // The page now shows the selected model instead of the default one.
    browser.until("document.querySelector('#model').textContent === '<i>second'").await;
    add_to_requests(&mut browser, json!({ "guided_choice": [MARKDOWN], "max_tokens": 400 })).await;
    visit(&mut browser, "chat").await;
    send(&mut browser, "**plain**").await;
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
    // A reload shows the same reply and model. The reply is plain text only until the node can parse it.
    browser.block_requests(&["/v1/coel/markdown"]).await;
    browser.reload().await;
    until_texts(&mut browser, ".assistant", &[MARKDOWN]).await;
    browser.block_requests(&[]).await;
    browser.until(&format!("document.querySelector('#chat .assistant')?.innerHTML === {}", json!(html))).await;
    assert_eq!(browser.value("picker.value").await, picked);
    visit(&mut browser, "models").await;
    browser.until(&states("<i>second loaded first loaded")).await;
    check_on_phone(&mut browser, "models").await;

    // Without --api-pull, the page shows the command.
    browser.fill("#pull-name", "org/it's").await;
    until_texts(&mut browser, "#pull-by-command:not([hidden]) #pull-command", &[r"coel pull 'org/it'\''s'"]).await;
    assert_eq!(browser.value("document.querySelector('#pull form button').hidden").await, true);

    // The button keeps the focus while its row changes.
    browser.tab_to("#models tr:first-child button").await;
    for state in ["unloaded", "loaded"] {
        browser.press("Enter").await;
        browser.until(&states(&format!("<i>second {state} first loaded"))).await;
    }

    let api = mesh.nodes()[0].api().unwrap();
    assert_eq!(browser.value("document.querySelector('#openai-url').textContent").await, format!("{api}/v1"));
    visit(&mut browser, "api").await;
    browser.value("navigator.clipboard.writeText = (text) => (globalThis.copied = text); 0").await;
    browser.click("#snippet + button").await;
    let copied = browser.value("copied").await;
    let quoted: Vec<_> = copied.as_str().unwrap().split('\'').collect();
    let mut request: Value = serde_json::from_str(quoted[5]).unwrap();
    request["max_tokens"] = 1.into();
    assert_eq!(post(quoted[1], request.to_string()).await.1["model"], picked, "{copied}");

    coel_at(&data, ["model", "rm", "<i>second"]).await.printed();
    browser.until(&states("first loaded")).await;
    browser.until("picker.hidden && document.querySelector('#model').textContent === 'first'").await;
    visit(&mut browser, "chat").await;
    until_match(&mut browser, "#model-notice", "was removed. first will continue it").await;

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
    browser.complaints.retain(|complaint| !complaint.contains("/v1/coel/markdown"));
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

#[tokio::test]
async fn pasted_and_dropped_images_get_the_same_reply_as_in_the_terminal() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let mesh = founded_by(NodeSpec { memory_bytes: 512 << 20, ..spec("anna") }).await;
    let (data, models) = (mesh.nodes()[0].data(), Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("model"));
    for (dir, name) in [("encoder/tests/text/bert", "bert"), ("tests/vision/idefics3", "smol")] {
        import_as(&data, &models.join(dir), name).await;
    }
    let [first, second, text] =
        ["first.png", "second.png", "idefics3/config.json"].map(|name| models.join("tests/vision").join(name));
    browser.resize(1280, 900, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    visit(&mut browser, "chat").await;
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
    browser.click("#attached button").await;
    add_to_requests(&mut browser, json!({ "temperature": 0, "max_tokens": 12 })).await;
    send(&mut browser, QUESTION).await;
    browser.until(&format!("{} && {}", shown(".user", 2), shown("#attached", 0))).await;
    // The images survive a reload, and are sent again with the next message.
    browser.reload().await;
    browser.until(&shown(".user", 2)).await;
    add_to_requests(&mut browser, json!({ "temperature": 0, "max_tokens": 12 })).await;
    send(&mut browser, QUESTION).await;
    until_texts(&mut browser, ".log .error", &[]).await;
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

/// Runs `statements` on `store`, the page's stored exchanges, and waits until they are committed.
async fn edit_storage(browser: &mut Browser, statements: &str) {
    let script = format!(
        "new Promise((resolve) => indexedDB.open('coel').onsuccess = ({{ target }}) => {{ \
         const store = target.result.transaction('exchanges', 'readwrite').objectStore('exchanges'); \
         store.transaction.oncomplete = () => resolve(0); {statements} }})"
    );
    browser.value(&script).await;
}

/// Each conversation has its own draft, which survives a reload. Starts and ends in the first of two conversations.
async fn check_drafts(browser: &mut Browser) {
    browser.fill("#question", "Not sent yet").await;
    browser.click("#chats li:nth-child(2) a").await;
    until_draft(browser, "").await;
    browser.reload().await;
    browser.click("#chats li:nth-child(1) a").await;
    until_draft(browser, "Not sent yet").await;
}

/// Two tabs follow, stop and delete one new conversation.
async fn check_stop_in_two_tabs(browser: &mut Browser, api: &str) {
    let mut other = browser.new_tab().await;
    browser.resize(1280, 900, "light").await;
    browser.open(api).await;
    visit(browser, "chat").await;
    browser.hold_requests(CHAT).await;

    // The second click of a double click does not stop the reply, but a later one does, with an empty message box.
    browser.fill("#question", "A long story").await;
    browser.click_times("#send", 2).await;
    until_texts(browser, "#send", &["Stop"]).await;
    browser.click("#send").await;
    until_match(browser, ".log .note", "^.+: Stopped.$").await;
    browser.fill("#question", "Another").await;
    browser.press("Enter").await;

    browser.switch_tab(&mut other).await;
    until_match(browser, "#chats a", "^A long story$").await;
    browser.click("#chats a").await;
    until_texts(browser, ".user", &["A long story", "Another"]).await;
    until_texts(browser, "#send", &["Stop"]).await;
    browser.click("#send").await;
    until_match(browser, "article:last-child .note", "Stopped.$").await;

    // It is deleted here while the other tab writes a further reply.
    browser.switch_tab(&mut other).await;
    browser.fill("#question", "A third").await;
    browser.press("Enter").await;
    browser.switch_tab(&mut other).await;
    until_texts(browser, ".user", &["A long story", "Another", "A third"]).await;
    browser.click("#chats button").await;
    browser.switch_tab(&mut other).await;
    until_texts(browser, ".user", &[]).await;
    browser.release_requests().await;
    edit_storage(browser, "").await;
    browser.reload().await;
    until_texts(browser, "#chats a", &[QUESTION, "Cut off"]).await;
    browser.switch_tab(&mut other).await;
}

/// A retry takes the place of a refused message, and a history that exceeds the context loses its oldest turns.
async fn check_refusal_and_long_history(browser: &mut Browser) {
    let turn = json!({
        "chat": "long", "model": "", "question": "Go on. ".repeat(100), "imageCount": 0, "thought": "",
        "reply": "And so on. ".repeat(100), "note": "", "state": "done",
    });
    let store_turns =
        format!("for (let at = 2; at < 22; at++) store.put({{ ...{turn}, id: `t${{at}}`, at }}, `t${{at}}`)");
    edit_storage(browser, &store_turns).await;
    browser.reload().await;
    browser.click("#chats [href='#chat/long']").await;
    browser.until("document.querySelectorAll('article').length === 20").await;
    add_to_requests(browser, json!({ "min_tokens": 5 })).await;
    browser.fill("#question", "hi").await;
    browser.click("#send").await;
    until_match(browser, ".log .error code", "^min_tokens$").await;
    until_draft(browser, "hi").await;
    check_only_refusals(browser, 400);

    add_to_requests(browser, json!({ "max_tokens": 2 })).await;
    send(browser, "hi").await;
    until_match(browser, "article:last-child .note", "earlier messages left out to fit the context").await;
    assert_eq!(browser.value("document.querySelectorAll('article').length").await, 21);
}

#[tokio::test]
async fn conversations_survive_a_reload_and_bad_storage_does_not_break_the_chat() {
    const MARKUP: &str = "<img src=x onerror=alert(1)>";
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let (mesh, _, _) = mesh(1, 100).await;
    let api = mesh.nodes()[0].api().unwrap();
    let short = json!({ "temperature": 0, "max_tokens": 12 });
    browser.limit_storage(&api, 1 << 20).await;
    browser.resize(1280, 900, "light").await;
    browser.open(&api).await;
    visit(&mut browser, "chat").await;
    add_to_requests(&mut browser, short.clone()).await;
    send(&mut browser, QUESTION).await;
    browser.click("#new-chat").await;
    until_texts(&mut browser, ".user", &[]).await;
    send(&mut browser, MARKUP).await;
    assert_eq!(browser.value("sent.messages.length").await, 1);
    check_drafts(&mut browser).await;

    let cut_off = json!({
        "id": "a", "chat": "a", "at": 1, "model": "", "question": "Cut off", "imageCount": 1, "thought": "",
        "reply": "Half", "note": "…", "state": "writing",
    });
    let records = format!("[{cut_off}, null, 7, 'text', [], {{ ...{cut_off}, chat: 'b', reply: {{}} }}]");
    edit_storage(&mut browser, &format!("{records}.forEach((record, key) => store.put(record, key))")).await;
    browser.reload().await;
    until_texts(&mut browser, "#chats a", &[MARKUP, QUESTION, "Cut off"]).await;
    until_texts(&mut browser, ".user", &[MARKUP]).await;
    browser.click("#chats li:nth-child(3) a").await;
    let shown = ["1 image not kept", "Half", "Interrupted when the page was closed."];
    until_texts(&mut browser, ".log :is(small, .assistant, .note)", &shown).await;

    // A stored conversation continues with its history, and moves to the top.
    browser.click("#chats li:nth-child(2) a").await;
    until_texts(&mut browser, ".assistant", &["The capital of France is Paris."]).await;
    add_to_requests(&mut browser, short.clone()).await;
    send(&mut browser, "And of Italy?").await;
    let sent = browser.value("sent.messages.map(({ content }) => content)").await;
    assert_eq!(sent, json!([QUESTION, "The capital of France is Paris.", "And of Italy?"]));
    browser.click("#chats li:nth-child(2) button").await;
    // Transactions commit in order, so this one waits for the deletion.
    edit_storage(&mut browser, "").await;
    browser.reload().await;
    until_texts(&mut browser, "#chats a", &[QUESTION, "Cut off"]).await;
    until_texts(&mut browser, ".user", &[QUESTION, "And of Italy?"]).await;

    check_stop_in_two_tabs(&mut browser, &api).await;
    check_refusal_and_long_history(&mut browser).await;
    browser.click("#chats li:nth-last-child(2) a").await;
    until_texts(&mut browser, ".user", &[QUESTION, "And of Italy?"]).await;

    // An image that exceeds the quota does not cost the text. Its random bytes cannot be compressed.
    let paste = "{ const noise = Array.from({ length: 64 }, () => crypto.getRandomValues(new Uint8Array(3 << 14))); \
                 const url = `data:image/png;base64,${noise.map((part) => btoa(String.fromCharCode(...part))).join('')}`; \
                 import('/page/images.js').then((images) => (images.showImages([{ name: 'large', url }]), 0)) }";
    browser.value(paste).await;
    add_to_requests(&mut browser, short.clone()).await;
    send(&mut browser, "And this?").await;
    browser.until("document.querySelector('#storage-problem').textContent.includes('storage is full')").await;
    browser.reload().await;
    until_texts(&mut browser, ".user", &[QUESTION, "And of Italy?", "1 image not keptAnd this?"]).await;

    // A browser that blocks the site's data throws on any access to it.
    let block = "for (const name of ['indexedDB', 'sessionStorage']) \
                 Object.defineProperty(window, name, { get() { throw new DOMException('denied', 'SecurityError'); } })";
    browser.prepare_pages(block).await;
    browser.reload().await;
    browser.until("document.body?.dataset.view === 'chat' && location.hash === '#chat'").await;
    add_to_requests(&mut browser, short).await;
    send(&mut browser, QUESTION).await;
    until_texts(&mut browser, ".assistant", &["The capital of France is Paris."]).await;
    browser.until("document.querySelector('#storage-problem').textContent.includes('will not survive a reload')").await;
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

#[tokio::test]
async fn with_api_pull_the_page_pulls_a_model_with_progress() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let hub = Hub::start("coel/tiny", fixture()).await.unwrap();
    let env = vec![("HF_ENDPOINT".into(), hub.endpoint().into())];
    let mesh = founded_by(NodeSpec { env, flags: vec!["--api-pull".into()], ..spec("anna") }).await;
    browser.resize(1280, 900, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    until_texts(&mut browser, "#health a", &["Add a model"]).await;
    browser.click("#health a").await;
    browser.until("document.querySelector('#pull form button').checkVisibility()").await;
    assert_eq!(browser.value("document.querySelector('#pull-command').checkVisibility()").await, false);

    browser.click("#pull form button").await;
    until_texts(&mut browser, "#pull-state", &[""]).await;

    let pull = async |browser: &mut Browser, name: &str, state: &str| {
        browser.fill("#pull-name", name).await;
        browser.press("Enter").await;
        until_match(browser, "#pull-state", state).await;
    };
    let cancel = async |browser: &mut Browser| {
        browser.click("#pull-cancel").await;
        until_match(browser, "#pull-state", "^Cancelled").await;
        // The node has ended the pull once the page offers a first model again.
        until_texts(browser, "#health a", &["Add a model"]).await;
    };
    pull(&mut browser, "llama3", "^The pull failed: .*coel pull ORG.NAME.*Only Hugging Face").await;
    check_only_refusals(&mut browser, 404);
    pull(&mut browser, "coel/absent", "^The pull failed: .*coel.absent").await;

    // A Hub that refuses, one that asks for patience, and one that never replies.
    hub.misbehave([Fault::status(403)]);
    pull(&mut browser, "coel/tiny", "^The pull failed: .*403").await;
    hub.misbehave([Fault::Status(429, vec![("retry-after", "300".into())])]);
    pull(&mut browser, "coel/tiny", "Waiting 300 s").await;
    cancel(&mut browser).await;
    delay(&hub, Duration::from_secs(3600));
    let earlier_requests = hub.requests().len();
    pull(&mut browser, "coel/tiny", "Closing this page cancels").await;
    eventually_every(Duration::from_millis(20), async || hub.requests().len() != earlier_requests).await;
    cancel(&mut browser).await;
    delay(&hub, Duration::ZERO);

    // A double click starts one pull, which has one progress bar while the Hub stalls.
    hold_from(&hub, fixture().join("model.safetensors").metadata().unwrap().len() / 2);
    browser.click_times("#pull form button", 2).await;
    until_match(&mut browser, "#pull-state", "MiB of .* MiB").await;
    until_texts(&mut browser, "#health a", &[]).await;
    let bars = "[...document.querySelectorAll('progress')].map(({ position }) => position > 0.01 && position < 1)";
    assert_eq!(browser.value(bars).await, json!([true]));
    check_on_phone(&mut browser, "pull").await;
    cancel(&mut browser).await;
    release(&hub);
    pull(&mut browser, "https://huggingface.co/coel/tiny/tree/main", "^Pulled coel.tiny").await;

    until_texts(&mut browser, "#models b", &["coel/tiny"]).await;
    visit(&mut browser, "chat").await;
    add_to_requests(&mut browser, json!({ "temperature": 0 })).await;
    send(&mut browser, QUESTION).await;
    until_texts(&mut browser, ".assistant", &["The capital of France is Paris."]).await;
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

#[tokio::test]
async fn node_names_and_chat_require_the_api_key() {
    let _turn = turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let flags = ["--api-key", "s3cret"].map(Into::into).into();
    let mesh = founded_by(NodeSpec { flags, ..spec("anna") }).await;
    browser.resize(1280, 700, "light").await;
    browser.open(&format!("{}/#chat", mesh.nodes()[0].api().unwrap())).await;
    browser.until("document.querySelector('#each')?.innerText.includes('node 1')").await;
    browser.until("document.querySelector('#chat').hidden && !document.querySelector('#key').hidden").await;
    assert_eq!(browser.value("document.documentElement.outerHTML.includes('anna')").await, false);
    browser.screenshot(&picture("without-key.png")).await;
    let enter = async |browser: &mut Browser, key: &str| {
        browser.fill("#key-value", key).await;
        browser.click("#key button").await;
    };
    enter(&mut browser, "s3cret").await;
    until_match(&mut browser, "#each", "anna").await;
    until_visible(&mut browser, "#chat", true).await;
    browser
        .until("snippet.textContent.includes('$COEL_API_KEY') && !document.body.textContent.includes('s3cret')")
        .await;
    browser.fill("#question", QUESTION).await;
    browser.click_to_reload("#forget-key").await;
    until_match(&mut browser, "#each", "node 1").await;
    assert_eq!(browser.complaints, [] as [&str; 0]);

    // A key is removed while a message is being written.
    let data = mesh.nodes()[0].data();
    import_as(&data, &fixture(), "tiny").await;
    let editor = coel_at(&data, ["key", "add", "editor"]).await;
    let bot = coel_at(&data, ["key", "add", "bot", "--inference-only"]).await;
    enter(&mut browser, editor.printed()).await;
    until_visible(&mut browser, "#chat", true).await;
    coel_at(&data, ["key", "rm", "editor"]).await.printed();
    until_match(&mut browser, "#health", "^Refused.*was removed: coel key add").await;

    // A key that is limited to inference can send it.
    enter(&mut browser, bot.printed()).await;
    until_visible(&mut browser, "#chat", true).await;
    until_draft(&mut browser, QUESTION).await;
    add_to_requests(&mut browser, json!({ "temperature": 0 })).await;
    browser.click("#send").await;
    until_texts(&mut browser, ".assistant", &["The capital of France is Paris."]).await;
    until_texts(&mut browser, "nav a:not([hidden])[href^=\"#models\"]", &[]).await;
    visit(&mut browser, "overview").await;
    until_match(&mut browser, "#key:not([hidden]) .note", "limited to inference").await;
    check_on_phone(&mut browser, "limited-key").await;
    check_only_refusals(&mut browser, 401);
}
