# Most recipes wrap steps of .ci/run. Running `just` without arguments does the quick run.

# Runs the lints, `cargo test`, the JavaScript and Python tests, and the most important long tests.
quick:
    .ci/run

# Runs the checks that `quick` skips.
rest:
    .ci/run rest

# Runs the full CI suite, as is done nightly and before a release.
all:
    .ci/run all

# Installs the test tools: ip and nft (as root), Python packages, Helm, proxies and a browser.
tools:
    .ci/run tools

# Checks formatting.
fmt:
    .ci/run fmt

# Lints JavaScript, Python and shell files, and type-checks those that are not tests.
lint:
    .ci/run lint

# Checks the workflows and versions, and packages the chart and libraries. Publishes nothing.
release:
    .ci/run tools release

# Packages the binary as an archive, a wheel and npm packages, and smoke-tests each one.
packaging:
    CI_PART=quick .ci/run tools optimized packaging

# Builds the container image, and runs the Compose file's services with Podman. Needs root.
image:
    .ci/run image

# Checks that the protobuf schemas and SQL migrations are compatible with all released versions.
schemas:
    .ci/run schemas

# Runs Clippy, treating warnings as errors.
clippy:
    .ci/run clippy

# Checks that the features `proxy`, `serve` and `client` each build without the others.
features:
    .ci/run features

# Builds the API docs, treating warnings as errors.
doc:
    .ci/run doc

# Regenerates docs/api/openapi.json, the client types, the alert rules and the reference pages.
generate:
    RINGPOST_TEST_WRITE=1 cargo test --locked --lib metrics::alerts::generate
    RINGPOST_TEST_WRITE=1 cargo test --locked --test serve_nodes -- reference:: protocol::api::openapi::the_checked_in
    clients/js/scripts/generate
    clients/python/check --write

# Builds docs/ as a book in target/book and checks its links.
book:
    .ci/run book

# Checks the dependencies' licenses, bans and sources against deny.toml.
licenses:
    .ci/run licenses

# Checks the dependencies for known vulnerabilities. Needs access to GitHub.
advisories:
    .ci/run advisories

# Checks the minimum supported Rust version.
msrv:
    .ci/run msrv

# Checks that the package builds from its own files alone.
package:
    .ci/run package

# Runs `cargo test`, failing any test that would be skipped.
test:
    .ci/run tools test

# Runs the long tests against real processes, proxies and third-party clients.
long:
    .ci/run tools long

# Tests the JavaScript client.
js:
    .ci/run tools build js

# Tests the Python library.
python:
    .ci/run tools build python

# Tests the web pages in a browser.
pages:
    .ci/run tools optimized pages

# Builds examples/assistant and tests it in a browser.
assistant:
    .ci/run tools optimized assistant

# Tests the apps in examples/integrations in a browser.
integrations:
    .ci/run tools optimized integrations

# Tests the servers in examples/proxy, their guide, and the files in deploy/proxy.
proxied:
    CI_PART=quick .ci/run tools optimized proxied

# Runs every fuzz target for the given number of seconds.
fuzz seconds="60":
    RINGPOST_FUZZ_SECONDS={{seconds}} .ci/run fuzz

# Runs the Autobahn WebSocket test suite.
autobahn:
    .ci/run autobahn

# Runs the simulations with many seeds.
simulation runs="1000":
    RINGPOST_SIM_RUNS={{runs}} .ci/run simulation

# Runs many rounds of crashes, restarts, joins and network partitions under load.
chaos rounds="8":
    RINGPOST_CHAOS_ROUNDS={{rounds}} .ci/run tools chaos

# Injects faults and operator mistakes into durable nodes: all scenarios, plus `runs` seeds.
operator runs="8":
    RINGPOST_OPERATOR_RUNS={{runs}} .ci/run tools operator

# Upgrades a cluster to a mock next release under load, and rolls it back.
upgrade:
    .ci/run upgrade

# Soak-tests three nodes under faults, checking for lost or resurrected data and for leaks.
soak minutes="60" rate="2000" fault_seconds="120":
    RINGPOST_SOAK_MINUTES={{minutes}} RINGPOST_SOAK_RATE={{rate}} RINGPOST_SOAK_FAULT_SECONDS={{fault_seconds}} \
        cargo test --locked --profile checked --test soak -- --nocapture

# Model-checks the protocols in docs/internals/replication.md.
models:
    .ci/run models

# Runs every benchmark once.
bench:
    .ci/run bench

# Benchmarks a chat in which every member reads every message.
chat:
    cargo bench --locked --bench chat

# Benchmarks a million conversations in an archive. The parts are `capacity`, `cpu` and `database`.
history *parts:
    cargo bench --locked --profile checked --bench history -- {{parts}}

# Benchmarks restarts, scaling, overload and traffic spikes, with a quarter core per node.
operations *scenarios:
    cargo bench --locked --profile checked --bench operations -- {{scenarios}}

# Measures how each operation's cost grows with its data. Names select operations: `chats http`.
growth *options:
    benches/growth/run {{options}}

# Tests the load generator behind `compare` and `scaling`.
peerbench:
    .ci/run optimized peerbench

# Benchmarks the alternatives for docs/concepts/comparison.md. `proxy` or `handoff` runs one part.
compare *options:
    benches/peerbench/run compare {{options}}

# Measures how cost scales with nodes and connections, and updates docs/concepts/comparison.md.
scaling *options:
    benches/peerbench/run scaling {{options}}

# Measures the startup time and idle cost of up to 100 nodes, and updates the same page.
startup *options:
    benches/peerbench/run startup {{options}}

# Builds target/pgo/ringpost with profile-guided optimization, like a release. See RELEASING.md.
dist:
    deploy/packaging/pgo/build
    install "target/$(rustc --print host-tuple)/dist/ringpost" target/pgo/ringpost

# Briefly runs the training workload for profile-guided optimization.
training:
    CI_PART=quick .ci/run tools optimized training

# Starts a three-node demo cluster with a web UI, in one process.
demo:
    cargo run -- demo
