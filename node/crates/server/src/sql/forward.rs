//! Encodes requests to the leader, and its responses: one message each way over the authenticated connections
//! between the nodes.
//!
//! ```text
//! request   magic 0x11 · kind u8 · text u8 · timeout u32, in ms · length u32 of the query · number u64 · query · body
//! response  status u16, 0 if the node doesn't lead, 1 if the outcome is unknown to it · retry u8 · body
//! consent request
//!           magic 0x12 · transaction [u8;16] · for each request: number u64 · length u32, or 0xffffffff · results
//! consent response
//!           magic 0x12 · for each request that is no longer waited for: number u64
//! ```
//! Numbers are little-endian. `kind` is 0 for execute, 1 for query and 2 for request; `text` is 1 for plain SQL.
//! `query` is the query string of the client's URL; timeouts in it are ignored. The leader requests consent from each
//! node that sent a request ([`super::consent`]).

use super::request::Kind;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use quire_vfs::format::transaction::TxnId;
use std::time::Duration;

/// The first byte of each message type. No JSON message and no message of
/// [`quire_node_engine::cluster::leases`] begins with one of these bytes.
const REQUEST: u8 = 0x11;
const CONSENT: u8 = 0x12;
/// In a consent request, the value of the length field when the results are omitted.
const OMITTED: u32 = u32::MAX;

/// Whether a message from another node is a forwarded SQL request.
pub(crate) fn is_request(bytes: &[u8]) -> bool {
    bytes.first() == Some(&REQUEST)
}

pub(crate) fn is_consent_request(bytes: &[u8]) -> bool {
    bytes.first() == Some(&CONSENT)
}

/// A request for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forward {
    pub kind: Kind,
    /// The body is plain SQL.
    pub text: bool,
    pub timeout: Duration,
    /// The number that the sender gave the request. The leader obtains its consent before it commits.
    pub number: u64,
    pub query: String,
    pub body: Bytes,
}

/// The leader's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ForwardResponse {
    /// The receiving node is not the leader, and did not run the request.
    NotLeader(String),
    /// The request may have committed.
    Unknown(String),
    /// The response for the client.
    Response {
        /// HTTP status.
        status: u16,
        /// The client may try again.
        retry: bool,
        /// Body: JSON with status 200, else text.
        body: Bytes,
    },
}

impl Forward {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(19 + self.query.len() + self.body.len());
        out.put_u8(REQUEST);
        out.put_u8(self.kind as u8);
        out.put_u8(self.text.into());
        out.put_u32_le(u32::try_from(self.timeout.as_millis()).unwrap_or(u32::MAX));
        out.put_u32_le(u32::try_from(self.query.len()).unwrap_or(u32::MAX));
        out.put_u64_le(self.number);
        out.put_slice(self.query.as_bytes());
        out.put_slice(&self.body);
        out.freeze()
    }

    /// Decodes the message, or returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &Bytes) -> Option<Forward> {
        let mut rest = bytes.clone();
        let [REQUEST, kind, text] = *rest.first_chunk()? else { return None };
        rest.advance(3);
        let kind = match kind {
            0 => Kind::Execute,
            1 => Kind::Query,
            2 => Kind::Request,
            _ => return None,
        };
        let timeout = Duration::from_millis(rest.try_get_u32_le().ok()?.into());
        let length = rest.try_get_u32_le().ok()? as usize;
        let number = rest.try_get_u64_le().ok()?;
        let query = str::from_utf8(rest.get(..length)?).ok()?.to_owned();
        Some(Forward { kind, text: text != 0, timeout, number, query, body: rest.slice(length..) })
    }
}

impl ForwardResponse {
    pub(crate) fn encode(&self) -> Bytes {
        let (status, retry, body) = match self {
            ForwardResponse::NotLeader(why) => (0, false, why.as_bytes()),
            ForwardResponse::Unknown(why) => (1, false, why.as_bytes()),
            ForwardResponse::Response { status, retry, body } => (*status, *retry, body.as_ref()),
        };
        let mut out = BytesMut::with_capacity(3 + body.len());
        out.put_u16_le(status);
        out.put_u8(retry.into());
        out.put_slice(body);
        out.freeze()
    }

    /// Decodes the message, or returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &Bytes) -> Option<ForwardResponse> {
        let head = bytes.first_chunk::<3>()?;
        let status = u16::from_le_bytes([head[0], head[1]]);
        let body = bytes.slice(3..);
        match status {
            0 => Some(ForwardResponse::NotLeader(String::from_utf8_lossy(&body).into_owned())),
            1 => Some(ForwardResponse::Unknown(String::from_utf8_lossy(&body).into_owned())),
            100..=999 => Some(ForwardResponse::Response { status, retry: head[2] != 0, body }),
            _ => None,
        }
    }
}

/// Sent by the leader to a node, before the leader proposes a transaction that contains that node's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConsentRequest {
    pub id: TxnId,
    /// Each request's number, and the results that it has if the transaction commits. Large results are omitted.
    pub requests: Vec<(u64, Option<Bytes>)>,
}

impl ConsentRequest {
    pub(crate) fn encode(&self) -> Bytes {
        let size = |(_, results): &(u64, Option<Bytes>)| 12 + results.as_ref().map_or(0, Bytes::len);
        let mut out = BytesMut::with_capacity(17 + self.requests.iter().map(size).sum::<usize>());
        out.put_u8(CONSENT);
        out.put_slice(&self.id.0);
        for (number, results) in &self.requests {
            out.put_u64_le(*number);
            out.put_u32_le(results.as_ref().map_or(OMITTED, |results| results.len() as u32));
            out.put_slice(results.as_deref().unwrap_or_default());
        }
        out.freeze()
    }

    /// Decodes the message, or returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &Bytes) -> Option<ConsentRequest> {
        let mut rest = bytes.clone();
        let [CONSENT, id @ ..] = *rest.first_chunk::<17>()? else { return None };
        rest.advance(17);
        let mut requests = Vec::new();
        while !rest.is_empty() {
            let number = rest.try_get_u64_le().ok()?;
            let results = match rest.try_get_u32_le().ok()? {
                OMITTED => None,
                length if length as usize <= rest.len() => Some(rest.split_to(length as usize)),
                _ => return None,
            };
            requests.push((number, results));
        }
        Some(ConsentRequest { id: TxnId(id), requests })
    }
}

/// Encodes the response to a consent request: the numbers of the requests that this node no longer waits for.
pub(crate) fn encode_consent(abandoned: &[u64]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + 8 * abandoned.len());
    out.put_u8(CONSENT);
    abandoned.iter().for_each(|number| out.put_u64_le(*number));
    out.freeze()
}

/// Decodes the message, or returns `None` if it is malformed.
pub(crate) fn decode_consent(bytes: &[u8]) -> Option<Vec<u64>> {
    let (&CONSENT, numbers) = bytes.split_first()? else { return None };
    let (numbers, []) = numbers.as_chunks::<8>() else { return None };
    Some(numbers.iter().map(|number| u64::from_le_bytes(*number)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consent_messages_round_trip() {
        let results = Some(Bytes::from_static(b"{}"));
        for requests in [vec![], vec![(7, results.clone())], vec![(7, None), (u64::MAX, results)]] {
            let request = ConsentRequest { id: TxnId([9; 16]), requests };
            let bytes = request.encode();
            assert!(is_consent_request(&bytes) && !is_request(&bytes));
            assert_eq!(ConsentRequest::decode(&bytes), Some(request));
            for end in (0..bytes.len()).filter(|end| *end < 17) {
                assert_eq!(ConsentRequest::decode(&bytes.slice(..end)), None);
            }
        }
        let cut = ConsentRequest { id: TxnId([9; 16]), requests: vec![(7, Some(Bytes::from_static(b"{}")))] }
            .encode();
        (18..cut.len()).for_each(|end| assert_eq!(ConsentRequest::decode(&cut.slice(..end)), None, "{end}"));
        for abandoned in [&[][..], &[1], &[1, u64::MAX]] {
            assert_eq!(decode_consent(&encode_consent(abandoned)).as_deref(), Some(abandoned));
        }
        for bad in [&b""[..], b"\x11", b"\x12\x00", b"{\"Refused\":\"\"}"] {
            assert_eq!(decode_consent(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn requests_and_responses_round_trip() {
        for (kind, number) in [(Kind::Execute, 0), (Kind::Query, 7), (Kind::Request, u64::MAX)] {
            let forward = Forward {
                kind,
                text: true,
                timeout: Duration::from_millis(1500),
                number,
                query: "pretty&db=x".into(),
                body: Bytes::from_static(b"SELECT 1"),
            };
            assert_eq!(Forward::decode(&forward.encode()), Some(forward));
        }
        let response = ForwardResponse::Response { status: 503, retry: true, body: Bytes::from_static(b"x") };
        for response in
            [response, ForwardResponse::NotLeader("why".into()), ForwardResponse::Unknown("why".into())]
        {
            assert_eq!(ForwardResponse::decode(&response.encode()), Some(response));
        }
    }

    #[test]
    fn malformed_messages_are_rejected() {
        for bytes in [
            &b""[..],
            b"\x11",
            b"\x11\x00\x00\0\0\0\0\xff\xff\xff\xffABCDEFGH",
            b"\x11\x07\0\0\0\0\0\0\0\0\0abcdefgh",
            b"\x11\0\0\0\0\0\0\0\0\0\0abcdefg",
            b"\x11\0\0\0\0\0\0\x01\0\0\0abcdefgh\xff",
        ] {
            assert_eq!(Forward::decode(&Bytes::copy_from_slice(bytes)), None, "{bytes:?}");
        }
        for bytes in [&b""[..], b"\x01", b"\x02\x00\x00"] {
            assert_eq!(ForwardResponse::decode(&Bytes::copy_from_slice(bytes)), None, "{bytes:?}");
        }
    }
}
