//! CUDA files in the user's cache folder: compiled kernels, repaired headers, and on Windows a copy of NVRTC.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
};

use coel_os::{file::link_file, folders, path::canonicalize};

/// The folder for `key` under `coel/kernels`, if it exists or can be created.
pub(super) fn folder(key: impl Hash) -> Option<PathBuf> {
    let root = folders::cache()?;
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    let folder = root.join(format!("coel/kernels/{:016x}", hasher.finish()));
    let note = "For compiling GPU kernels of coel. This folder can be deleted while coel does not run.\n";
    fs::create_dir_all(&folder).ok()?;
    // A folder that is already filled still serves when the disk is full.
    _ = fs::write(folder.join("README"), note);
    Some(folder)
}

/// Returns `root` if its `mma.h` compiles, and otherwise a cache folder with repaired headers if one can be created.
///
/// CubeCL includes `mma.h` in the tensor-core kernel, although the kernel does not use it. That header needs
/// `crt/mma.h`, which NVIDIA packages with nvcc instead of with the other headers.
pub(super) fn complete_headers(root: &Path) -> PathBuf {
    if root.join("include/crt/mma.h").exists() {
        return root.to_owned();
    }
    let Some(repaired) = folder(root) else { return root.to_owned() };
    match link_headers(root, &repaired) {
        Ok(()) => repaired,
        Err(_) => root.to_owned(),
    }
}

/// Links the headers of `root` into `folder`, with an empty `mma.h`.
fn link_headers(root: &Path, folder: &Path) -> io::Result<()> {
    let include = folder.join("include");
    fs::create_dir_all(&include)?;
    fs::write(include.join("mma.h"), "")?;
    link_files(&canonicalize(root)?.join("include"), &include)
}

/// Links file by file, because not every file system on Windows can link a folder.
fn link_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = entry.path();
        let link = to.join(entry.file_name());
        if link.is_file() {
            continue;
        }
        let linked = if target.is_dir() { link_files(&target, &link) } else { link_file(target, link) };
        match linked {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mma_h_is_replaced_and_the_original_is_untouched() {
        let [root, folder] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (root, folder) = (root.path(), folder.path());
        fs::create_dir_all(root.join("include/nv")).unwrap();
        for name in ["mma.h", "cuda_runtime.h", "nv/target"] {
            fs::write(root.join("include").join(name), name).unwrap();
            link_headers(root, folder).unwrap();
        }
        let read = |root: &Path, name| fs::read_to_string(root.join("include").join(name)).unwrap();
        assert_eq!([read(folder, "mma.h"), read(folder, "cuda_runtime.h")], ["", "cuda_runtime.h"]);
        assert_eq!([read(root, "mma.h"), read(folder, "nv/target")], ["mma.h", "nv/target"]);
    }
}
