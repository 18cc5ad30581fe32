//! Tests long, duplicate and malicious names in commands and in the dashboard, and text piped to a command that also
//! has a prompt.

use std::path::Path;
use std::process::{Command, Stdio};

use coel_node::monitor::status::StatusDocument;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Child;

use crate::browser::Browser;
use crate::support::{Ended, QUESTION, coel_at, fixture, run, turn, unloaded, until_at};

const FLAGS: &str = "--listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu --priority normal \
                     --memory 200MiB";
/// A 62-byte name with a right-to-left override and no line-break opportunity.
const NAME: &str = "\u{202e}WORKSTATION01WORKSTATION02WORKSTATION03WORKSTATION04WORKSTA";
const LABEL: &str = "<U+202E>WORKSTATION01WORKST…ORKSTATION04WORKSTA";

struct Node {
    data: TempDir,
    _process: Child,
}

impl Node {
    fn start(name: &str, args: &[&str]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut command = unloaded(args.iter().copied().chain(FLAGS.split_whitespace()).chain(["--name", name]));
        command.arg("--data").arg(data.path()).stdin(Stdio::null()).stderr(Stdio::null());
        Self { _process: tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap(), data }
    }

    /// A new mesh that serves the bundled model under the name `model`.
    async fn serving(name: &str, model: &str) -> Self {
        let node = Self::start(name, &["up", "--new"]);
        node.until(|_| true).await;
        node.coel(&["model", "import", fixture().to_str().unwrap(), "--name", model]).await.printed();
        node.until(|status| status.readiness.ready).await;
        node
    }

    async fn until(&self, wanted: impl Fn(&StatusDocument) -> bool) -> StatusDocument {
        until_at(self.data.path(), wanted).await
    }

    async fn coel(&self, args: &[&str]) -> Ended {
        coel_at(self.data.path(), args).await
    }

    /// Runs a shell script, in which `coel chat` asks this node.
    async fn shell(&self, script: &str) -> Ended {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("script"), script.replace("coel chat", r#""$@""#)).unwrap();
        let (chat, mut shell) = (unloaded(["chat"]), Command::new("sh"));
        shell.arg("script").arg(chat.get_program()).args(chat.get_args()).current_dir(&folder);
        shell.env("COEL_DATA", self.data.path()).env("QUESTION", QUESTION);
        run(shell).await
    }
}

#[tokio::test]
async fn duplicate_node_names_are_disambiguated_and_escaped() {
    let _turn = turn().await;
    let first = Node::serving(NAME, &"M".repeat(128)).await;
    let _second = Node::start(NAME, &["join", first.coel(&["invite"]).await.printed().trim()]);
    let is_loaded = |status: &StatusDocument| status.nodes.iter().filter(|node| node.experts_ready > 0).count() == 2;
    let status = first.until(is_loaded).await;

    for command in ["status", "plan", "weights ls", "doctor"] {
        let text = first.coel(&command.split(' ').collect::<Vec<_>>()).await.stdout;
        let labelled = ["#1", "#2"].map(|id| text.matches(&format!("{LABEL}{id}")).count());
        assert!(labelled[1] > 0 && text.matches("WORKSTATION01").count() == labelled[0] + labelled[1], "{text}");
        assert!(!text.contains('\u{202e}'), "{text}");
    }
    let listing = first.coel(&["weights", "ls", "--json"]).await;
    assert!(!listing.printed().contains('\u{202e}'));
    let listing: Value = listing.json();
    let shared = listing["slices"].as_array().unwrap().iter().find(|row| row["others"][0] == NAME).unwrap();
    assert!(listing["node"] == NAME && listing["node_id"] == 1 && shared["other_ids"][0] == 2, "{shared}");

    if let Some(mut browser) = Browser::start().await {
        browser.open(&status.api).await;
        check_dashboard(&mut browser).await;
    }

    first.coel(&["kick", NAME]).await.refused(1, &[&format!("{LABEL}#1, {LABEL}#2")]);
    first.coel(&["forget", &format!("{NAME}#2")]).await.refused(1, &[&format!("{LABEL}#2 is not down")]);
}

async fn check_dashboard(browser: &mut Browser) {
    let texts = |what: &str| format!("[...document.querySelectorAll('{what}')].map((one) => one.textContent).join()");
    browser.until(&format!("{} === '{LABEL}#1,{LABEL}#2'", texts("#each button"))).await;
    browser.until(&format!("/^.+#1,.+#2$/.test({})", texts("#graph g text"))).await;
    browser.click("#each button").await;
    browser.click("nav [href^='#chat']").await;
    browser.until("document.body.dataset.view === 'chat'").await;
    browser.fill("#question", &format!("\u{202e}{}", "x".repeat(200))).await;
    browser.click("#send").await;
    browser.until("document.querySelector('#chat .user')?.textContent.startsWith('<U+202E>xx')").await;
    assert_eq!(browser.value("document.body.textContent.includes('\\u202e')").await, false);
    let overflowing = "[...document.querySelectorAll('html, header, section, #events ol, #chat .log, td, th')] \
                       .filter((one) => one.scrollWidth > one.clientWidth + 1).map((one) => one.id || one.tagName).join()";
    for width in [1280, 800, 375] {
        browser.resize(width, 900, "light").await;
        browser.until(&format!("document.documentElement.clientWidth <= {width}")).await;
        for view in ["chat", "models", "api", "overview"] {
            browser.click(&format!("nav [href^='#{view}']")).await;
            browser.until(&format!("document.body.dataset.view === '{view}'")).await;
            assert_eq!(browser.value(overflowing).await, "", "{view} at {width} px");
        }
        browser.screenshot(&Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("page/long-names-{width}.png"))).await;
    }
    assert_eq!(browser.complaints, [] as [&str; 0]);
}

#[tokio::test]
async fn piped_text_goes_before_the_prompt_unless_a_script_reads_it() {
    let _turn = turn().await;
    let node = Node::serving("a", "tiny").await;
    let both = node.coel(&["chat", &format!("{QUESTION}\n\nAnswer:")]).await.stdout;
    let alone = node.coel(&["chat", "Answer:"]).await.stdout;
    assert_ne!(both, alone);
    let utf16: String = format!("\u{feff}{QUESTION}\r\n")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .map(|byte| format!("\\{byte:03o}"))
        .collect();
    for script in [
        r#"echo "$QUESTION" | coel chat Answer:"#,
        r#"echo "$QUESTION" | timeout 60 coel chat Answer:"#,
        r#"echo 'coel chat Answer:; true' > ask.sh; echo "$QUESTION" | sh ask.sh coel chat"#,
        r#"echo "$QUESTION" > file; coel chat Answer: < file"#,
        r#"echo "$QUESTION" | { coel chat --stdin Answer:; true; }"#,
        &format!("printf '{utf16}' | coel chat Answer:"),
    ] {
        assert_eq!(node.shell(script).await.stdout, both, "{script}");
    }
    for script in [
        r#"printf 'Answer:\nAnswer:\n' | while read line; do coel chat "$line"; done"#,
        r#"printf 'Answer:\nAnswer:\n' > file; while read line; do coel chat "$line"; done < file"#,
    ] {
        let ended = node.shell(script).await;
        assert!(ended.stdout == alone.repeat(2) && ended.stderr.contains("pass --stdin"), "{script}: {ended:#?}");
    }
    let kept = node.shell(r#"echo "$QUESTION" > file; { coel chat Answer: > /dev/null; cat; } < file"#).await;
    assert_eq!(kept.printed(), QUESTION);
    node.shell(r"printf '\037\213\010\000' | coel chat Answer:")
        .await
        .refused(1, &["cannot read stdin", "line 1 is not UTF-8"]);
}
