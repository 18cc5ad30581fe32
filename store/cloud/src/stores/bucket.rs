//! Builds the client of a bucket and chooses its credentials.
//!
//! If no credentials are configured, the instance metadata service is queried once, with a short timeout. If that
//! yields none, the bucket is read anonymously.

use super::{aws, problem};
use crate::environment::Environment;
use crate::error::Problem;
use crate::http::{Connector, Http};
use crate::location::Scheme;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{CredentialProvider, ObjectStore, RetryConfig};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of the whole credential lookup. A metadata service that exists answers in milliseconds.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

/// The client of a bucket. `connect` is the usual connect timeout, which also bounds the credential lookup.
pub(super) async fn open(
    scheme: Scheme,
    bucket: &str,
    environment: &Environment,
    http: &Arc<Http>,
    connect: Duration,
) -> Result<Arc<dyn ObjectStore>, Problem> {
    let once = RetryConfig { max_retries: 0, retry_timeout: Duration::ZERO, ..RetryConfig::default() };
    let connector =
        Connector::new(http, environment.first_of(&["GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"]));
    let lookup = |skip_variables: &[&str]| {
        let is_skipped = skip_variables.iter().any(|name| environment.is_true(name));
        let timeout = if is_skipped { None } else { Some(METADATA_TIMEOUT.min(connect)) };
        Lookup { connector: connector.clone(), timeout }
    };
    match scheme {
        Scheme::S3 => {
            let builder = aws::builder(environment)?.with_bucket_name(bucket);
            let builder = builder.with_http_connector(connector.clone()).with_retry(once);
            let mut store = builder.clone().build().map_err(problem)?;
            if lookup(&["AWS_SKIP_SIGNATURE", "AWS_EC2_METADATA_DISABLED"]).finds_nothing(&**store.credentials()).await
            {
                store = builder.with_skip_signature(true).build().map_err(problem)?;
            }
            Ok(Arc::new(store))
        }
        Scheme::Gs => {
            let builder = google(environment).with_bucket_name(bucket);
            let builder = builder.with_http_connector(connector.clone()).with_retry(once);
            let mut store = builder.clone().build().map_err(problem)?;
            let has_token = environment.get("GOOGLE_BEARER_TOKEN").is_some();
            if !has_token && lookup(&["GOOGLE_SKIP_SIGNATURE"]).finds_nothing(&**store.credentials()).await {
                store = builder.with_skip_signature(true).build().map_err(problem)?;
            }
            Ok(Arc::new(store))
        }
        Scheme::Az => {
            let builder = azure(environment)?.with_container_name(bucket);
            let builder = builder.with_http_connector(connector.clone()).with_retry(once);
            let mut store = builder.clone().build().map_err(problem)?;
            if lookup(&["AZURE_SKIP_SIGNATURE"]).finds_nothing(&**store.credentials()).await {
                store = builder.with_skip_signature(true).build().map_err(problem)?;
            }
            Ok(Arc::new(store))
        }
    }
}

/// The credential lookup of one store.
struct Lookup {
    connector: Connector,
    /// `None` if the metadata service must not be asked.
    timeout: Option<Duration>,
}

impl Lookup {
    /// Whether the store depends on a metadata service and gets no credentials from it.
    async fn finds_nothing<C>(self, provider: &dyn CredentialProvider<Credential = C>) -> bool {
        if !self.connector.uses_metadata() {
            return false;
        }
        let Some(timeout) = self.timeout else { return true };
        let is_found = matches!(tokio::time::timeout(timeout, provider.get_credential()).await, Ok(Ok(_)));
        if !is_found {
            tracing::info!("no credentials found; reading the bucket anonymously");
        }
        !is_found
    }
}

fn google(environment: &Environment) -> GoogleCloudStorageBuilder {
    let mut builder = GoogleCloudStorageBuilder::new();
    let login = environment.in_home(".config/gcloud/application_default_credentials.json");
    if let Some(login) = login.filter(|login| login.is_file()) {
        builder = builder.with_application_credentials(login.to_string_lossy());
    }
    if let Some(path) = environment.get("SERVICE_ACCOUNT") {
        builder = builder.with_service_account_path(path);
    }
    for (name, value) in environment.lowercase("GOOGLE_") {
        if let Ok(key) = name.parse() {
            builder = builder.with_config(key, value);
        }
    }
    builder
}

fn azure(environment: &Environment) -> Result<MicrosoftAzureBuilder, Problem> {
    if environment.get("AZURE_STORAGE_ACCOUNT_NAME").is_none() && !environment.is_true("AZURE_STORAGE_USE_EMULATOR") {
        return Err(Problem::Environment("set AZURE_STORAGE_ACCOUNT_NAME to the container's storage account".into()));
    }
    let mut builder = MicrosoftAzureBuilder::new();
    if let Some(endpoint) = environment.get("IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    for (name, value) in environment.lowercase("AZURE_") {
        if let Ok(key) = name.parse() {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}
