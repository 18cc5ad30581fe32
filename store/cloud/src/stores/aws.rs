//! S3 settings from the environment and from the AWS CLI's `credentials` and `config` files.
//!
//! Variables override the profile, as in the AWS CLI. Values from these files never appear in an error.

use crate::environment::Environment;
use crate::error::Problem;
use crate::text::{Section, section};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use std::io::ErrorKind;

/// Profile keys for ways of logging in that need the AWS CLI.
const UNSUPPORTED: [&str; 5] =
    ["sso_session", "sso_start_url", "credential_process", "source_profile", "credential_source"];

/// A builder with the endpoint, region and credentials that the environment selects.
pub(super) fn builder(environment: &Environment) -> Result<AmazonS3Builder, Problem> {
    let named = environment.first_of(&["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]);
    let profile = profile(environment, named.unwrap_or("default"))?;
    let has_login = environment.first_of(&["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]).is_some()
        || environment.get("AWS_WEB_IDENTITY_TOKEN_FILE").is_some()
        || environment.is_true("AWS_SKIP_SIGNATURE");
    if let Some(name) = named.filter(|_| !has_login) {
        check(name, profile.as_ref())?;
    }
    let mut settings = vec![("endpoint_url", Key::Endpoint)];
    if environment.get("AWS_DEFAULT_REGION").is_none() {
        settings.push(("region", Key::Region));
    }
    if !has_login {
        settings.extend([
            ("aws_access_key_id", Key::AccessKeyId),
            ("aws_secret_access_key", Key::SecretAccessKey),
            ("aws_session_token", Key::Token),
            ("role_arn", Key::RoleArn),
            ("web_identity_token_file", Key::WebIdentityTokenFile),
        ]);
    }
    let mut builder = AmazonS3Builder::new();
    for (name, key) in settings {
        if let Some(value) = profile.as_ref().and_then(|profile| profile.get(name)) {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(endpoint) = environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
        builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
    }
    for (name, value) in environment.lowercase("AWS_") {
        if let Ok(key) = name.parse() {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Rejects a profile that was asked for by name and cannot be used.
fn check(name: &str, profile: Option<&Section>) -> Result<(), Problem> {
    let Some(profile) = profile else {
        return Err(Problem::Environment(format!(
            "the AWS profile {name:?} (AWS_PROFILE) is not in ~/.aws/credentials or ~/.aws/config"
        )));
    };
    match UNSUPPORTED.into_iter().find(|key| profile.contains_key(*key)) {
        Some(key) if !profile.contains_key("aws_access_key_id") => Err(Problem::Environment(format!(
            "the AWS profile {name:?} uses {key}, which is not supported; run \
             `eval \"$(aws configure export-credentials --format env)\"` first"
        ))),
        _ => Ok(()),
    }
}

/// The keys of a profile from both files; `credentials` overrides `config`.
fn profile(environment: &Environment, name: &str) -> Result<Option<Section>, Problem> {
    let config_header = format!("profile {name}");
    let config_headers = if name == "default" { vec![name, &config_header] } else { vec![&*config_header] };
    let mut profile = None::<Section>;
    for (variable, file, headers) in [
        ("AWS_CONFIG_FILE", ".aws/config", config_headers),
        ("AWS_SHARED_CREDENTIALS_FILE", ".aws/credentials", vec![name]),
    ] {
        let Some(path) = environment.path(variable).or_else(|| environment.in_home(file)) else { continue };
        let text = match crate::text::read(&path, crate::text::SETTINGS_BYTES_MAX) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            // A service may have no access to home folders.
            Err(error) if error.kind() != ErrorKind::InvalidData && environment.get(variable).is_none() => continue,
            Err(error) => return Err(Problem::Environment(format!("{} ({variable}): {error}", path.display()))),
        };
        if let Some(section) = section(&text, &headers) {
            profile.get_or_insert_default().extend(section);
        }
    }
    Ok(profile)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDENTIALS: &str = "[default]\r\naws_access_key_id=D\r\naws_secret_access_key = d==\r\n\
        [work] # comment\n; aws_access_key_id = old\nAWS_ACCESS_KEY_ID = W\naws_secret_access_key = w\naws_session_token = t\n";
    const CONFIG: &str = "[default]\nregion = eu-west-1\n[profile  work]\ns3 =\n  region = nested\nregion = us-west-2\n\
        [profile sso]\nsso_session = company\n[work]\nregion = not-a-profile\n";

    /// Key id, secret, session token and region.
    fn settings(variables: &[(&str, &str)]) -> Result<String, Problem> {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), CREDENTIALS).unwrap();
        std::fs::write(home.path().join(".aws/config"), CONFIG).unwrap();
        let variables = variables.iter().copied().chain([("HOME", home.path().to_str().unwrap())]);
        let builder = builder(&Environment::new(variables))?;
        let keys = [Key::AccessKeyId, Key::SecretAccessKey, Key::Token, Key::Region];
        Ok(keys.map(|key| builder.get_config_value(&key).unwrap_or_else(|| "-".into())).join(" "))
    }

    #[test]
    fn variables_override_the_profile() {
        assert_eq!(settings(&[]).unwrap(), "D d== - eu-west-1");
        assert_eq!(settings(&[("AWS_PROFILE", "work")]).unwrap(), "W w t us-west-2");
        assert_eq!(settings(&[("AWS_DEFAULT_REGION", "r")]).unwrap(), "D d== - r");
        let keys = [("AWS_PROFILE", "work"), ("AWS_ACCESS_KEY_ID", "E"), ("AWS_SECRET_ACCESS_KEY", "e")];
        assert_eq!(settings(&keys).unwrap(), "E e - us-west-2");
        assert_eq!(settings(&[("AWS_SHARED_CREDENTIALS_FILE", "~/none")]).unwrap(), "- - - eu-west-1");
    }

    #[test]
    fn a_file_that_is_not_text_is_named() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join(".aws")).unwrap();
        std::fs::write(home.path().join(".aws/credentials"), b"[default]\nkey = \xe9a").unwrap();
        let environment = Environment::new([("HOME", home.path().to_str().unwrap())]);
        let error = profile(&environment, "default").unwrap_err().to_string();
        assert!(error.contains("credentials") && error.contains("line 2 is not UTF-8"), "{error}");
    }

    #[test]
    fn an_unusable_profile_is_named() {
        let error = |name| settings(&[("AWS_PROFILE", name)]).unwrap_err().to_string();
        assert!(error("typo").contains("\"typo\" (AWS_PROFILE) is not in"), "{}", error("typo"));
        assert!(error("sso").contains("sso_session") && error("sso").contains("export-credentials"));
    }
}
