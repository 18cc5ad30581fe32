//! Tests unusual paths and file encodings, as shells, editors and external disks produce them.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Copy, Ended, QUESTION, coel_at, fixture, lone_node, run, turn, unloaded};

/// `coel` in `dir`, which is also its home folder. The words of `line` are separated by `|`.
fn command(dir: &Path, line: &str) -> Command {
    let mut command = unloaded(line.split('|'));
    command.current_dir(dir).env("HOME", dir).env_remove("XDG_DATA_HOME").env("HF_HUB_OFFLINE", "1");
    command
}

async fn coel_in(dir: &Path, line: &str) -> Ended {
    let ended = run(command(dir, line)).await;
    assert!(!ended.stderr.contains("os error"), "{line}: {ended:#?}");
    ended
}

fn write(dir: &Path, name: &str, contents: impl AsRef<[u8]>) {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, contents).unwrap();
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// The bundled model with an index and every kind of text file, each with a byte order mark and CRLF.
fn saved_on_windows(encode: fn(&str) -> Vec<u8>) -> Copy {
    let copy = Copy::new();
    let dir = copy.dir();
    fs::rename(copy.weights(), dir.join("part.safetensors")).unwrap();
    write(&dir, "model.safetensors.index.json", json!({"weight_map": {"a": "part.safetensors"}}).to_string());
    write(&dir, "generation_config.json", "{\n\"do_sample\": false\n}\n");
    write(&dir, "special_tokens_map.json", "{}");
    for entry in fs::read_dir(&dir).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "json" || extension == "jinja") {
            let text = fs::read_to_string(&path).unwrap().replace('\n', "\r\n");
            fs::write(path, encode(&format!("\u{feff}{text}"))).unwrap();
        }
    }
    copy
}

#[tokio::test]
async fn model_files_from_windows_give_the_same_reply() {
    let _turn = turn().await;
    let generate = async |dir: &Path, model: &str| {
        let line = format!("generate|--model={model}|--device=cpu|--chat|--temperature=0|--json|{QUESTION}");
        let reply: Value = coel_in(dir, &line).await.json();
        (reply["prompt_tokens"].clone(), reply["text"].clone())
    };
    let expected = generate(&fixture(), ".").await;
    assert!(!expected.0.is_null() && expected.1.as_str().unwrap().contains("Paris"), "{expected:?}");
    assert_eq!(generate(&saved_on_windows(|text| text.into()).dir(), "~/config.json").await, expected);
    assert_eq!(generate(&saved_on_windows(utf16).dir(), "\"part.safetensors\"\r").await, expected);
}

#[tokio::test]
async fn errors_name_the_path_and_the_cause() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    symlink(fixture(), dir.join("tiny")).unwrap();
    symlink("/nowhere/disk", dir.join("link")).unwrap();
    write(dir, "file", "text");
    write(dir, "model.gguf", "GGUF");
    write(dir, "outer/inner/config.json", r#"{"model_type": "llama", "hidden_size": "64"}"#);
    write(dir, "mine/tokenizer.json", "mine");
    write(dir, "project/log/today.txt", "mine");
    let dangling = "dangling link: its target /nowhere/disk does not exist";
    for (line, code, cause) in [
        ("model|inspect|./no/such", 1, "the folder ./no does not exist"),
        ("model|inspect|link", 1, dangling),
        ("model|inspect|model.gguf", 1, "model.gguf"),
        ("model|inspect|outer", 1, "did you mean the folder outer/inner?"),
        ("model|inspect|outer/inner", 1, r#"hidden_size is "64"; expected a whole number"#),
        ("model|inspect|Q:\\models", 2, "Windows path"),
        ("model|inspect|$NO_SUCH_VARIABLE/x", 2, "NO_SUCH_VARIABLE in the path is not set"),
        ("model|inspect|link/model", 1, dangling),
        ("model|import|link/model", 1, dangling),
        ("model|pull|link/model", 1, dangling),
        ("model|pull|./file/model", 1, "./file is a file, not a folder"),
        ("model|slice|tiny|link/", 1, dangling),
        ("model|slice|tiny|mine", 1, "mine/tokenizer.json: it would be overwritten"),
        ("model|synth|--like=tiny|mine", 1, "mine/tokenizer.json: it would be overwritten"),
        ("model|synth|--like=tiny|file/new", 1, "file is a file, not a folder"),
        ("model|trace|--model=tiny|--text=file|--out=./file", 1, "also an input"),
        ("model|trace|--model=tiny|--text=file|--out=mine", 1, "mine: it is a folder"),
        ("status|--data=link/coel", 1, dangling),
        ("weights|ls|--data=link", 1, dangling),
        ("up|--new|--data=link/coel", 1, dangling),
        (
            "up|--new|--data=project|--device=cpu|--mdns=false|--api=127.0.0.1:0|--listen=/ip4/127.0.0.1/tcp/0",
            1,
            "today.txt",
        ),
    ] {
        coel_in(dir, line).await.refused(code, &[cause]);
    }
    for name in ["mine/tokenizer.json", "project/log/today.txt"] {
        assert_eq!(fs::read_to_string(dir.join(name)).unwrap(), "mine");
    }
    for (value, meant) in [("~/a", "a"), ("'%h/a b'\r", "a b"), ("", ".local/share/coel")] {
        let mut status = command(dir, "status");
        status.env("COEL_DATA", value);
        run(status).await.refused(1, &[&format!("no node runs on the data folder {};", dir.join(meant).display())]);
    }
}

#[tokio::test]
async fn a_suggested_command_can_be_pasted_into_a_shell() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("My Drive/it's (1) & *;");
    let said = coel_at(&data, ["status"]).await.stderr;
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!(r"printf '%s\n' {}", said.split('`').nth(1).unwrap()));
    let words = run(shell).await;
    assert!(words.printed().starts_with(&format!("coel\nup\n--data\n{}\n", data.display())), "{said}");
}

#[tokio::test]
async fn import_pull_and_export_accept_symlinks_file_urls_and_tilde_paths() {
    let _turn = turn().await;
    let (mut mesh, copy) = (lone_node().await, saved_on_windows(utf16));
    let (data, dir) = (mesh.node(0).data(), mesh.folder().to_owned());
    fs::create_dir(dir.join("models")).unwrap();
    let model = dir.join("models/50% #1");
    coel_testnet::faults::fault::copy(&copy.dir(), &model, None).unwrap();
    symlink("loop", model.join("loop")).unwrap();
    symlink("50% #1", dir.join("models/tiny")).unwrap();
    let node = async |line: &str| coel_in(&dir, &format!("{line}|--json|--data={}", data.display())).await;
    let id = async |line: &str| node(line).await.json::<Value>()["id"].clone();
    let imported = id("model|import|models/tiny/config.json").await;
    assert!(imported.is_string());
    assert_eq!(id("model|pull|models/tiny").await, imported);
    assert_eq!(id(&format!("model|pull|file://{}/models/50%25%20%231/", dir.display())).await, imported);

    // A link to a disk with metadata files of several operating systems.
    let clutter = ["lost+found/x", ".DS_Store", "._x", "System Volume Information/x", ".Trash-1000/x"];
    clutter.iter().for_each(|name| write(&dir.join("disk"), name, "theirs"));
    symlink("disk", dir.join("usb")).unwrap();
    node("weights|export|~/usb/").await.printed();
    assert!(dir.join("usb").is_symlink() && clutter.iter().all(|name| dir.join("disk").join(name).exists()));
    assert_eq!(fs::read(dir.join("disk/config.json")).unwrap(), fs::read(model.join("config.json")).unwrap());

    // Pipe the trace to stdin, which the command can read but the node cannot.
    write(&dir, "text", QUESTION);
    coel_in(&dir, "model|trace|--model=usb|--device=cpu|--text=text|--out=~/new/trace").await.printed();
    let plan = command(&dir, &format!("plan|--trace=-|--data={}", data.display()));
    let mut piped = Command::new("sh");
    piped.args(["-c", "cat new/trace | \"$@\"", "sh"]).arg(plan.get_program()).args(plan.get_args()).current_dir(&dir);
    run(piped).await.printed();

    mesh.node(0).stop().await;
    write(&data, "blobs/.DS_Store", "");
    node("weights|verify").await.printed();
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_folder_name_need_not_be_utf8() {
    let _turn = turn().await;
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join(OsStr::from_bytes(b"caf\xe9"));
    coel_testnet::faults::fault::copy(&fixture(), &dir, None).unwrap();
    coel_in(&dir, "model|slice|.|slices").await.printed();
    coel_in(&dir, "model|import|.").await.refused(2, &["caf\\xE9", "UTF-8"]);
    let mut chat =
        command(&dir, "run|--data=data|--device=cpu|--mdns=false|--api=127.0.0.1:0|--listen=/ip4/127.0.0.1/tcp/0");
    chat.arg(fixture()).arg(QUESTION);
    assert!(run(chat).await.printed().contains("Paris"));
}
