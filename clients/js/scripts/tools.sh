# Installs the `devDependencies` of clients/js, which all JavaScript tests use. Other scripts source this file. The tests
# also need a Chromium, which is not installed here.

tools="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"

show() {
    printf '+ %s\n' "$*"
    "$@"
}

if [[ $(node -p 'parseInt(process.versions.node)') -lt 22 ]]; then
    echo "the tests need Node 22 or later, as the AI SDK does, and this is $(node --version). .ci/run provides one" >&2
    exit 1
fi
if ! npm ls --prefix "$tools" >/dev/null 2>&1; then
    show npm install --prefix "$tools" --no-audit --no-fund --loglevel=error
fi

export RINGPOST_WS="${RINGPOST_WS:-$tools/node_modules/ws}"
