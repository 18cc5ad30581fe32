//! Sends a request with the user's token, or without it if the server rejects the token.
//!
//! The Hub answers 401 to an expired token even for a public file, which it serves to anyone without one.

use super::Http;
use crate::environment::Secret;
use crate::error::Problem;
use coel_os::sync::lock;
use reqwest::{Method, Response, StatusCode, Url};
use std::ops::Range;

impl Http {
    /// Whether the server answered 401 the last time that it got `token`.
    pub(crate) fn has_rejected(&self, token: &Secret) -> bool {
        lock(&self.rejected).as_ref() == Some(token)
    }

    /// Sends one request, and repeats it at most once with or without the token.
    pub(super) async fn send(
        &self,
        method: Method,
        url: &Url,
        token: Option<&Secret>,
        range: Option<&Range<u64>>,
    ) -> Result<Response, Problem> {
        let send = |token| self.send_once(method.clone(), url, token, range);
        let Some(token) = token else { return send(None).await };
        // A rejected token still gets another try where it is needed, because the rejection may have been an outage.
        let mut refusal = None;
        if self.has_rejected(token) {
            let anonymous = send(None).await?;
            if !matches!(anonymous.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                return Ok(anonymous);
            }
            refusal = Some(anonymous);
        }
        let response = send(Some(token)).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            lock(&self.rejected).take_if(|rejected| rejected == token);
            return Ok(response);
        }
        if lock(&self.rejected).replace(token.clone()).as_ref() != Some(token) {
            tracing::warn!("the Hub rejects the token as invalid or expired; reading without it");
        }
        match refusal {
            Some(anonymous) => Ok(anonymous),
            None => send(None).await,
        }
    }
}
