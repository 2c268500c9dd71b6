//! Which sources of AWS credentials are asked. The store and all sources are mocks on loopback.
#![allow(clippy::unwrap_used, reason = "tests")]

use quire_tests::programs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::sync::mpsc;

/// Runs a command that reads an archive, with only these variables, in whose values `MOCK` stands for the URL of a
/// server that refuses everything. Returns the command's errors, and the first line of the server's first request.
fn list_archive(variables: &[(&str, &str)]) -> (String, Option<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mock = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = sender.send(head.into_iter().next().unwrap_or_default());
            let _ = (&stream)
                .write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
    });
    let mut command = Command::new(&programs().quire);
    command.args(["restore", "--archive", "s3://bucket/shop", "--list"]).env_clear();
    command.env("AWS_METADATA_ENDPOINT", &mock).env("AWS_ENDPOINT_URL", &mock);
    command.envs(variables.iter().map(|(name, value)| (name, value.replace("MOCK", &mock))));
    let output = command.output().unwrap();
    assert!(!output.status.success());
    (String::from_utf8(output.stderr).unwrap(), requests.try_recv().ok())
}

const DISABLED: &str = "AWS_EC2_METADATA_DISABLED";

#[test]
fn a_disabled_metadata_service_is_not_asked() {
    for value in ["true", "TRUE"] {
        let (errors, request) = list_archive(&[(DISABLED, value)]);
        assert_eq!(request, None, "{errors}");
        assert!(errors.contains("set AWS_ACCESS_KEY_ID") && errors.contains(DISABLED), "{errors}");
    }
}

#[test]
fn all_other_sources_are_still_asked() {
    let token = tempfile::NamedTempFile::new().unwrap();
    let key = [(DISABLED, "true"), ("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let pod = [
        (DISABLED, "true"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "MOCK/pod"),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.path().to_str().unwrap()),
    ];
    for (variables, expected) in [
        (&key[..], "GET /bucket"),
        (&pod, "GET /pod"),
        (&[(DISABLED, "false")], "PUT /latest/api/token"),
        (&[], "PUT /latest/api/token"),
    ] {
        let (errors, request) = list_archive(variables);
        assert!(
            request.as_ref().is_some_and(|line| line.starts_with(expected)),
            "{variables:?}: {request:?}, {errors}"
        );
    }
}
