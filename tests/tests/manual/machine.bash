# Stands in for what needs root or systemd, on the machine with the files below $ROOT and the address $IP. The services
# run the commands of the units that `quire service install` writes. Each holds a lock for as long as it runs.

start_service() (
    exec 9>"$ROOT/$1.lock"
    flock --nonblock 9 || exit 0
    if [ "$1" = quire ]; then
        set -a
        . "$ROOT/etc/default/quire"
        quire node >>"$ROOT/$1.log" 2>&1 &
    elif [ -f "$ROOT/$1.command" ]; then
        cd "$ROOT/srv/shop/current"
        eval "exec $(<"$ROOT/$1.command")" >>"$ROOT/$1.log" 2>&1 &
    else
        quire run --file "$ROOT/srv/shop/current/quire.toml" >>"$ROOT/$1.log" 2>&1 &
    fi
    echo $! >"$ROOT/$1.pid"
    # The node's unit has Type=notify.
    until [ "$1" != quire ] || curl -fs "$IP:4001/readyz?noleader" >/dev/null; do
        kill -0 $!
        sleep 0.1
    done
)

stop_service() {
    flock --nonblock "$ROOT/$1.lock" true || kill "$(<"$ROOT/$1.pid")"
    flock "$ROOT/$1.lock" true
}

systemctl() {
    local unit
    case "$*" in
    "start "*) for unit in "${@:2}"; do start_service "$unit"; done ;;
    "stop "*) for unit in "${@:2}"; do stop_service "$unit"; done ;;
    "restart "*) systemctl stop "${@:2}" && systemctl start "${@:2}" ;;
    "disable --now "*) systemctl stop "${@:3}" ;;
    reboot) systemctl stop quire-shop quire && systemctl start quire quire-shop ;;
    *) return 1 ;;
    esac
}

write_settings() { sed "s/=0.0.0.0:/=$IP:/" "$ROOT/flags.env" "$HOME/node.env" >"$ROOT/etc/default/quire"; }

# Like `quire service install --file` on a member. The app's `quire run` has the workers, and there are no timers.
install_again() {
    write_settings
    systemctl reboot
    until curl -fs "$IP:4001/readyz?sync" && curl -fs "$IP:8080"; do sleep 0.1; done >/dev/null
}

# Like the package's postinst.
apt-get() {
    [ "$*" = "install -y ./quire_*.deb" ] && rm -f "$ROOT/released/quire" && hash -r && systemctl restart quire
}

# runuser -u USER -- COMMAND...
runuser() { "${@:4}"; }

# install -o USER ...
install() { command install "${@:3}"; }
