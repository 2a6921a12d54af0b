# Installs the `devDependencies` of clients/js, which all JavaScript tests use. Meant to be sourced
# by other scripts. The tests also need Chromium, which this script does not install.

tools="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

show() {
    printf '+ %s\n' "$*"
    "$@"
}

if [[ $(node -p 'parseInt(process.versions.node)') -lt 26 ]]; then
    echo "the tests require Node 26 or later, found $(node --version). .ci/run provides a suitable version" >&2
    exit 1
fi
if ! npm ls --prefix "$tools" >/dev/null 2>&1; then
    show npm install --prefix "$tools" --no-audit --no-fund --loglevel=error
fi

export RINGPOST_WS="${RINGPOST_WS:-$tools/node_modules/ws}"
