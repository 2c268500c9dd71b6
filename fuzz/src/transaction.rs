//! Transactions and their pieces. Even first byte: arbitrary bytes; a decoded transaction encodes to the same bytes. Odd: a
//! valid piece, which survives a round trip; a truncation, a trailing byte and a change to its fixed fields are rejected.

use arbitrary::{Arbitrary, Unstructured};
use quire_vfs::format::transaction::{
    HEADER_SIZE, LAST_HEADER_SIZE, PartTotals, Piece, Transaction, TxnId, encode_piece, encoded_size,
};
use quire_vfs::format::{PageNo, PageSize};

#[derive(Debug, Arbitrary)]
struct Input {
    id: [u8; 16],
    piece: u8,
    word: u32,
    before: (u32, u32),
    shift: u8,
    spare: u32,
    steps: Vec<u8>,
    fills: u8,
    corruption: (u16, u8),
}

/// Checks one input.
pub fn run(data: &[u8]) {
    let Some((&mode, rest)) = data.split_first() else { return };
    if mode % 2 == 0 {
        round_trip(rest);
    } else if let Ok(input) = Input::arbitrary(&mut Unstructured::new(rest)) {
        structured(&input);
    }
}

/// Takes any bytes; whether they are a transaction.
fn round_trip(bytes: &[u8]) -> bool {
    let Ok(txn) = Transaction::decode(bytes) else { return false };
    let numbers: Vec<PageNo> = txn.pages().map(|(page, _)| page).collect();
    let mut out = Vec::new();
    let (piece, size) = (txn.piece(), txn.page_size());
    encode_piece(&mut out, piece, txn.id(), size, txn.db_size(), &numbers, txn.fill_count());
    txn.pages().for_each(|(_, image)| out.extend_from_slice(image));
    assert_eq!(out, bytes, "what was read makes the same bytes");
    assert_eq!(txn.bounds(), (numbers[0], numbers[numbers.len() - 1]));
    assert!(numbers.is_sorted_by(|a, b| a < b) && numbers[0].0 > 0);
    assert!(numbers.iter().all(|page| page.0 <= txn.db_size()));
    assert_eq!(txn.images().len(), numbers.len() * size.bytes());
    let before = txn.before();
    assert!(before.pages as usize + numbers.len() <= txn.db_size() as usize);
    for old in [0, txn.db_size() / 2, txn.db_size()] {
        let fills: Vec<_> = txn.fills(old).collect();
        assert!(fills.len() <= numbers.len());
        assert!(fills.iter().all(|(page, image)| page.0 > old && image.iter().all(|&byte| byte == 0)));
    }
    true
}

fn structured(input: &Input) {
    let Some(size) = PageSize::new(512 << (input.shift % 2)) else { return };
    let mut numbers: Vec<PageNo> = Vec::new();
    for step in input.steps.iter().take(12) {
        let last = numbers.last().map_or(0, |page| page.0);
        numbers.push(PageNo(last + 1 + u32::from(*step)));
    }
    let Some(last) = numbers.last() else { return };
    let count = numbers.len() as u32;
    let piece = match input.piece % 3 {
        0 => Piece::Complete,
        1 => Piece::Part { sequence: input.word },
        _ => {
            let pages = 1 + input.before.0 % 1000;
            Piece::Last(PartTotals {
                parts: 1 + input.word % pages,
                pages,
                fills: input.before.1 % (pages + 1),
            })
        }
    };
    let ahead = if let Piece::Last(before) = piece { before.pages } else { 0 };
    let db_size = (last.0 + ahead).saturating_add(input.spare);
    let fills = u32::from(input.fills) % (count + 1);
    let mut bytes = Vec::new();
    encode_piece(&mut bytes, piece, TxnId(input.id), size, db_size, &numbers, fills);
    let head = bytes.len() - 4 * numbers.len();
    assert_eq!(head, if ahead > 0 { LAST_HEADER_SIZE } else { HEADER_SIZE });
    numbers.iter().for_each(|page| bytes.extend(std::iter::repeat_n(page.0 as u8, size.bytes())));
    assert_eq!(bytes.len(), encoded_size(numbers.len(), size) + head - HEADER_SIZE);
    let txn = Transaction::decode(&bytes).expect("it is valid");
    assert_eq!((txn.id(), txn.piece(), txn.page_size()), (TxnId(input.id), piece, size));
    assert_eq!((txn.db_size(), txn.fill_count()), (db_size, fills));
    assert!(txn.pages().map(|(page, _)| page).eq(numbers.iter().copied()));
    assert!(round_trip(&bytes));

    let (at, mask) = input.corruption;
    let cut = usize::from(at) % bytes.len();
    assert!(Transaction::decode(&bytes[..cut]).is_err(), "cut at {cut}");
    bytes.push(0);
    assert!(Transaction::decode(&bytes).is_err(), "a byte more");
    bytes.pop();
    // Version, piece, reserved, page size, count: none of them may change alone.
    let fixed = [0, 1, 2, 3, 4, 5, 6, 7, 12, 13, 14, 15];
    if mask != 0 {
        let at = fixed[usize::from(at) % fixed.len()];
        bytes[at] ^= mask;
        let same =
            at == 1 && matches!(Transaction::decode(&bytes), Ok(txn) if txn.page_count() == numbers.len());
        assert!(Transaction::decode(&bytes).is_err() || same, "byte {at}");
    }
}
