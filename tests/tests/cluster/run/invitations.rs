//! What `quire invite --service` brings to the next machine.

use super::service_machine::check;

/// A file may be protected only by its directory, so its copy can't simply have the same mode.
#[test]
fn variables_gain_no_reader_and_keep_the_app() {
    let script = r#"
        useradd --system --gid shop colleague; useradd --system stranger
        readers() {
            for user in shop colleague stranger; do
                setpriv --reuid $user --regid "$(id -g $user)" --init-groups test ! -r /etc/default/quire-shop || printf "$user "
            done; echo
        }
        # try OWNER MODE of the directory, and OWNER MODE of the file
        try() {
            rm -rf /run/home; mkdir /run/home; echo SECRET=1 >/run/home/env
            chown $1 /run/home; chmod $2 /run/home; chown $3 /run/home/env; chmod $4 /run/home/env
            ln -sf /run/home/env /etc/default/quire-shop
            before=$(readers); invite; paste
            echo "$before-> $(readers)$(stat --format '%U:%G %a' /etc/default/quire-shop)"
        }
        install_service --app shop --run-as shop --chdir /run/shop -- true
        try root:root 755 root:root 644
        try root:root 755 root:shop 640
        try shop:shop 700 shop:shop 644
        try shop:shop 700 root:root 644
        try root:shop 750 root:root 644
        try root:root 700 stranger:shop 666
        try root:stranger 705 root:root 644"#;
    let expected = "shop colleague stranger -> shop colleague stranger root:root 644\n\
                    shop colleague -> shop colleague root:shop 640\n\
                    shop -> shop shop:root 600\n\
                    shop -> shop shop:root 400\n\
                    shop colleague -> shop colleague root:shop 640\n\
                    -> root:root 600\n\
                    shop colleague -> shop shop:root 440\n";
    check(script, expected);
}

/// The key is left out wherever it appears: in the variables of the node, the app or a job, and in their commands.
#[test]
fn the_archives_key_stays_behind() {
    let script = r#"
        line=$(quire archive-key); key=${line#*=}
        printf '%s\n' A=1 "COPY=$key" >/etc/default/quire-shop
        printf '%s\n' "$line" B=2 >/etc/default/quire-shop.verify
        printf '%s\n' "  # $key" C=3 >/run/node.env
        printf '%s\n' 'app = "shop"' 'run_as = "shop"' 'env_file = "/run/node.env"' "command = ['true', '$key']" \
            "jobs.verify = { command = ['true', '--key=$key'], schedule = 'daily' }" >/run/shop/quire.toml
        install_service --file /run/shop/quire.toml
        invite 2>warnings; grep -c "no invitation carries" warnings
        rm /run/node.env; paste 2>warnings; grep -c "lacks a line with the archive's key" warnings
        grep -rlF "$key" /run/invitation /run/node.env /etc/default /etc/systemd/system || echo no key
        grep -hv '^#' /etc/default/quire-shop /etc/default/quire-shop.verify /run/node.env"#;
    check(script, "4\n3\nno key\nA=1\nB=2\nC=3\n");
}
