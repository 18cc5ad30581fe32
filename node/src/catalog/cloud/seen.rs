//! Detects which weight files of a checkpoint have changed since this node last pulled it.
//!
//! The versions are recorded in one small file per location. They are used only in messages, and do not decide which
//! pulled parts are reused. If a record is lost or unreadable, the user is merely not told which file changed.

use std::collections::BTreeMap;
use std::path::Path;

use coel_os::access::create_private_folder;
use coel_store::replace_file;

/// Records `states` for `location`, and returns the files whose version differs from the previous record.
pub fn changed(folder: &Path, location: &str, states: &BTreeMap<String, String>) -> Vec<String> {
    let note = folder.join(blake3::hash(location.as_bytes()).to_hex().as_str());
    let before = std::fs::read(&note).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let before: BTreeMap<String, String> = before.unwrap_or_default();
    if before != *states {
        let written = create_private_folder(folder)
            .and_then(|()| replace_file(&note, &serde_json::to_vec(states).map_err(std::io::Error::other)?));
        if let Err(error) = written {
            tracing::debug!(%error, "cannot record the versions of the remote files");
        }
    }
    let is_other = |(name, state): &(&String, &String)| before.get(*name).is_some_and(|before| before != *state);
    states.iter().filter(is_other).map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_file_is_reported_once() {
        let dir = tempfile::tempdir().unwrap();
        let states = |one: &str, two: &str| [("one", one), ("two", two)].map(|(a, b)| (a.into(), b.into())).into();
        let seen = |location, one, two| changed(&dir.path().join("seen"), location, &states(one, two));
        assert_eq!(seen("s3://a", "1", "1"), [""; 0], "never seen before");
        assert_eq!(seen("s3://b", "2", "2"), [""; 0], "another place");
        assert_eq!(seen("s3://a", "1", "2"), ["two"]);
        assert_eq!(seen("s3://a", "1", "2"), [""; 0]);
    }
}
