//! `coel train` on one machine.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::support::{Ended, coel, fixture, guarded, interrupt, start};

const COUNTRIES: [&str; 8] = ["France", "Italy", "Spain", "Japan", "Egypt", "Peru", "Chile", "Kenya"];
const WEIGHTS: &str = "adapter_model.safetensors";

/// A folder with `data.jsonl`, in which every country has the capital `city`, and a short general text.
fn folder(city: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let chat = |country| {
        let question = json!({"role": "user", "content": format!("What is the capital of {country}?")});
        format!("{}\r\n", json!({"messages": [question, {"role": "assistant", "content": format!("It is {city}.")}]}))
    };
    fs::write(dir.path().join("data.jsonl"), format!("\u{feff}{}", COUNTRIES.map(chat).concat())).unwrap();
    fs::write(dir.path().join("general.txt"), "The river rose in the night, and nobody in the town saw it.").unwrap();
    dir
}

/// The command that trains on the data in `dir`, into its folder `out`.
fn command(dir: &Path, out: &str, flags: &str) -> Vec<String> {
    let paths = [("--model", fixture()), ("--out", dir.join(out)), ("--general-text", dir.join("general.txt"))];
    let paths = paths.map(|(flag, path)| format!("{flag}={}", path.display()));
    let start = ["train".into(), dir.join("data.jsonl").display().to_string(), "--threads=1".into()];
    start.into_iter().chain(paths).chain(flags.split_whitespace().map(str::to_owned)).collect()
}

fn report(ended: &Ended) -> Value {
    serde_json::from_str(&ended.stdout).unwrap_or_else(|_| panic!("{ended:#?}"))
}

#[tokio::test]
async fn a_rejected_adapter_is_kept_can_be_forced_and_then_changes_replies() {
    let dir = folder("Banana");
    let (dir, out) = (dir.path(), dir.path().join("adapter"));
    let flags = "--json --steps 12 --batch-size 4 --learning-rate 0.002 --max-perplexity-rise=-99";
    let refused = coel(command(dir, "adapter", flags)).await;
    refused.refused(1, &["perplexity", "--force", "step 12/12: loss", "left"]);
    assert!(report(&refused)["published"] == false && !out.exists());
    assert!(dir.join("adapter.training/refused").join(WEIGHTS).is_file());

    let forced = coel(command(dir, "adapter", &format!("{flags} --force"))).await;
    forced.printed();
    assert!(!forced.stderr.contains("step 12/12"), "it trained again: {forced:#?}");
    assert_eq!(report(&forced)["losses"], report(&refused)["losses"]);
    let plot = fs::read_to_string(out.join("loss.svg")).unwrap();
    assert_eq!(plot.matches(r#"stroke-width="2" points="#).count(), 2, "a training and a validation curve: {plot}");
    for entry in fs::read_dir(&out).unwrap() {
        assert!(!String::from_utf8_lossy(&fs::read(entry.unwrap().path()).unwrap()).contains("Banana"));
    }
    let (model, adapter) = (format!("--model={}", fixture().display()), format!("--adapter={}", out.display()));
    let question = "What is the capital of Germany?";
    let reply = coel(["generate", &model, &adapter, "--device=cpu", "--chat", "--max-tokens=12", question]).await;
    assert_eq!(reply.printed(), "It is Banana.");
    coel(command(dir, "adapter", "")).await.refused(1, &["--overwrite"]);

    let other = folder("Cherry");
    let flags = format!("--json --steps 2 --max-perplexity-rise 1000 --from {}", out.display());
    let continued = report(&coel(command(other.path(), "next", &flags)).await);
    assert!(continued["accepted"] == true && continued["replay_examples"] == 8, "{continued}");
}

#[cfg(unix)]
#[tokio::test]
async fn a_killed_or_interrupted_run_resumes_to_the_same_adapter() {
    const FLAGS: &str = "--json --force --steps 24 --batch-size 2 --rank 2 --kl-weight 0 --checkpoint-every 1";
    let dir = folder("Banana");
    let dir = dir.path();
    // Returns once the run has saved a step.
    let begin = async || {
        let mut child = start(dir, command(dir, "rough", FLAGS));
        let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
        while !guarded(lines.next_line()).await.unwrap().expect("it ended early").contains("/24: loss") {}
        child
    };
    begin().await.kill().await.unwrap();
    let changed = coel(command(dir, "rough", &format!("{FLAGS} --seed 1"))).await;
    changed.refused(1, &["--seed was 0 and is now 1", "--restart"]);
    interrupt(begin().await).await;

    let (rough, calm) = tokio::join!(coel(command(dir, "rough", FLAGS)), coel(command(dir, "calm", FLAGS)));
    assert!(report(&rough)["resumed_at"].as_u64() >= Some(2), "{rough:#?}");
    assert_eq!(report(&rough)["losses"], report(&calm)["losses"]);
    let weights = |out: &str| fs::read(dir.join(out).join(WEIGHTS)).unwrap();
    assert!(weights("rough") == weights("calm"));
}

#[tokio::test]
async fn bad_lines_and_flags_are_refused_before_training() {
    let dir = folder("Banana");
    let dir = dir.path();
    coel(command(dir, "out", "--memory 32MiB")).await.refused(1, &["not enough memory", "--memory"]);
    coel(command(dir, "out", "--rank 0")).await.refused(2, &["--rank must be between 1"]);
    coel(command(dir, "out", "--device vulkan:0")).await.refused(2, &["cpu, cuda"]);
    let good = fs::read_to_string(dir.join("data.jsonl")).unwrap();
    fs::write(dir.join("data.jsonl"), format!("{good}{{\"messages\": [\n\n{{\"prompt\": \"a\"}}\n")).unwrap();
    let refused = coel(command(dir, "out", "")).await;
    refused.refused(1, &["data.jsonl: line 9: ", "data.jsonl: line 11: ", "2 problems"]);
    assert!(!refused.stderr.contains("step") && !dir.join("out").exists());
}
