//! Sets the variables of a test run before `main`, because Cargo has no setting for one test target's environment.

use std::ffi::OsString;
use std::path::Path;

use coel_store::{TEST_DISK_READING, TEST_DISK_VARIABLE};

use super::program;

/// The variable that names the folder in which nodes cache calibrations, which are most of an import's work. An empty
/// value disables the cache.
pub const CALIBRATIONS: &str = "TEST_CALIBRATIONS";

/// The calibration folder. Each build of the binary has its own.
fn calibrations() -> std::io::Result<OsString> {
    let built = program().metadata()?.modified()?.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_secs();
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("calibrations/{built}"));
    std::fs::create_dir_all(&folder).map(|()| folder.into())
}

#[used]
#[cfg_attr(target_os = "linux", unsafe(link_section = ".init_array"))]
#[cfg_attr(target_os = "macos", unsafe(link_section = "__DATA,__mod_init_func,mod_init_funcs"))]
#[cfg_attr(windows, unsafe(link_section = ".CRT$XCU"))]
static SET_DEFAULTS: extern "C" fn() = {
    extern "C" fn set_defaults() {
        let defaults = [
            // By default libtest starts one thread per core, and a test that waits for its turn blocks one. With more
            // threads, enough tests can run at once.
            ("RUST_TEST_THREADS", "24".into()),
            (CALIBRATIONS, calibrations().unwrap_or_default()),
            (TEST_DISK_VARIABLE, TEST_DISK_READING.into()),
        ];
        for (name, value) in defaults {
            if std::env::var_os(name).is_none() {
                // SAFETY: the process has only one thread before `main`.
                unsafe { std::env::set_var(name, value) };
            }
        }
    }
    set_defaults
};
