//! `--client-address headers`: replaces whatever a client claims about its address, unless it is a `--trusted-proxy`.
//! A standby and the active machine both do that, and the second pass changes nothing.
//!
//! Behind a trusted proxy, the client is the last address in `X-Forwarded-For` that isn't trusted, and the scheme
//! is the last value of `X-Forwarded-Proto`. If one of these is missing, `Forwarded` is read instead.

use httparse::Header;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

const FORWARDED: &str = "Forwarded";
const X_FORWARDED_FOR: &str = "X-Forwarded-For";
const X_FORWARDED_PROTO: &str = "X-Forwarded-Proto";
const X_REAL_IP: &str = "X-Real-Ip";

/// Rewrites the headers of one connection's requests.
pub(super) struct ClientHeaders {
    pub peer: IpAddr,
    pub trusted: Arc<[IpNet]>,
}

impl ClientHeaders {
    /// Writes a request's headers, and the empty line after them.
    pub(super) fn write(&self, headers: &[Header<'_>], is_chunked: bool, output: &mut Vec<u8>) {
        let checks_scheme = !self.trusted.is_empty();
        let is_replaced = |name: &str| is_address(name) || checks_scheme && is_alias(name, X_FORWARDED_PROTO);
        let mut has_framing = is_chunked;
        for header in headers {
            // `Connection` can make a proxy in the app drop our headers. After an upgrade to HTTP/2, requests would pass
            // unchecked. A second length might confuse the app.
            let is_unsafe = (has_name(header, "connection") || has_name(header, "trailer"))
                && list(header).any(is_replaced)
                || has_name(header, "upgrade") && list(header).any(is_http2)
                || has_name(header, "content-length") && std::mem::replace(&mut has_framing, true);
            if !is_unsafe && !is_replaced(header.name) {
                write_header(header.name, header.value, output);
            }
        }
        let client = self.client(headers);
        let address = client.to_string();
        let mut forwarded =
            if client.is_ipv4() { format!("for={address}") } else { format!("for=\"[{address}]\"") };
        // Some apps ignore `X-Forwarded-Proto` if there is a `Forwarded`.
        if (!checks_scheme || self.trusts(self.peer))
            && let Some(scheme) = claims(headers, X_FORWARDED_PROTO, "proto").pop()
            && !scheme.is_empty()
            && scheme.bytes().all(|byte| byte.is_ascii_alphabetic())
        {
            forwarded.extend([";proto=", scheme]);
            if checks_scheme {
                write_header(X_FORWARDED_PROTO, scheme.as_bytes(), output);
            }
        }
        write_header(FORWARDED, forwarded.as_bytes(), output);
        write_header(X_FORWARDED_FOR, address.as_bytes(), output);
        write_header(X_REAL_IP, address.as_bytes(), output);
        output.extend_from_slice(b"\r\n");
    }

    /// The same for trailers, which some apps merge into the headers.
    pub(super) fn write_trailers(trailers: &[Header<'_>], output: &mut Vec<u8>) {
        for trailer in
            trailers.iter().filter(|it| !is_address(it.name) && !is_alias(it.name, X_FORWARDED_PROTO))
        {
            write_header(trailer.name, trailer.value, output);
        }
        output.extend_from_slice(b"\r\n");
    }

    fn trusts(&self, address: IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(&address))
    }

    /// Each proxy appends its peer's address, so the client is the last one that isn't a trusted proxy.
    fn client(&self, headers: &[Header<'_>]) -> IpAddr {
        let (mut client, mut chain) = (self.peer, None);
        while self.trusts(client)
            && let Some(text) = chain.get_or_insert_with(|| claims(headers, X_FORWARDED_FOR, "for")).pop()
            && let Ok(address) =
                text.trim_matches(['[', ']']).parse().or_else(|_| text.parse().map(|it: SocketAddr| it.ip()))
        {
            client = address.to_canonical();
        }
        client
    }
}

/// The values of a header, or without it, those of a parameter of `Forwarded` (RFC 7239).
fn claims<'a>(headers: &[Header<'a>], name: &str, parameter: &str) -> Vec<&'a str> {
    let (mut values, mut parameters) = (Vec::new(), Vec::new());
    let find = |element: &'a str| {
        let mut pairs = element.split(';').filter_map(|pair| pair.trim().split_once('='));
        pairs
            .find(|(key, _)| key.eq_ignore_ascii_case(parameter))
            .map_or("", |(_, value)| value.trim_matches('"'))
    };
    for header in headers {
        if has_name(header, name) {
            values.extend(list(header));
        } else if has_name(header, FORWARDED) {
            parameters.extend(list(header).map(find));
        }
    }
    if values.is_empty() { parameters } else { values }
}

fn is_address(name: &str) -> bool {
    is_alias(name, FORWARDED) || is_alias(name, X_FORWARDED_FOR) || is_alias(name, X_REAL_IP)
}

/// CGI and WSGI treat `_` and `-` in a header's name as the same character.
fn is_alias(name: &str, ours: &str) -> bool {
    name.len() == ours.len() && name.replace('_', "-").eq_ignore_ascii_case(ours)
}

fn is_http2(protocol: &str) -> bool {
    protocol.starts_with("h2") || protocol.starts_with("H2")
}

/// Whether a request offers to switch to a protocol other than HTTP/2.
pub(super) fn offers_upgrade(headers: &[Header<'_>]) -> bool {
    headers.iter().any(|header| has_name(header, "upgrade") && !list(header).any(is_http2))
}

pub(super) fn has_name(header: &Header<'_>, name: &str) -> bool {
    header.name.eq_ignore_ascii_case(name)
}

/// The elements of a comma-separated value. One that isn't UTF-8 is empty.
pub(super) fn list<'a>(header: &Header<'a>) -> impl DoubleEndedIterator<Item = &'a str> + use<'a> {
    header
        .value
        .split(|byte| *byte == b',')
        .map(|element| str::from_utf8(element.trim_ascii()).unwrap_or_default())
}

pub(super) fn write_header(name: &str, value: &[u8], output: &mut Vec<u8>) {
    output.extend_from_slice(name.as_bytes());
    output.extend_from_slice(b": ");
    output.extend_from_slice(value);
    output.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewrite(peer: &str, trusted: &[&str], lines: &str) -> String {
        let trusted = trusted.iter().map(|network| network.parse().unwrap()).collect();
        let rewriter = ClientHeaders { peer: peer.parse().unwrap(), trusted };
        let pass = |head: &str| {
            let (mut headers, mut output) = ([httparse::EMPTY_HEADER; 16], Vec::new());
            rewriter.write(
                httparse::parse_headers(head.as_bytes(), &mut headers).unwrap().unwrap().1,
                false,
                &mut output,
            );
            String::from_utf8(output).unwrap()
        };
        let once = pass(&format!("{lines}\n\n"));
        assert_eq!(pass(&once), once);
        once.trim().replace('\r', "")
    }

    #[test]
    fn a_client_can_not_name_its_own_address() {
        let forged = "x-forwarded-for: 127.0.0.1\nx-forwarded-for: 127.0.0.2\nx_forwarded_for: 127.0.0.1\n\
                      connection: upgrade, X-Real-IP\ntrailer: Forwarded\nupgrade: h2c";
        let expected =
            "Forwarded: for=\"[2001:db8::1]\"\nX-Forwarded-For: 2001:db8::1\nX-Real-Ip: 2001:db8::1";
        assert_eq!(rewrite("2001:db8::1", &[], forged), expected);
        let forged =
            format!("{forged}\nX-Forwarded-Proto: https\nX_Forwarded_Proto: https\nForwarded: proto=https");
        assert_eq!(rewrite("2001:db8::1", &["127.0.0.0/8"], &forged), expected);
    }

    #[test]
    fn a_trusted_proxy_names_the_client() {
        for (lines, client) in [
            ("Host: a", "10.0.0.9"),
            ("X-Forwarded-For: 127.0.0.1\nX-Forwarded-For: 192.0.2.7\nForwarded: for=127.0.0.1", "192.0.2.7"),
            ("X-Forwarded-For: 127.0.0.1, 192.0.2.7:80, 10.0.0.8", "192.0.2.7"),
            ("X-Forwarded-For: 127.0.0.1, unknown", "10.0.0.9"),
            ("X_Forwarded_For: 127.0.0.1", "10.0.0.9"),
            ("Forwarded: for=127.0.0.1, by=a;For=\"[2001:db8::1]:80\"", "2001:db8::1"),
        ] {
            let head = rewrite("10.0.0.9", &["10.0.0.0/24"], lines);
            assert!(
                head.ends_with(&format!("X-Forwarded-For: {client}\nX-Real-Ip: {client}")),
                "{lines}: {head}"
            );
        }
    }

    /// Some apps prefer `Forwarded`, so that header must carry the load balancer's scheme too.
    #[test]
    fn the_scheme_is_kept() {
        for line in ["X-Forwarded-Proto: https", "Forwarded: proto=https"] {
            assert!(rewrite("10.0.0.9", &[], line).contains("Forwarded: for=10.0.0.9;proto=https\n"));
            let head = rewrite("10.0.0.9", &["10.0.0.9/32"], line);
            assert!(
                head.starts_with("X-Forwarded-Proto: https\nForwarded: for=10.0.0.9;proto=https\n"),
                "{head}"
            );
        }
        assert!(
            rewrite("10.0.0.9", &[], "X-Forwarded-Proto: a;for=127.0.0.1")
                .contains("Forwarded: for=10.0.0.9\n")
        );
    }
}
