//! The page at `/` in a browser: what a person sees of a mesh, and does with it.
//!
//! Screenshots are kept in `page/` below the build folder's `tmp`.

use std::path::{Path, PathBuf};

use coel_testnet::mesh::Mesh;

use crate::browser::Browser;
use crate::support::{QUESTION, exclusive_turn, launcher, mesh, spec, turn};

fn picture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("page").join(name)
}

#[tokio::test]
async fn a_mesh_is_seen_and_asked_in_a_browser() {
    let _turn = exclusive_turn().await;
    let Some(mut browser) = Browser::start().await else { return };
    let (mut mesh, _, _) = mesh(3, 70).await;
    browser.resize(1280, 900, "light").await;
    browser.open(&mesh.nodes()[0].api().unwrap()).await;
    browser
        .until("document.querySelector('#health')?.textContent === 'Ready. Every expert has at least 2 replicas.'")
        .await;
    browser.until("document.querySelectorAll('#each tbody tr').length === 3").await;
    // Three machines, and the round trips between them.
    browser.until("document.querySelectorAll('#graph g').length === 3 && document.querySelectorAll('#graph line').length === 3").await;

    for happened in ["joined", "loaded .* experts", "fetched .* MiB"] {
        browser.until(&format!("/node-2 {happened}/.test(document.querySelector('#events').textContent)")).await;
    }

    // All by keyboard: from the address bar to the question, and to an expert.
    browser.until("document.querySelector('#question')").await;
    while browser.value("document.activeElement.id").await != "question" {
        browser.press("Tab").await;
    }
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

#[tokio::test]
async fn names_and_chat_are_for_who_has_the_key() {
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
    browser.press("Enter").await;
    browser.until("document.querySelector('#each tbody')?.innerText.includes('anna') && !document.querySelector('#chat').hidden").await;
    assert_eq!(browser.complaints, [] as [&str; 0]);
}
