//! Merges the variables of a command with those of the node that runs it.
//!
//! The command's variables win. Variables that belong together are replaced together, so credentials are never mixed,
//! and the node's variables and credential files are not used for an endpoint that the command chose.

use super::{Environment, FALLBACK_HOME};

/// The endpoint and credential variables of one service.
pub(super) struct Service {
    pub endpoints: &'static [&'static str],
    pub credentials: &'static [&'static str],
}

pub(super) const SERVICES: [Service; 4] = [
    Service {
        endpoints: &["HF_ENDPOINT"],
        credentials: &["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN", "HF_TOKEN_PATH", "HF_PROFILE"],
    },
    Service {
        endpoints: &["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"],
        credentials: &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_TOKEN",
            "AWS_PROFILE",
            "AWS_DEFAULT_PROFILE",
            "AWS_SHARED_CREDENTIALS_FILE",
            "AWS_CONFIG_FILE",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_ROLE_ARN",
            "AWS_SKIP_SIGNATURE",
        ],
    },
    Service {
        endpoints: &["GOOGLE_BASE_URL"],
        credentials: &[
            "GOOGLE_APPLICATION_CREDENTIALS",
            "GOOGLE_SERVICE_ACCOUNT",
            "GOOGLE_SERVICE_ACCOUNT_PATH",
            "GOOGLE_SERVICE_ACCOUNT_KEY",
            "GOOGLE_BEARER_TOKEN",
            "GOOGLE_SKIP_SIGNATURE",
            "SERVICE_ACCOUNT",
        ],
    },
    Service {
        endpoints: &["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"],
        credentials: &[
            "AZURE_STORAGE_ACCOUNT_KEY",
            "AZURE_STORAGE_ACCESS_KEY",
            "AZURE_STORAGE_MASTER_KEY",
            "AZURE_STORAGE_SAS_KEY",
            "AZURE_STORAGE_SAS_TOKEN",
            "AZURE_STORAGE_TOKEN",
            "AZURE_STORAGE_CLIENT_SECRET",
            "AZURE_CLIENT_SECRET",
            "AZURE_FEDERATED_TOKEN_FILE",
            "AZURE_USE_AZURE_CLI",
            "AZURE_SKIP_SIGNATURE",
        ],
    },
];

const CACHES: [&str; 2] = ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"];

/// Different names for one setting.
const ALIASES: [&[&str]; 7] = [
    &CACHES,
    &["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"],
    &["AWS_REGION", "AWS_DEFAULT_REGION"],
    &["http_proxy", "HTTP_PROXY"],
    &["https_proxy", "HTTPS_PROXY"],
    &["all_proxy", "ALL_PROXY"],
    &["no_proxy", "NO_PROXY"],
];

impl Environment {
    /// This environment, overridden by the variables of a command.
    pub(crate) fn overridden_by(&self, command: &Self) -> Self {
        let sets_any = |names: &[&str]| names.iter().any(|name| command.get(name).is_some());
        let mut merged = self.0.clone();
        let mut unset = |names: &[&str]| merged.retain(|name, _| !names.contains(&name.as_str()));
        let mut keeps_home = true;
        for Service { endpoints, credentials } in &SERVICES {
            let is_moved = command.first_of(endpoints).is_some_and(|url| Some(url) != self.first_of(endpoints));
            if is_moved {
                unset(endpoints);
                unset(&["HOME"]);
                keeps_home = false;
            }
            if is_moved || sets_any(credentials) {
                unset(credentials);
            }
        }
        if sets_any(&["HF_HOME"]) {
            unset(&CACHES);
        }
        ALIASES.into_iter().filter(|names| sets_any(names)).for_each(unset);
        let command_variables = command.0.iter().filter(|(name, _)| command.get(name).is_some());
        merged.extend(command_variables.map(|(name, value)| (name.clone(), value.clone())));
        // Keep the node's home as a fallback: the node may run as another user, who cannot read the command's home.
        if keeps_home && let Some(home) = self.get("HOME") {
            merged.insert(FALLBACK_HOME.to_owned(), home.to_owned());
        }
        if command.get("HF_ENDPOINT").is_some_and(|url| url != self.hugging_face_endpoint()) {
            // The token file of the node counts as one of its credentials.
            let file = command.hugging_face_token_file().and_then(|file| file.into_os_string().into_string().ok());
            merged.insert("HF_TOKEN_PATH".into(), file.unwrap_or_else(|| coel_os::file::NULL.into()));
        }
        Self(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(node: &[(&str, &str)], command: &[(&str, &str)]) -> Environment {
        Environment::new(node.iter().copied()).overridden_by(&Environment::new(command.iter().copied()))
    }

    fn token(environment: &Environment) -> Option<String> {
        environment.hugging_face_token().unwrap().map(|token| token.reveal().to_owned())
    }

    #[test]
    fn the_command_wins_and_the_node_fills_the_gaps() {
        let node = [("HF_TOKEN", "node"), ("HF_ENDPOINT", "http://a"), ("HF_HUB_CACHE", "/node"), ("http_proxy", "p")];
        let same = merged(&node, &[("HF_TOKEN", ""), ("HF_ENDPOINT", "http://a")]);
        assert_eq!((token(&same).unwrap().as_str(), same.hugging_face_endpoint()), ("node", "http://a"));
        let own = merged(&node, &[("HUGGING_FACE_HUB_TOKEN", "command"), ("HF_HOME", "/command"), ("HTTP_PROXY", "q")]);
        assert_eq!(token(&own).unwrap(), "command");
        assert_eq!(own.hugging_face_cache("m").unwrap().to_str(), Some("/command/hub/m"));
        assert_eq!(own.proxy("http"), Some("q"));
        assert_eq!(token(&merged(&[("HF_PROFILE", "node")], &[("HF_TOKEN", "command")])).unwrap(), "command");
        assert!(!merged(&[("TRANSFORMERS_OFFLINE", "1")], &[("HF_HUB_OFFLINE", "0")]).is_offline());
    }

    #[test]
    fn the_nodes_credentials_do_not_go_to_the_commands_endpoint() {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("token"), "file").unwrap();
        let home = ("HF_HOME", home.path().to_str().unwrap());
        let mirror = ("HF_ENDPOINT", "http://mirror");
        assert_eq!(token(&merged(&[("HF_TOKEN", "node"), home], &[mirror])), None);
        assert_eq!(token(&merged(&[("HF_TOKEN", "node")], &[mirror, home])).unwrap(), "file");
        let node = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SESSION_TOKEN", "t"), ("AWS_ENDPOINT_URL_S3", "http://a")];
        let moved = merged(&node, &[("AWS_ENDPOINT", "http://b")]);
        assert_eq!(moved.lowercase("AWS_").collect::<Vec<_>>(), [("aws_endpoint".to_owned(), "http://b")]);
        assert_eq!(merged(&[("HOME", home.1)], &[("AWS_ENDPOINT", "http://b")]).in_home("token"), None);
        assert_eq!(token(&merged(&[home], &[("HF_HUB_CACHE", "/other")])).unwrap(), "file", "the Hub is the same");
        assert_eq!(merged(&node, &[("AWS_ACCESS_KEY_ID", "other")]).get("AWS_SESSION_TOKEN"), None);
    }

    #[test]
    fn files_missing_from_the_commands_home_are_found_in_the_nodes() {
        let [node, command] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let both = merged(&[("HOME", node.path().to_str().unwrap())], &[("HOME", command.path().to_str().unwrap())]);
        assert_eq!(both.in_home("file").unwrap(), command.path().join("file"));
        std::fs::write(node.path().join("file"), "").unwrap();
        assert_eq!(both.in_home("file").unwrap(), node.path().join("file"));
        std::fs::write(command.path().join("file"), "").unwrap();
        assert_eq!(both.in_home("file").unwrap(), command.path().join("file"));
    }
}
