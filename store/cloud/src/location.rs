//! Parses and prints checkpoint addresses, which users type and the log records for any node to open.
//!
//! A location never contains a secret, because parsing rejects passwords and queries. It is therefore safe to display,
//! log and send. Endpoints and credentials are configured per node.

use crate::gguf::{self, Choice, is_gguf};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;
use url::Url;

/// Maximum length of an address, in bytes.
const LENGTH_MAX: usize = 1024;
const HUB_HOSTS: [&str; 2] = ["huggingface.co", "hf.co"];

/// A checkpoint's address, optionally with a choice of GGUF model.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Location(pub(crate) Place, pub(crate) Option<Choice>);

/// The repository or folder of a location.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Place {
    /// A repository of a Hugging Face endpoint: `ORG/NAME`, at a commit, a branch or a tag.
    HuggingFace { name: String, revision: Option<String> },
    /// A folder of a bucket.
    Bucket { scheme: Scheme, bucket: String, folder: String },
    /// A folder of a web server; its path ends with a slash.
    Web(Url),
    /// A folder or a GGUF file on this machine. It comes without a [`Choice`].
    Folder(PathBuf),
}

/// The kinds of object stores.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Scheme {
    S3,
    Gs,
    Az,
}

impl Scheme {
    fn name(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Gs => "gs",
            Self::Az => "az",
        }
    }
}

/// A failure to parse a location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LocationError {
    /// The address has no supported form.
    #[error(
        "{0:?} is not a valid checkpoint location; expected ORG/NAME[@REVISION][:TAG], hf://ORG/NAME, \
         s3://BUCKET/FOLDER, gs://, az://, https://HOST/FOLDER/, the address of a .gguf file, or a folder as ./FOLDER or \
         /FOLDER"
    )]
    Unknown(String),
    /// The address may contain a secret, so the message omits it.
    #[error("an address must not contain a password or a query; credentials belong in the environment")]
    Secret,
    /// The address is too long.
    #[error("the address has {0} bytes; the limit is {LENGTH_MAX}")]
    TooLong(usize),
}

impl Location {
    /// Parses a command-line argument. An existing folder wins over a Hub name; `hf://ORG/NAME` always means the Hub.
    ///
    /// # Errors
    /// [`LocationError`].
    pub fn from_argument(text: &str) -> Result<Self, LocationError> {
        let path = Path::new(text);
        let exists_locally = !text.contains("://") && (path.is_dir() || (is_gguf(text) && path.is_file()));
        if !exists_locally {
            return text.parse();
        }
        if path.starts_with(".") || path.starts_with("..") {
            return Ok(path.to_owned().into());
        }
        // A leading `./` keeps it from being parsed as a Hub name after it is printed.
        Ok(Path::new(".").join(path).into())
    }

    /// Whether it is a repository on the Hugging Face Hub.
    pub fn is_on_hub(&self) -> bool {
        matches!(self.0, Place::HuggingFace { .. })
    }

    /// The checkpoint's display name: `ORG/NAME`, or the last path component.
    pub fn name(&self) -> &str {
        match &self.0 {
            Place::HuggingFace { name, .. } => name,
            Place::Bucket { bucket, folder, .. } if folder.is_empty() => bucket,
            Place::Bucket { folder, .. } => last_component(folder),
            Place::Web(url) => {
                let path = url.path().trim_end_matches('/');
                if path.is_empty() { url.host_str().unwrap_or_default() } else { last_component(path) }
            }
            Place::Folder(path) => path.file_name().and_then(|name| name.to_str()).unwrap_or("checkpoint"),
        }
    }

    /// The tag or file that selects a GGUF model, if any.
    pub fn gguf(&self) -> Option<&str> {
        self.1.as_ref().map(Choice::as_str)
    }

    /// Whether it names several quantizations of one model: `:LOW..HIGH`, `:LOW..MIDDLE..HIGH` or `:auto`.
    pub fn is_ladder(&self) -> bool {
        self.is_auto() || self.1.as_ref().and_then(Choice::rungs).is_some()
    }

    /// Whether its tag is `auto`, which leaves the choice of quantizations to the mesh.
    fn is_auto(&self) -> bool {
        self.1.as_ref().is_some_and(Choice::is_auto)
    }

    /// The model's default name: [`name`](Self::name), with `:TAG` for a GGUF model on the Hub. Other GGUF files use
    /// their file name without extension and shard numbers.
    pub fn model_name(&self) -> String {
        let name = self.name();
        match (&self.0, &self.1) {
            (Place::HuggingFace { .. }, Some(Choice::File(file))) => {
                gguf::tag(file).map_or(name.to_owned(), |tag| format!("{name}:{tag}"))
            }
            (_, Some(Choice::Tag(tag))) => format!("{name}:{tag}"),
            (_, Some(Choice::File(file))) => gguf::stem(file.rsplit('/').next().unwrap_or(file)).to_owned(),
            (Place::Folder(_), None) => gguf::stem(name).to_owned(),
            (_, None) => name.to_owned(),
        }
    }

    /// The location of the GGUF model that the file `name` of this repository or folder belongs to.
    #[must_use]
    pub fn with_gguf(&self, name: &str) -> Self {
        match &self.0 {
            Place::Folder(folder) => folder.join(name).into(),
            place => Self(place.clone(), Some(Choice::File(name.to_owned()))),
        }
    }

    /// Whether it names a commit, and so cannot change.
    pub fn is_pinned(&self) -> bool {
        matches!(&self.0, Place::HuggingFace { revision: Some(revision), .. } if is_commit(revision))
    }

    /// The same repository and file on the Hub's default branch. Other locations have no revisions.
    #[must_use]
    pub fn without_revision(&self) -> Self {
        let mut location = self.clone();
        if let Place::HuggingFace { revision, .. } = &mut location.0 {
            *revision = None;
        }
        location
    }

    /// The path of a local folder or GGUF file.
    pub fn folder(&self) -> Option<&Path> {
        match &self.0 {
            Place::Folder(path) => Some(path),
            _ => None,
        }
    }
}

impl From<PathBuf> for Location {
    /// A folder on this machine.
    fn from(folder: PathBuf) -> Self {
        Self(Place::Folder(folder), None)
    }
}

/// The last component of a path that has no trailing slash.
fn last_component(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Whether a revision is a commit's full hash, in Git's SHA-1 or SHA-256 format.
pub(crate) fn is_commit(revision: &str) -> bool {
    matches!(revision.len(), 40 | 64) && revision.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Whether a relative path is safe and stays inside its base folder.
pub(crate) fn is_inside(name: &str) -> bool {
    name.len() <= LENGTH_MAX
        && name.split('/').all(|part| !matches!(part, "" | "." | "..") && !coel_os::path::is_reserved(part))
        && !name.chars().any(|c| c.is_control() || c == '\\')
}

impl FromStr for Location {
    type Err = LocationError;

    fn from_str(text: &str) -> Result<Self, LocationError> {
        let text = text.trim();
        let unknown = || LocationError::Unknown(text.to_owned());
        if text.len() > LENGTH_MAX {
            return Err(LocationError::TooLong(text.len()));
        }
        // The Hub's download links end in `?download=true`.
        let is_hub_link = HUB_HOSTS.iter().any(|host| text.starts_with(&format!("https://{host}/")));
        let text = text.strip_suffix("?download=true").filter(|_| is_hub_link).unwrap_or(text);
        let Some((scheme, rest)) = text.split_once("://") else {
            // A path must begin with a root, a drive, `.` or `..`. Anything else is a name on the Hub.
            let is_folder = !matches!(Path::new(text).components().next(), None | Some(Component::Normal(_)));
            let page = HUB_HOSTS.iter().find_map(|host| hub_page(text.strip_prefix(host)?.strip_prefix('/')?));
            let location = if is_folder { folder(text) } else { page.or_else(|| hugging_face(text)) };
            return location.ok_or_else(unknown);
        };
        // In `hf://` addresses, `@` introduces a revision.
        let has_user_info = scheme != "hf" && rest.split('/').next().is_some_and(|host| host.contains('@'));
        if has_user_info || rest.contains(['?', '#']) {
            return Err(LocationError::Secret);
        }
        match scheme {
            "hf" => hugging_face(rest).or_else(|| hub_file(rest)),
            "file" => folder(rest),
            "s3" => bucket(Scheme::S3, rest),
            "gs" => bucket(Scheme::Gs, rest),
            "az" => bucket(Scheme::Az, rest),
            "http" | "https" => web(text),
            _ => None,
        }
        .ok_or_else(unknown)
    }
}

fn folder(text: &str) -> Option<Location> {
    (!text.is_empty() && !text.contains('\0')).then(|| PathBuf::from(text).into())
}

/// `ORG/NAME[@REVISION][:TAG]`, where the tag may be a GGUF file and may come before the revision.
fn hugging_face(text: &str) -> Option<Location> {
    let text = text.trim_end_matches('/');
    let (repository, choice) = text.split_once(':').map_or((text, None), |(rest, choice)| (rest, Some(choice)));
    let (name, revision, choice) = match (repository.split_once('@'), choice.and_then(|tag| tag.split_once('@'))) {
        // `NAME@REVISION[:TAG]`
        (Some((name, revision)), _) => (name, Some(revision), choice),
        // `NAME:TAG@REVISION`, unless the `@` is part of a GGUF file's name.
        (None, Some((choice, revision))) if !is_gguf(revision) => (repository, Some(revision), Some(choice)),
        (None, _) => (repository, None, choice),
    };
    let (org, model) = name.split_once('/')?;
    let is_word = |word: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        !word.is_empty() && !word.starts_with('.') && word.bytes().all(is_allowed)
    };
    let is_revision = |revision: &str| revision.split('/').all(is_word);
    let choice = match choice {
        None | Some("latest") => None,
        Some(file) if is_gguf(file) && is_inside(file) => Some(Choice::File(file.into())),
        Some(tag) if is_word(tag) => Some(Choice::Tag(tag.into())),
        Some(_) => return None,
    };
    let is_valid = is_word(org) && is_word(model) && revision.is_none_or(is_revision);
    is_valid.then(|| Location(Place::HuggingFace { name: name.into(), revision: revision.map(Into::into) }, choice))
}

/// `ORG/NAME/FILE.gguf`.
fn hub_file(text: &str) -> Option<Location> {
    let [org, model, file] = text.splitn(3, '/').collect::<Vec<_>>()[..] else { return None };
    hugging_face(&format!("{org}/{model}:{file}")).filter(|_| is_gguf(file))
}

/// The path of a page of the Hub: a repository, a revision or a quantization's folder in it, or a GGUF file.
fn hub_page(path: &str) -> Option<Location> {
    let path = percent_decode_str(path.trim_matches('/')).decode_utf8().ok()?;
    let [org, model, kind, rest] = path.splitn(4, '/').collect::<Vec<_>>()[..] else { return hugging_face(&path) };
    // `rest` is `REVISION[/PATH]`. A pull request's revision, `refs/pr/NUMBER`, contains slashes itself.
    let revision_segments = if rest.starts_with("refs/pr/") { 3 } else { 1 };
    let revision_end = rest.match_indices('/').nth(revision_segments - 1).map(|(end, _)| end);
    let revision_and_path = revision_end.map(|end| (&rest[..end], &rest[end + 1..]));
    match (kind, revision_and_path) {
        ("blob" | "resolve", Some((revision, file))) if is_gguf(file) => {
            hugging_face(&format!("{org}/{model}@{revision}:{file}"))
        }
        ("tree", Some(("main", folder))) if gguf::tag(folder).is_some() => {
            hugging_face(&format!("{org}/{model}@main:{folder}"))
        }
        ("tree", _) => hugging_face(&format!("{org}/{model}@{rest}")),
        _ => hugging_face(&path),
    }
}

/// `BUCKET[/FOLDER][/FILE.gguf]`.
fn bucket(scheme: Scheme, text: &str) -> Option<Location> {
    let (path, file) = match text.rsplit_once('/') {
        Some((parent, file)) if is_gguf(file) && is_inside(file) && !parent.ends_with('/') => {
            (parent, Some(Choice::File(file.into())))
        }
        _ => (text, None),
    };
    let path = path.trim_end_matches('/');
    let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let is_valid = !bucket.is_empty() && bucket.bytes().all(is_allowed) && (folder.is_empty() || is_inside(folder));
    is_valid.then(|| Location(Place::Bucket { scheme, bucket: bucket.into(), folder: folder.into() }, file))
}

/// Parses the URL of a folder or GGUF file on a web server. A repository's page on huggingface.co maps to that
/// repository.
fn web(text: &str) -> Option<Location> {
    let mut url = Url::parse(text).ok()?;
    // On huggingface.co, only a repository's page is valid. On hf.co, any other path counts as a web folder.
    match (url.host_str(), hub_page(url.path())) {
        (Some("huggingface.co"), page) | (Some("hf.co"), page @ Some(_)) => return page,
        _ => {}
    }
    let path = url.path().to_owned();
    let (folder, file) = match path.rsplit_once('/').filter(|(_, file)| is_gguf(file)) {
        Some((folder, file)) => (folder, Some(percent_decode_str(file).decode_utf8().ok()?.into_owned())),
        None => (path.strip_suffix('/').unwrap_or(&path), None),
    };
    url.set_path(&format!("{folder}/"));
    let is_plain = file.as_ref().is_none_or(|file| is_inside(file) && !file.contains('/'));
    (url.has_host() && is_plain).then(|| Location(Place::Web(url), file.map(Choice::File)))
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(choice) = self.gguf() {
            let place = Self(self.0.clone(), None);
            return match &self.0 {
                Place::HuggingFace { .. } => write!(f, "{place}:{choice}"),
                Place::Web(folder) => {
                    let mut url = folder.clone();
                    url.path_segments_mut().map_err(|()| fmt::Error)?.pop_if_empty().push(choice);
                    write!(f, "{url}")
                }
                Place::Bucket { .. } | Place::Folder(_) => {
                    write!(f, "{}/{choice}", place.to_string().trim_end_matches('/'))
                }
            };
        }
        match &self.0 {
            Place::HuggingFace { name, revision: None } => write!(f, "hf://{name}"),
            Place::HuggingFace { name, revision: Some(revision) } => write!(f, "hf://{name}@{revision}"),
            Place::Bucket { scheme, bucket, folder } if folder.is_empty() => write!(f, "{}://{bucket}", scheme.name()),
            Place::Bucket { scheme, bucket, folder } => {
                // A trailing slash keeps a folder named `*.gguf` from being parsed as a file.
                write!(f, "{}://{bucket}/{folder}{}", scheme.name(), if is_gguf(folder) { "/" } else { "" })
            }
            Place::Web(url) => write!(f, "{url}"),
            Place::Folder(path) => write!(f, "{}", path.display()),
        }
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl TryFrom<String> for Location {
    type Error = LocationError;

    fn try_from(text: String) -> Result<Self, LocationError> {
        text.parse()
    }
}

impl From<Location> for String {
    fn from(location: Location) -> Self {
        location.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_normalized_and_round_trip() {
        let commit = "0123456789abcdef0123456789abcdef01234567";
        for (text, shown, name) in [
            ("Qwen/Qwen1.5-MoE-A2.7B", "hf://Qwen/Qwen1.5-MoE-A2.7B", "Qwen/Qwen1.5-MoE-A2.7B"),
            ("hf://org/name@refs/pr/1", "hf://org/name@refs/pr/1", "org/name"),
            ("https://huggingface.co/org/name/tree/main", "hf://org/name@main", "org/name"),
            ("https://huggingface.co/org/name", "hf://org/name", "org/name"),
            ("s3://bucket/models/qwen/", "s3://bucket/models/qwen", "qwen"),
            ("gs://bucket", "gs://bucket", "bucket"),
            ("az://container/qwen", "az://container/qwen", "qwen"),
            ("https://example.org/models/qwen", "https://example.org/models/qwen/", "qwen"),
            ("http://127.0.0.1:8000", "http://127.0.0.1:8000/", "127.0.0.1"),
            ("/srv/qwen", "/srv/qwen", "qwen"),
            ("./qwen", "./qwen", "qwen"),
            ("file:///srv/qwen", "/srv/qwen", "qwen"),
        ] {
            let location: Location = text.parse().unwrap();
            assert_eq!((location.to_string().as_str(), location.name()), (shown, name), "{text}");
            assert_eq!(shown.parse(), Ok(location), "the displayed form parses again");
        }
        let pinned: Location = format!("org/name@{commit}").parse().unwrap();
        assert!(pinned.is_pinned() && !"org/name@main".parse::<Location>().unwrap().is_pinned());
        let json = serde_json::to_string(&pinned).unwrap();
        assert_eq!(json, format!("\"hf://org/name@{commit}\""));
        assert_eq!(serde_json::from_str::<Location>(&json).unwrap(), pinned);
    }

    #[test]
    fn a_gguf_model_is_named_as_other_tools_name_it() {
        let file = "hf://org/name@main:Q8_0/m-Q8_0-00001-of-00002.gguf";
        for (text, shown, name) in [
            ("org/name:Q4_K_M", "hf://org/name:Q4_K_M", "org/name:Q4_K_M"),
            ("hf.co/org/name:UD-Q4_K_XL", "hf://org/name:UD-Q4_K_XL", "org/name:UD-Q4_K_XL"),
            ("huggingface.co/org/name:latest", "hf://org/name", "org/name"),
            ("https://hf.co/org/name:q8_0", "hf://org/name:q8_0", "org/name:q8_0"),
            ("org/name:Q8_0@v2", "hf://org/name@v2:Q8_0", "org/name:Q8_0"),
            ("hf.co/org/name:Q2_K..Q8_0@v2", "hf://org/name@v2:Q2_K..Q8_0", "org/name:Q2_K..Q8_0"),
            ("org/name:auto", "hf://org/name:auto", "org/name:auto"),
            ("org/name.gguf", "hf://org/name.gguf", "org/name.gguf"),
            ("hf://org/name/model.gguf", "hf://org/name:model.gguf", "org/name"),
            ("https://huggingface.co/org/name/tree/main/Q8_0", "hf://org/name@main:Q8_0", "org/name:Q8_0"),
            ("https://huggingface.co/org/name/blob/main/Q8_0/m-Q8_0-00001-of-00002.gguf", file, "org/name:Q8_0"),
            (
                "https://hf.co/org/name/resolve/main/Q8_0/m-Q8_0-00001-of-00002.gguf?download=true",
                file,
                "org/name:Q8_0",
            ),
            ("https://hf.co/org/name/resolve/main", "https://hf.co/org/name/resolve/main/", "main"),
            ("https://example.org/a/m%201.gguf", "https://example.org/a/m%201.gguf", "m 1"),
            ("s3://bucket/m-00002-of-00002.gguf", "s3://bucket/m-00002-of-00002.gguf", "m"),
            ("s3://bucket/folder.gguf/", "s3://bucket/folder.gguf/", "folder.gguf"),
            ("/srv/m-Q4_0.gguf", "/srv/m-Q4_0.gguf", "m-Q4_0"),
        ] {
            let location: Location = text.parse().unwrap();
            assert_eq!((location.to_string().as_str(), location.model_name().as_str()), (shown, name), "{text}");
            assert_eq!(shown.parse(), Ok(location), "the displayed form parses again");
        }
        for text in ["org/name:", "org/name:../m.gguf", "org/name:a b", "qwen3:8b", "http://host/..%2Fm.gguf"] {
            assert_eq!(text.parse::<Location>(), Err(LocationError::Unknown(text.into())), "{text}");
        }
    }

    #[test]
    fn invalid_locations_are_rejected_without_echoing_secrets() {
        for text in [
            "",
            "qwen",
            "a/b/c",
            "org/",
            "hf://org",
            "hf://org/na me",
            "hf://org/../x",
            "hf://org/name@a/../b",
            "ftp://host/x",
            "s3://",
            "s3://bucket/../other",
            "s3://bucket//x",
            "https://",
            "org/name@",
        ] {
            assert_eq!(text.parse::<Location>(), Err(LocationError::Unknown(text.into())), "{text}");
        }
        for text in [
            "https://me:hunter2@host/x/",
            "https://host/x/?sig=hunter2",
            "s3://key:hunter2@bucket/x",
            "az://c/x?hunter2",
        ] {
            let error = text.parse::<Location>().unwrap_err();
            assert!(error == LocationError::Secret && !error.to_string().contains("hunter2"), "{text}");
        }
        assert_eq!("x".repeat(2000).parse::<Location>(), Err(LocationError::TooLong(2000)));
    }

    #[test]
    fn an_existing_folder_wins_over_a_hub_name() {
        // Tests run in the crate's folder.
        for (text, shown) in [
            ("src/http", "./src/http"),
            ("src", "./src"),
            ("./src", "./src"),
            ("/", "/"),
            ("hf://src/http", "hf://src/http"),
            ("src/lib.rs", "hf://src/lib.rs"),
            ("org/name", "hf://org/name"),
        ] {
            assert_eq!(Location::from_argument(text).unwrap().to_string(), shown);
        }
    }

    #[test]
    fn path_traversal_is_detected() {
        for name in ["config.json", "original/params.json", "a..b", "..a"] {
            assert!(is_inside(name), "{name}");
        }
        for name in ["", "/etc/passwd", "../x", "a/../b", "a//b", "a/", "./a", "a\\b", "a\nb", "a\0"] {
            assert!(!is_inside(name), "{name:?}");
        }
    }
}
