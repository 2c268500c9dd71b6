//! SeaweedFS, a real S3 server.

use crate::hosts::skip;
use crate::toolchains::{require, run_step};
use crate::{KillOnDrop, wait};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

/// Starts a server that has the bucket `bucket`, for the key `key` with the secret `secret`. `None` if it isn't installed.
///
/// SeaweedFS names its sockets in /tmp by their ports alone. So each test needs a port of its own, from 9000 to 9009.
pub fn start(address: SocketAddr, dir: &Path) -> Option<KillOnDrop> {
    require("weed", "version").inspect_err(|why| skip(&why.to_string())).ok()?;
    let (ip, port) = (address.ip(), address.port());
    let [master, volume, filer] = [10, 20, 30].map(|offset| port + offset);
    let arguments = format!(
        "server -dir=. -ip={ip} -ip.bind={ip} -master.peers=none -master.telemetry=false \
         -master.volumeSizeLimitMB=64 -volume.max=100 -s3 \
         -s3.port={port} -master.port={master} -volume.port={volume} -filer.port={filer}"
    );
    let mut server = Command::new("weed");
    server.args(arguments.split(' ')).current_dir(dir).stdout(Stdio::null()).stderr(Stdio::null());
    server.env("AWS_ACCESS_KEY_ID", "key").env("AWS_SECRET_ACCESS_KEY", "secret");
    let server = KillOnDrop(server.spawn().unwrap());

    let mut create = Command::new("curl");
    create.args("--fail --noproxy * -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user key:secret".split(' '));
    create.arg(format!("http://{address}/bucket"));
    wait("the bucket", || run_step(&mut create).is_ok()).unwrap();
    Some(server)
}
