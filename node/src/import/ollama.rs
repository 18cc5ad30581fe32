//! Finds a model in Ollama's local store, without modifying the store.
//!
//! `manifests/HOST/NAMESPACE/MODEL/TAG` lists a model's OCI layers, which are stored as `blobs/sha256-HASH`. One of
//! them is the GGUF file. Since Ollama 0.40, a name is a link in `manifests-v2`, and may point to a list with one
//! manifest per runner.

use std::{
    fs, io,
    io::ErrorKind,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use coel_store::ModelDetails;
use coel_weights::input::{bytes::read_regular, fault, json, path::clean};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};

/// The stores used if `OLLAMA_MODELS` is unset: the user's and the Linux service's.
const STORES: [&str; 2] = ["~/.ollama/models", "/usr/share/ollama/.ollama/models"];
const REGISTRY: &str = "registry.ollama.ai";
/// Pairs of a manifest folder and the host name under which it stores Ollama's own registry, in order of precedence.
const TREES: [(&str, &str); 2] = [("manifests-v2", "ollama.com"), ("manifests", REGISTRY)];
/// A manifest has about 200 bytes per layer.
const MANIFEST_BYTES_MAX: u64 = 16 << 20;

/// The parameters that change a reply, with their keys in `generation_config.json`. The others configure a runner.
const PARAMETERS: [(&str, &str); 13] = [
    ("temperature", "temperature"),
    ("top_k", "top_k"),
    ("top_p", "top_p"),
    ("min_p", "min_p"),
    ("repeat_penalty", "repetition_penalty"),
    ("frequency_penalty", "frequency_penalty"),
    ("presence_penalty", "presence_penalty"),
    ("repeat_last_n", "repeat_last_n"),
    ("stop", "stop_strings"),
    ("num_predict", "num_predict"),
    ("mirostat", "mirostat"),
    ("tfs_z", "tfs_z"),
    ("typical_p", "typical_p"),
];
/// The notice for a model that has a `TEMPLATE`.
pub(crate) const TEMPLATE_NOTICE: &str = "chats use the GGUF file's chat template, and not the Modelfile's TEMPLATE";
/// The number of tokens that Ollama's penalties count by default.
const REPEAT_LAST_N: u32 = 64;

#[derive(Deserialize)]
struct Manifest {
    layers: Option<Vec<Layer>>,
    /// The entries of a list. Each has either its `layers` or the `digest` of its manifest.
    manifests: Option<Vec<Manifest>>,
    digest: Option<String>,
    runner: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
struct Layer {
    #[serde(rename = "mediaType")]
    media_type: String,
    digest: String,
}

#[derive(Deserialize)]
struct Parameters {
    num_ctx: NonZeroUsize,
}

/// Why a model in Ollama's store cannot be read. The I/O errors name their paths.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OllamaError {
    #[error("cannot look for {name} in Ollama's store: {cause}")]
    Store { name: String, cause: io::Error },
    #[error("Ollama's model {name}: {cause}")]
    Model { name: String, cause: Box<OllamaError> },
    #[error(transparent)]
    Read(io::Error),
    #[error("{}: {cause}", .path.display())]
    Malformed { path: PathBuf, cause: serde_json::Error },
    #[error("it has an ADAPTER, which coel would not apply; name its base model")]
    Adapter,
    #[error("its Modelfile has a PARAMETER seed, which coel would not apply; remove it, and send it with each request")]
    Seed,
    #[error("it is not a single GGUF file; cloud and MLX models cannot be read")]
    NotGguf,
    #[error(transparent)]
    Layer(#[from] LayerError),
}

/// Why a layer of a manifest has no file.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum LayerError {
    #[error("its manifest has an invalid digest")]
    InvalidDigest,
    #[error("{} is missing; fetch it with `ollama pull`", .blob.display())]
    Missing { blob: PathBuf },
}

/// A model in a store.
#[derive(Debug, Clone)]
pub(crate) struct OllamaModel {
    /// The manifest's path. A node is asked to import this path, because it stays the same when Ollama updates the
    /// model.
    pub manifest: PathBuf,
    /// The GGUF file.
    pub file: PathBuf,
    /// The vision tower's file, if that is separate, or the reason that it cannot be read.
    pub projector: Option<Result<PathBuf, LayerError>>,
    /// The parameter `num_ctx`, at which Ollama truncates an embedding model's input.
    pub context_tokens: Option<usize>,
    store: PathBuf,
    layers: Vec<Layer>,
}

impl OllamaModel {
    /// The model `[[HOST/]NAMESPACE/]MODEL[:TAG]`; `None` if no store has that name.
    pub fn find(name: &str) -> Result<Option<Self>, OllamaError> {
        match std::env::var_os("OLLAMA_MODELS").and_then(|store| clean(store).ok()) {
            Some(store) => find_in([store], name),
            None => find_in(STORES.iter().filter_map(|store| clean(store).ok()), name),
        }
    }

    /// The model whose manifest is at `path`; `None` if `path` is not an Ollama manifest.
    pub fn at(path: &Path) -> Result<Option<Self>, OllamaError> {
        // The four levels are HOST/NAMESPACE/MODEL/TAG.
        let tree = path.ancestors().nth(4).filter(|dir| TREES.iter().any(|(tree, _)| dir.ends_with(tree)));
        let Some(store) = tree.and_then(Path::parent) else { return Ok(None) };
        if !path.is_file() || !store.join("blobs").is_dir() {
            return Ok(None);
        }
        Self::read(store.into(), path.into()).map(Some)
    }

    fn read(store: PathBuf, manifest: PathBuf) -> Result<Self, OllamaError> {
        let (file, layers) = weights(&store, &manifest)?;
        let path = |kind| digests(&layers, kind).first().map(|digest| blob_path(&store, digest));
        let parameters = path("params").and_then(|path| read_json::<Parameters>(&path.ok()?).ok());
        let context_tokens = parameters.map(|it| it.num_ctx.get());
        Ok(Self { file, projector: path("projector"), context_tokens, manifest, store, layers })
    }

    /// The content of [`MODELFILE`](coel_weights::model_files::MODELFILE), unless it would be empty.
    pub fn modelfile(&self) -> Result<Option<String>, OllamaError> {
        let mut settings = Map::new();
        if let Some(path) = self.layer("params")? {
            let mut parameters: Map<String, Value> = read_json(&path)?;
            if parameters.get("seed").is_some_and(|seed| *seed != -1) {
                return Err(OllamaError::Seed);
            }
            settings
                .extend(PARAMETERS.iter().filter_map(|&(name, key)| Some((key.to_owned(), parameters.remove(name)?))));
            if settings.keys().any(|key| key.ends_with("_penalty")) {
                settings.entry("repeat_last_n").or_insert(REPEAT_LAST_N.into());
            }
        }
        if let Some(path) = self.layer("system")? {
            let text = read_regular(&path, ModelDetails::FILE_BYTES_MAX as u64);
            let text = text.map_err(fault::at(&path)).map_err(OllamaError::Read)?;
            if !text.is_empty() {
                settings.insert("modelfile_system".into(), String::from_utf8_lossy(&text).into());
            }
        }
        if let Some(path) = self.layer("messages")? {
            settings.insert("modelfile_messages".into(), read_json(&path)?);
        }
        Ok((!settings.is_empty()).then(|| Value::Object(settings).to_string()))
    }

    pub fn has_template(&self) -> bool {
        !digests(&self.layers, "template").is_empty()
    }

    /// The file of the last layer of this kind.
    fn layer(&self, kind: &str) -> Result<Option<PathBuf>, LayerError> {
        digests(&self.layers, kind).last().map(|digest| blob_path(&self.store, digest)).transpose()
    }

    /// The model that has this name in the same store.
    pub fn sibling(&self, name: &str) -> Option<Self> {
        find_in([self.store.clone()], name).ok()?
    }

    /// The path that the manifest had before Ollama 0.40, under which an earlier version may be registered.
    pub fn former_manifest(&self) -> Option<PathBuf> {
        let [(tree, host), (former_tree, former_host)] = TREES;
        let name = self.manifest.strip_prefix(self.store.join(tree)).ok()?;
        let name = name.strip_prefix(host).map_or(name.to_owned(), |rest| Path::new(former_host).join(rest));
        Some(coel_os::path::canonicalize(&self.store).ok()?.join(former_tree).join(name))
    }

    pub fn has_name(&self, name: &str) -> bool {
        self.sibling(name).is_some_and(|named| named.manifest == self.manifest)
    }
}

fn find_in(stores: impl IntoIterator<Item = PathBuf>, name: &str) -> Result<Option<OllamaModel>, OllamaError> {
    let (path, tag) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((name, "latest"));
    let parts = match path.split('/').collect::<Vec<_>>()[..] {
        [model] => [REGISTRY, "library", model, tag],
        [namespace, model] => [REGISTRY, namespace, model, tag],
        [host, namespace, model] => [host, namespace, model, tag],
        _ => return Ok(None),
    };
    // Report an unreadable store only for a `MODEL:TAG` name. A name without that form may be a mistyped path or a Hub
    // name.
    let is_ollamas_form = name.contains(':') && !name.contains('/');
    let mut result = Ok(None);
    let is_ollamas_host = TREES.iter().any(|(_, host)| host.eq_ignore_ascii_case(parts[0]));
    for (store, (tree, host)) in stores.into_iter().flat_map(|store| TREES.map(|tree| (store.clone(), tree))) {
        let manifests = store.join(tree);
        let under = |host: &str| parts[1..].iter().try_fold(child(&manifests, host)?, |dir, part| child(&dir, part));
        // Each tree has its own name for Ollama's registry, so try that name too.
        let found = under(parts[0]).or_else(|error| if is_ollamas_host { under(host) } else { Err(error) });
        match found {
            Ok(manifest) => {
                return OllamaModel::read(store, manifest)
                    .map(Some)
                    .map_err(|cause| OllamaError::Model { name: name.into(), cause: Box::new(cause) });
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied && is_ollamas_form => {
                result = Err(OllamaError::Store { name: name.into(), cause: fault::at(&manifests)(error) });
            }
            Err(_) => {}
        }
    }
    result
}

/// Finds an entry of `folder` case-insensitively, as Ollama does. A listing has no `..`, so no name escapes the store.
fn child(folder: &Path, name: &str) -> io::Result<PathBuf> {
    let matching = fs::read_dir(folder)?.flatten().filter(|entry| entry.file_name().eq_ignore_ascii_case(name));
    // An exact match wins.
    Ok(matching.max_by_key(|entry| entry.file_name() == name).ok_or(ErrorKind::NotFound)?.path())
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, OllamaError> {
    let bytes = read_regular(path, MANIFEST_BYTES_MAX).map_err(fault::at(path)).map_err(OllamaError::Read)?;
    json::parse(&bytes).map_err(|cause| OllamaError::Malformed { path: path.to_owned(), cause })
}

/// The GGUF file and the layers of a manifest. A manifest list resolves to its first usable entry, since Ollama
/// downloads only the entries that it runs.
fn weights(store: &Path, manifest: &Path) -> Result<(PathBuf, Vec<Layer>), OllamaError> {
    let Manifest { layers, manifests, .. } = read_json(manifest)?;
    let mut entries = manifests.unwrap_or_default();
    entries.retain(|entry| entry.runner.as_deref() != Some("mlx"));
    // Put the llama.cpp entries first.
    entries.sort_by_key(|entry| entry.runner.as_deref() != Some("llamacpp"));
    let files = entries.into_iter().map(|entry| match (entry.layers, entry.digest) {
        (None, Some(digest)) => model_file(store, read_json::<Manifest>(&blob_path(store, &digest)?)?.layers),
        (layers, _) => model_file(store, layers),
    });
    // Prefer the first success to the first error. Without entries, the manifest has its own layers.
    files.min_by_key(Result::is_err).unwrap_or_else(|| model_file(store, layers))
}

fn digests<'a>(layers: &'a [Layer], kind: &str) -> Vec<&'a str> {
    let is_wanted = |layer: &&Layer| layer.media_type.strip_prefix("application/vnd.ollama.image.") == Some(kind);
    layers.iter().filter(is_wanted).map(|layer| layer.digest.as_str()).collect()
}

fn model_file(store: &Path, layers: Option<Vec<Layer>>) -> Result<(PathBuf, Vec<Layer>), OllamaError> {
    let layers = layers.unwrap_or_default();
    if !digests(&layers, "adapter").is_empty() {
        return Err(OllamaError::Adapter);
    }
    let [digest] = digests(&layers, "model")[..] else {
        return Err(OllamaError::NotGguf);
    };
    Ok((blob_path(store, digest)?, layers))
}

fn blob_path(store: &Path, digest: &str) -> Result<PathBuf, LayerError> {
    let is_sha256 = |hash: &&str| hash.len() == 64 && hash.bytes().all(|digit| digit.is_ascii_hexdigit());
    let hash = digest.strip_prefix("sha256:").filter(is_sha256).ok_or(LayerError::InvalidDigest)?;
    let blob = store.join(format!("blobs/sha256-{hash}"));
    match blob.try_exists() {
        Ok(false) => Err(LayerError::Missing { blob }),
        _ => Ok(blob),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_modelfile_is_translated_or_refused() {
        let store = tempfile::tempdir().unwrap();
        fs::create_dir(store.path().join("blobs")).unwrap();
        let modelfile = |layers: &[(&str, &str)]| {
            let mut listed = Vec::new();
            for (number, (kind, text)) in [("model", "GGUF")].iter().chain(layers).enumerate() {
                fs::write(store.path().join(format!("blobs/sha256-{number:064}")), text).unwrap();
                let media_type = format!("application/vnd.ollama.image.{kind}");
                listed.push(json!({"mediaType": media_type, "digest": format!("sha256:{number:064}")}));
            }
            let manifest = store.path().join("manifest");
            fs::write(&manifest, json!({"layers": listed}).to_string()).unwrap();
            OllamaModel::read(store.path().into(), manifest).unwrap().modelfile()
        };
        assert_eq!(modelfile(&[("params", r#"{"num_ctx": 20, "seed": -1}"#), ("system", "")]).unwrap(), None);
        let parameters = r#"{"repeat_penalty": 1.5, "stop": ["END"], "num_gpu": 1}"#;
        let found = modelfile(&[("params", parameters), ("system", "Be brief."), ("messages", "[]")]).unwrap().unwrap();
        let expected = json!({"repetition_penalty": 1.5, "repeat_last_n": 64, "stop_strings": ["END"],
            "modelfile_system": "Be brief.", "modelfile_messages": []});
        assert_eq!(serde_json::from_str::<Value>(&found).unwrap(), expected);
        assert!(modelfile(&[("params", r#"{"seed": 42}"#)]).unwrap_err().to_string().contains("seed"));
    }

    #[test]
    fn name_resolves_to_its_blob_or_a_specific_error() {
        let store = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| {
            let path = store.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            path
        };
        let add = |name: &str, layers: &[(&str, &str)]| {
            let layer = |(kind, hash): &(&str, &str)| json!({"mediaType": format!("application/vnd.ollama.image.{kind}"), "digest": format!("sha256:{hash}")});
            write(
                &format!("manifests/{name}"),
                json!({"layers": Vec::from_iter(layers.iter().map(layer))}).to_string(),
            );
        };
        let find = |name: &str| find_in([store.path().join("absent"), store.path().to_owned()], name);
        let (hash, other) = (&*"1f".repeat(32), &*"2e".repeat(32));
        let blob = write(&format!("blobs/sha256-{hash}"), "GGUF".into());
        for (manifest, name) in [
            ("registry.ollama.ai/library/gpt-oss/20b", "GPT-OSS:20b"),
            ("registry.ollama.ai/me/mine/latest", "me/mine"),
            ("hf.co/org/name/Q8_0", "hf.co/org/name:q8_0"),
        ] {
            add(manifest, &[("license", other), ("model", hash)]);
            assert_eq!(find(name).unwrap().unwrap().file, blob, "{name}");
            let model = OllamaModel::at(&store.path().join("manifests").join(manifest)).unwrap().unwrap();
            assert!(model.has_name(name) && model.has_name("me/mine:latest") == (name == "me/mine"), "{name}");
        }
        for name in ["gpt-oss", "gpt-oss:120b", "org/name:Q8_0", "hf://me/mine", "me/..:me", "/me/mine", ""] {
            assert!(find(name).unwrap().is_none(), "{name}");
        }
        for (layers, cause) in [
            (vec![], "not a single GGUF file"),
            (vec![("model", hash), ("adapter", other)], "ADAPTER"),
            (vec![("model", "../x")], "invalid digest"),
            (vec![("model", other)], "is missing"),
        ] {
            add("registry.ollama.ai/library/bad/latest", &layers);
            assert!(find("bad").unwrap_err().to_string().contains(cause), "{cause}");
        }

        // `manifests-v2` takes precedence over the broken manifest that the last case left in `manifests`.
        let layer = json!({"mediaType": "application/vnd.ollama.image.model", "digest": format!("sha256:{hash}")});
        let (plain, listed) = (json!({"layers": [layer]}), &*"3d".repeat(32));
        write(&format!("blobs/sha256-{listed}"), plain.to_string());
        let entry = |runner: &str, hash: &str| json!({"runner": runner, "digest": format!("sha256:{hash}")});
        let partial = json!({"manifests": [entry("mlx", other), entry("llamacpp", other), entry("ollama", listed)]});
        for manifest in [json!({"manifests": [plain]}), plain, partial] {
            let path = write("manifests-v2/ollama.com/library/bad/latest", manifest.to_string());
            let model = OllamaModel::at(&path).unwrap().unwrap();
            assert_eq!(model.file, blob, "{manifest}");
            for name in ["bad", "ollama.com/library/bad", "registry.ollama.ai/library/bad"] {
                assert!(model.has_name(name), "{name}");
            }
        }
        write("manifests-v2/hf.co/org/mac/latest", json!({"manifests": [entry("mlx", other)]}).to_string());
        assert!(find("hf.co/org/mac").unwrap_err().to_string().contains("MLX"));
    }
}
