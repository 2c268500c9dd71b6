//! A node's files, its entries, and the messages between nodes, against golden files: see `tests/golden/golden.rs`.

#[path = "../../../../tests/golden/golden.rs"]
mod files;

use crate::cluster::leases::message as writers;
use crate::cluster::{PeerRequest, PeerResponse};
use crate::db::storage::incoming::{Incoming, StagingFile, Target, incoming_path};
use crate::db::storage::side_file::{Durable, Record, SideFile, Stamp, side_path};
use crate::node::identity::Identity;
use crate::node::manifest::{Dropped, Manifest};
use crate::node::state;
use crate::transfer::frames::{
    DONE, Offer, TransferRequest, decode_pages, encode_hashes, encode_refusal, pages_frame,
};
use bytes::Bytes;
use files::golden;
use quire_node_core::command::{Command, DbDescriptor, DbId, TransactionHead, set_timestamp, timestamp_of};
use quire_node_core::head_table::HeadTable;
use quire_node_core::lease::{Lease, ProbeReply};
use quire_node_core::lifecycle::{Entrance, LifecycleRecord};
use quire_node_core::settings::{ClusterSettings, Epoch, SettingChange};
use quire_raft::{Incarnation, LogPosition};
use quire_vfs::format::checksum::{DbChecksum, PageHashes, page_hash};
use quire_vfs::format::transaction::{Piece, TxnId, encode_piece};
use quire_vfs::format::wal::Salts;
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::gate::proto::{Refusal, RefusalCode};
use std::collections::BTreeSet;

const DB: DbId = DbId(4);
const ID: TxnId = TxnId([0xa1; 16]);
const AT: LogPosition = LogPosition { term: 3, leader: 2, index: 77 };

fn small() -> PageSize {
    PageSize::new(512).unwrap()
}

fn body(piece: Piece) -> Bytes {
    let mut out = Vec::new();
    encode_piece(&mut out, piece, ID, small(), 2, &[PageNo(2)], 0);
    out.extend([7; 512]);
    out.into()
}

#[test]
fn golden_entries() {
    let head = TransactionHead {
        database: DB,
        base: 76,
        lease_term: 3,
        checksum: DbChecksum(0x0123_4567),
        origin: 1,
        is_chained: false,
    };
    let part = TransactionHead { checksum: DbChecksum(0), ..head };
    for (name, command) in [
        ("entry-1-transaction", Command::Transaction { head, body: body(Piece::Complete) }),
        (
            "entry-1-chained",
            Command::Transaction {
                head: TransactionHead { is_chained: true, ..head },
                body: body(Piece::Complete),
            },
        ),
        ("entry-1-part", Command::Part { head: part, body: body(Piece::Part { sequence: 0 }) }),
        ("entry-1-void", Command::Void { database: DB, transaction: ID }),
        ("entry-1-create", Command::CreateDatabase { name: "app".into(), page_size: small() }),
        ("entry-1-drop", Command::DropDatabase { database: DB }),
        ("entry-1-set", Command::Configure(SettingChange::Set { key: "changes".into(), value: None })),
        (
            "entry-1-default",
            Command::Configure(SettingChange::Default { key: "changes".into(), value: "*".into() }),
        ),
        ("entry-1-epoch", Command::Configure(SettingChange::Epoch { id: "a1".repeat(16), recovered: 7 })),
        ("entry-1-barrier", Command::Barrier { nonce: 5 }),
        ("entry-1-verify", Command::Verify { files: true, scrub: true, nonce: 5 }),
    ] {
        let kept = golden(name, &command.encode());
        assert_eq!(Command::decode(&kept.clone().into()), Ok(command), "{name}");
        let mut newer = kept;
        newer[1] = 2;
        let why = Command::decode(&newer.into()).unwrap_err().to_string();
        assert!(why.contains("version"), "{name}: {why}");
    }
    // With the leader's time, which earlier builds of this version have as zeros.
    let command = Command::Transaction { head, body: body(Piece::Complete) };
    let kept = golden("entry-1-transaction-dated", &set_timestamp(command.encode(), 1_777_630_830_123));
    assert_eq!((timestamp_of(&kept), Command::decode(&kept.into())), (Some(1_777_630_830_123), Ok(command)));
}

#[test]
fn golden_identity() {
    let identity = Identity { cluster: *b"0123456789abcdef", node: 7 };
    let kept = golden("identity-1", identity.encode().as_bytes());
    assert_eq!(Identity::decode(std::str::from_utf8(&kept).unwrap()), Ok(identity));
}

#[test]
fn golden_state() {
    let incarnation = Incarnation::decode(u64::MAX - 1);
    let record = LifecycleRecord {
        is_joiner: true,
        entering: Some(Entrance::Founder),
        wants_vote: true,
        had_peers: true,
        incarnation,
    };
    let kept = golden("state-1.json", &state::encode(record));
    assert_eq!(state::decode(&kept), Ok(record));
    assert!(state::decode(&kept[..20]).unwrap_err().contains("it is corrupt"));
    assert!(state::decode(br#"{"version":2}"#).unwrap_err().contains("it has version 2"));
}

#[test]
fn golden_manifest() {
    let manifest = Manifest {
        position: Some(AT),
        membership: b"in Raft's encoding".to_vec(),
        databases: vec![
            DbDescriptor { id: DB, name: "main".into(), page_size: PageSize::DEFAULT },
            DbDescriptor { id: DbId(9), name: "b".into(), page_size: small() },
        ],
        dropped: vec![
            Dropped { id: DbId(5), by: Some(80), name: "b".into() },
            Dropped { id: DbId(6), by: None, name: "c".into() },
        ],
        removed: BTreeSet::new(),
        ahead: true,
        heads: None,
        settings: ClusterSettings::default(),
    };
    let kept = golden("manifest-2", &manifest.encode());
    assert_eq!(Manifest::decode(&kept).unwrap(), manifest);
    let manifest = Manifest { removed: BTreeSet::from([2, 6]), ..manifest };
    let kept = golden("manifest-3", &manifest.encode());
    assert_eq!(Manifest::decode(&kept).unwrap(), manifest);
    let manifest = Manifest { heads: Some(HeadTable::example()), ..manifest };
    let kept = golden("manifest-4", &manifest.encode());
    assert_eq!(Manifest::decode(&kept).unwrap(), manifest);
    let values = [("archive".into(), Some("s3://b/p".into())), ("changes".into(), None)].into();
    let epochs = vec![Epoch { id: "a1".repeat(16), branch: 6, first: 7 }];
    let manifest = Manifest { settings: ClusterSettings { index: 70, values, epochs }, ..manifest };
    let kept = golden("manifest-5", &manifest.encode());
    assert_eq!(Manifest::decode(&kept).unwrap(), manifest);
    for (version, remedy) in [(6, "a newer Quire wrote it; run that"), (1, "an older Quire wrote it")] {
        let mut other = kept.clone();
        other[8] = version;
        let why = Manifest::decode(&other).unwrap_err().to_string();
        let found = format!("the manifest has version {version}, this build of Quire reads version 5: ");
        assert!(why.contains(&found) && why.contains(remedy), "{why}");
    }
}

#[test]
fn golden_side_file() {
    let dir = tempfile::tempdir().unwrap();
    let db = dir.path().join("a.db");
    let hashes = PageHashes::from_hashes(PageSize::DEFAULT, vec![1, 2, 3]);
    let old = Stamp { size: 12_288, changed: 1 << 60, counter: 7, ..Stamp::default() };
    let mark = Some(crate::db::storage::stamp::FileMark::Changed {
        base: Some(78),
        proposed: Some(hashes.checksum()),
    });
    let stamp = Stamp { modified: 1 << 59, inode: 11, gate: 1 << 58, mark, ..old };
    let durable = |index| {
        let position = LogPosition { index, ..AT };
        Durable { position, target: index, checksum: hashes.checksum(), pages: 3, stamp }
    };
    let mut file = SideFile::create(&db, DB, &durable(77), &hashes).unwrap();
    file.set_durable(&durable(78)).unwrap();
    let publication = quire_node_core::recovery::Publication {
        index: 79,
        salts: Salts([6; 8]),
        frame: FrameNo(12),
        seen: true,
    };
    let record = Record { publication, base: 78, txn: ID };
    file.record(&record).unwrap();
    drop(file);
    golden("side-file-3", &std::fs::read(side_path(&db)).unwrap());
    assert_eq!(SideFile::identify(&db).unwrap(), Some((DB, PageSize::DEFAULT)));
    let (_, contents) = SideFile::open(&db, DB, PageSize::DEFAULT).unwrap();
    assert_eq!((contents.durable, contents.records), (durable(78), vec![record]));
    assert_eq!(contents.hashes.as_slice(), [1, 2, 3]);

    // Version 2 is read as it is, and upgraded by the first slot that is written.
    let second = std::fs::read("../../../tests/golden/side-file-2").unwrap();
    std::fs::write(side_path(&db), &second).unwrap();
    let read = || {
        assert_eq!(SideFile::identify(&db).unwrap(), Some((DB, PageSize::DEFAULT)));
        let (file, contents) = SideFile::open(&db, DB, PageSize::DEFAULT).unwrap();
        assert_eq!((contents.records, contents.hashes.as_slice()), (vec![record], &[1, 2, 3][..]));
        (file, contents.durable)
    };
    let (mut file, before) = read();
    assert_eq!(before, Durable { stamp: old, ..durable(78) });
    assert_eq!(std::fs::read(side_path(&db)).unwrap(), second);
    file.set_durable(&durable(79)).unwrap();
    assert_eq!(read().1, durable(79));
    let mut upgraded = std::fs::read(side_path(&db)).unwrap();
    assert_eq!(upgraded[8], 3);
    // If a power cut tears that slot, the old one counts.
    upgraded[1024 + 100] ^= 1;
    std::fs::write(side_path(&db), &upgraded).unwrap();
    assert_eq!(read().1, before);
}

#[test]
fn golden_incoming_state() {
    let dir = tempfile::tempdir().unwrap();
    let db = dir.path().join("a.db");
    let image = [9; 512];
    let mut staging = StagingFile::open(&db, DB, small()).unwrap();
    staging.stage(PageNo(2), &[1; 512]).unwrap();
    staging.stage(PageNo(2), &image).unwrap();
    let hashes = [5, page_hash(PageNo(2), &image)];
    let checksum = DbChecksum(hashes[0] ^ hashes[1]);
    let target = Target { position: AT, as_of: 80, base: 70, checksum };
    staging.seal(target, 2, vec![5, 6]).unwrap();
    let mut kept = golden("incoming-1", &std::fs::read(incoming_path(&db)).unwrap());
    let found = Incoming::find(&db, DB, small()).unwrap().unwrap();
    found.check().unwrap();
    assert_eq!((found.target, found.hashes.as_slice()), (target, &hashes[..]));
    kept[8] = 2;
    std::fs::write(incoming_path(&db), &kept).unwrap();
    for refused in [Incoming::find(&db, DB, small()).map(drop), StagingFile::open(&db, DB, small()).map(drop)]
    {
        let why = refused.unwrap_err().to_string();
        assert!(why.contains("a.db-incoming: the incoming state has version 2"), "{why}");
    }
    assert_eq!(std::fs::read(incoming_path(&db)).unwrap(), kept, "nothing of it is lost");
}

#[test]
fn golden_requests_of_writers() {
    let acquire = |claim| writers::LeaseRequest::Acquire {
        database: DB,
        session: 5,
        ticket: 6,
        incarnation: 4,
        wait_ms: 5000,
        attempts: 2,
        claim,
    };
    let propose = |ahead, by_name| writers::LeaseRequest::Propose {
        database: DB,
        token: 7,
        ahead,
        by_name,
        command: Bytes::new(),
    };
    let requests = [
        acquire(None),
        propose(None, false),
        writers::LeaseRequest::Release { database: DB, token: 7, linger: true },
        writers::LeaseRequest::Settle { database: DB, token: 7, incarnation: 4, id: ID },
        acquire(Some(77)),
        propose(Some((5, 6)), false),
        writers::LeaseRequest::Probe { database: DB, token: 7, session: 5 },
        writers::LeaseRequest::ProposeLink { database: DB, token: 7, after: Some(ID), command: Bytes::new() },
        propose(None, true),
    ];
    let names = [
        "acquire",
        "propose",
        "release",
        "settle",
        "acquire-claimed",
        "propose-ahead",
        "probe",
        "propose-link",
        "propose-by-name",
    ];
    for (name, request) in names.iter().zip(requests) {
        let kept = golden(&format!("writers-1-{name}"), &request.encode());
        assert_eq!(writers::LeaseRequest::decode(&kept.into()), Some(request));
    }
    let refusal = Refusal::new(RefusalCode::Full, "no room");
    let responses = [
        writers::LeaseResponse::Leased(Lease { token: 7, term: 3, head: 76 }),
        writers::LeaseResponse::Refused(refusal),
        writers::LeaseResponse::Done(78),
        writers::LeaseResponse::Unknown("who knows".into()),
        writers::LeaseResponse::NotLeader,
        writers::LeaseResponse::Probed(ProbeReply { pid: 4711, is_alive: true }),
        writers::LeaseResponse::Linked { is_contended: true },
    ];
    for (name, response) in
        ["leased", "refused", "done", "unknown", "not-leader", "probed", "linked"].iter().zip(responses)
    {
        let kept = golden(&format!("writers-1-{name}"), &response.encode());
        assert_eq!(writers::LeaseResponse::decode(&kept), Some(response));
    }
}

#[test]
fn golden_transfer() {
    let request = TransferRequest { hashes: 3, database: DB, at_least: 77 };
    assert_eq!(TransferRequest::decode(golden("transfer-1-ask", &request.encode()).into()).unwrap(), request);
    let offer =
        Offer { page_size: 512, position: AT, as_of: 80, checksum: DbChecksum(9), pages: 6, differing: 5 };
    assert_eq!(Offer::decode(golden("transfer-1-state", &offer.encode()).into()).unwrap(), offer);
    golden("transfer-1-hashes", &encode_hashes(&[1, 0, 1 << 63]));
    let mut pages = pages_frame(&[PageNo(2), PageNo(6)], small());
    pages.extend([7; 512]);
    pages.extend([8; 512]);
    let kept = golden("transfer-1-pages", &pages).into();
    let read: Vec<_> = decode_pages(&kept, small(), 6).unwrap().collect();
    assert_eq!(read, [(PageNo(2), &[7; 512][..]), (PageNo(6), &[8; 512][..])]);
    golden("transfer-1-done", DONE);
    golden("transfer-1-refused", &encode_refusal("no such database"));
    let mut newer = request.encode().to_vec();
    newer[1] = 2;
    let why = TransferRequest::decode(newer.into()).unwrap_err().to_string();
    assert!(why.contains("version 2"), "{why}");
}

/// One message a line.
#[test]
fn golden_requests_of_nodes() {
    let address = || ("10.0.0.2:4002".to_owned(), "10.0.0.2:4001".to_owned());
    let (raft_addr, http_addr) = address();
    let join = PeerRequest::Join { node_id: 2, raft_addr, http_addr, voter: true };
    let (raft_addr, http_addr) = address();
    let committed = Some((3, 2, 77));
    let announce = PeerRequest::Announce { node_id: 2, raft_addr, http_addr, voter: true, committed };
    let requests = [
        PeerRequest::Hello,
        join,
        announce,
        PeerRequest::CreateDatabase { name: "app".into(), page_size: 4096 },
        PeerRequest::DropDatabase { id: 4 },
        PeerRequest::Barrier,
        PeerRequest::ReadIndex { confirm: true },
        PeerRequest::Void { database: 4, transaction: ID.0 },
        PeerRequest::Verify { files: true, scrub: false },
        PeerRequest::Remove { node_id: 2 },
        PeerRequest::StepDown { to: Some(3) },
        {
            let (raft_addr, http_addr) = address();
            PeerRequest::MayJoin { node_id: 4, raft_addr, http_addr }
        },
        PeerRequest::LendVote { node_id: 2 },
    ];
    let lines = |all: Vec<String>| all.join("\n") + "\n";
    let json = |request: &PeerRequest| serde_json::to_string(request).unwrap();
    let kept = golden("peers-1-requests.jsonl", lines(requests.iter().map(json).collect()).as_bytes());
    for (line, request) in String::from_utf8(kept).unwrap().lines().zip(&requests) {
        let read: PeerRequest = serde_json::from_str(line).unwrap();
        assert_eq!(json(&read), json(request));
    }
    let responses = [
        PeerResponse::Index(77),
        PeerResponse::NotLeader(Some(address().0)),
        PeerResponse::NotLeader(None),
        PeerResponse::Unavailable("later".into()),
        PeerResponse::Refused("no".into()),
        PeerResponse::NotMember,
    ];
    let json = |response: &PeerResponse| serde_json::to_string(response).unwrap();
    let kept = golden("peers-9-responses.jsonl", lines(responses.iter().map(json).collect()).as_bytes());
    for (line, response) in String::from_utf8(kept).unwrap().lines().zip(&responses) {
        let read: PeerResponse = serde_json::from_str(line).unwrap();
        assert_eq!(json(&read), json(response));
    }
}

#[test]
fn golden_request_to_drop_an_empty_database() {
    let json = serde_json::to_string(&PeerRequest::DropEmptyDatabase { id: 4 }).unwrap();
    let kept = golden("peers-5-drop-empty.json", json.as_bytes());
    assert!(matches!(serde_json::from_slice(&kept).unwrap(), PeerRequest::DropEmptyDatabase { id: 4 }));
}

#[test]
fn golden_request_to_check_an_address() {
    let request = PeerRequest::CheckAddress { node_id: 2, raft_addr: "node-2:4002".into() };
    let kept = golden("peers-5-check-address.json", &serde_json::to_vec(&request).unwrap());
    let read: PeerRequest = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{request:?}"));
}

#[test]
fn golden_request_for_lease_holders() {
    let holder = crate::cluster::LeaseHolder { database: 4, session: 5, term: 2, token: 9 };
    let dialogue = (PeerRequest::Holders { term: 3 }, PeerResponse::Holders(vec![holder]));
    let kept = golden("peers-5-holders.json", &serde_json::to_vec(&dialogue).unwrap());
    let read: (PeerRequest, PeerResponse) = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{dialogue:?}"));
}

#[test]
fn golden_identities_of_members() {
    let hello = PeerResponse::Hello {
        node_id: 2,
        initialized: true,
        raft_addr: "10.0.0.2:4002".into(),
        http_addr: "10.0.0.2:4001".into(),
        busy: true,
        time: 1_700_000_000_000,
        stopping: false,
        archive: Some("s3://bucket/new".into()),
        restore_from: Some("s3://bucket/old".into()),
        instance: "boot/1/2".into(),
        name: "b".into(),
        profile: Box::default(),
        names: vec![(3, "c".into())],
    };
    let dialogue = (PeerRequest::HasMet { writer: 2, instance: "boot/1/2".into() }, hello);
    let kept = golden("peers-9-identities.json", &serde_json::to_vec(&dialogue).unwrap());
    let read: (PeerRequest, PeerResponse) = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{dialogue:?}"));
}

#[test]
fn golden_repair_of_the_archive() {
    let request = PeerRequest::RepairArchive { database: "app".into() };
    let kept = golden("peers-7-repair.json", &serde_json::to_vec(&request).unwrap());
    let read: PeerRequest = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{request:?}"));
}

#[test]
fn golden_requests_about_apps() {
    use crate::cluster::AppRequest;
    use quire_node_apps::record::{AppDeclaration, AppMove, AppRecord, MoveEnd, MoveStage};
    use quire_node_apps::{Placement, Whereabouts};
    let data = || ["app".to_owned()].into();
    let declared = AppDeclaration {
        single: true,
        multiple: false,
        is_optional: false,
        is_named: false,
        data: data(),
        commands: ["c0ffee".into()].into(),
        directories: ["/srv/up".into()].into(),
    };
    let requests = [
        AppRequest::Declare(Some(declared.clone())),
        AppRequest::Locate { ended_claim: Some(7), data: data() },
        AppRequest::Move {
            id: 9,
            to: Some(3),
            timeout_ms: 1000,
            fails_fast: false,
            kind: Default::default(),
        },
        AppRequest::Remove,
        AppRequest::Forget,
    ];
    let requests = requests.map(|request| PeerRequest::App { node_id: 2, app: "shop".into(), request });
    let placement =
        Placement { holder: Whereabouts::Here, target: Whereabouts::Elsewhere, ..Placement::default() };
    let responses =
        [PeerResponse::Placement(placement), PeerResponse::Silence(std::time::Duration::from_millis(800))];
    let dialogue = (requests, [PeerRequest::Apps, PeerRequest::Silence { term: 3 }], responses);
    let kept = golden("peers-6-apps.json", &serde_json::to_vec(&dialogue).unwrap());
    let read: ([PeerRequest; 5], [PeerRequest; 2], [PeerResponse; 2]) =
        serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{dialogue:?}"));

    let [from, to] = [2, 3].map(|node| MoveEnd { node, failures: 1 });
    let last_move = AppMove {
        fails_fast: false,
        stage: MoveStage::Back,
        error: Some("why".into()),
        ..AppMove::new(9, from, to, 1000)
    };
    let record =
        AppRecord { nodes: [(2, declared)].into(), last_move: Some(last_move), ..AppRecord::default() };
    let kept = golden("app-record-1.json", &serde_json::to_vec(&record).unwrap());
    assert_eq!(serde_json::from_slice::<AppRecord>(&kept).unwrap(), record);
}

#[test]
fn golden_paths_of_an_app() {
    use crate::cluster::AppRequest;
    use quire_node_apps::data::{AppData, PathNames};
    use quire_node_apps::record::{AppDeclaration, AppRecord};
    let paths = || PathNames::from(["app", "data.dir", "up/"].map(String::from));
    let (node_id, app, address) = (2, || "shop".to_owned(), String::new());
    let requests = [
        PeerRequest::App { node_id, app: app(), request: AppRequest::Started(paths()) },
        PeerRequest::Claim {
            node_id,
            session: 5,
            app: app(),
            address,
            number: None,
            is_impaired: false,
            paths: Some(paths()),
            difference: None,
            new_files: None,
        },
    ];
    let kept = golden("peers-7-paths.json", &serde_json::to_vec(&requests).unwrap());
    let read: [PeerRequest; 2] = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{requests:?}"));

    let declared = AppDeclaration { single: true, is_named: true, ..AppDeclaration::default() };
    let data = Some(AppData {
        paths: paths(),
        holder: Some(2),
        missing: ["app".into()].into(),
        ..AppData::default()
    });
    let record = AppRecord { nodes: [(2, declared)].into(), data, ..AppRecord::default() };
    let kept = golden("app-record-2.json", &serde_json::to_vec(&record).unwrap());
    assert_eq!(serde_json::from_slice::<AppRecord>(&kept).unwrap(), record);
}

#[test]
fn golden_count_of_new_files() {
    use quire_node_apps::data::{AppData, PathNames};
    let paths = PathNames::from(["up/".to_owned()]);
    let data = AppData::default().after_start(2, &paths).after_start(3, &paths);
    let claim = PeerRequest::Claim {
        node_id: 2,
        session: 5,
        app: "shop".into(),
        address: String::new(),
        number: None,
        is_impaired: false,
        paths: Some(paths),
        difference: None,
        new_files: Some(39),
    };
    let both = (claim, data);
    let kept = golden("peers-9-new-files.json", &serde_json::to_vec(&both).unwrap());
    let read: (PeerRequest, AppData) = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{both:?}"));
}

#[test]
fn golden_app_that_listens_itself() {
    use crate::cluster::AppRequest;
    use quire_node_apps::record::{AppRecord, OwnListeners};
    use quire_node_apps::revert::FinishedRevert;
    let listeners =
        OwnListeners { arguments: "0123456789abcdef".into(), app_addr: true, forwards: vec![false] };
    let request =
        PeerRequest::App { node_id: 2, app: "shop".into(), request: AppRequest::Listens(listeners.clone()) };
    let kept = golden("peers-8-listens.json", &serde_json::to_vec(&request).unwrap());
    assert_eq!(
        format!("{:?}", serde_json::from_slice::<PeerRequest>(&kept).unwrap()),
        format!("{request:?}")
    );

    let finished_reverts = vec![FinishedRevert { undo: 7, end: 12, end_time: 1_700_000_000_000 }];
    let record = AppRecord { listeners: Some(listeners), finished_reverts, ..AppRecord::default() };
    let kept = golden("app-record-3.json", &serde_json::to_vec(&record).unwrap());
    assert_eq!(serde_json::from_slice::<AppRecord>(&kept).unwrap(), record);
}

#[test]
fn golden_releases_of_an_app() {
    use crate::cluster::AppRequest;
    use quire_node_apps::record::{AppMove, AppRecord, FormerWorkers, MoveEnd, MoveKind, MoveStage};
    use quire_node_apps::release::{ReleaseDifference, ReleaseId};
    let passed = ReleaseId { release: Some("v2".into()), variables: Some("0123456789abcdef".into()) };
    let trial =
        AppRequest::Move { id: 9, to: Some(3), timeout_ms: 1000, fails_fast: true, kind: MoveKind::Trial };
    let about = |request| PeerRequest::App { node_id: 3, app: "shop".into(), request };
    let claim = PeerRequest::Claim {
        node_id: 3,
        session: 5,
        app: "shop".into(),
        address: String::new(),
        number: None,
        is_impaired: false,
        paths: None,
        difference: Some(ReleaseDifference::Untried),
        new_files: None,
    };
    let requests =
        [about(AppRequest::Passed { release: passed.clone(), start_ms: Some(4000) }), about(trial), claim];
    let kept = golden("peers-9-releases.json", &serde_json::to_vec(&requests).unwrap());
    let read: [PeerRequest; 3] = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{requests:?}"));

    let [from, to] = [2, 3].map(|node| MoveEnd { node, failures: 1 });
    let last_move = AppMove {
        start_timeout_ms: Some(60_000),
        workers: Some(FormerWorkers { has_sound: true, failing: ["shop.mail".into()].into() }),
        stage: MoveStage::Done,
        error: Some("why".into()),
        returned: Some(Ok(())),
        ..AppMove::new(9, from, to, 1000)
    };
    let mut record = AppRecord { last_move: Some(last_move), ..AppRecord::default() };
    record.record_pass(&passed, Some(4000));
    let kept = golden("app-record-4.json", &serde_json::to_vec(&record).unwrap());
    assert_eq!(serde_json::from_slice::<AppRecord>(&kept).unwrap(), record);
}

#[test]
fn golden_request_for_the_archives_key() {
    let responses = [Ok("0123".to_owned()), Err("why".to_owned())].map(PeerResponse::ArchiveKey);
    let exchange = (PeerRequest::ArchiveKey, responses);
    let kept = golden("peers-8-archive-key.json", &serde_json::to_vec(&exchange).unwrap());
    let read: (PeerRequest, [PeerResponse; 2]) = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{exchange:?}"));
}

#[test]
fn golden_request_for_counters() {
    let counters = crate::node::time_series::Counters {
        incarnation: 7,
        uptime_ms: 5000,
        commits: Some(40),
        latencies: vec![(250, 1), (u64::MAX, 3)],
        leads: Some(2),
        lag_ms: vec![(3, 900)],
        archive_lag_ms: None,
        responses: None,
    };
    let dialogue = (PeerRequest::Counters, PeerResponse::Counters(counters));
    let kept = golden("peers-5-counters.json", &serde_json::to_vec(&dialogue).unwrap());
    let read: (PeerRequest, PeerResponse) = serde_json::from_slice(&kept).unwrap();
    assert_eq!(format!("{read:?}"), format!("{dialogue:?}"));
}

#[test]
fn golden_request_for_the_fitness() {
    use quire_node_core::leadership::{Fitness, Rank::*};
    let responses = [Leaving, DiskFault, Starting, DatabaseFault, ArchiveFault, ShortLog, Excluded, Fit]
        .map(|rank| PeerResponse::Fitness(Fitness { rank, why: "why".into(), is_held_down: false }));
    let json = serde_json::to_string(&(PeerRequest::Fitness { probe: true }, &responses)).unwrap();
    let kept = golden("peers-5-fitness.json", json.as_bytes());
    let read: (PeerRequest, Vec<PeerResponse>) = serde_json::from_slice(&kept).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), json);
}

#[test]
fn golden_requests_of_claims() {
    let (app, address) = (|| "app".to_owned(), || "10.0.0.2:80".to_owned());
    let claim = |number| PeerRequest::Claim {
        node_id: 2,
        session: 5,
        app: app(),
        address: address(),
        number,
        is_impaired: false,
        paths: None,
        difference: None,
        new_files: None,
    };
    let requests = [claim(None), claim(Some(77)), PeerRequest::GiveUp { node_id: 2, session: 5, app: app() }];
    let responses = [
        PeerResponse::Claim { number: Some(77), node_id: None, address: String::new() },
        PeerResponse::Claim { number: None, node_id: Some(2), address: address() },
    ];
    let json = |request: &PeerRequest| serde_json::to_string(request).unwrap();
    let mut lines: Vec<String> = requests.iter().map(json).collect();
    lines.extend(responses.iter().map(|response| serde_json::to_string(response).unwrap()));
    let kept = golden("peers-1-claims.jsonl", (lines.join("\n") + "\n").as_bytes());
    let kept = String::from_utf8(kept).unwrap();
    let (request_lines, response_lines): (Vec<_>, Vec<_>) =
        kept.lines().enumerate().partition(|(n, _)| *n < requests.len());
    for ((_, line), request) in request_lines.iter().zip(&requests) {
        assert_eq!(json(&serde_json::from_str(line).unwrap()), json(request));
    }
    for ((_, line), response) in response_lines.iter().zip(&responses) {
        let read: PeerResponse = serde_json::from_str(line).unwrap();
        assert_eq!(format!("{read:?}"), format!("{response:?}"));
    }
}
