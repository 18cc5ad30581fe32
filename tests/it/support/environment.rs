//! Sets the variables of a test run before `main`, because Cargo has no setting for one test target's environment.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::program;

/// The folder in which nodes share calibrations, which are most of an import's work. If empty, a node calibrates for itself.
pub const CALIBRATIONS: &str = "TEST_CALIBRATIONS";

/// Each build of the binary has its own folder.
fn calibrations() -> std::io::Result<OsString> {
    let built = program().metadata()?.mtime();
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("calibrations/{built}"));
    std::fs::create_dir_all(&folder).map(|()| folder.into())
}

#[used]
#[unsafe(link_section = ".init_array")]
static SET_DEFAULTS: extern "C" fn() = {
    extern "C" fn set_defaults() {
        // libtest starts one thread per core, and a test that awaits its turn occupies one. More keep the turns filled.
        for (name, value) in [("RUST_TEST_THREADS", "24".into()), (CALIBRATIONS, calibrations().unwrap_or_default())] {
            if std::env::var_os(name).is_none() {
                // SAFETY: the process has only one thread before `main`.
                unsafe { std::env::set_var(name, value) };
            }
        }
    }
    set_defaults
};
