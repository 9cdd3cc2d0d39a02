# What .ci/run, .ci/full and their stages share. It changes to the top of the repository.
# shellcheck shell=bash
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

# Outside of the checkout, so that what does not change between two runs on one machine is built once.
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/packmaster-ci}")
export CARGO_TARGET_DIR
mkdir -p "$CARGO_TARGET_DIR"
# On a CI service, nothing is built a second time after a change.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}

step() { printf '%s  %s\n' "$(date +%H:%M:%S)" "$*"; }

# Runs the named stages until one fails, and prints how long each took.
run_stages() {
    local stage began
    for stage; do
        if [[ $stage == */* || ! -f .ci/stages/$stage ]]; then
            echo "there is no stage '$stage'; the stages are: $(cd .ci/stages && echo *)" >&2
            exit 2
        fi
    done
    for stage; do
        step "stage $stage"
        began=$SECONDS
        bash ".ci/stages/$stage" || { echo "the stage $stage has failed" >&2; exit 1; }
        step "stage $stage has passed in $((SECONDS - began)) s"
    done
}

# Prints a seed that follows from the commit and the date, so that each night and each commit has another one.
new_seed() {
    local source_id hash
    # A source archive has no commit, so a checksum of the core stands for it.
    source_id=$(git --git-dir=.git rev-parse HEAD 2>/dev/null) ||
        source_id=$(find src/core -name '*.rs' -print0 | LC_ALL=C sort -z | xargs -0 cat | sha1sum)
    hash=$(sha1sum <<<"$source_id $(date -u +%F)")
    echo $((16#${hash:0:10}))
}

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

install_packages() (
    # Stages run side by side, and apt does not wait for its lock.
    exec 9<.ci/common.sh
    flock 9
    as_root apt-get update -qq
    as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" 9<&-
)

# Each argument is PROGRAM:PACKAGE[,PACKAGE...]. Installs the Debian packages of the programs that are missing.
need_programs() {
    local need packages missing=()
    for need; do
        IFS=, read -ra packages <<<"${need#*:}"
        PATH=$PATH:/usr/sbin command -v "${need%%:*}" >/dev/null || missing+=("${packages[@]}")
    done
    [ "${#missing[@]}" = 0 ] || install_packages "${missing[@]}"
}

# With the headers, Durus gets its C extension, as it does for most users.
need_python() {
    python3 -c 'import venv, ensurepip, sysconfig; open(sysconfig.get_path("include") + "/Python.h")' 2>/dev/null ||
        install_packages python3 python3-venv python3-dev
}

# What the tests with real processes start.
need_test_tools() {
    need_python
    need_programs ip:iproute2 openssl:openssl sshd:openssh-server faketime:faketime
    # Nodes in network namespaces have TAP devices between them. Where the kernel has none, the tests say so.
    [ -e /dev/net/tun ] || as_root modprobe tun 2>/dev/null || true
}

# Runs `cargo test` with these arguments. Only the tests in .ci/skips may be skipped.
cargo_test() {
    # The tests build the whole workspace offline, and `-p` would download only the libraries of one package.
    cargo fetch --quiet --locked
    run_tests .ci/skips cargo test "$@"
}

# Usage: run_tests SKIPS COMMAND... It also fails if no test ran, or if one was skipped that is not in the file SKIPS.
run_tests() {
    local log skips=$1
    shift
    [ -z "${NO_SKIPS:-}" ] || skips=/dev/null
    log=$(mktemp -p "$CARGO_TARGET_DIR" tests.XXXXXX.log)
    if ! "$@" 2>&1 | tee "$log"; then
        # A panic's message is followed by long logs of nodes, and CI services show only the end of the output.
        grep -a -A 6 "^thread '.* panicked at " "$log" | cut -c 1-400 >&2
        return 1
    fi
    if ! grep -aq '^test result: ok\. [1-9]' "$log"; then
        echo "$* has run no test" >&2
        return 1
    fi
    # A test that cannot run on a machine says SKIPPED and passes.
    if grep -ao 'SKIPPED: .*' "$log" | grep -vFf <(grep '^SKIPPED' "$skips"); then
        echo "the tests above were skipped, which this stage does not allow" >&2
        return 1
    fi
    rm "$log"
}
