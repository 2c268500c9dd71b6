# The beginning of each packaging/X/build OUTDIR [--binary PATH], which sources this. Sets:
#   here     the folder packaging/X
#   top      the top of the repository
#   out      OUTDIR, which is there now
#   binary   the `quire` that the package gets its extension and version from, by default target/release/quire
#   version  its version
#   stage    an empty folder, which goes when the build ends
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
top=$(cd "$here/../.." && pwd)
binary=$top/target/release/quire out=
usage() {
    printf 'usage: %s OUTDIR [--binary PATH]\n' "$0" >&2
    exit 2
}
while (($#)); do
    case $1 in
        --binary)
            (($# > 1)) || usage
            binary=$2
            shift
            ;;
        -* | '') usage ;;
        *)
            [[ -z $out ]] || usage
            out=$1
            ;;
    esac
    shift
done
[[ -n $out ]] || usage
if [[ ! -x $binary ]]; then
    echo "$binary is not an executable: build it by cargo build --release -p quire-node, or name another by --binary" >&2
    exit 1
fi

binary=$(realpath "$binary")
version=$("$binary" --version)
version=${version#quire }
mkdir -p "$out"
out=$(realpath "$out")
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

# A page of the documentation as the package's README. Its links lead to pages that aren't in the package.
readme() {
    sed -E 's/\[([^]]*)\]\([^)]*\)/\1/g' "$top/docs/reference/$1" >"$stage/README.md"
}
