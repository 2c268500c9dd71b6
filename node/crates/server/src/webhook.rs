//! Posts JSON to a URL that the user has given. The URL may be a secret, so messages name only its origin.

use crate::sql::json::base64;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::StatusCode;
use ureq::tls::{RootCerts, TlsConfig};
use url::Url;

/// Up to this much of a response body is drained, so that the connection can be reused.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// Why a request wasn't acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum PostError {
    /// There is no response.
    #[error("is not responding ({0})")]
    Unreachable(ureq::Error),
    /// The status isn't 2xx.
    #[error("responded with {0}")]
    Status(StatusCode),
}

/// A client for one URL.
#[derive(Clone)]
pub struct WebhookClient {
    agent: ureq::Agent,
    url: Url,
    authorization: Option<String>,
}

impl WebhookClient {
    /// `timeout` applies to each phase of a request. A user and a password in the URL are sent as `Authorization`.
    pub fn new(mut url: Url, timeout: Duration) -> WebhookClient {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::PlatformVerifier)
            .unversioned_rustls_crypto_provider(provider);
        // A redirect would turn the POST into a GET.
        let config = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0);
        let timeout = Some(timeout);
        let config = config.tls_config(tls.build()).timeout_resolve(timeout).timeout_connect(timeout);
        let config = config.timeout_per_write(timeout).timeout_recv_response(timeout);
        let agent = config.timeout_recv_body(timeout).build().into();

        let user = format!("{}:{}", decoded(url.username()), decoded(url.password().unwrap_or_default()));
        let mut authorization = b"Basic ".to_vec();
        base64(user.as_bytes(), &mut authorization);
        let authorization = String::from_utf8(authorization).ok().filter(|_| user != ":");
        let _ = url.set_username("").and_then(|()| url.set_password(None));
        WebhookClient { agent, url, authorization }
    }

    /// The URL's scheme, host and port.
    pub fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Posts a body, with a further header if one is given. Blocks.
    pub fn post(&self, body: &[u8], header: Option<(&str, String)>) -> Result<(), PostError> {
        let mut request = self.agent.post(self.url.as_str()).header("content-type", "application/json");
        for (name, value) in
            self.authorization.clone().map(|value| ("authorization", value)).into_iter().chain(header)
        {
            request = request.header(name, value);
        }
        let mut response = request.send(body).map_err(|error| match error {
            ureq::Error::BadUri(_) => PostError::Unreachable(ureq::Error::BadUri(self.origin())),
            error => PostError::Unreachable(error),
        })?;
        if !response.status().is_success() {
            return Err(PostError::Status(response.status()));
        }
        let _ = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        Ok(())
    }
}

impl std::fmt::Debug for WebhookClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "WebhookClient({})", self.origin())
    }
}

/// Percent-decodes the user name or password of a URL.
fn decoded(text: &str) -> String {
    let text = text.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    form_urlencoded::parse(text.as_bytes()).map(|(text, _)| text.into_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_may_contain_credentials() {
        let url: Url = "https://ann:a%20b%2B%26c@example.org/x".parse().unwrap();
        assert_eq!(decoded(url.password().unwrap()), "a b+&c");
        let client = WebhookClient::new(url, Duration::from_secs(1));
        assert_eq!(client.url.as_str(), "https://example.org/x");
        assert_eq!(client.authorization.unwrap(), "Basic YW5uOmEgYismYw==");
    }
}
