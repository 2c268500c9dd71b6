//! Protects against cross-site request forgery. A browser that is logged in to the console adds the user's credentials
//! to the requests of any page, so the origin of every request that may change something is checked.
//!
//! Browsers identify the sending page's site in `Sec-Fetch-Site`, or in `Origin` if they are older. Pages can't set
//! either header, and other clients send neither.
//!
//! A page can also make its own host name resolve to the node's address (DNS rebinding), so that the browser
//! treats it as same-origin. The page has no password, but a node without users requires none. A node without
//! users therefore also checks the host name of each browser request, even for GET. Pages of the sites that
//! `--http-allow-origin` names are treated as the node's own. Host names that can't be registered publicly
//! are accepted. Clients other than browsers may use any host name.

use axum::http::{HeaderMap, HeaderValue, Method, Uri, header};
use std::net::{IpAddr, Ipv6Addr};

pub(super) const CROSS_SITE: &str = "a page of another site sent this request; only \
         this node's pages may, and a proxy must preserve the Host header";

/// The error for a browser that uses a host name other than the node's own.
pub(super) const UNKNOWN_HOST: &str = "this node has no users (--auth), and so serves pages only under its own names: use its IP \
     address, localhost, or the host of --http-adv-addr";

/// Whether a browser uses a host name that a third party may control. `is_own` recognizes the names of the
/// cluster's nodes.
pub(super) fn has_untrusted_host(uri: &Uri, headers: &HeaderMap, is_own: impl Fn(&str) -> bool) -> bool {
    if !is_browser(headers) {
        return false;
    }
    let Some(host) = host(uri, headers) else { return true };
    let name = host_name(host).trim_end_matches('.').to_ascii_lowercase();
    let is_local = |name: &str| {
        // These suffixes are reserved for the local machine and for private networks.
        let reserved = [".localhost", ".local", ".internal", ".home.arpa"];
        !name.contains('.') || reserved.iter().any(|end| name.ends_with(end))
    };
    let is_address = name.parse::<IpAddr>().is_ok()
        || name.strip_prefix('[').and_then(|name| name.strip_suffix(']')?.parse::<Ipv6Addr>().ok()).is_some();
    !(is_address || is_local(&name) || is_own(&name))
}

/// The site of the page that sent a request, if it is listed in `sites`.
pub(super) fn allowed_site<'a>(headers: &'a HeaderMap, sites: &[String]) -> Option<&'a HeaderValue> {
    let site = headers.get(header::ORIGIN)?;
    let text = site.to_str().ok()?;
    sites.iter().any(|allowed_site| allowed_site.eq_ignore_ascii_case(text)).then_some(site)
}

/// Adds the CORS headers that let a page of `site` send its request and read the response.
pub(super) fn add_cors_headers(site: HeaderValue, response: &mut HeaderMap) {
    response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, site);
    response.append(header::VARY, HeaderValue::from_static("origin"));
    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, DELETE"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "authorization, content-type"),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "x-rqlite-version, x-rqlite-served-by, retry-after"),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ] {
        response.insert(name, HeaderValue::from_static(value));
    }
}

/// The host of `HOST:PORT` or `HOST`.
pub(super) fn host_name(authority: &str) -> &str {
    let end =
        authority.rfind(':').filter(|&colon| authority.rfind(']').is_none_or(|bracket| bracket < colon));
    &authority[..end.unwrap_or(authority.len())]
}

/// Whether a browser sent the request. Browsers send `Sec-Fetch-Site` over a secure connection, and `Origin`
/// or `Accept-Language` over plain HTTP; pages can't prevent that. Node.js sends `Sec-Fetch-Mode` without
/// `Sec-Fetch-Site`, which no browser does.
fn is_browser(headers: &HeaderMap) -> bool {
    let has = |name: &str| headers.contains_key(name);
    has("sec-fetch-site") || !has("sec-fetch-mode") && (has("origin") || has("accept-language"))
}

/// The requested host.
fn host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Option<&'a str> {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    // HTTP/2 puts the host in the URI.
    host.or(uri.authority().map(|authority| authority.as_str()))
}

/// Whether a page of another site sent a request that may change something.
pub(super) fn is_cross_site_write(method: &Method, uri: &Uri, headers: &HeaderMap) -> bool {
    if matches!(*method, Method::GET | Method::HEAD) {
        return false;
    }
    let mut sites = headers.get_all("sec-fetch-site").iter();
    if sites.any(|site| site == "cross-site" || site == "same-site") {
        return true;
    }
    let host = host(uri, headers);
    headers.get_all(header::ORIGIN).iter().any(|origin| {
        let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        let (Some((scheme, origin)), Some(host)) = (origin, host) else { return true };
        let default = if scheme.eq_ignore_ascii_case("https") { ":443" } else { ":80" };
        let name =
            |authority: &str| authority.strip_suffix(default).unwrap_or(authority).to_ascii_lowercase();
        name(origin) != name(host)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderName;

    #[test]
    fn cross_site_requests_are_detected() {
        let foreign = |method: Method, lines: &[(&'static str, &'static str)]| {
            let lines = lines
                .iter()
                .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
            is_cross_site_write(&method, &Uri::from_static("/db/execute"), &lines.collect())
        };
        let host = ("host", "node:4001");
        for bad in [
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-site", "same-site"),
            ("origin", "null"),
            ("origin", ""),
            ("origin", "http://evil"),
            ("origin", "http://node"),
            ("origin", "http://node:4002"),
            ("origin", "http://node:4001.evil"),
        ] {
            assert!(foreign(Method::POST, &[host, bad]), "{bad:?}");
            assert!(foreign(Method::DELETE, &[host, bad]), "{bad:?}");
            assert!(!foreign(Method::GET, &[host, bad]), "{bad:?}");
        }
        for good in [
            ("sec-fetch-site", "same-origin"),
            ("sec-fetch-site", "none"),
            ("origin", "http://node:4001"),
            ("origin", "https://NODE:4001"),
        ] {
            assert!(!foreign(Method::POST, &[host, good]), "{good:?}");
        }
        assert!(!foreign(Method::POST, &[host]) && !foreign(Method::POST, &[]));
        assert!(!foreign(Method::POST, &[("host", "node:443"), ("origin", "https://node")]));
        assert!(foreign(Method::POST, &[("host", "node:443"), ("origin", "http://node")]));
        assert!(foreign(Method::POST, &[host, ("sec-fetch-site", "same-origin"), ("origin", "http://evil")]));
        assert!(foreign(Method::POST, &[("origin", "http://node:4001")]), "no host");
    }

    #[test]
    fn dns_rebinding_is_detected() {
        let rebound = |lines: &[(&'static str, &'static str)]| {
            let lines = lines
                .iter()
                .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
            has_untrusted_host(&Uri::from_static("/db/query"), &lines.collect(), |name| {
                name == "db.corp.example"
            })
        };
        let browsers: [&[_]; 3] = [
            &[("accept-language", "en")],
            &[("sec-fetch-site", "same-origin"), ("sec-fetch-mode", "cors")],
            &[("origin", "http://evil.example:4001")],
        ];
        for browser in browsers {
            let is_rebound_at = |host| rebound(&[browser, &[("host", host)]].concat());
            for bad in [
                "evil.example",
                "evil.example:4001",
                "evil.example.:4001",
                "127.0.0.1.evil.example",
                "1.2.3.4.5:80",
                "localhost.evil.example",
                "[::1].evil.example:80",
                "xlocal.example",
                "db.corp.example.evil",
            ] {
                assert!(is_rebound_at(bad), "{bad}");
            }
            for good in [
                "127.0.0.1:4001",
                "10.0.0.1",
                "[::1]:4001",
                "[fe80::1]",
                "localhost",
                "LocalHost:4001",
                "a.localhost",
                "quire-1:4001",
                "quire-1.local",
                "db.corp.example",
                "DB.Corp.Example.:4001",
                "node.internal:80",
            ] {
                assert!(!is_rebound_at(good), "{good}");
            }
            assert!(rebound(browser), "no host");
        }
        for client in
            [&[][..], &[("user-agent", "curl/8")], &[("sec-fetch-mode", "cors"), ("accept-language", "*")]]
        {
            assert!(!rebound(&[client, &[("host", "db.somewhere.example")]].concat()), "{client:?}");
        }
    }

    #[test]
    fn the_host_may_be_in_the_uri() {
        let headers = HeaderMap::from_iter([(header::ORIGIN, HeaderValue::from_static("https://node"))]);
        assert!(!is_cross_site_write(&Method::POST, &Uri::from_static("https://node/db/execute"), &headers));
        assert!(is_cross_site_write(&Method::POST, &Uri::from_static("https://other/db/execute"), &headers));
    }
}
