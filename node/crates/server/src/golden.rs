//! The change feed's files and forwarded statements, against golden files: see `tests/golden/golden.rs`.

#[path = "../../../../tests/golden/golden.rs"]
pub(crate) mod files;

use crate::feed::{segment, store};
use crate::sql::forward as statements;
use crate::sql::request::Kind;
use bytes::Bytes;
use files::golden;
use quire_node_core::command::DbId;
use quire_vfs::format::transaction::TxnId;
use std::time::Duration;

const DB: DbId = DbId(4);
const ID: TxnId = TxnId([0xa1; 16]);

#[test]
fn golden_change_feed() {
    use segment::RecordKind::{Changes, LargeRows, Renamed, Truncated, Version1, View};
    let last = segment::FeedRecord { index: 77, time: 1_777_630_830_123, ..Default::default() };
    let part = |kind, other: &str, events: &[u8]| segment::FeedRecord {
        more: true,
        table: "orders".into(),
        other: other.into(),
        kind,
        events: events.to_vec(),
        ..last.clone()
    };
    let delete = br#"{"op":"DELETE","table":"orders","old_row_id":7}"#;
    let tagged = b"{\"after\":{\"a\":\x01\"aGk=\",\"b\":\x02\"9e999\",\"c\":\x03\"/w==\"}}";
    let first = vec![part(Version1, "", delete), segment::FeedRecord { kind: Version1, ..last.clone() }];
    let second = vec![
        part(Changes, "", tagged),
        part(Renamed, "new", delete),
        part(View, "new", delete),
        part(Truncated, "new", b""),
        last.clone(),
    ];
    let large = part(LargeRows, "", tagged);
    let location = segment::RecordLocation { file: 3, offset: 1 << 20 };
    assert_eq!(large.reference(location).location().unwrap(), location);
    let third = vec![large.reference(location), last.clone()];
    let mut encoded = Vec::new();
    large.encode(&mut encoded).unwrap();
    golden("changes-3-large", &encoded);
    let exact = crate::feed::values::ValueFormat { exact: true, blob_array: true }.render(tagged).unwrap();
    assert_eq!(*exact, *br#"{"after":{"a":[104,105],"b":9e999,"c":{"text":[255]}}}"#);
    for (name, mut bytes, records) in [
        ("changes-1", segment::header_of_version(1, DB.0, 76), first),
        ("changes-2", segment::header_of_version(2, DB.0, 76), second),
        ("changes-3", segment::header(DB.0, 76), third),
    ] {
        records.iter().for_each(|record| record.encode(&mut bytes).unwrap());
        let stored = golden(name, &bytes);
        let mut from = &stored[segment::HEADER as usize..];
        for record in records {
            let left = from.len() as u64;
            assert_eq!(store::read_record(&mut from, left).unwrap().map(|(found, _)| found), Some(record));
        }
    }
}

#[test]
fn golden_statements() {
    let forward = statements::Forward {
        kind: Kind::Request,
        text: false,
        timeout: Duration::from_millis(1500),
        number: 7,
        query: "timings&db=app".into(),
        body: Bytes::from_static(b"[\"SELECT 1\"]"),
    };
    let stored = golden("statements-1-numbered", &forward.encode());
    assert_eq!(statements::Forward::decode(&stored.into()), Some(forward));
    let requests = vec![(7, Some(Bytes::from_static(b"{\"results\":[]}"))), (8, None)];
    let request = statements::ConsentRequest { id: ID, requests };
    let stored = golden("statements-1-question", &request.encode());
    assert_eq!(statements::ConsentRequest::decode(&stored.into()), Some(request));
    let stored = golden("statements-1-consent", &statements::encode_consent(&[7, 8]));
    assert_eq!(statements::decode_consent(&stored), Some(vec![7, 8]));
    let response = statements::ForwardResponse::Response {
        status: 200,
        retry: false,
        body: Bytes::from_static(b"{\"results\":[]}"),
    };
    let stored = golden("statements-1-answer", &response.encode());
    assert_eq!(statements::ForwardResponse::decode(&stored.into()), Some(response));
}
