//! Request options: the query string and headers of an HTTP request, and values from an app's URI, a pragma or the command
//! line. The first byte selects the parser.
//!
//! Transaction ids, read levels and tokens survive a round trip. An accepted database header has a page size that SQLite
//! supports. The checks of queries and headers are in `quire_node_server::api::fuzzing`.

use quire_node_server::api::fuzzing::{options, origin};
use quire_vfs::format::database::DatabaseHeader;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::shim::reads::{ReadLevel, parse_token};
use std::time::Duration;

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&mode, body)) = data.split_first() else { return };
    if mode % 6 == 4 {
        return header(body);
    }
    if mode % 6 == 5 {
        return origin::run(body);
    }
    let Ok(text) = std::str::from_utf8(body) else { return };
    match mode % 6 {
        0 => options::query(text),
        1 => options::duration(body),
        2 => id(text),
        _ => reads(text),
    }
}

fn id(text: &str) {
    if let Some(id) = TxnId::parse(text) {
        assert_eq!(TxnId::parse(&id.to_string()), Some(id));
        assert_eq!(id.to_string(), text.to_lowercase());
    }
}

fn reads(text: &str) {
    if let Ok(level) = text.parse::<ReadLevel>() {
        assert_eq!(level.to_string().parse(), Ok(level));
        assert!(!matches!(level, ReadLevel::Bounded(Duration::ZERO)));
    }
    if let Ok(token) = parse_token(text) {
        assert_eq!(parse_token(&token.to_string()), Ok(token));
    }
}

fn header(bytes: &[u8]) {
    if let Ok(header) = DatabaseHeader::decode(bytes) {
        let size = header.page_size.get();
        assert!(size.is_power_of_two() && (512..=65536).contains(&size));
    }
}
