# Functions for scripts that need programs of other Debian releases. The machine's packages and apt configuration do not
# change.

fail() { echo "$(basename "$0" .sh): $*" >&2; exit 1; }

# Prints the Debian mirror of the machine's apt configuration, so that its proxy or local copy is used.
mirror() {
    { cat /etc/apt/sources.list /etc/apt/sources.list.d/*.list /etc/apt/sources.list.d/*.sources 2>/dev/null || true; } |
        grep -v '^ *#' | grep -oE 'https?://[^ ]+/debian/?( |$)' | head -1 | tr -d ' '
}

# Usage: [ARCHITECTURE=arm64] unpack SUITE FOLDER PACKAGE...
# Unpacks packages of a release and everything that they depend on into FOLDER/root.
unpack() {
    local suite=$1 folder=$2 apt=$2/apt url package options
    shift 2
    command -v apt-get dpkg-deb > /dev/null || fail "needs apt-get and dpkg-deb"
    url=$(mirror)
    [ -n "$url" ] || fail "the machine's apt configuration names no mirror of Debian: add one"
    rm -rf "${folder:?}" && mkdir -p "$apt/lists/partial" "$apt/archives/partial" "$folder/root"
    printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: main\nSigned-By: %s\n' \
        "$url" "$suite" /usr/share/keyrings/debian-archive-keyring.gpg > "$apt/debian.sources"
    # apt takes dpkg's locks in the folder of the status file. With a file of its own, a download can run beside others.
    touch "$apt/status"
    options=(-o Dir::Etc::SourceList="$apt/debian.sources" -o Dir::Etc::SourceParts=- -o Dir::State::Lists="$apt/lists"
        -o Dir::State::status="$apt/status" -o Dir::Cache::Archives="$apt/archives" -o Dir::Cache::PkgCache=
        -o Dir::Cache::SrcPkgCache= -o APT::Sandbox::User=root)
    [ -z "${ARCHITECTURE:-}" ] || options+=(-o APT::Architecture="$ARCHITECTURE" -o APT::Architectures="$ARCHITECTURE")
    apt-get "${options[@]}" -qq update < /dev/null || fail "cannot read the package lists of $suite from $url"
    apt-get "${options[@]}" -qq -y --no-install-recommends --download-only install "$@" < /dev/null > /dev/null ||
        fail "cannot fetch the packages of $suite from $url"
    for package in "$apt"/archives/*.deb; do dpkg-deb -x "$package" "$folder/root"; done
    rm -rf "$apt"
}

# Usage: [NEEDS=FILE] open_cache NAME [FOLDER]
# Sets `cache` to FOLDER, or to NAME in the user's cache folder, and locks it. Ends the script if the file `complete` is there,
# and FILE, which a cache of an older version lacks.
open_cache() {
    cache=${2:-${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/$1}
    mkdir -p "$cache"
    exec 9> "$cache.lock"
    flock 9
    [ ! -e "$cache/complete" ] || [ ! -e "$cache/${NEEDS:-complete}" ] || exit 0
}
