//! An app whose socket isn't served by a node, or whose node has another version or user, gets a clear error and
//! changes nothing.

use crate::socket::hello;
use quire_tests::cluster::TestCluster;
use quire_tests::hosts::{Host, Load, Program, skip, uri};
use quire_tests::{programs, scaled_timeout};
use quire_vfs::format::PageSize;
use quire_vfs::gate::client::SocketGate;
use quire_vfs::gate::proto::{
    MAX_SMALL, MAX_TURN, Outcome, ProductVersion, Refusal, RefusalCode, Request, Response, Welcome,
    message_length,
};
use std::fs::Permissions;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Serves a socket that sends these responses in order, one per request, and then closes the connection.
fn fake_node(socket: &Path, responses: Vec<Vec<u8>>) {
    let listener = UnixListener::bind(socket).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            serve(stream, &responses);
        }
    });
}

fn receive(stream: &mut UnixStream) -> Option<Request> {
    let mut prefix = [0; 4];
    stream.read_exact(&mut prefix).ok()?;
    let mut body = vec![0; message_length(prefix, MAX_SMALL).unwrap()];
    stream.read_exact(&mut body).unwrap();
    Some(Request::decode(&body).unwrap())
}

fn serve(mut stream: UnixStream, responses: &[Vec<u8>]) {
    stream.set_read_timeout(Some(scaled_timeout())).unwrap();
    for response in responses {
        match receive(&mut stream) {
            None => return,
            Some(Request::Hello(_)) => {
                assert_eq!(receive(&mut stream), Some(Request::Version(ProductVersion::CURRENT)))
            }
            Some(_) => {}
        }
        if let Err(error) = stream.write_all(response) {
            assert_eq!(error.kind(), ErrorKind::BrokenPipe);
        }
    }
}

fn welcome() -> Vec<u8> {
    let welcome = Response::Welcome(Welcome {
        page_size: PageSize::DEFAULT,
        node_id: 1,
        commit_deadline_ms: 2000,
        max_transaction: 1 << 30,
        wal_limit: 1 << 30,
        part_bytes: 1 << 20,
        pipelining: Default::default(),
        can_confirm: false,
        version: Some(ProductVersion::CURRENT),
    });
    welcome.encode()
}

#[test]
fn a_protocol_error_is_distinguished_from_an_unreachable_node() {
    if !Program::Cli.is_available() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    // Keeps the wal-index in order, as a node would.
    let mut keeper = Host::start(Program::Cli, Load::Nothing);
    keeper.connect(path.to_str().unwrap()).unwrap();
    keeper.sql("PRAGMA journal_mode = WAL; CREATE TABLE t(a)").unwrap();
    let mut count = 0;
    let mut host_of = |responses: Vec<Vec<u8>>| {
        count += 1;
        let socket = dir.path().join(format!("{count}.sock"));
        fake_node(&socket, responses);
        let mut host = Host::start(Program::Cli, Load::Vfs);
        let opened = host.connect(&format!("{}&node={}", uri(&path), socket.display()));
        (host, opened)
    };

    let mut newer = welcome();
    newer[6..8].copy_from_slice(&99u16.to_le_bytes());
    let long = (MAX_TURN as u32 + 1).to_le_bytes().to_vec();
    let outcome = Response::Outcome(Outcome::Committed(1)).encode();
    for (what, response, why) in [
        ("another version", newer, "the node speaks gate protocol 99, this VFS 3: use the libquire_vfs"),
        ("zeros", vec![0; 64], "does not speak this VFS's protocol"),
        ("text", b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(), "does not speak this VFS's protocol"),
        ("an oversized length", long, "does not speak this VFS's protocol"),
        ("the wrong response", outcome.clone(), "in response to Hello"),
        ("a truncated response", welcome()[..20].to_vec(), "the node closed the connection"),
        ("nothing", vec![], "the node closed the connection"),
    ] {
        let (host, opened) = host_of(vec![response]);
        assert!(opened.unwrap_err().contains("unable to open database"), "{what}");
        assert!(host.log().contains(why), "{what}: {}", host.log());
    }

    // A server whose first response is valid.
    let (mut host, opened) = host_of(vec![welcome(), outcome]);
    opened.unwrap();
    let printed = host.sql("PRAGMA quire_status").unwrap_err();
    assert!(printed.contains("in response to Status"), "{printed}");
    host.sql("PRAGMA quire_reads = linearizable").unwrap();
    let refused = host.sql("SELECT * FROM t").unwrap_err();
    assert!(refused.contains("disk I/O error"), "{refused}\n{}", host.log());
    assert!(host.log().contains("in response to Read"), "{}", host.log());
    host.sql("PRAGMA quire_reads = local").unwrap();
    let refused = host.sql("INSERT INTO t VALUES (1)").unwrap_err();
    assert!(refused.contains("database is locked"), "{refused}\n{}", host.log());
    assert!(host.log().contains("in response to Acquire"), "{}", host.log());
    assert_eq!(host.sql("SELECT count(*) FROM t").unwrap(), ["0"]);
    host.close();
}

/// Neither node states its version, and only the later one accepts Output.
#[test]
fn an_extension_refuses_a_node_before_the_previous_release() {
    for (output, is_supported) in [
        (Response::Summary("{}".into()), true),
        (Response::Refused(Refusal::new(RefusalCode::Invalid, "unknown kind 25")), false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let Ok(Response::Welcome(today)) = Response::decode(&welcome()[4..]) else { panic!() };
        std::thread::spawn(move || {
            for response in [Response::Welcome(Welcome { version: None, ..today }), output] {
                serve(listener.accept().unwrap().0, &[response.encode()]);
            }
        });
        let opened = SocketGate::open(socket, dir.path().join("app.db"), hello(dir.path(), "app"), None);
        match opened {
            Ok(_) => assert!(is_supported),
            Err(why) => assert!(!is_supported && why.to_string().contains("the node is too old"), "{why}"),
        }
    }
}

#[test]
fn missing_permission_for_the_socket_is_reported() {
    if !Program::Cli.is_available() {
        return;
    }
    let test = TestCluster::start(1, &[]);
    let path = test.node(1).database("app");
    Host::open(Program::Cli, &path).close();
    // Makes the path to the socket accessible to all users.
    let directory = path.parent().unwrap();
    let extension = test.dir.path().join("libquire_vfs.so");
    std::fs::copy(&programs().extension, &extension).unwrap();
    let socket = directory.join("quire.sock");
    for open in [test.dir.path(), directory.parent().unwrap(), directory, &extension] {
        std::fs::set_permissions(open, Permissions::from_mode(0o755)).unwrap();
    }
    let mut sqlite = Command::new(Program::Cli.path());
    if nix::unistd::geteuid().is_root() {
        sqlite.uid(65534).gid(65534);
    } else {
        // Without root, denies access to the socket's owner instead.
        std::fs::set_permissions(&socket, Permissions::from_mode(0o000)).unwrap();
    }
    sqlite.args(["-batch", ":memory:", ".log stderr", &format!(".load {}", extension.display())]);
    sqlite.arg(format!(".open {}", uri(&path))).stdin(Stdio::null()).current_dir("/");
    let output = sqlite.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).replace("\n(14) quire: ...", "");
    if printed.contains("Operation not permitted") {
        return skip("switching users is not permitted here");
    }
    let why = format!("this user may not talk to the node at {}: Permission denied", socket.display());
    assert!(printed.contains(&why) && printed.contains("--socket-group"), "{printed}");
}
