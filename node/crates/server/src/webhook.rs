//! Posts JSON to a URL that the user has given. The URL may be a secret, so messages name only its origin.

use crate::sql::json::base64;
use jiff::Timestamp;
use jiff::fmt::rfc2822;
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
    #[error("responded with {status}")]
    Status {
        /// That status.
        status: StatusCode,
        /// The delay that `Retry-After` asks for; zero without that header.
        retry_after: Duration,
    },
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
            let header = response.headers().get("retry-after").and_then(|value| value.to_str().ok());
            let retry_after =
                header.and_then(|value| parse_retry_after(value, Timestamp::now())).unwrap_or_default();
            return Err(PostError::Status { status: response.status(), retry_after });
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

/// Parses a number of seconds, or a date.
fn parse_retry_after(value: &str, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = value.parse() {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    rfc2822::parse(value).ok()?.timestamp().duration_since(now).try_into().ok()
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

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        let seconds =
            |value| parse_retry_after(value, Timestamp::UNIX_EPOCH).map(|delay| delay.as_secs_f64());
        assert_eq!(
            ["120", "0.5", "Thu, 01 Jan 1970 00:01:00 GMT"].map(seconds),
            [120.0, 0.5, 60.0].map(Some)
        );
        assert_eq!(["", "-1", "NaN", "1e99", "Wed, 31 Dec 1969 00:00:00 GMT"].map(seconds), [None; 5]);
    }
}
