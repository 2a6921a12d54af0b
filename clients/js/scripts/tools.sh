# Installs the npm packages of the JavaScript tests into $RINGPOST_JS_TOOLS, by default target/js-tools. Other scripts
# source this file. The tests also need a Chromium, which is not installed here.

tools="${RINGPOST_JS_TOOLS:-$(dirname "${BASH_SOURCE[0]}")/../../../target/js-tools}"
mkdir -p "$tools"
tools="$(cd "$tools" && pwd)"

show() {
    printf '+ %s\n' "$*"
    "$@"
}

if ! [[ -d $tools/node_modules/ws && -d $tools/node_modules/centrifuge && -d $tools/node_modules/esbuild && -d $tools/node_modules/typescript && -d $tools/node_modules/pg ]]; then
    [[ -f $tools/package.json ]] || echo '{"private":true}' >"$tools/package.json"
    show npm install --prefix "$tools" --no-audit --no-fund --no-package-lock --loglevel=error \
        ws@8 centrifuge@5 esbuild@0.28 typescript@7 pg@8
fi

export RINGPOST_JS_TOOLS="$tools"
export RINGPOST_WS="${RINGPOST_WS:-$tools/node_modules/ws}"
