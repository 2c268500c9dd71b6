//! Fuzzes the `recovered` file. The encoding is canonical, and a flipped bit or a truncation is rejected.

use crate::recovered;

/// Checks one input.
pub fn run(mut bytes: Vec<u8>, fix_checksums: bool) {
    if fix_checksums {
        let body = bytes.windows(6).rposition(|word| word == b"crc32 ").unwrap_or(bytes.len());
        bytes.truncate(body);
        bytes.extend(format!("crc32 {:08x}\n", crc32fast::hash(&bytes)).as_bytes());
    }
    let Ok(lines) = recovered::decode(&bytes) else { return };
    assert_eq!(recovered::encode(&lines).as_bytes(), bytes);
    // A long file is only sampled.
    for at in (0..bytes.len()).step_by(1 + bytes.len() / 512) {
        let mut bad = bytes.clone();
        bad[at] ^= 1 << (at % 8);
        assert!(recovered::decode(&bad).is_err(), "byte {at}");
        assert!(recovered::decode(&bytes[..at]).is_err(), "cut at {at}");
    }
}
