//! Routes `object_store`'s requests through this crate's client and response validation.

use super::{Http, asked_range, check_response, unanswered, unreachable};
use async_trait::async_trait;
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Url;
use reqwest::header::{AUTHORIZATION, RANGE};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The connect timeout that `object_store` sets for instance metadata services, and for nothing else.
const METADATA_CONNECT: Duration = Duration::from_secs(1);

/// Makes the clients of one store. Requests are signed by `object_store` and follow no redirect.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    http: Arc<Http>,
    /// Replaces the default hosts of Google's metadata server.
    metadata_host: Option<String>,
    uses_metadata: Arc<AtomicBool>,
}

impl Connector {
    pub(crate) fn new(http: &Arc<Http>, metadata_host: Option<&str>) -> Self {
        Self { http: Arc::clone(http), metadata_host: metadata_host.map(str::to_owned), uses_metadata: Arc::default() }
    }

    /// Whether the store was built without credentials and will ask an instance metadata service for them.
    pub(crate) fn uses_metadata(&self) -> bool {
        self.uses_metadata.load(Ordering::Relaxed)
    }
}

/// The connect timeout of these options, unless it is `object_store`'s default.
fn connect_timeout(options: &ClientOptions) -> Option<Duration> {
    let timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout)?;
    let default = ClientOptions::default().get_config_value(&ClientConfigKey::ConnectTimeout);
    if default.as_ref() == Some(&timeout) {
        return None;
    }
    humantime::parse_duration(&timeout).ok()
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let timeout = connect_timeout(options);
        let client = timeout.map_or_else(|| Ok(self.http.client.clone()), |timeout| self.http.settings.client(timeout));
        let client =
            client.map_err(|problem| object_store::Error::Generic { store: "HTTP", source: problem.into() })?;
        let is_metadata = timeout == Some(METADATA_CONNECT);
        self.uses_metadata.fetch_or(is_metadata, Ordering::Relaxed);
        let has_proxy = self.http.settings.has_proxy();
        Ok(HttpClient::new(Service { client, has_proxy, metadata_host: self.metadata_host.clone() }))
    }
}

#[derive(Debug)]
struct Service {
    client: reqwest::Client,
    has_proxy: bool,
    metadata_host: Option<String>,
}

impl Service {
    /// Applies the metadata host override. `object_store` reads that host only from the process environment, and
    /// otherwise uses the default address.
    fn url(&self, uri: &http::Uri) -> Result<Url, url::ParseError> {
        match &self.metadata_host {
            Some(host) if uri.path().starts_with("/computeMetadata/") => {
                Url::parse(&format!("http://{host}{}", uri.path_and_query().map_or("", |path| path.as_str())))
            }
            _ => Url::parse(&uri.to_string()),
        }
    }
}

#[async_trait]
impl HttpService for Service {
    /// A failure carries a [`Problem`](crate::Problem) as its source, for the caller to downcast. HTTP error statuses
    /// become such failures too, because `object_store` does not need to see them for reading.
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |problem| HttpError::new(HttpErrorKind::Unknown, problem);
        let (parts, body) = request.into_parts();
        let url = self.url(&parts.uri).map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let asked = parts.headers.get(RANGE).and_then(|value| value.to_str().ok()).and_then(asked_range);
        let mut outgoing = reqwest::Request::new(parts.method, url);
        *outgoing.headers_mut() = parts.headers;
        if let Some(value) = outgoing.headers_mut().get_mut(AUTHORIZATION) {
            value.set_sensitive(true);
        }
        *outgoing.body_mut() = body.as_bytes().filter(|body| !body.is_empty()).cloned().map(Into::into);
        let response =
            self.client.execute(outgoing).await.map_err(|error| failed(unanswered(error, self.has_proxy)))?;
        check_response(response.status(), response.headers(), asked.as_ref()).map_err(failed)?;
        let (parts, body) = http::Response::<reqwest::Body>::from(response).into_parts();
        let body = body.map_err(move |error| HttpError::new(HttpErrorKind::Interrupted, unreachable(error)));
        Ok(HttpResponse::from_parts(parts, HttpResponseBody::new(body)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connect_timeout_set_by_object_store_is_kept() {
        assert_eq!(connect_timeout(&ClientOptions::default()), None);
        let short = ClientOptions::default().with_connect_timeout(METADATA_CONNECT);
        assert_eq!(connect_timeout(&short), Some(METADATA_CONNECT));
    }
}
