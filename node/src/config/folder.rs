//! The default data folder, and checks on a data folder's path.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The default for `--data`, if the environment defines a user data directory.
pub(super) fn usual() -> Option<&'static Path> {
    static USUAL: LazyLock<Option<PathBuf>> = LazyLock::new(|| Some(coel_os::folders::data()?.join("coel")));
    USUAL.as_deref()
}

/// The file that prevents `data` from being a folder: `data` itself, or one of its ancestors.
pub(super) fn file_in_the_way(data: &Path) -> Option<&Path> {
    data.ancestors().find(|path| path.exists()).filter(|path| !path.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_or_a_path_below_one_cannot_be_a_data_folder() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_eq!(file_in_the_way(&file), Some(&*file));
        assert_eq!(file_in_the_way(&file.join("deep/er")), Some(&*file));
        assert_eq!(file_in_the_way(folder.path()), None);
        assert_eq!(file_in_the_way(&folder.path().join("new/folder")), None);
    }
}
