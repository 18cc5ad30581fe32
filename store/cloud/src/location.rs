//! Where a checkpoint lies: an address that people type, that the log records, and that any node can open again.
//!
//! **Invariant.** A location holds no secret: an address with a password or a query is refused when it is parsed. So it
//! can be shown, logged and sent as it is. It knows nothing of endpoints and credentials, which are each node's own.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use url::Url;

/// How long an address may be.
const LENGTH_MAX: usize = 1024;

/// Where a checkpoint lies.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Location(pub(crate) Place);

/// The kinds of places.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Place {
    /// A repository of a Hugging Face endpoint: `ORG/NAME`, at a commit, a branch or a tag.
    HuggingFace { name: String, revision: Option<String> },
    /// A folder of a bucket.
    Bucket { scheme: Scheme, bucket: String, folder: String },
    /// A folder of a web server; its path ends with a slash.
    Web(Url),
    /// A folder on this machine.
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

/// Why a text is no location.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LocationError {
    /// Nothing that coel reads has such an address.
    #[error(
        "{0:?} is not a valid checkpoint location; expected ORG/NAME[@REVISION], hf://ORG/NAME, s3://BUCKET/FOLDER, \
         gs://, az://, https://HOST/FOLDER/, or a folder as ./FOLDER or /FOLDER"
    )]
    Unknown(String),
    /// It holds a secret, or may hold one. The text is not repeated.
    #[error("an address must not contain a password or a query; credentials belong in the environment")]
    Secret,
    /// It is longer than any address.
    #[error("an address of {0} bytes; at most {LENGTH_MAX} are read")]
    TooLong(usize),
}

impl Location {
    /// Parses a command-line argument. An existing folder wins over a Hub name; `hf://ORG/NAME` always means the Hub.
    ///
    /// # Errors
    /// [`LocationError`].
    pub fn from_argument(text: &str) -> Result<Self, LocationError> {
        let path = Path::new(text);
        match !text.contains("://") && path.is_dir() {
            // The dot keeps it a folder when it is printed and parsed again.
            true if !path.starts_with(".") && !path.starts_with("..") => Ok(Path::new(".").join(path).into()),
            true => Ok(path.to_owned().into()),
            false => text.parse(),
        }
    }

    /// Whether it is a repository on the Hugging Face Hub.
    pub fn is_on_hub(&self) -> bool {
        matches!(self.0, Place::HuggingFace { .. })
    }

    /// What people would call the checkpoint: `ORG/NAME`, or the last folder.
    pub fn name(&self) -> &str {
        let last = |path: &'_ str| path.trim_end_matches('/').rsplit('/').next().map_or(0, str::len);
        match &self.0 {
            Place::HuggingFace { name, .. } => name,
            Place::Bucket { bucket, folder, .. } if folder.is_empty() => bucket,
            Place::Bucket { folder, .. } => &folder[folder.len() - last(folder)..],
            Place::Web(url) => {
                let path = url.path().trim_end_matches('/');
                if path.is_empty() { url.host_str().unwrap_or_default() } else { &path[path.len() - last(path)..] }
            }
            Place::Folder(path) => path.file_name().and_then(|name| name.to_str()).unwrap_or("checkpoint"),
        }
    }

    /// Whether it names a state that cannot change: a commit.
    pub fn is_pinned(&self) -> bool {
        matches!(&self.0, Place::HuggingFace { revision: Some(revision), .. } if is_commit(revision))
    }

    /// The same place for a process that runs in another folder.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn absolute(self) -> std::io::Result<Self> {
        match self.0 {
            Place::Folder(path) => Ok(Self(Place::Folder(std::path::absolute(path)?))),
            _ => Ok(self),
        }
    }

    /// The folder, where it is one of this machine.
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
        Self(Place::Folder(folder))
    }
}

/// Whether a revision is a commit's full hash.
pub(crate) fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Whether a relative name stays inside of the folder that it is relative to.
pub(crate) fn is_inside(name: &str) -> bool {
    name.len() <= LENGTH_MAX
        && name.split('/').all(|part| !matches!(part, "" | "." | ".."))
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
        let Some((scheme, rest)) = text.split_once("://") else {
            let is_folder =
                ["/", "./", "../"].iter().any(|start| text.starts_with(start)) || [".", ".."].contains(&text);
            return if is_folder { folder(text) } else { hugging_face(text) }.map(Self).ok_or_else(unknown);
        };
        if rest.split('/').next().is_some_and(|host| host.contains('@') && scheme != "hf") || rest.contains(['?', '#'])
        {
            return Err(LocationError::Secret);
        }
        match scheme {
            "hf" => hugging_face(rest),
            "file" => folder(rest),
            "s3" => bucket(Scheme::S3, rest),
            "gs" => bucket(Scheme::Gs, rest),
            "az" => bucket(Scheme::Az, rest),
            "http" | "https" => web(text),
            _ => None,
        }
        .map(Self)
        .ok_or_else(unknown)
    }
}

fn folder(text: &str) -> Option<Place> {
    (!text.is_empty() && !text.contains('\0')).then(|| Place::Folder(text.into()))
}

/// `ORG/NAME[@REVISION]`.
fn hugging_face(text: &str) -> Option<Place> {
    let (name, revision) = match text.trim_end_matches('/').split_once('@') {
        Some((name, revision)) => (name, Some(revision)),
        None => (text.trim_end_matches('/'), None),
    };
    let (org, model) = name.split_once('/')?;
    let is_word = |word: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        !word.is_empty() && !word.starts_with('.') && word.bytes().all(is_allowed)
    };
    let is_revision = |revision: &str| revision.split('/').all(is_word);
    (is_word(org) && is_word(model) && revision.is_none_or(is_revision))
        .then(|| Place::HuggingFace { name: name.into(), revision: revision.map(Into::into) })
}

/// `BUCKET[/FOLDER]`.
fn bucket(scheme: Scheme, text: &str) -> Option<Place> {
    let (bucket, folder) = text.trim_end_matches('/').split_once('/').unwrap_or((text.trim_end_matches('/'), ""));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (!bucket.is_empty() && bucket.bytes().all(is_allowed) && (folder.is_empty() || is_inside(folder)))
        .then(|| Place::Bucket { scheme, bucket: bucket.into(), folder: folder.into() })
}

/// A folder of a web server. The page of a repository at huggingface.co, which people copy from their browser, is that
/// repository.
fn web(text: &str) -> Option<Place> {
    let mut url = Url::parse(text).ok()?;
    if url.host_str() == Some("huggingface.co") {
        let path = url.path().trim_matches('/').to_owned();
        let (name, revision) = path.split_once("/tree/").map_or((&*path, None), |(name, rest)| (name, Some(rest)));
        return hugging_face(&revision.map_or(name.into(), |revision| format!("{name}@{revision}")));
    }
    if !url.path().ends_with('/') {
        url.set_path(&format!("{}/", url.path()));
    }
    url.has_host().then_some(Place::Web(url))
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::HuggingFace { name, revision: None } => write!(f, "hf://{name}"),
            Place::HuggingFace { name, revision: Some(revision) } => write!(f, "hf://{name}@{revision}"),
            Place::Bucket { scheme, bucket, folder } if folder.is_empty() => write!(f, "{}://{bucket}", scheme.name()),
            Place::Bucket { scheme, bucket, folder } => write!(f, "{}://{bucket}/{folder}", scheme.name()),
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
    fn what_people_type_becomes_one_address() {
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
            assert_eq!(shown.parse(), Ok(location), "what is shown can be typed");
        }
        let pinned: Location = format!("org/name@{commit}").parse().unwrap();
        assert!(pinned.is_pinned() && !"org/name@main".parse::<Location>().unwrap().is_pinned());
        let json = serde_json::to_string(&pinned).unwrap();
        assert_eq!(json, format!("\"hf://org/name@{commit}\""));
        assert_eq!(serde_json::from_str::<Location>(&json).unwrap(), pinned);
    }

    #[test]
    fn what_is_no_place_is_refused_by_name_and_secrets_are_not_repeated() {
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
    fn a_name_that_would_leave_the_folder_is_known() {
        for name in ["config.json", "original/params.json", "a..b", "..a"] {
            assert!(is_inside(name), "{name}");
        }
        for name in ["", "/etc/passwd", "../x", "a/../b", "a//b", "a/", "./a", "a\\b", "a\nb", "a\0"] {
            assert!(!is_inside(name), "{name:?}");
        }
    }
}
