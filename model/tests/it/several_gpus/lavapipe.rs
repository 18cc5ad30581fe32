//! Two software Vulkan devices for a child process. The Vulkan loader creates one device per driver manifest, so it is
//! given two copies of lavapipe's manifest.

use std::{env, fs, path::Path};

const MANIFESTS: &str = "/usr/share/vulkan/icd.d";

/// Returns environment variables that make `vulkan:0` and `vulkan:1` software devices, for as long as `folder` exists.
/// If lavapipe is not installed, returns `None`, or panics if `COEL_REQUIRE_VULKAN` is set.
pub fn twice(folder: &Path) -> Option<Vec<(String, String)>> {
    let names = [format!("lvp_icd.{}.json", env::consts::ARCH), "lvp_icd.json".into()];
    let Some(manifest) = names.iter().find_map(|name| fs::read(Path::new(MANIFESTS).join(name)).ok()) else {
        assert!(env::var_os("COEL_REQUIRE_VULKAN").is_none(), "lavapipe is required here, but is not in {MANIFESTS}");
        _ = std::io::Write::write_all(
            &mut std::io::stderr(),
            b"skipped: no software Vulkan driver; apt-get install mesa-vulkan-drivers\n",
        );
        return None;
    };
    let copies = ["first.json", "second.json"].map(|name| {
        let copy = folder.join(name);
        fs::write(&copy, &manifest).unwrap();
        copy.display().to_string()
    });
    // Older loaders know only the second name.
    Some(["VK_DRIVER_FILES", "VK_ICD_FILENAMES"].map(|name| (name.into(), copies.join(":"))).into())
}
