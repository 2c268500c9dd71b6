//! What `quire service install` checks, and what it asks of systemd.

use super::service_machine::check;

/// Spaces around `=` are allowed. systemd ignores a line with `export`, so that line gets a warning.
#[test]
fn variables_are_read_as_by_systemd() {
    let script = r#"
        mkdir /run/shop/bin; ln -s /bin/true /run/shop/bin/own
        printf 'PATH = /run/shop/bin\nexport A=1\n' >/etc/default/quire-shop
        install_service --app shop --run-as shop --chdir /run/shop -- own 2>warnings
        grep -o '/etc/default/quire-shop: line [0-9]*' warnings"#;
    check(script, "/etc/default/quire-shop: line 2\n");
}

/// Restarting a timer can run its daily job again.
#[test]
fn a_timer_is_left_alone_or_recreated() {
    let script = r#"
        install_at() {
            printf '%s\n' 'app = "shop"' 'run_as = "shop"' 'command = "true"' \
                "jobs.bill = { command = 'true', schedule = '$1' }" >/run/shop/quire.toml
            : >/run/calls; install_service --file /run/shop/quire.toml
            grep -E '^(disable|start|restart) .*timer|reload' /run/calls | cut -d ' ' -f 1 | xargs
        }
        install_at 03:15 >/dev/null
        echo ActiveState=active >/run/quire-shop.bill.timer
        install_at 03:15; install_at 04:15"#;
    check(script, "daemon-reload start\ndisable daemon-reload daemon-reload start\n");
}

/// The node runs in a sandbox, where some of the installer's paths are hidden or not writable.
#[test]
fn the_nodes_paths_are_checked_as_its_service_sees_them() {
    let script = r#"
        mount -t tmpfs none /home; touch /home/vec.so; ln -s /home/vec.so /run/link.so
        try() { install_service --app shop --run-as shop --chdir /run/shop "$@" -- true 2>output || echo refused; }
        try --load-extension /run/link.so; grep -o "can't see /run/link.so" output
        try --archive /home/archive; grep -o "can't see /home/archive" output
        try --archive age+/run/archive 2>/dev/null >&2; grep -o "/run/archive is missing" output
        mkdir /run/archive; try --archive /run/archive; remedy=$(grep -o 'chown .*' output); echo "$remedy"
        $remedy; try --archive /run/archive; grep "archive may fail" output || echo fine"#;
    let expected = "refused\ncan't see /run/link.so\ncan't see /home/archive\n/run/archive is missing\n\
                    chown -R quire /run/archive\nfine\n";
    check(script, expected);
}

/// The import must not change the unit's mounts, or the next installation would rewrite the unit.
#[test]
fn a_unit_stays_the_same_when_its_database_appears() {
    let script = r#"
        ln -s shop /run/current
        unit() { quire service install --print --app shop --run-as shop --chdir /run/current --db app.db -- true; }
        unit >first; touch /run/shop/app.db; unit | diff first -
        mkdir -p /var/lib/quire/db; mv /run/shop/app.db /var/lib/quire/db; ln -s /var/lib/quire/db/app.db /run/shop
        unit | diff first -"#;
    check(script, "");
}
