//! Normalizes user-supplied paths.
//!
//! Shells do not expand `--data=~/x`, unit and environment files expand nothing, and `docker --env-file` keeps quotes
//! and carriage returns. Invariant: a path that exists as it is written is never changed.

use std::{
    ffi::{OsStr, OsString},
    path::{PathBuf, is_separator},
};

use coel_os::{
    access::home_of,
    path::{HAS_DRIVES, from_bytes},
};
use percent_encoding::percent_decode;

use super::fault::existing_part;

/// Invisible non-ASCII characters that editors, Windows dialogs and web pages leave around a path.
const INVISIBLE: [&str; 5] = ["\u{feff}", "\u{a0}", "\u{200b}", "\u{202a}", "\u{202c}"];
const QUOTES: [(&str, &str); 4] = [("\"", "\""), ("'", "'"), ("“", "”"), ("‘", "’")];

/// The reason that a value cannot be used as a path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    #[error("the path is empty")]
    Empty,
    #[error("the home folder is unknown because HOME is not set; give the full path")]
    NoHome,
    #[error("the variable {0} in the path is not set; give the full path")]
    Unset(String),
    #[error("{0} in the path was not expanded; give the full path")]
    Unexpanded(String),
    #[error("this is a Windows path; give the path on this machine (under WSL, C:\\models is /mnt/c/models)")]
    Windows,
    #[error("the file URL names the host {0}; give the path where its folder is mounted on this machine")]
    OtherHost(String),
}

/// Removes surrounding white space and quotes, decodes a `file://` URL, and expands `~`, `~user`, `$VARIABLE` and
/// systemd's `%h`. Other URLs are only trimmed. A relative path stays relative.
pub fn clean(path: impl AsRef<OsStr>) -> Result<PathBuf, PathError> {
    let variable = |name: &str| match std::env::var_os(name).filter(|value| !value.is_empty()) {
        // System services run without HOME.
        None if name == "HOME" => coel_os::folders::home().or_else(|| home_of(None)).map(Into::into),
        value => value,
    };
    clean_with(path.as_ref().as_encoded_bytes(), &variable).map(|bytes| from_bytes(&bytes))
}

type Variables<'a> = &'a dyn Fn(&str) -> Option<OsString>;

fn exists(bytes: &[u8]) -> bool {
    from_bytes(bytes).symlink_metadata().is_ok()
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn clean_with(mut text: &[u8], variable: Variables<'_>) -> Result<Vec<u8>, PathError> {
    loop {
        if exists(text) {
            return Ok(text.to_vec());
        }
        let Some(inner) = unwrap_once(text) else { break };
        text = inner;
    }
    if text.is_empty() {
        return Err(PathError::Empty);
    }
    let path = match text.split_at_checked("file:".len()) {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case(b"file:") && rest.starts_with(b"/") => from_url(rest)?,
        _ if text.windows(3).any(|window| window == b"://") => return Ok(text.to_vec()),
        _ => text.to_vec(),
    };
    let path = expand(&from_windows(path)?, variable)?;
    // Terminals backslash-escape the path of a drag-and-dropped file. Inside quotes, the shell keeps those backslashes.
    let is_escape = |at: usize| path[at] == b'\\' && path.get(at + 1).is_some_and(|next| b" ()[]&'#".contains(next));
    let unescaped: Vec<u8> = (0..path.len()).filter(|at| !is_escape(*at)).map(|at| path[at]).collect();
    let slashed = with_slashes(&path);
    let existing = [&path, &unescaped, &slashed].into_iter().find(|path| exists(path));
    Ok(existing.unwrap_or(&path).clone())
}

/// `text` without one outer layer of white space or quotes.
fn unwrap_once(text: &[u8]) -> Option<&[u8]> {
    let between = |(open, close): (&str, &str)| text.strip_prefix(open.as_bytes())?.strip_suffix(close.as_bytes());
    let invisible = INVISIBLE.into_iter().flat_map(|mark| [(mark, ""), ("", mark)]);
    let trimmed = Some(text.trim_ascii()).filter(|trimmed| trimmed.len() < text.len());
    trimmed.or_else(|| invisible.chain(QUOTES).find_map(between))
}

/// The path of a URL, given what follows `file:`.
fn from_url(url: &[u8]) -> Result<Vec<u8>, PathError> {
    let rest = url.strip_prefix(b"//").unwrap_or(url);
    let rest = rest.strip_prefix(b"localhost").filter(|rest| rest.starts_with(b"/")).unwrap_or(rest);
    let path: Vec<u8> = if exists(rest) { rest.to_vec() } else { percent_decode(rest).collect() };
    let host = path.split(|byte| *byte == b'/').next().unwrap_or_default();
    match path.as_slice() {
        [] => Err(PathError::Empty),
        // A drive letter, as in `file:///C:/models`.
        [b'/', _, b':', b'/', ..] => Ok(path[1..].to_vec()),
        [b'/' | b'~' | b'$' | b'.', ..] | [_, b':', ..] => Ok(path),
        // What looks like a host is the first folder of a relative path.
        _ if exists(host) => Ok(path),
        _ => Err(PathError::OtherHost(lossy(host))),
    }
}

fn with_slashes(path: &[u8]) -> Vec<u8> {
    path.iter().map(|byte| if *byte == b'\\' { b'/' } else { *byte }).collect()
}

/// Outside Windows, translates a path with a drive letter if WSL has mounted that drive, or one that begins with `.\`
/// or `~\`.
fn from_windows(path: Vec<u8>) -> Result<Vec<u8>, PathError> {
    match path.as_slice() {
        _ if HAS_DRIVES => Ok(path),
        [drive, b':', rest @ ..] if drive.is_ascii_alphabetic() && matches!(rest, [] | [b'\\' | b'/', ..]) => {
            let mount = [b"/mnt/".as_slice(), &[drive.to_ascii_lowercase()]].concat();
            if exists(&mount) { Ok([mount, with_slashes(rest)].concat()) } else { Err(PathError::Windows) }
        }
        // The first pattern is a drive path whose backslashes a shell has removed.
        [b'A'..=b'Z', b':', ..] | [b'\\', b'\\', ..] => Err(PathError::Windows),
        [b'.' | b'~', b'\\', ..] | [b'.', b'.', b'\\', ..] => Ok(with_slashes(&path)),
        _ => Ok(path),
    }
}

/// Expands a leading home folder, then the variables.
fn expand(path: &[u8], variable: Variables<'_>) -> Result<Vec<u8>, PathError> {
    let (first, rest) = path.split_at(path.iter().position(|byte| is_separator((*byte).into())).unwrap_or(path.len()));
    let home = match first {
        b"~" | b"%h" => Some(variable("HOME").ok_or(PathError::NoHome)?),
        [b'~', name @ ..] => home_of(Some(name)).map(Into::into),
        // Another systemd specifier, or a Windows variable.
        [b'%', b'A'..=b'Z' | b'a'..=b'z', more @ ..] if more.is_empty() || more.contains(&b'%') => {
            return Err(PathError::Unexpanded(lossy(first)));
        }
        _ => None,
    };
    let path = home.map_or_else(|| path.to_vec(), |home| [home.as_encoded_bytes(), rest].concat());
    expand_variables(&path, variable)
}

/// Expands `$NAME` and `${NAME}`. An unset variable is an error only if it is clearly meant as one.
fn expand_variables(path: &[u8], variable: Variables<'_>) -> Result<Vec<u8>, PathError> {
    // A dollar sign in the name of an existing folder is literal.
    let existing = existing_part(&from_bytes(path));
    let existing = existing.as_os_str().as_encoded_bytes();
    let literal_bytes = if path.starts_with(existing) { existing.len() } else { 0 };
    let mut expanded = path[..literal_bytes].to_vec();
    let mut rest = &path[literal_bytes..];
    while let Some(at) = rest.iter().position(|byte| *byte == b'$') {
        expanded.extend(&rest[..at]);
        let after = &rest[at + 1..];
        let braced = after.strip_prefix(b"{");
        let word = braced.unwrap_or(after);
        let length = word.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count();
        let name = lossy(&word[..length]);
        let after_name = &word[length..];
        rest = match braced {
            Some(_) => after_name.strip_prefix(b"}").ok_or_else(|| PathError::Unexpanded(lossy(&rest[at..])))?,
            None => after_name,
        };
        let begins_component = expanded.last().is_none_or(|byte| *byte == b'/');
        let is_clearly_variable =
            braced.is_some() || (begins_component && name.starts_with(|c: char| c.is_ascii_uppercase()));
        match variable(&name) {
            Some(value) => expanded.extend(value.as_encoded_bytes()),
            None if is_clearly_variable => return Err(PathError::Unset(name)),
            None => expanded.extend(format!("${name}").bytes()),
        }
    }
    expanded.extend(rest);
    Ok(expanded)
}

#[cfg(test)]
mod tests {

    use super::*;

    fn cleaned(text: &str) -> Result<String, PathError> {
        let variables = [("HOME", "/home/ada"), ("USER", "ada")];
        let variable = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into());
        clean_with(text.as_bytes(), &variable).map(|bytes| lossy(&bytes))
    }

    #[cfg(unix)]
    #[test]
    fn paths_are_normalized() {
        for text in [
            "~/my data",
            "$HOME/my data",
            "${HOME}/my data",
            "%h/my data",
            "/home/$USER/my data",
            "\"~/my data\"\r",
            " '/home/ada/my data' ",
            "\u{feff}“/home/ada/my data”",
            "~\\my data",
            "file:///home/ada/my%20data",
            "file:/home/ada/my%20data",
            "FILE://localhost/home/ada/my data",
            "file://~/my data",
        ] {
            assert_eq!(cleaned(text).as_deref(), Ok("/home/ada/my data"), "{text:?}");
        }
        assert_eq!(cleaned("~").unwrap(), "/home/ada");
        assert_eq!(cleaned(".\\new\\x").unwrap(), "./new/x");
        assert_eq!(from_bytes(cleaned("~root/x").unwrap().as_bytes()), home_of(Some(b"root")).unwrap().join("x"));
        for same in
            ["new/", "../new", "a~b", "./~", "~no-such-user/x", "50%20#1", "it's", "a$b", "$5", "https://h/$A%20"]
        {
            assert_eq!(cleaned(same).as_deref(), Ok(same));
        }
        assert_eq!(clean(from_bytes(b"'caf\xe9'\r")).unwrap(), from_bytes(b"caf\xe9"));
    }

    #[cfg(windows)]
    #[test]
    fn windows_paths_stay_as_they_are() {
        assert_eq!(cleaned(r#""Q:\my models""#).unwrap(), r"Q:\my models");
        assert_eq!(cleaned("file:///Q:/my%20models").unwrap(), "Q:/my models");
        assert_eq!(cleaned(r"~\models").unwrap(), r"/home/ada\models");
    }

    #[cfg(unix)]
    #[test]
    fn unresolvable_paths_are_refused() {
        for (text, error) in [
            ("", PathError::Empty),
            ("\"\"\r", PathError::Empty),
            ("$DATA/coel", PathError::Unset("DATA".into())),
            ("/srv/x${N}", PathError::Unset("N".into())),
            ("${DATA:-/srv}", PathError::Unexpanded("${DATA:-/srv}".into())),
            ("%S/coel", PathError::Unexpanded("%S".into())),
            ("Q:\\models", PathError::Windows),
            ("Q:models", PathError::Windows),
            ("file:///Q:/models", PathError::Windows),
            ("\\\\nas\\models", PathError::Windows),
            ("file://nas/models", PathError::OtherHost("nas".into())),
        ] {
            assert_eq!(cleaned(text), Err(error), "{text:?}");
        }
        std::assert_matches!(cleaned("%USERPROFILE%\\coel"), Err(PathError::Unexpanded(_)));
        assert_eq!(clean_with(b"~/x", &|_| None), Err(PathError::NoHome));
    }

    #[cfg(unix)]
    #[test]
    fn an_existing_path_is_not_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        for name in ["space ", "$USER", "a%20b", "a b"] {
            std::fs::create_dir(path(name)).unwrap();
            assert_eq!(cleaned(&path(name)), Ok(path(name)));
        }
        assert_eq!(cleaned(&path("$USER/new-$USER")), Ok(path("$USER/new-ada")));
        assert_eq!(cleaned(&format!("file://{}", path("a%20b"))), Ok(path("a%20b")));
        assert_eq!(cleaned(&path("a\\ b")), Ok(path("a b")));
    }
}
