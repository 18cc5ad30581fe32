//! The standard environment variables for endpoints, proxies and credentials.
//!
//! Values are sent only to the service that they belong to, and are never displayed. The process environment is read
//! once, by [`Environment::of_process`], so tests need no global state.

mod overlay;

use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::Problem;
use crate::text;

const TOKEN_VARIABLES: [&str; 2] = ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"];

/// A string that is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(String);

impl Secret {
    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(not shown)")
    }
}

/// The variables that configure cloud access. `Debug` prints only their names. The serialized form includes the values,
/// and is only for passing a command's variables to the node on the same machine.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Environment(BTreeMap<String, String>);

/// Name prefixes of the relevant variables.
const PREFIXES: [&str; 5] = ["HF_", "HUGGING_FACE_", "HUGGINGFACE_", "AWS_", "GCE_METADATA_"];
const PROXIES: [&str; 4] = ["http_proxy", "https_proxy", "all_proxy", "no_proxy"];
const NAMES: [&str; 5] = ["SERVICE_ACCOUNT", "IDENTITY_ENDPOINT", "TRANSFORMERS_OFFLINE", "XDG_CACHE_HOME", "HOME"];
/// Suffixes of the variables that hold paths.
const PATH_SUFFIXES: [&str; 6] = ["HOME", "_CACHE", "_PATH", "_FILE", "_CREDENTIALS", "SERVICE_ACCOUNT"];
/// The key that stores the node's home folder when a command overrides `HOME`.
const FALLBACK_HOME: &str = "(fallback home)";

impl Environment {
    /// Reads this process's variables. Relative paths are made absolute, so that another process can use them.
    pub fn of_process() -> Self {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok().filter(|name| Self::reads(name))?;
            Some((name, value.into_string().ok()?))
        });
        // Windows does not set `HOME`.
        let home = coel_os::folders::home().and_then(|home| Some(("HOME".to_owned(), home.to_str()?.to_owned())));
        Self(variables.chain(home).collect()).with_absolute_paths()
    }

    /// Whether a variable of this name can affect cloud access. Keys for a provider's other products, such as
    /// `AZURE_OPENAI_API_KEY`, are excluded.
    pub fn reads(name: &str) -> bool {
        let key = name.to_ascii_lowercase();
        match name.split_once('_') {
            Some(("GOOGLE", _)) => key.parse::<GoogleConfigKey>().is_ok(),
            Some(("AZURE", _)) => key.parse::<AzureConfigKey>().is_ok(),
            _ => {
                PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                    || NAMES.contains(&name)
                    || PROXIES.contains(&key.as_str())
            }
        }
    }

    fn with_absolute_paths(mut self) -> Self {
        let paths = self.0.keys().filter(|name| PATH_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)));
        let absolute = |name: &String| {
            let path = std::path::absolute(self.path(name)?).ok()?;
            Some((name.clone(), path.into_os_string().into_string().ok()?))
        };
        let paths: Vec<_> = paths.filter_map(absolute).collect();
        self.0.extend(paths);
        self
    }

    /// An environment with only these variables.
    pub fn new<N: Into<String>, V: Into<String>>(variables: impl IntoIterator<Item = (N, V)>) -> Self {
        Self(variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect())
    }

    /// A variable's unquoted value; `None` if it is unset or empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| text::unquote(value)).filter(|value| !value.is_empty())
    }

    /// The value of the first of these variables that is set.
    pub(crate) fn first_of(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.get(name))
    }

    /// Whether a boolean variable is true.
    pub(crate) fn is_true(&self, name: &str) -> bool {
        let is_on = |value: &str| ["1", "true", "yes", "y", "on"].iter().any(|on| value.eq_ignore_ascii_case(on));
        self.get(name).is_some_and(is_on)
    }

    /// A variable that holds a path, with a leading `~`, `$HOME` or systemd's `%h` expanded.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        let path = Path::new(self.get(name)?);
        match ["~", "$HOME", "${HOME}", "%h"].into_iter().find_map(|home| path.strip_prefix(home).ok()) {
            // System services run without HOME.
            Some(rest) => Some(self.get("HOME").map(PathBuf::from).or_else(std::env::home_dir)?.join(rest)),
            None => Some(path.to_owned()),
        }
    }

    /// A path in the home folder: the command's, unless the path exists only in the node's.
    pub(crate) fn in_home(&self, relative: &str) -> Option<PathBuf> {
        let mut paths = ["HOME", FALLBACK_HOME].into_iter().filter_map(|name| Some(self.path(name)?.join(relative)));
        let existing = paths.clone().find(|path| path.exists());
        existing.or_else(|| paths.next())
    }

    /// The variables with this prefix, with names lower-cased for `object_store`.
    pub(crate) fn lowercase(&self, prefix: &str) -> impl Iterator<Item = (String, &str)> {
        let names = self.0.keys().filter(move |name| name.starts_with(prefix));
        names.filter_map(|name| Some((name.to_ascii_lowercase(), self.get(name)?)))
    }

    /// The proxy variable for `scheme`. As in curl, the lower-case name takes precedence.
    pub(crate) fn proxy(&self, scheme: &str) -> Option<&str> {
        let name = format!("{scheme}_proxy");
        self.get(&name).or_else(|| self.get(&name.to_ascii_uppercase()))
    }

    /// The Hub's base URL.
    pub(crate) fn hugging_face_endpoint(&self) -> &str {
        self.get("HF_ENDPOINT").unwrap_or("https://huggingface.co")
    }

    /// The Hugging Face token, from a variable or from the token file of `huggingface_hub`. The file is read on each
    /// call, so a login takes effect without a restart.
    ///
    /// # Errors
    /// If `HF_PROFILE` names no stored token, or if the file is not text. One that cannot be opened means no token: a
    /// service may have no access to home folders.
    pub(crate) fn hugging_face_token(&self) -> Result<Option<Secret>, Problem> {
        if let Some(profile) = self.get("HF_PROFILE") {
            let unknown = || {
                Problem::Environment(format!(
                    "the profile {profile:?} (HF_PROFILE) has no stored token; run `hf auth login`"
                ))
            };
            return self.token_of_profile(profile).map(Some).ok_or_else(unknown);
        }
        if let Some(token) = self.first_of(&TOKEN_VARIABLES) {
            return Ok(Some(Secret(token.to_owned())));
        }
        let Some(file) = self.hugging_face_token_file() else { return Ok(None) };
        match text::read(&file, text::SETTINGS_BYTES_MAX) {
            Ok(text) => Ok(Some(text::unquote(&text).to_owned()).filter(|token| !token.is_empty()).map(Secret)),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(Problem::Environment(format!("{}: {error}", file.display())))
            }
            Err(_) => Ok(None),
        }
    }

    /// The token of a browser login, which `huggingface_hub` stores beside its token file.
    fn token_of_profile(&self, profile: &str) -> Option<Secret> {
        let file = self.hugging_face_token_file()?.with_file_name("stored_tokens");
        let stored = text::read(&file, text::SETTINGS_BYTES_MAX).ok()?;
        text::section(&stored, &[&format!("oauth-{profile}")])?.remove("hf_token").map(Secret)
    }

    /// The variable or the file that the token comes from.
    pub(crate) fn hugging_face_token_origin(&self) -> Option<String> {
        let variable = ["HF_PROFILE"].into_iter().chain(TOKEN_VARIABLES).find(|name| self.get(name).is_some());
        variable.map(str::to_owned).or_else(|| Some(self.hugging_face_token_file()?.display().to_string()))
    }

    fn hugging_face_token_file(&self) -> Option<PathBuf> {
        self.path("HF_TOKEN_PATH").or_else(|| self.in_hugging_face_home("token"))
    }

    /// A folder in the Hugging Face cache.
    pub(crate) fn hugging_face_cache(&self, folder: &str) -> Option<PathBuf> {
        let cache = self.path("HF_HUB_CACHE").or_else(|| self.path("HUGGINGFACE_HUB_CACHE"));
        cache.map(|cache| cache.join(folder)).or_else(|| self.in_hugging_face_home(&format!("hub/{folder}")))
    }

    fn in_hugging_face_home(&self, relative: &str) -> Option<PathBuf> {
        let home = self.path("HF_HOME").or_else(|| Some(self.path("XDG_CACHE_HOME")?.join("huggingface")));
        home.map(|home| home.join(relative)).or_else(|| self.in_home(&format!(".cache/huggingface/{relative}")))
    }

    /// Whether requests to the Hugging Face Hub are forbidden. `HF_HUB_OFFLINE` decides if it is set, even to false.
    pub(crate) fn is_offline(&self) -> bool {
        self.is_true(if self.get("HF_HUB_OFFLINE").is_some() { "HF_HUB_OFFLINE" } else { "TRANSFORMERS_OFFLINE" })
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_comes_from_a_variable_or_the_token_file() {
        let home = tempfile::tempdir().unwrap();
        let folder = home.path().join(".cache/huggingface");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("token"), "hf_file\n").unwrap();
        let of_file = Environment::new([("HOME", home.path().to_str().unwrap()), ("HF_TOKEN", "")]);
        assert_eq!(of_file.hugging_face_token().unwrap().unwrap().reveal(), "hf_file");
        let both = Environment::new([("HOME", home.path().to_str().unwrap()), ("HF_TOKEN", "hf_variable")]);
        assert_eq!(both.hugging_face_token().unwrap().unwrap().reveal(), "hf_variable");
        assert_eq!(Environment::default().hugging_face_token().unwrap(), None);
    }

    #[test]
    fn a_profile_overrides_every_other_token() {
        let home = tempfile::tempdir().unwrap();
        let stored = "[me]\nhf_token = hf_named\n\n[oauth-me]\nhf_token = hf_login\nexpires_at = 1\n";
        std::fs::write(home.path().join("stored_tokens"), stored).unwrap();
        let token = |profile| {
            let variables =
                [("HF_HOME", home.path().to_str().unwrap()), ("HF_TOKEN", "hf_variable"), ("HF_PROFILE", profile)];
            Environment::new(variables).hugging_face_token()
        };
        assert_eq!(token("me").unwrap().unwrap().reveal(), "hf_login");
        assert!(token("typo").unwrap_err().to_string().contains("\"typo\" (HF_PROFILE)"));
    }

    #[test]
    fn the_cache_is_where_huggingface_hub_keeps_it() {
        let variables = [
            ("HOME", "/home/me", "/home/me/.cache/huggingface/hub/m"),
            ("XDG_CACHE_HOME", "/xdg", "/xdg/huggingface/hub/m"),
            ("HF_HOME", "~/hf", "/home/me/hf/hub/m"),
            ("HUGGINGFACE_HUB_CACHE", "/old", "/old/m"),
            ("HF_HUB_CACHE", "/new", "/new/m"),
        ];
        for (last, (.., expected)) in variables.iter().enumerate() {
            let environment = Environment::new(variables[..=last].iter().map(|(name, value, _)| (*name, *value)));
            assert_eq!(environment.hugging_face_cache("m").unwrap(), Path::new(expected));
        }
        assert_eq!(Environment::default().hugging_face_cache("m"), None);
    }

    #[test]
    fn relative_paths_are_relative_to_this_process() {
        let environment = Environment::new([("HF_HOME", "hf"), ("HF_TOKEN", "hf"), ("HF_TOKEN_PATH", "")]);
        let environment = environment.with_absolute_paths();
        assert_eq!(environment.path("HF_HOME").unwrap(), std::env::current_dir().unwrap().join("hf"));
        assert_eq!((environment.get("HF_TOKEN"), environment.get("HF_TOKEN_PATH")), (Some("hf"), None));
    }

    #[test]
    fn only_variables_that_are_used_are_read() {
        let services = overlay::SERVICES.iter().flat_map(|service| service.endpoints.iter().chain(service.credentials));
        let others =
            ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_USE_EMULATOR", "AZURE_TENANT_ID", "https_proxy", "NO_PROXY"];
        let missed: Vec<_> = services.chain(&others).filter(|name| !Environment::reads(name)).collect();
        assert!(missed.is_empty(), "{missed:?}");
        for name in ["AZURE_OPENAI_API_KEY", "GOOGLE_API_KEY", "npm_config_proxy", "PATH"] {
            assert!(!Environment::reads(name), "{name}");
        }
    }

    #[test]
    fn values_are_not_shown() {
        let environment = Environment::new([("HF_TOKEN", "hf_secret"), ("AWS_SECRET_ACCESS_KEY", "aws_secret")]);
        let shown = format!("{environment:?} {:?}", environment.hugging_face_token());
        assert!(shown.contains("HF_TOKEN") && !shown.contains("secret"), "{shown}");
    }
}
