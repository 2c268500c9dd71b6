//! Transactions, the gate's protocol, and the inputs of the database checksum, against golden files.

#[path = "../../../tests/golden/golden.rs"]
mod files;

use files::golden;
use quire_vfs::format::checksum::page_hash;
use quire_vfs::format::database::empty_database;
use quire_vfs::format::transaction::{PartTotals, Piece, Transaction, TxnId, encode_piece};
use quire_vfs::format::wal::{ByteOrder, Salts};
use quire_vfs::format::wal_index::IndexHeader;
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::gate::proto::{
    ClaimState, FileOperation, Hello, HistoricalState, NodeStatus, Outcome, Overlap, Pipelining,
    ProductVersion, ReadGoal, Refusal, RefusalCode, Request, Response, Turn, UndecidedPages, WalTarget,
    Welcome, commit_buffer, finish_commit, finish_part, message_length,
};

const ID: TxnId = TxnId([0xa1; 16]);

fn small() -> PageSize {
    PageSize::new(512).unwrap()
}

fn piece(piece: Piece, numbers: &[u32], fills: u32) -> Vec<u8> {
    let numbers: Vec<_> = numbers.iter().map(|&page| PageNo(page)).collect();
    let mut out = Vec::new();
    encode_piece(&mut out, piece, ID, small(), 9, &numbers, fills);
    for page in &numbers {
        out.extend((0..small().bytes()).map(|n| if n < 8 { page.0 as u8 } else { 0 }));
    }
    out
}

#[test]
fn golden_transactions() {
    let last = Piece::Last(PartTotals { parts: 2, pages: 4, fills: 1 });
    for (name, kind, numbers, fills) in [
        ("transaction-1-whole", Piece::Complete, &[2, 3][..], 1),
        ("transaction-1-part", Piece::Part { sequence: 1 }, &[4], 0),
        ("transaction-1-last", last, &[5, 9], 0),
    ] {
        let bytes = golden(name, &piece(kind, numbers, fills));
        let txn = Transaction::decode(&bytes).unwrap();
        assert_eq!((txn.id(), txn.piece(), txn.page_size()), (ID, kind, small()));
        assert_eq!((txn.db_size(), txn.fill_count()), (9, fills));
        assert!(txn.pages().map(|(page, _)| page.0).eq(numbers.iter().copied()));
        assert!(txn.pages().all(|(page, image)| image[7] == page.0 as u8 && image[8] == 0));
    }
    let mut newer = piece(Piece::Complete, &[2], 0);
    newer[0] = 2;
    let why = Transaction::decode(&newer).unwrap_err().to_string();
    assert!(why.contains("version 2, this build reads 1"), "{why}");
}

/// Splits a file into its length-prefixed messages.
fn messages(bytes: &[u8]) -> Vec<&[u8]> {
    let (mut rest, mut all) = (bytes, Vec::new());
    while let Some((length, tail)) = rest.split_first_chunk::<4>() {
        let (message, tail) = tail.split_at(message_length(*length, 1 << 20).unwrap());
        all.push(message);
        rest = tail;
    }
    all
}

#[test]
fn golden_gate_messages() {
    let target = WalTarget { salts: Salts([7; 8]), frame: FrameNo(12) };
    let hello = |create, page_size| {
        let name = "app".into();
        Request::Hello(Hello {
            create,
            read_only: !create,
            pid: 77,
            page_size,
            directory: (3, 4),
            name,
            can_pipeline: false,
            can_confirm: false,
            defers_confirmation: false,
        })
    };
    let requests = [
        hello(true, Some(small())),
        hello(false, None),
        Request::Acquire { wait_ms: 5000 },
        Request::Release { token: 9, linger: true },
        Request::Resolve { base: 8, target, id: ID },
        Request::Read { goal: ReadGoal::Index(6), wait_ms: 100 },
        Request::Read { goal: ReadGoal::Newest, wait_ms: 100 },
        Request::Read { goal: ReadGoal::Age(500), wait_ms: 100 },
        Request::Status,
    ];
    let bytes = golden("gate-3-requests", &requests.iter().flat_map(Request::encode).collect::<Vec<_>>());
    let read: Vec<_> =
        messages(&bytes).into_iter().map(|message| Request::decode(message).unwrap()).collect();
    assert_eq!(read, requests);

    let mut buffer = commit_buffer(0);
    buffer.extend(piece(Piece::Complete, &[2], 0));
    let mut both = finish_commit(buffer.clone(), 9, &target);
    buffer.truncate(4 + 48);
    buffer.extend(piece(Piece::Part { sequence: 0 }, &[2], 0));
    both.extend(finish_part(buffer, 9));
    let bytes = golden("gate-3-commits", &both);
    let read: Vec<_> =
        messages(&bytes).into_iter().map(|message| Request::decode(message).unwrap()).collect();
    assert_eq!(read, [Request::Commit { token: 9, target }, Request::Part { token: 9 }]);

    let status = |leader| {
        let (checksum, json) = ("0123456789abcdef".into(), "{}".into());
        Response::Status(NodeStatus { index: 5, leader, checksum, json })
    };
    let codes = (0..).map_while(RefusalCode::from_byte);
    let mut responses = vec![
        Response::Welcome(Welcome {
            page_size: small(),
            node_id: 3,
            commit_deadline_ms: 10_000,
            max_transaction: u64::MAX,
            wal_limit: 1 << 24,
            part_bytes: 4 << 20,
            pipelining: Default::default(),
            can_confirm: false,
            version: None,
        }),
        Response::Granted { token: 9, base: 8, pages: 7 },
        Response::Outcome(Outcome::Committed(6)),
        Response::Outcome(Outcome::Refused("no".into())),
        Response::Outcome(Outcome::Unknown("who knows".into())),
        Response::PartAccepted { sequence: 5 },
        Response::Reached { index: 4, age_ms: 3 },
        status(None),
        status(Some((2, "10.0.0.2:4001".into()))),
    ];
    responses.extend(codes.map(|code| Response::Refused(Refusal::new(code, "why"))));
    assert_eq!(responses.len(), 9 + 7);
    let bytes = golden("gate-3-responses", &responses.iter().flat_map(Response::encode).collect::<Vec<_>>());
    let read: Vec<_> =
        messages(&bytes).into_iter().map(|message| Response::decode(message).unwrap()).collect();
    assert_eq!(read, responses);
}

/// Checks messages that were added to version 3 later.
fn golden_dialogue(name: &str, requests: &[Request], responses: &[Response]) {
    let mut bytes: Vec<u8> = requests.iter().flat_map(Request::encode).collect();
    bytes.extend(responses.iter().flat_map(Response::encode));
    let kept = golden(name, &bytes);
    let all = messages(&kept);
    let (decoded_requests, decoded_responses) = all.split_at(requests.len());
    let decoded_requests: Vec<_> =
        decoded_requests.iter().map(|message| Request::decode(message).unwrap()).collect();
    let decoded_responses: Vec<_> =
        decoded_responses.iter().map(|message| Response::decode(message).unwrap()).collect();
    assert_eq!((decoded_requests.as_slice(), decoded_responses.as_slice()), (requests, responses));
}

#[test]
fn golden_messages_of_claims() {
    let (app, address) = ("app".to_owned(), "10.0.0.2:80".to_owned());
    let requests = [Request::Claim { app, address: address.clone() }, Request::UseClaim { claim: 77 }];
    let responses = [
        Response::Claim(ClaimState::StandsBy { node: Some(2), address }),
        Response::Claim(ClaimState::StandsBy { node: None, address: String::new() }),
        Response::Claim(ClaimState::Holds(77)),
        Response::Claim(ClaimState::Lost("why".into())),
    ];
    golden_dialogue("gate-3-claims", &requests, &responses);
}

#[test]
fn golden_messages_of_reports() {
    let requests = [Request::Report(String::new()), Request::Report(r#"{"app":"shop"}"#.into())];
    golden_dialogue("gate-3-reports", &requests, &[Response::Summary(r#"{"voters":3}"#.into())]);
}

#[test]
fn golden_catch_up_message() {
    golden_dialogue("gate-3-catch-up", &[Request::CatchUp { databases: "app jobs".into() }], &[]);
}

#[test]
fn golden_file_operations() {
    let hello = Hello {
        create: false,
        read_only: false,
        pid: 77,
        page_size: None,
        directory: (3, 4),
        name: "app".into(),
        can_pipeline: false,
        can_confirm: false,
        defers_confirmation: false,
    };
    let requests =
        [FileOperation::Reserve, FileOperation::Checkpoint].map(|it| Request::File(it, hello.clone()));
    golden_dialogue("gate-3-file", &requests, &[]);
}

#[test]
fn golden_point_in_time_messages() {
    let (name, at) = ("app".to_owned(), "-10m".to_owned());
    let requests = [Request::Historical { wait_ms: 30_000, name, at }, Request::Page { page: PageNo(7) }];
    let state = HistoricalState { page_size: small(), pages: 9, index: 4711, time: 1_777_630_830_000 };
    golden_dialogue("gate-3-past", &requests, &[Response::Historical(state), Response::Page(vec![5; 512])]);
}

#[test]
fn golden_reserve_message() {
    golden_dialogue("gate-3-reserve", &[Request::Reserve { wait_ms: 2000 }], &[]);
}

#[test]
fn golden_resume_message() {
    golden_dialogue("gate-3-resume", &[Request::Resume { token: 9, wait_ms: 2000 }], &[]);
}

#[test]
fn golden_confirm_messages() {
    let hello = Hello {
        create: true,
        read_only: false,
        can_pipeline: true,
        can_confirm: true,
        defers_confirmation: false,
        pid: 77,
        page_size: None,
        directory: (3, 4),
        name: "app".into(),
    };
    let welcome = Welcome {
        page_size: small(),
        node_id: 3,
        commit_deadline_ms: 10_000,
        max_transaction: u64::MAX,
        wal_limit: 1 << 24,
        part_bytes: 4 << 20,
        pipelining: Pipelining::Off,
        can_confirm: true,
        version: None,
    };
    let deferring = Hello { defers_confirmation: true, ..hello.clone() };
    golden_dialogue(
        "gate-3-deferred",
        &[Request::Hello(deferring), Request::IsConfirmed],
        &[Response::Confirmed],
    );
    let requests = [Request::Hello(hello), Request::Confirm { token: 9 }];
    golden_dialogue("gate-3-confirm", &requests, &[Response::Welcome(welcome), Response::Confirmed]);
}

#[test]
fn golden_gate_files() {
    use quire_vfs::gate::proto::FlushState::{Done, Failed, Running};
    let flushed = [Running, Done, Failed("full".into())].map(Request::Flushed);
    let requests = [&[Request::Files { claim: 9, database: "a.files".into() }][..], &flushed].concat();
    golden_dialogue("gate-3-files", &requests, &[Response::Flush, Response::Waiting]);
}

/// Nodes of one cluster must agree on these: a new database's first page, and the hash of a page.
#[test]
fn golden_database_checksum() {
    let mut out = Vec::new();
    for shift in 9..=16 {
        let size = PageSize::new(1 << shift).unwrap();
        out.extend(page_hash(PageNo(1), &empty_database(size)).to_le_bytes());
    }
    let page: Vec<u8> = (0..4096u32).map(|n| (n % 251) as u8).collect();
    [1, 2, u32::MAX].iter().for_each(|&no| out.extend(page_hash(PageNo(no), &page).to_le_bytes()));
    golden("checksum-1", &out);
}

/// A wal-index header has the byte order of its machine.
#[cfg(target_endian = "little")]
#[test]
fn golden_pipeline_messages() {
    let (directory, name) = ((3, 4), "app".into());
    let requests = [
        Request::Hello(Hello {
            create: true,
            read_only: false,
            can_pipeline: true,
            can_confirm: false,
            defers_confirmation: false,
            pid: 77,
            page_size: None,
            directory,
            name,
        }),
        Request::Begin { wait_ms: 100, reserves: true, overlap: Overlap::BySetting },
        Request::Begin { wait_ms: 100, reserves: false, overlap: Overlap::Always },
        Request::Begin { wait_ms: 100, reserves: false, overlap: Overlap::Never },
        Request::Submit { token: 9, drains: true },
        Request::Await { base: 8, id: ID },
    ];
    let bytes =
        golden("gate-3-pipeline-requests", &requests.iter().flat_map(Request::encode).collect::<Vec<_>>());
    let read: Vec<_> =
        messages(&bytes).into_iter().map(|message| Request::decode(message).unwrap()).collect();
    assert_eq!(read, requests);

    let (order, page_size, salts) = (ByteOrder::Little, Some(small()), Salts([7; 8]));
    let header = IndexHeader {
        change: 5,
        order,
        page_size,
        max_frame: FrameNo(12),
        pages: 6,
        salts,
        ..IndexHeader::empty()
    };
    let mut undecided = UndecidedPages::default();
    [2, 7].into_iter().for_each(|page| undecided.push(PageNo(page), &[page as u8; 512]));
    let responses = [
        Response::Welcome(Welcome {
            page_size: small(),
            node_id: 3,
            commit_deadline_ms: 10_000,
            max_transaction: u64::MAX,
            wal_limit: 1 << 24,
            part_bytes: 4 << 20,
            pipelining: Pipelining::On,
            can_confirm: false,
            version: None,
        }),
        Response::Turn(Turn {
            token: 9,
            base: 8,
            pages: 7,
            tip: Some(ID),
            is_published: false,
            header,
            undecided,
        }),
        Response::Published { index: 6, header: Some(header) },
        Response::Published { index: 6, header: None },
    ];
    let bytes =
        golden("gate-3-pipeline-responses", &responses.iter().flat_map(Response::encode).collect::<Vec<_>>());
    let read: Vec<_> =
        messages(&bytes).into_iter().map(|message| Response::decode(message).unwrap()).collect();
    assert_eq!(read, responses);
}

/// The texts are those that nodes compare.
#[test]
fn golden_causes() {
    use quire_vfs::gate::proto::{Cause, IS_COMPARED, SINCE, STOPPING};
    let hello = Hello {
        create: false,
        read_only: false,
        can_pipeline: false,
        can_confirm: false,
        defers_confirmation: false,
        pid: 7,
        page_size: None,
        directory: (1, 2),
        name: "app".into(),
    };
    let refused =
        |code, cause, message: &str| Response::Refused(Refusal { code, cause, message: message.into() });
    let responses = [
        refused(RefusalCode::Unavailable, Cause::Stopping, STOPPING),
        refused(RefusalCode::Busy, Cause::LongWriter, &format!("an app{SINCE}noon")),
        refused(RefusalCode::Unavailable, Cause::Comparing, &format!("app {IS_COMPARED}")),
        Response::Publishing,
    ];
    golden_dialogue("gate-3-causes", &[Request::Hello(hello)], &responses);
}

#[test]
fn golden_versions() {
    let version = ProductVersion(1, 2, 3);
    let welcome = Welcome {
        page_size: small(),
        node_id: 3,
        commit_deadline_ms: 10_000,
        max_transaction: u64::MAX,
        wal_limit: 1 << 24,
        part_bytes: 4 << 20,
        pipelining: Pipelining::Off,
        can_confirm: true,
        version: Some(version),
    };
    golden_dialogue("gate-3-versions", &[Request::Version(version)], &[Response::Welcome(welcome)]);
}
