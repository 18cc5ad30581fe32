//! The readers of files that come from outside: each refuses a file beyond its limit, and survives damage below it.
//!
//! `tests/fuzz/decoders.rs` has the decoders of their binary contents, and of chat templates.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use coel_adapters::peft;
use coel_common::trace::RouteTrace;
use coel_model::text::chat::replacement::read_template;
use coel_model::text::model::TextModel;
use coel_train::{Dataset, reading_problems};
use coel_weights::checkpoint::{Checkpoint, read_spec};
use coel_weights::slicing::sliced_folder::SlicedFolder;
use tempfile::TempDir;

use crate::support::{fixture, unloaded};
use crate::tidy::{CRATES, code, relative, root, sources};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

struct Reader {
    /// The file's path in its folder.
    file: &'static str,
    /// Its name in `docs/reference/file-limits.md`, if that is not the path.
    listed_as: Option<&'static str>,
    bytes_max: u64,
    beside: Beside,
    /// Gets the folder and the file.
    read: fn(&Path, &Path) -> Result<(), String>,
}

/// The other files of the folder.
#[derive(Clone, Copy, PartialEq)]
enum Beside {
    /// The user names the file itself, so it may be a pipe.
    Nothing,
    /// The bundled model, without this file.
    Model(&'static str),
    Adapter,
}

const fn of_model(file: &'static str, bytes_max: u64, replaced: &'static str) -> Reader {
    Reader { file, listed_as: None, bytes_max, beside: Beside::Model(replaced), read: checkpoint }
}

const fn of_adapter(file: &'static str, bytes_max: u64) -> Reader {
    Reader { file, listed_as: None, bytes_max, beside: Beside::Adapter, read: adapter }
}

const fn named(
    file: &'static str,
    listed_as: &'static str,
    bytes_max: u64,
    read: fn(&Path, &Path) -> Result<(), String>,
) -> Reader {
    Reader { file, listed_as: Some(listed_as), bytes_max, beside: Beside::Nothing, read }
}

const READERS: &[Reader] = &[
    of_model("config.json", 16 * MIB, ""),
    of_model("generation_config.json", 16 * MIB, ""),
    of_model("tokenizer_config.json", 16 * MIB, ""),
    of_model("special_tokens_map.json", 16 * MIB, ""),
    of_model("added_tokens.json", 16 * MIB, ""),
    of_model("chat_template.json", 16 * MIB, "chat_template.jinja"),
    of_model("chat_template.jinja", MIB, ""),
    Reader { listed_as: Some("additional_chat_templates"), ..of_model("additional_chat_templates/a.jinja", MIB, "") },
    of_model("tokenizer.json", 128 * MIB, ""),
    of_model("tiktoken.model", 128 * MIB, "tokenizer.json"),
    of_model("model.safetensors.index.json", 64 * MIB, "model.safetensors"),
    Reader { read: sliced_folder, ..of_model("slices.json", 64 * MIB, "model.safetensors") },
    of_adapter("adapter_config.json", 16 * MIB),
    of_adapter("tokenizer_config.json", 16 * MIB),
    of_adapter("chat_template.jinja", MIB),
    named("data.jsonl", "training data", GIB, training_data),
    named("template.json", "--chat-template", 16 * MIB, |_, file| plain(read_template(file))),
    named("trace", "--trace", 4 * GIB, |_, file| plain(RouteTrace::read(file))),
    named("coel.toml", "coel.toml", 4 * MIB, data_folder),
    named("settings.json", "settings.json", 4 * MIB, data_folder),
    named("cert.pem", "--tls-cert", MIB, certificate),
    named("nodes.toml", "--nodes", 4 * MIB, nodes),
    named("manifests/registry.ollama.ai/library/a/latest", "Ollama manifest", 16 * MIB, ollama_manifest),
];

fn plain<T>(result: Result<T, impl ToString>) -> Result<(), String> {
    result.map(drop).map_err(|error| error.to_string())
}

fn checkpoint(folder: &Path, _: &Path) -> Result<(), String> {
    let checkpoint = Checkpoint::open(folder).map_err(|error| error.to_string())?;
    // An import uses the first, and the local tools the second.
    let read = plain(checkpoint.read_files());
    let opened = plain(TextModel::open(&checkpoint));
    assert!(read.is_ok() || read == opened, "{read:?} and {opened:?}");
    opened
}

fn sliced_folder(folder: &Path, _: &Path) -> Result<(), String> {
    plain(SlicedFolder::open(folder))
}

fn adapter(folder: &Path, _: &Path) -> Result<(), String> {
    plain(peft::import(folder, &read_spec(&root().join("model/tests/families/granite-moe")).unwrap()))
}

fn training_data(_: &Path, file: &Path) -> Result<(), String> {
    let dataset = Dataset::read(&[file.to_owned()], &[]);
    reading_problems(&dataset).first().map_or(Ok(()), |problem| Err(problem.to_string()))
}

fn data_folder(folder: &Path, _: &Path) -> Result<(), String> {
    outcome(&mut up(folder))
}

fn certificate(folder: &Path, file: &Path) -> Result<(), String> {
    outcome(up(folder).arg("--tls-cert").arg(file).arg("--tls-key").arg(file))
}

fn up(data: &Path) -> Command {
    let mut command = unloaded("up --mdns false --listen /ip4/127.0.0.1/tcp/0 --api 127.0.0.1:0 --data".split(' '));
    command.arg(data);
    command
}

fn nodes(_: &Path, file: &Path) -> Result<(), String> {
    outcome(unloaded(["plan", "--model"]).arg(fixture()).arg("--nodes").arg(file))
}

fn ollama_manifest(folder: &Path, _: &Path) -> Result<(), String> {
    outcome(unloaded(["model", "inspect", "a:latest"]).env("OLLAMA_MODELS", folder))
}

/// Runs a command, which must not crash.
fn outcome(command: &mut Command) -> Result<(), String> {
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code().is_some() && !said.contains("panicked"), "{command:?}: {said}");
    if output.status.success() { Ok(()) } else { Err(said) }
}

impl Reader {
    /// A folder with the other files, and the path of this one, which does not exist yet.
    fn folder(&self) -> (TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let (source, replaced) = match self.beside {
            Beside::Nothing => (folder.path().to_owned(), ""),
            Beside::Model(replaced) => (fixture(), replaced),
            Beside::Adapter => (root().join("model/adapters/recorded/granite-moe"), ""),
        };
        for entry in fs::read_dir(source).unwrap().map(Result::unwrap) {
            let name = entry.file_name();
            if entry.path().is_file() && name != replaced && name != self.file {
                fs::copy(entry.path(), folder.path().join(name)).unwrap();
            }
        }
        let path = folder.path().join(self.file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        (folder, path)
    }

    fn limit(&self) -> String {
        if self.bytes_max >= GIB {
            format!("{} GiB", self.bytes_max / GIB)
        } else {
            format!("{} MiB", self.bytes_max / MIB)
        }
    }
}

#[test]
fn a_file_beyond_its_documented_limit_is_refused_by_name() {
    let reference = fs::read_to_string(root().join("docs/reference/file-limits.md")).unwrap();
    for reader in READERS {
        let (folder, path) = reader.folder();
        let file = File::create(&path).unwrap();
        coel_os::file::make_sparse(&file);
        file.set_len(reader.bytes_max + 1).unwrap();
        let error = (reader.read)(folder.path(), &path).expect_err(reader.file);
        let name = path.file_name().unwrap().to_str().unwrap();
        assert!(error.contains(name) && error.contains(&format!("longer than {}", reader.limit())), "{name}: {error}");

        let listed = reader.listed_as.unwrap_or(reader.file);
        let is_documented = |row: &str| row.contains(listed) && row.contains(&format!("| {}", reader.limit()));
        assert!(reference.lines().any(is_documented), "the reference lacks {listed} with {}", reader.limit());
    }
}

#[test]
fn deep_nesting_overflows_no_stack_and_gives_a_short_error() {
    for reader in READERS {
        let (folder, path) = reader.folder();
        let starts: &[&str] = match path.extension().and_then(|extension| extension.to_str()) {
            Some("toml") => &["a = "],
            Some("jinja") => &["{{ "],
            _ => &["", r#"{"normalizer": "#],
        };
        for start in starts {
            let mut file = File::create(&path).unwrap();
            write!(file, "{start}{}", "[".repeat(60_000)).unwrap();
            // Some files are optional, or are not parsed until they are used.
            let error = (reader.read)(folder.path(), &path).err().unwrap_or_default();
            assert!(error.len() < 1000, "{}: {error}", reader.file);
        }
    }
}

#[cfg(unix)]
#[test]
fn a_pipe_in_a_folder_is_never_waited_for() {
    let weights = [of_model("model.safetensors", 0, ""), of_adapter("adapter_model.safetensors", 0)];
    for reader in READERS.iter().filter(|reader| reader.beside != Beside::Nothing).chain(&weights) {
        let (folder, path) = reader.folder();
        assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
        let is_required =
            ["config.json", "tokenizer.json", "slices.json", "adapter_config.json"].contains(&reader.file);
        let read = (reader.read)(folder.path(), &path);
        assert!(read.is_err() || !(is_required || reader.file.ends_with(".safetensors")), "{}", reader.file);
    }
}

/// The code that may read a whole file without a limit.
const UNLIMITED: [&str; 25] = [
    // The system's own files.
    "model/gpu/",
    "node/os/",
    // Files whose length was compared first.
    "model/weights/src/input/target.rs",
    "node/src/weights/exporting/folder.rs",
    // Files that coel wrote itself.
    "model/src/serve/self_check/verdicts.rs",
    "node/src/catalog/cloud/copy.rs",
    "node/src/catalog/cloud/seen.rs",
    "node/src/catalog/encoders.rs",
    "node/src/catalog/records.rs",
    "node/src/catalog/registry.rs",
    "node/src/catalog/unregistered.rs",
    "node/src/catalog/variants.rs",
    "node/src/cli/chat/session.rs",
    "node/src/cli/logs.rs",
    "node/src/cli/run.rs",
    "node/src/cli/service/",
    "node/src/cli/train.rs",
    "node/src/config/stored_formats.rs",
    "node/src/control/node_file.rs",
    "node/src/deployment/hosting/predictor.rs",
    "node/src/import/ladder/note.rs",
    "node/src/import/reuse.rs",
    "node/src/mesh/",
    "node/src/perception/imposed.rs",
    "node/src/runtime/open.rs",
];

#[test]
fn no_other_code_reads_a_whole_file_without_a_limit() {
    let mut found = Vec::new();
    for (path, text) in CRATES.into_iter().filter(|name| *name != "testnet").flat_map(sources) {
        let name = relative(&path);
        let is_product = ["tests", "/examples/", "/benches/", "build.rs"].iter().all(|part| !name.contains(part));
        // Outside `cloud`, the store reads only the data folder.
        let may_read = name.starts_with("store/src/") || UNLIMITED.iter().any(|allowed| name.starts_with(allowed));
        let code = code(&text);
        if is_product && !may_read && ["fs::read(", "fs::read_to_string("].iter().any(|call| code.contains(call)) {
            found.push(name);
        }
    }
    assert!(found.is_empty(), "read outside files with `read_regular` or `read_bytes`, and list them here: {found:#?}");
}
