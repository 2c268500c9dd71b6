#!/usr/bin/env bash
# sqlite3, the command line tool: a process for each statement.
set -u
extension=$1
shift
nodes=("$@")

# sql NODE PARAMETERS: runs the statements of standard input. Where `.open` fails, the tool warns and continues with an
# empty database in memory, so its output must be checked.
sql() {
    local output status
    output=$({ printf '.load %s\n.timeout 300\n.open file:%s?vfs=quire%s\n' "$extension" "${nodes[$1]}" "$2"; cat; } |
        sqlite3 -batch -bail 2>&1)
    status=$?
    echo "$output"
    ((status == 0)) && [[ $output != *"unable to open database"* ]]
}

# A node that refused is left alone for a while: each process would wait up to 10 s for one that is away.
refused=-1 until=0

write() {
    local deadline=$((SECONDS + 60)) output at=$(($1 % ${#nodes[@]}))
    ((at != refused || SECONDS >= until)) || at=$(((at + 1) % ${#nodes[@]}))
    until output=$(sql "$at" "" <<<"
        BEGIN IMMEDIATE;
        CREATE TABLE IF NOT EXISTS t(n INTEGER PRIMARY KEY, who TEXT);
        INSERT OR IGNORE INTO t VALUES ($1, 'shell');
        COMMIT;"); do
        ((SECONDS < deadline)) || { echo "write $1: $output" >&2; exit 1; }
        refused=$at until=$((SECONDS + 20))
        at=$(((at + 1) % ${#nodes[@]}))
        sleep 0.05
    done
    echo "wrote $1"
}

read_all() {
    local i output
    for i in "${!nodes[@]}"; do
        output=$(sql "$i" "&reads=linearizable" <<<"SELECT 'node $i ' || count(*) || ' ' || sum(n) FROM t;") ||
            { echo "read on node $i: $output" >&2; exit 1; }
        echo "$output"
    done
    echo "done"
}

while read -r what first last; do
    case $what in
        write) for ((n = first; n <= last; n++)); do write "$n"; done ;;
        read) read_all ;;
    esac
done
