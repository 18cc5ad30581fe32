//! Where a user's files belong, and whether a path can be a data folder.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The folder for data where `--data` is not given, if the environment says where data belongs.
pub(super) fn usual() -> Option<&'static Path> {
    static USUAL: LazyLock<Option<PathBuf>> = LazyLock::new(|| Some(coel_os::folders::data()?.join("coel")));
    USUAL.as_deref()
}

/// What keeps `data` from being a folder: it is a file, or lies below one.
pub(super) fn file_in_the_way(data: &Path) -> Option<&Path> {
    data.ancestors().find(|path| path.exists()).filter(|path| !path.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_no_data_folder_nor_is_anything_below_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_eq!(file_in_the_way(&file), Some(&*file));
        assert_eq!(file_in_the_way(&file.join("deep/er")), Some(&*file));
        assert_eq!(file_in_the_way(folder.path()), None);
        assert_eq!(file_in_the_way(&folder.path().join("new/folder")), None);
    }
}
