//! Parses the Hub API's description of a repository: its commit and its files.

use crate::cache::is_hash;
use crate::error::Problem;
use crate::http::below;
use crate::location::is_commit;
use serde::Deserialize;
use std::collections::BTreeMap;
use url::Url;

/// Maximum size of a description.
pub(crate) const DESCRIPTION_BYTES_MAX: u64 = 32 << 20;
/// The Hub keeps larger files in LFS, and not as Git objects.
pub(crate) const GIT_FILE_BYTES_MAX: u64 = 10 << 20;

/// The API's description of a repository at one revision; it has many more fields.
#[derive(Debug, Deserialize)]
pub(crate) struct Description {
    sha: String,
    #[serde(default)]
    pub siblings: Vec<Sibling>,
}

/// A file of a repository.
#[derive(Debug, Deserialize)]
pub(crate) struct Sibling {
    pub rfilename: String,
    /// Mirrors leave it out.
    pub size: Option<u64>,
    #[serde(rename = "blobId")]
    blob_id: Option<String>,
    lfs: Option<Lfs>,
}

#[derive(Debug, Deserialize)]
struct Lfs {
    sha256: Option<String>,
}

impl Sibling {
    /// The hash that names its blob in the cache. An LFS file uses its SHA-256, because its blob id is the pointer's.
    pub(crate) fn hash(&self) -> Option<&str> {
        self.lfs.as_ref().map_or(&self.blob_id, |lfs| &lfs.sha256).as_deref().filter(|hash| is_hash(hash))
    }

    pub(crate) fn is_lfs(&self) -> bool {
        self.lfs.is_some()
    }
}

impl Description {
    /// Describes a commit by the names and sizes of its files.
    pub(crate) fn of(files: BTreeMap<String, u64>, commit: String) -> Self {
        let sibling = |(rfilename, bytes)| Sibling { rfilename, size: Some(bytes), blob_id: None, lfs: None };
        Self { sha: commit, siblings: files.into_iter().map(sibling).collect() }
    }

    pub(crate) fn read(json: &[u8]) -> Result<Self, Problem> {
        let malformed =
            |what: &str| Problem::Malformed(format!("the description of the repository {what}; check HF_ENDPOINT"));
        let description: Self = serde_json::from_slice(json).map_err(|_| malformed("is not what the API returns"))?;
        if !is_commit(&description.sha) {
            return Err(malformed("names no commit"));
        }
        Ok(description)
    }

    pub(crate) fn commit(&self) -> &str {
        &self.sha
    }
}

/// The API URL that describes a revision.
pub(crate) fn description_url(endpoint: &Url, name: &str, revision: &str) -> Url {
    // The revision is one path segment, even if it contains slashes.
    let mut url = below(endpoint, ["api", "models"].into_iter().chain(name.split('/')).chain(["revision", revision]));
    url.set_query(Some("blobs=true"));
    url
}

/// The base URL of a commit's files.
pub(crate) fn files_url(endpoint: &Url, name: &str, commit: &str) -> Url {
    below(endpoint, name.split('/').chain(["resolve", commit]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        let endpoint = "https://hub.example/mirror/".parse().unwrap();
        assert_eq!(
            description_url(&endpoint, "org/name", "refs/pr/1").as_str(),
            "https://hub.example/mirror/api/models/org/name/revision/refs%2Fpr%2F1?blobs=true"
        );
        let files = files_url(&endpoint, "org/name", "abc");
        assert_eq!(
            below(&files, "a b/c?d#e%.json".split('/')).as_str(),
            "https://hub.example/mirror/org/name/resolve/abc/a%20b/c%3Fd%23e%25.json"
        );
    }

    #[test]
    fn a_file_is_named_by_the_hash_of_its_content() {
        let hash = |json: &str| serde_json::from_str::<Sibling>(json).unwrap().hash().map(str::to_owned);
        let (git, sha256) = ("a".repeat(40), "b".repeat(64));
        assert_eq!(hash(&format!(r#"{{"rfilename":"x","blobId":"{git}"}}"#)), Some(git.clone()));
        assert_eq!(
            hash(&format!(r#"{{"rfilename":"x","blobId":"{git}","lfs":{{"sha256":"{sha256}"}}}}"#)),
            Some(sha256)
        );
        assert_eq!(hash(r#"{"rfilename":"x","blobId":"../../token"}"#), None);
    }

    #[test]
    fn a_description_needs_a_commit() {
        let commit = "0123456789abcdef0123456789abcdef01234567";
        let json =
            format!(r#"{{"id":"a/b","sha":"{commit}","siblings":[{{"rfilename":"x","size":3}},{{"rfilename":"y"}}]}}"#);
        let description = Description::read(json.as_bytes()).unwrap();
        assert_eq!((description.commit(), description.siblings.len()), (commit, 2));
        assert!(Description::read(json.replace(commit, &"ab".repeat(32)).as_bytes()).is_ok());
        for json in ["", "[]", "{}", r#"{"sha":"main"}"#, r#"{"sha":"../../../../../../../../../../../etc/passwd"}"#] {
            assert!(matches!(Description::read(json.as_bytes()), Err(Problem::Malformed(_))), "{json}");
        }
    }
}
