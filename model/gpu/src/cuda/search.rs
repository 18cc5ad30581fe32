//! Finds installed NVRTC libraries and CUDA headers. It only reads folders and loads no library.

use std::{
    cmp::Reverse,
    env, fs,
    path::{Path, PathBuf},
};

use coel_os::{folders, path::canonicalize};

use super::rules::Version;

/// Every generated kernel includes this header.
pub(super) const HEADER: &str = "include/cuda_runtime.h";

/// Platform-specific names and locations of NVIDIA's libraries.
pub(super) struct Names {
    pub(super) driver: &'static str,
    /// The name that cudarc tries first.
    pub(super) nvrtc: &'static str,
    /// The environment variable with the dynamic loader's search path.
    path_variable: &'static str,
    /// The prefix of NVRTC's file names.
    prefix: &'static str,
    /// Sonames for the dynamic loader to resolve. `nvrtc` is excluded, because opening that name would decide which
    /// library cudarc gets.
    sonames: &'static [&'static str],
    /// Library subfolders of a toolkit or wheel.
    folders: &'static [&'static str],
}

const LINUX: Names = Names {
    driver: "libcuda.so",
    nvrtc: "libnvrtc.so",
    path_variable: "LD_LIBRARY_PATH",
    prefix: "libnvrtc.so",
    sonames: &["libnvrtc.so.13", "libnvrtc.so.12", "libnvrtc.so.11.2"],
    folders: &["lib64", "lib"],
};
const WINDOWS: Names = Names {
    driver: "nvcuda.dll",
    nvrtc: "nvrtc.dll",
    path_variable: "PATH",
    prefix: "nvrtc64_",
    sonames: &[],
    folders: &["bin/x64", "bin/x86_64", "bin"],
};
pub(super) const NAMES: Names = if cfg!(windows) { WINDOWS } else { LINUX };

/// The folders to search, each list in order of preference.
#[derive(Debug, Default)]
pub(super) struct Places {
    pub(super) cuda_path: Option<PathBuf>,
    library_path: Vec<PathBuf>,
    /// Folders with libraries and `include`: toolkits, and the packages of pip wheels.
    roots: Vec<PathBuf>,
}

impl Places {
    pub(super) fn of_this_machine() -> Self {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        // A wheel installs coel in the `bin` or `Scripts` folder of a Python environment, which may not be activated.
        let own_environment = env::current_exe().ok().and_then(|program| Some(program.parent()?.parent()?.to_owned()));
        let environments = [variable("VIRTUAL_ENV"), variable("CONDA_PREFIX"), own_environment].into_iter().flatten();
        let roots = if cfg!(windows) {
            let folders = [("APPDATA", "Python"), ("LOCALAPPDATA", "Programs/Python"), ("ProgramFiles", "")];
            let folders = folders.into_iter().filter_map(|(name, below)| Some(variable(name)?.join(below)));
            let pythons = folders.flat_map(|folder| newest_first(&folder, "Python3"));
            windows_roots(variable("ProgramFiles"), environments.chain(pythons).collect())
        } else {
            roots(Path::new("/"), environments.chain(folders::home().map(|home| home.join(".local"))).collect())
        };
        let library_path = env::split_paths(&env::var_os(NAMES.path_variable).unwrap_or_default())
            .filter(|folder| !folder.as_os_str().is_empty())
            .collect();
        Self { cuda_path: variable("CUDA_PATH"), library_path, roots }
    }

    /// NVRTC candidates for the dynamic loader: paths of existing files, and sonames that may resolve.
    pub(super) fn libraries(&self, names: &Names) -> Vec<PathBuf> {
        let in_folder = |folder: &Path| {
            let files = newest_first(folder, names.prefix).into_iter();
            // Skip `.alt.dll`, a second build of the same compiler that some releases include.
            let files = files.filter(|file| !file.to_string_lossy().ends_with(".alt.dll"));
            files.filter_map(|file| canonicalize(file).ok()).collect::<Vec<_>>()
        };
        let in_root =
            |root: &PathBuf| names.folders.iter().flat_map(|folder| in_folder(&root.join(folder))).collect::<Vec<_>>();
        let configured =
            self.cuda_path.iter().flat_map(in_root).chain(self.library_path.iter().flat_map(|f| in_folder(f)));
        let sonames = names.sonames.iter().map(PathBuf::from);
        let installed = self.roots.iter().flat_map(in_root);
        distinct(configured.chain(sonames).chain(installed))
    }

    /// The folders that contain [`HEADER`], for NVRTC `version` at the path `library`. Headers of the same version come
    /// first, then those of the same major version.
    pub(super) fn headers(&self, library: &Path, version: Version) -> Vec<PathBuf> {
        // `root` contains the library's folder.
        let root = library.ancestors().nth(2);
        let above = library.ancestors().nth(3);
        // Header locations relative to the library in a toolkit, in CUDA 11 and 12 wheels, and in /usr/lib/TRIPLE.
        let beside =
            [root.map(Path::to_owned), above.map(|above| above.join("cuda_runtime")), above.map(Path::to_owned)];
        let all = self.cuda_path.iter().cloned().chain(beside.into_iter().flatten()).chain(self.roots.iter().cloned());
        let mut found = distinct(all.filter(|root| root.join(HEADER).is_file()));
        found.sort_by_key(|root| match header_version(root) {
            Some(of_headers) if of_headers == version => 0,
            Some(Version(major, _)) if major != version.0 => 2,
            _ => 1,
        });
        found
    }
}

/// The CUDA toolkits under the file system root `system`, then the wheels in the Python `environments` and in the
/// system's Python.
fn roots(system: &Path, environments: Vec<PathBuf>) -> Vec<PathBuf> {
    let mut roots = vec![system.join("usr/local/cuda"), system.join("opt/cuda")];
    roots.extend(["usr/local", "opt"].iter().flat_map(|folder| newest_first(&system.join(folder), "cuda-")));
    for prefix in environments.into_iter().chain([system.join("usr/local"), system.join("usr")]) {
        // conda installs a toolkit into the environment itself.
        roots.push(prefix.join(format!("targets/{}-linux", env::consts::ARCH)));
        for python in newest_first(&prefix.join("lib"), "python3") {
            roots.extend(["site-packages", "dist-packages"].iter().flat_map(|packages| wheels(&python.join(packages))));
        }
        roots.push(prefix);
    }
    roots.retain(|root| root.is_dir());
    roots
}

/// [`roots`] for Windows.
fn windows_roots(program_files: Option<PathBuf>, environments: Vec<PathBuf>) -> Vec<PathBuf> {
    let toolkits = program_files.map(|folder| newest_first(&folder.join("NVIDIA GPU Computing Toolkit/CUDA"), "v"));
    let mut roots = toolkits.unwrap_or_default();
    for prefix in environments {
        roots.extend(["Lib/site-packages", "site-packages"].iter().flat_map(|packages| wheels(&prefix.join(packages))));
        // conda's toolkit.
        roots.extend([prefix.join("Library"), prefix]);
    }
    roots.retain(|root| root.is_dir());
    roots
}

/// The folders of NVIDIA's wheels under a Python package folder.
fn wheels(packages: &Path) -> [PathBuf; 3] {
    ["cu13", "cuda_nvrtc", "cuda_runtime"].map(|wheel| packages.join("nvidia").join(wheel))
}

/// The entries of `folder` whose names start with `prefix`. The bare prefix comes first, then the others by descending
/// version.
fn newest_first(folder: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .filter_map(|entry| {
            let name = entry.file_name();
            let parts = name.to_str()?.strip_prefix(prefix)?.split(['.', '_']);
            let numbers: Vec<u32> = parts.filter_map(|part| part.parse().ok()).collect();
            let is_versioned = !numbers.is_empty();
            Some((is_versioned, Reverse(numbers), entry.path()))
        })
        .collect();
    found.sort();
    found.into_iter().map(|(.., path)| path).collect()
}

fn distinct(paths: impl Iterator<Item = PathBuf>) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in paths {
        if !found.contains(&path) {
            found.push(path);
        }
    }
    found
}

fn header_version(root: &Path) -> Option<Version> {
    let text = fs::read_to_string(root.join("include/cuda_runtime_api.h")).ok()?;
    let number = text.lines().find_map(|line| line.strip_prefix("#define CUDART_VERSION"))?;
    number.trim().parse().ok().map(Version::decode)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHEELS: &str = "venv/lib/python3.12/site-packages/nvidia";

    fn write(path: PathBuf, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn libraries_that_the_user_names_come_first_and_wheels_last() {
        let dir = tempfile::tempdir().unwrap();
        let system = canonicalize(dir.path()).unwrap();
        let wheel = format!("{WHEELS}/cuda_nvrtc/lib/libnvrtc.so.12");
        let files = [
            "mine/lib64/libnvrtc.so.13.0.88",
            "libs/libnvrtc.so.13",
            "libs/libnvrtc.so.12",
            "usr/local/cuda-12.10/lib64/libnvrtc.so.12",
            "usr/local/cuda-12.4/lib64/libnvrtc.so.12",
            &wheel,
        ];
        files.iter().for_each(|file| write(system.join(file), ""));
        write(system.join("libs/libnvrtc-builtins.so.12.4"), "");
        #[cfg(unix)]
        std::os::unix::fs::symlink(system.join(files[0]), system.join("mine/lib64/libnvrtc.so")).unwrap();
        let places = Places {
            cuda_path: Some(system.join("mine")),
            library_path: vec![system.join("libs"), system.join("missing")],
            roots: roots(&system, vec![system.join("venv")]),
        };
        let mut expected = files.map(|file| system.join(file)).to_vec();
        expected.splice(3..3, LINUX.sonames.iter().map(PathBuf::from));
        assert_eq!(places.libraries(&LINUX), expected);
    }

    #[test]
    fn windows_toolkits_and_wheels_are_found_with_their_headers() {
        let dir = tempfile::tempdir().unwrap();
        let system = canonicalize(dir.path()).unwrap();
        let (toolkits, wheels) =
            (system.join("NVIDIA GPU Computing Toolkit/CUDA"), system.join("venv/Lib/site-packages/nvidia"));
        let installed = [
            (toolkits.join("v13.0/bin/x64/nvrtc64_130_0.dll"), toolkits.join("v13.0")),
            (toolkits.join("v12.4/bin/nvrtc64_120_0.dll"), toolkits.join("v12.4")),
            (wheels.join("cu13/bin/x86_64/nvrtc64_130_0.dll"), wheels.join("cu13")),
            (wheels.join("cuda_nvrtc/bin/nvrtc64_120_0.dll"), wheels.join("cuda_runtime")),
        ];
        for (library, headers) in &installed {
            for file in [library.clone(), library.with_extension("alt.dll"), headers.join(HEADER)] {
                write(file, "");
            }
        }
        let places =
            Places { roots: windows_roots(Some(system.clone()), vec![system.join("venv")]), ..Places::default() };
        let with_headers = |library: PathBuf| (library.clone(), places.headers(&library, Version(12, 4)).remove(0));
        assert_eq!(places.libraries(&WINDOWS).into_iter().map(with_headers).collect::<Vec<_>>(), installed);
    }

    #[test]
    fn headers_of_the_compilers_own_version_are_preferred() {
        let dir = tempfile::tempdir().unwrap();
        let system = dir.path();
        let runtime = format!("{WHEELS}/cuda_runtime");
        for (root, version) in [("usr/local/cuda", 13000), ("usr/local/cuda-12.9", 12090), (&runtime, 12040)] {
            write(system.join(root).join(HEADER), "");
            write(
                system.join(root).join("include/cuda_runtime_api.h"),
                &format!("#define CUDART_VERSION  {version}\n"),
            );
        }
        write(system.join("partial/include/cuda_fp16.h"), "");
        let places =
            Places { cuda_path: Some(system.join("partial")), roots: roots(system, Vec::new()), ..Places::default() };
        let library = system.join(WHEELS).join("cuda_nvrtc/lib/libnvrtc.so.12");
        let expected = [&runtime, "usr/local/cuda-12.9", "usr/local/cuda"].map(|root| system.join(root));
        assert_eq!(places.headers(&library, Version(12, 4)), expected);
    }
}
