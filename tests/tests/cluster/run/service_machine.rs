//! A machine for `quire service`, whose `systemctl` only records its calls. `packaging/deb/service` has a real systemd.

use super::Machine;
use super::namespaces::{assert_prints, in_container};
use quire_tests::hosts;
use quire_tests::toolchains::require_with_args;

/// Everything is in memory, and the network reaches only this machine.
const PRELUDE: &str = r#"
    unset QUIRE_DATA_DIR QUIRE_HTTP_ADDR QUIRE_RAFT_ADDR QUIRE_ARCHIVE_KEY; umask 022
    ip link set lo up; ip address add 192.0.2.1/32 dev lo
    mount -t tmpfs -o mode=755 none /run; mkdir -p /run/systemd/system /run/bin /run/shop /run/upper /run/work
    touch /run/bin/quire; mount --bind "$0" /run/bin/quire; PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin
    mount -t tmpfs -o mode=755 none /var/lib
    mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work none /etc
    cat >/run/bin/systemctl <<'END'
#!/bin/sh
case "$*" in
*LoadState*) echo not-found ;;
*MainPID*) echo 0 ;;
*ActiveState*) cat "/run/$3" 2>/dev/null || true ;;
show-environment) echo PATH=/usr/bin:/bin ;;
*) echo "$*" >>/run/calls ;;
esac
END
    chmod +x /run/bin/systemctl; ln -s /bin/true /run/bin/journalctl; ln -s /bin/true /run/bin/systemd-analyze
    forget() { rm -rf /etc/quire /etc/default/quire* /etc/systemd/system/quire*; mkdir -p /etc/systemd/system; }
    forget; id shop >/dev/null 2>&1 || useradd --system --user-group shop; chown shop /run/shop

    # No unit ever starts, so an installation gets only as far as waiting for the node.
    install_service() {
        quire service install --timeout 0 "$@" 2>/run/output || true
        cat /run/output >&2; grep -q "quire.service doesn't work yet" /run/output
    }
    invite() {
        test -e /run/node || { mkdir /run/node; quire node --data-dir /run/node --raft-addr 192.0.2.1:4002 >/run/log 2>&1 & }
        until quire invite --token --data-dir /run/node >/dev/null 2>&1; do sleep 0.1; done
        quire invite --service --data-dir /run/node >/run/invitation
    }
    # Makes this a new machine, and follows the invitation.
    paste() { forget; eval "$(sed 's/^quire service install/install_service/' /run/invitation)"; }
"#;

/// Runs a script as root of such a machine, and compares its output.
pub(super) fn check(script: &str, expected: &str) {
    if let Err(why) = require_with_args("unshare", &["--net", "ip", "link"]) {
        return hosts::skip(&format!("no network namespace: {why}"));
    }
    let machine = Machine::new();
    let Some(mut command) = in_container(&machine, r#"exec unshare --net sh -ec "$SCRIPT" "$0""#) else {
        return;
    };
    command.env("SCRIPT", [PRELUDE, script].concat());
    assert_prints(&machine, command, expected);
}
