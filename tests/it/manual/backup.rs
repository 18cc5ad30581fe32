//! Makes and restores the small backup of `docs/recovery.md`, with that page's commands.

use std::fs;
use std::path::Path;
use std::process::Command;

use coel_adapters::peft;
use coel_cloud::testing::Hub;
use coel_weights::checkpoint::Checkpoint;
use serde_json::Value;

use crate::adapters::random_adapter;
use crate::commands::Detached;
use crate::support::{Copy, QUESTION, eventually, fixture, run, turn, unloaded};
use crate::tidy::root;

const REPOSITORY: &str = "coel/tiny";
const NODE_FLAGS: &str = "--listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --mdns false --device cpu --priority normal";

/// The `sh` blocks of the section on backups.
fn blocks() -> Vec<String> {
    let page = fs::read_to_string(root().join("docs/recovery.md")).unwrap();
    let (_, section) = page.split_once("\n## Backups\n").unwrap();
    section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

/// A terminal in `folder`, whose data folder is `data` in there.
struct Shell<'a> {
    folder: &'a Path,
    hub: Hub,
}

impl Shell<'_> {
    /// Asserts that the command succeeds, and returns its output.
    async fn succeed(&self, mut command: Command) -> String {
        command.current_dir(self.folder).env("COEL_DATA", self.folder.join("data"));
        command.env("HF_ENDPOINT", self.hub.endpoint()).env("HF_HUB_CACHE", self.folder.join("hf"));
        run(command).await.printed().to_owned()
    }

    async fn coel(&self, args: &[&str]) -> String {
        self.succeed(unloaded(args)).await
    }

    async fn line(&self, line: &str) {
        let command = match line.strip_prefix("coel ") {
            Some(args) => unloaded(args.split_whitespace().take_while(|word| *word != "#")),
            None => {
                let mut shell = Command::new("sh");
                shell.args(["-c", line]);
                shell
            }
        };
        self.succeed(command).await;
    }

    async fn models(&self) -> Vec<Value> {
        serde_json::from_str(&self.coel(&["ls", "--json"]).await).unwrap()
    }

    /// The replies of the pulled model, its adapter and the imported model, and the models' ids.
    async fn results(&self) -> Vec<String> {
        let mut results = Vec::new();
        for choice in [["--model", "daily"], ["--adapter", "support"], ["--model", "mine"]] {
            results.push(self.coel(&["chat", choice[0], choice[1], "--max-tokens", "8", QUESTION]).await);
        }
        results.extend(self.models().await.iter().map(|model| model["id"].to_string()));
        results
    }
}

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn the_small_backup_restores_every_model_and_adapter() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let data = &folder.join("data");
    let _detached = Detached(data);
    let shell = Shell { folder, hub: Hub::start(REPOSITORY, fixture()).await.unwrap() };
    let checkpoint = Checkpoint::open(&fixture()).unwrap();
    peft::export(&random_adapter(1, 1), checkpoint.spec(), &folder.join("lora"), false).unwrap();
    let original = Copy::new();
    original.edit_weights(|_, bytes| bytes[0] ^= 1);
    shell.line(&format!("coel up --detach --model {REPOSITORY} {NODE_FLAGS}")).await;
    shell.line(&format!("coel model alias daily {REPOSITORY}")).await;
    shell.line("coel adapter import lora --name support").await;
    shell.coel(&["model", "import", original.dir().to_str().unwrap(), "--name", "mine"]).await;
    let before = shell.results().await;

    let [make, restore]: [String; 2] = blocks().try_into().unwrap();
    for line in make.lines() {
        shell.line(line).await;
    }
    let weight_bytes = fixture().join("model.safetensors").metadata().unwrap().len();
    assert!(folder.join("backup/data.tar").metadata().unwrap().len() < weight_bytes);
    shell.line("coel stop").await;
    shell.line("rm -r data lora").await;
    drop(original);

    for line in restore.lines() {
        if line.contains("# once `coel ls` shows") {
            eventually(async || shell.models().await.iter().all(|model| !model["size_bytes"].is_null())).await;
        }
        shell.line(line).await;
    }
    assert_eq!(shell.results().await, before);
}
