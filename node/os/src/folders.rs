//! The user's home, data and cache folders. The XDG variables apply on every system.
//!
//! No strategy of `etcetera` gives these paths, and existing data folders must stay where they are.

use std::ffi::OsString;
use std::path::PathBuf;

/// The variable that names the home folder.
pub const HOME: &str = if cfg!(windows) { "USERPROFILE" } else { "HOME" };

/// The home folder, if the environment names one.
pub fn home() -> Option<PathBuf> {
    absolute(std::env::var_os(HOME))
}

/// The parent of programs' data folders.
pub fn data() -> Option<PathBuf> {
    usual("XDG_DATA_HOME", ".local/share", "Library/Application Support", "")
}

/// The parent of programs' cache folders. It differs from [`data`], so that deleting a cache never deletes a node.
pub fn cache() -> Option<PathBuf> {
    usual("XDG_CACHE_HOME", ".cache", "Library/Caches", "cache")
}

fn usual(variable: &str, linux: &str, macos: &str, windows: &str) -> Option<PathBuf> {
    if cfg!(windows) {
        let local = absolute(std::env::var_os("LOCALAPPDATA")).or_else(|| Some(home()?.join(r"AppData\Local")));
        return absolute(std::env::var_os(variable)).or_else(|| Some(local?.join(windows)));
    }
    user_folder(variable, if cfg!(target_os = "macos") { macos } else { linux })
}

/// The folder in the XDG `variable`, or else `below_home` in the home folder.
pub(crate) fn user_folder(variable: &str, below_home: &str) -> Option<PathBuf> {
    folder_by(|name| std::env::var_os(name), variable, below_home)
}

fn folder_by(value: impl Fn(&str) -> Option<OsString>, variable: &str, below_home: &str) -> Option<PathBuf> {
    absolute(value(variable)).or_else(|| Some(absolute(value(HOME))?.join(below_home)))
}

/// Ignores an empty or relative path, as the XDG specification requires.
fn absolute(value: Option<OsString>) -> Option<PathBuf> {
    value.map(PathBuf::from).filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_xdg_and_home_paths_are_used() {
        let native = |path: &str| OsString::from(if cfg!(windows) { format!("C:{path}") } else { path.into() });
        for (xdg, home, expected) in [
            (Some("/data"), Some("/home/ada"), Some("/data")),
            (None, Some("/home/ada"), Some("/home/ada/.local/share")),
            (Some(""), Some("/home/ada"), Some("/home/ada/.local/share")),
            (Some("data"), Some("/home/ada"), Some("/home/ada/.local/share")),
            (Some("./data"), None, None),
            (None, Some(""), None),
            (None, None, None),
        ] {
            let variable = |name: &str| if name == HOME { home } else { xdg }.map(native);
            let found = folder_by(variable, "XDG_DATA_HOME", ".local/share");
            assert_eq!(found, expected.map(native).map(PathBuf::from), "{xdg:?} {home:?}");
        }
    }
}
