//! Keeps root from leaving private files in another user's data folder, whose node could then not use them.

use std::fs;
use std::path::{Path, PathBuf};

use coel_os::access::{Ownership, acts_for_another, ownership};
use coel_os::file::temporary;

use crate::control::LOCK_NAME;

/// This process would create files that the data folder's node cannot read.
#[derive(Debug, thiserror::Error)]
#[error(
    "the node in the data folder {} belongs to {owner}, who could not use the files that {user} creates in it; run this as {owner}, for example with `sudo -u {owner}`",
    data.display()
)]
pub struct OtherOwner {
    data: PathBuf,
    owner: String,
    user: String,
}

/// Fails unless this process may create files in `data`.
pub(crate) fn check_owner(data: &Path) -> Result<(), OtherOwner> {
    // The folder's own owner says nothing: a container's root may run a node in a folder of the host's user.
    let Some(found) = ["identity.key", LOCK_NAME].iter().find_map(|name| fs::metadata(data.join(name)).ok()) else {
        return Ok(());
    };
    if acts_for_another(&found, || temporary(data))
        && let Some(Ownership { user, owner, .. }) = ownership(&found)
    {
        return Err(OtherOwner { data: data.to_owned(), owner, user });
    }
    Ok(())
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use std::os::unix::fs::chown;

    use super::*;
    use crate::runtime::lock;

    #[test]
    fn root_is_refused_in_the_folder_of_another_users_node() {
        const OTHER: Option<u32> = Some(65_534);
        let folder = tempfile::tempdir().unwrap();
        let (data, key) = (folder.path(), folder.path().join("identity.key"));
        check_owner(data).unwrap();
        // Only root can give a folder away.
        if chown(data, OTHER, None).is_err() {
            return;
        }
        // Root's first and second start.
        drop(lock(data).unwrap());
        fs::write(&key, "").unwrap();
        drop(lock(data).unwrap());

        chown(data.join(LOCK_NAME), OTHER, None).unwrap();
        fs::remove_file(&key).unwrap();
        assert_eq!(check_owner(data).unwrap_err().user, "root");

        fs::remove_file(data.join(LOCK_NAME)).unwrap();
        fs::write(&key, "").unwrap();
        chown(&key, OTHER, None).unwrap();
        assert!(lock(data).unwrap_err().to_string().contains("`sudo -u "));
        assert_eq!(fs::read_dir(data).unwrap().count(), 1);
    }
}
