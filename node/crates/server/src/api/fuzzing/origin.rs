//! The checks of a request's origin, compared with the `http` crate's parsers.
//!
//! A browser's modifying request is accepted only if `Origin` has the host and port of `Host`. Where host names are checked,
//! an accepted `Host` cannot belong to a third party, and is rejected once another domain is appended. Requests from clients
//! other than browsers are accepted.

use crate::api::origin::{has_untrusted_host, host_name, is_cross_site_write};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use std::net::IpAddr;

/// Checks one input. Its first line is the request target, and each further line a header.
pub fn run(bytes: &[u8]) {
    const OWN: &str = "db.corp.example";
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let uri = lines.next().and_then(|uri| Uri::try_from(uri).ok()).unwrap_or_default();
    let mut headers = HeaderMap::new();
    for line in lines.take(16) {
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { continue };
        let (name, value) =
            (HeaderName::from_bytes(&line[..colon]), HeaderValue::from_bytes(&line[colon + 1..]));
        if let (Ok(name), Ok(value)) = (name, value) {
            headers.append(name, value);
        }
    }
    let rebound = |headers: &HeaderMap| has_untrusted_host(&uri, headers, |name| name == OWN);
    assert!(
        !is_cross_site_write(&Method::GET, &uri, &headers)
            && !is_cross_site_write(&Method::HEAD, &uri, &headers)
    );
    let has = |name: &str| headers.contains_key(name);
    let foreign = is_cross_site_write(&Method::POST, &uri, &headers);
    if !has("sec-fetch-site") && !has("origin") {
        assert!(!foreign);
        assert!(has("accept-language") || !rebound(&headers));
    }
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.or(uri.authority().map(Authority::as_str)).map(str::to_owned);
    for origin in headers.get_all(header::ORIGIN).iter().filter(|_| !foreign) {
        let origin = origin.to_str().expect("a non-text origin is rejected");
        let host = host.as_deref().expect("without a host it is refused");
        if let (Ok(origin), Ok(host)) = (origin.parse::<Uri>(), host.parse::<Authority>())
            && let Some(from) = origin.authority()
        {
            let default_port =
                if origin.scheme_str().is_some_and(|scheme| scheme == "https") { 443 } else { 80 };
            assert!(from.host().eq_ignore_ascii_case(host.host()), "{from} is not {host}");
            assert_eq!(
                from.port_u16().unwrap_or(default_port),
                host.port_u16().unwrap_or(default_port),
                "{from}, {host}"
            );
        }
    }
    let is_browser = has("sec-fetch-site") || has("origin") && !has("sec-fetch-mode");
    if let Some(host) = host.filter(|_| is_browser && !rebound(&headers))
        && let Ok(read) = host.parse::<Authority>()
        // `Authority` ignores text outside the brackets, which no browser sends.
        && !host.contains('@')
        && (!host.contains('[') || host.starts_with('[') && host_name(&host).ends_with(']'))
    {
        let name = read.host();
        assert_eq!(name, host_name(&host));
        let plain = name.trim_end_matches('.').to_ascii_lowercase();
        let address = plain.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
        let reserved = ["localhost", "local", "internal", "arpa"];
        let last = plain.rsplit('.').next().unwrap_or_default();
        assert!(address || !plain.contains('.') || plain == OWN || reserved.contains(&last), "{host}");
        if let Ok(foreign_host) = HeaderValue::try_from(format!("{name}.evil.example:4001")) {
            headers.insert(header::HOST, foreign_host);
            assert!(rebound(&headers), "{headers:?}");
        }
    }
}
