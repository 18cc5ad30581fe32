//! Selects the environment variables that a service inherits, and identifies the secret ones. Pure.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Context;
use coel_cloud::Environment;
use coel_os::service::Variables;

/// Prefixes of the variables of coel itself, and of GPU drivers and loaders.
const PREFIXES: [&str; 7] = ["COEL_", "CUDA_", "NVIDIA_", "VK_", "MESA_VK_", "CUBECL_", "WGPU_"];
/// Search paths for libraries, Ollama's models and certificates, and logging settings.
const NAMES: [&str; 8] = [
    "LD_LIBRARY_PATH",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "OLLAMA_MODELS",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "RUST_LOG",
    "RUST_BACKTRACE",
];
/// Variables that are not inherited. The unit names the data folder, a member needs no invite, and the system sets the
/// home folder of the service's user.
const LEFT_OUT: [&str; 3] = ["COEL_DATA", "COEL_INVITE", coel_os::folders::HOME];
/// A variable whose name contains one of these words is a secret, unless its value is a path.
const SECRET_WORDS: [&str; 9] =
    ["TOKEN", "KEY", "SECRET", "PASSWORD", "PASSWD", "CREDENTIALS", "AUTH", "AUTHORIZATION", "SAS"];
/// A variable whose name ends in one of these words holds a path.
const PATH_WORDS: [&str; 10] =
    ["HOME", "CACHE", "PATH", "FILE", "DIR", "PREFIX", "ENV", "FILES", "FILENAMES", "MODELS"];
/// Variables that hold lists of paths.
const PATH_LISTS: [&str; 5] =
    ["LD_LIBRARY_PATH", "SSL_CERT_DIR", "VK_DRIVER_FILES", "VK_ADD_DRIVER_FILES", "VK_ICD_FILENAMES"];

/// The variables in `all` that a node reads. Relative paths are resolved against `folder`, because a service has
/// another working directory.
pub fn select(all: impl IntoIterator<Item = (OsString, OsString)>, folder: &Path) -> anyhow::Result<Variables> {
    let named = all.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    let wanted: std::collections::BTreeMap<_, _> = named.filter(|(name, _)| is_carried(name)).collect();
    let mut variables = Variables::default();
    for (name, value) in wanted {
        let value = value.into_string().ok().filter(|value| !value.contains('\u{feff}')).with_context(|| {
            format!("{name} is not UTF-8 or has a byte order mark, which a service cannot use; correct it or unset it")
        })?;
        let value = with_absolute_paths(&name, value, folder);
        // A unit file cannot hold control characters, so such a value also goes into the private environment file.
        let is_private = is_secret(&name, &value) || value.contains(char::is_control);
        let list = if is_private { &mut variables.private } else { &mut variables.public };
        list.push((name, value));
    }
    Ok(variables)
}

fn is_carried(name: &str) -> bool {
    let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let is_read =
        Environment::reads(name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || NAMES.contains(&name);
    is_valid && is_read && !LEFT_OUT.contains(&name)
}

fn holds_path(name: &str) -> bool {
    let is_key_file = ["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT", "SERVICE_ACCOUNT"].contains(&name);
    let ends_in_path_word = name.rsplit('_').next().is_some_and(|last| PATH_WORDS.contains(&last));
    let is_exception = name.starts_with("COEL_") || name.starts_with("AWS_EXECUTION") || name.contains("DISABLE");
    is_key_file || (ends_in_path_word && !is_exception)
}

fn is_secret(name: &str, value: &str) -> bool {
    let has_secret_name = name.split('_').any(|word| SECRET_WORDS.contains(&word)) && !holds_path(name);
    // Check proxies separately: `user:password@host` has no scheme, so `is_url_with_secret` would miss it.
    let has_login = name.to_ascii_uppercase().ends_with("_PROXY") && value.contains('@');
    !value.is_empty() && (has_secret_name || has_login || is_url_with_secret(value))
}

/// Whether `text` contains a URL with credentials or a query string. A query may hold the signature of a presigned URL.
pub fn is_url_with_secret(text: &str) -> bool {
    text.split_once("://").is_some_and(|(scheme, rest)| {
        // In a Hub address, `@` precedes the revision.
        let is_hub = scheme.ends_with("hf") || rest.starts_with("huggingface.co/");
        rest.contains('?') || (rest.contains('@') && !is_hub)
    })
}

fn with_absolute_paths(name: &str, value: String, folder: &Path) -> String {
    if !holds_path(name) {
        return value;
    }
    let absolute = |path: &str| {
        let is_kept = path.is_empty() || path.starts_with(['/', '~', '$', '%', '"', '\'']);
        if is_kept { path.to_owned() } else { folder.join(path).display().to_string() }
    };
    if !PATH_LISTS.contains(&name) {
        return absolute(&value);
    }
    let paths = std::env::split_paths(&value).map(|path| absolute(&path.to_string_lossy()));
    std::env::join_paths(paths).map_or_else(|_| value.clone(), |paths| paths.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(name: &str, value: &str) -> Variables {
        super::select([(name.into(), value.into())], Path::new("/work")).unwrap()
    }

    #[test]
    fn settings_go_to_the_unit() {
        for (name, value) in [
            ("COEL_KV_TOKENS", "4096"),
            ("COEL_MODEL", "hf://org/name@v2"),
            ("HF_ENDPOINT", "https://mirror.example"),
            ("HF_TOKEN_PATH", "/etc/token"),
            ("https_proxy", "http://proxy:3128"),
            ("NO_PROXY", "localhost,.lan"),
            ("CUDA_VISIBLE_DEVICES", ""),
            ("AWS_REGION", "eu-west-1"),
            ("SSL_CERT_FILE", "/etc/ca.pem"),
        ] {
            assert_eq!(select(name, value), Variables { public: vec![(name.into(), value.into())], private: vec![] });
        }
    }

    #[test]
    fn secrets_go_to_the_file() {
        for (name, value) in [
            ("COEL_API_KEY", "k"),
            ("COEL_MODEL", "https://host/model?sig=s"),
            ("HF_TOKEN", "t"),
            ("HUGGING_FACE_HUB_TOKEN", "t"),
            ("HF_ENDPOINT", "https://me:pw@mirror.example"),
            ("HTTPS_PROXY", "http://me:p/w@proxy:3128"),
            ("http_proxy", "me:pw@proxy:3128"),
            ("AWS_ACCESS_KEY_ID", "i"),
            ("AWS_SECRET_ACCESS_KEY", "s"),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "s"),
            ("AZURE_CLIENT_SECRET", "s"),
            ("GOOGLE_SERVICE_ACCOUNT_KEY", "{\n}"),
        ] {
            assert_eq!(select(name, value), Variables { public: vec![], private: vec![(name.into(), value.into())] });
        }
    }

    #[test]
    fn other_variables_are_not_inherited() {
        for name in [
            "PATH",
            coel_os::folders::HOME,
            "COEL_DATA",
            "COEL_INVITE",
            "GITHUB_TOKEN",
            "AZURE_OPENAI_API_KEY",
            "HF_A-B",
        ] {
            assert_eq!(select(name, "x"), Variables::default(), "{name}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_value_must_be_utf8() {
        use std::os::unix::ffi::OsStringExt;
        let latin = [("HF_HOME".into(), OsString::from_vec(vec![0xe9]))];
        assert!(super::select(latin, Path::new("/")).unwrap_err().to_string().starts_with("HF_HOME is not UTF-8"));
    }

    #[cfg(unix)]
    #[test]
    fn relative_paths_become_absolute() {
        for (name, value, expected) in [
            ("HF_HOME", "hf", "/work/hf"),
            ("HF_HUB_CACHE", "~/hub", "~/hub"),
            ("LD_LIBRARY_PATH", "lib:/opt/cuda/lib:", "/work/lib:/opt/cuda/lib:"),
            ("GOOGLE_APPLICATION_CREDENTIALS", "key.json", "/work/key.json"),
            ("COEL_NAME", "attic", "attic"),
        ] {
            assert_eq!(select(name, value).public, [(name.into(), expected.into())]);
        }
    }
}
