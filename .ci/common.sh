# shellcheck shell=bash
# Sourced by .ci/run and .ci/full: the environment, the packages that optional tests need, and the closing summary.

export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/coel-ci/target}"
export CARGO_TERM_COLOR=never
# Lint while compiling, except in a target folder that somebody works in: Cargo would not share its crates with the wrapper's.
if [ "${CARGO_PROFILE_DEV_INCREMENTAL:-false}" = false ]; then
    export RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/compile-and-lint
else
    unset RUSTC_WORKSPACE_WRAPPER
fi
mkdir -p "$CARGO_TARGET_DIR"

log=$CARGO_TARGET_DIR/test.log
: >"$log"
steps=()
# The process id of a build or check in the background, which ends with the script.
build=

step() {
    steps+=("$1 (at $SECONDS s)")
    printf '\n== %s\n' "${steps[-1]}"
}

# logged COMMAND...: runs tests, and keeps their output for the summary.
logged() { "$@" 2>&1 | tee -a "$log"; }

# Failures come last, because a reader may be shown only the end of the output.
summary() {
    local status=$?
    [ -z "$build" ] || kill "$build" 2>/dev/null || true
    printf '\n== summary (at %s s)\n' "$SECONDS"
    printf '%s\n' "${steps[@]}"
    [ "$status" = 0 ] || echo "FAILED with status $status"
    awk -f .ci/summary.awk "$log"
}
trap summary EXIT

install_packages() {
    local package missing=()
    for package in python3-venv mesa-vulkan-drivers iptables iproute2 chromium-headless-shell; do
        dpkg -s "$package" >/dev/null 2>&1 || missing+=("$package")
    done
    if ((${#missing[@]})) && command -v apt-get >/dev/null; then
        step "${missing[*]}"
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends "${missing[@]}"
    fi
}
# Tests that need one of these fail without it, instead of skipping. Screenshots are left in $CARGO_TARGET_DIR/tmp/page.
export COEL_REQUIRE_VULKAN=1 COEL_REQUIRE_CHROMIUM=1 COEL_REQUIRE_NAMESPACES=1 COEL_REQUIRE_PYTHON=1 COEL_REQUIRE_IPV6=1
# All seeds are fixed. COEL_SEED selects others, for proptest too.
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-${COEL_SEED:-1}}"
