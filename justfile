# Recipes for the steps of .ci/run. `just` without a recipe is the quick run.

# Runs the lints, `cargo test`, the tests of the JavaScript and Python packages, and the long tests that matter most.
quick:
    .ci/run

# Runs the checks that `quick` leaves out.
rest:
    .ci/run rest

# Runs all checks of CI, as each night and before a release.
all:
    .ci/run all

# Installs the tools of the other steps: ip and nft (as root), Python packages, helm, proxies, a browser.
tools:
    .ci/run tools

# Checks the formatting.
fmt:
    .ci/run fmt

# Checks the workflows and the versions, and packs the chart and the libraries. Publishes nothing.
release:
    .ci/run tools release

# Packs the program as an archive, a wheel and npm packages, and runs it from each.
packaging:
    CI_PART=quick .ci/run tools optimised packaging

# Checks that the protobuf schemas and the SQL migrations still have all that was released.
schemas:
    .ci/run schemas

# Runs clippy; warnings are errors.
clippy:
    .ci/run clippy

# Checks that the Rust client and a node each build without the other.
features:
    .ci/run features

# Builds the documentation; warnings are errors.
doc:
    .ci/run doc

# Writes api/openapi.json from the handlers in src/server/admin/http/.
openapi:
    RINGPOST_WRITE_OPENAPI=1 cargo test --locked --test nodes api::openapi::the_checked_in_description
    clients/js/scripts/generate
    clients/python/check --write

# Builds docs/ as a book in target/book, and checks its links.
book:
    .ci/run book

# Writes the alerts for Prometheus and for the dashboard from their declaration, src/base/metrics/alerts/rules.rs.
alerts:
    RINGPOST_TEST_WRITE=1 cargo test --lib metrics::alerts::generate

# Checks the licences of all packages against deny.toml, offline.
licences:
    .ci/run licences

# Checks the oldest supported Rust.
msrv:
    .ci/run msrv

# Builds the package from its own files only.
package:
    .ci/run package

# Runs `cargo test`; no test may be skipped.
test:
    .ci/run tools test

# Runs the long tests with real processes, proxies and clients of others, in an optimised build.
long:
    .ci/run tools long

# Tests the JavaScript client.
js:
    .ci/run tools optimised js

# Checks the Python library.
python:
    .ci/run tools optimised python

# Tests the web pages in a browser.
pages:
    .ci/run tools optimised pages

# Builds examples/assistant, and tests it in a browser.
assistant:
    .ci/run tools optimised assistant

# Runs every fuzz target for a short time.
fuzz seconds="60":
    RINGPOST_FUZZ_SECONDS={{seconds}} .ci/run fuzz

# Runs the simulations with many seeds, in an optimised build.
simulation runs="1000":
    RINGPOST_SIM_RUNS={{runs}} .ci/run simulation

# Runs many rounds of crashes, restarts, joins and partitions under load, in an optimised build.
chaos rounds="8":
    RINGPOST_CHAOS_ROUNDS={{rounds}} .ci/run tools chaos

# Runs faults and operator mistakes against durable nodes: all scenarios, and this many seeds.
operator runs="8":
    RINGPOST_OPERATOR_RUNS={{runs}} .ci/run tools operator

# Keeps three nodes under load, with removals and faults, and checks that nothing is lost, returns or grows. Writes a plot.
soak minutes="60" rate="2000" fault_seconds="120":
    RINGPOST_SOAK_MINUTES={{minutes}} RINGPOST_SOAK_RATE={{rate}} RINGPOST_SOAK_FAULT_SECONDS={{fault_seconds}} \
        cargo test --locked --profile checked --test soak -- --nocapture

# Checks the rules of docs/concepts/replication.md with a model checker.
models:
    .ci/run models

# Runs every benchmark once.
bench:
    .ci/run bench

# Measures conversations against their targets: lists, members, reactions and answers. Words select parts.
conversations *parts:
    cargo bench --locked --profile checked --bench conversations -- {{parts}}

# Measures restarts, scaling, overload and crowds on nodes with a quarter of a core each. Writes a table and plots.
operations *scenarios:
    cargo bench --locked --profile checked --bench operations -- {{scenarios}}

# Tests the load generator of `compare` and `scaling`.
peerbench:
    .ci/run optimised peerbench

# Measures Ringpost and the installed peers, and writes the tables and the chart of docs/concepts/comparison.md.
compare *options:
    benches/peerbench/run compare {{options}}

# Measures how cost grows with nodes and connections, and writes the tables into docs/concepts/comparison.md.
scaling *options:
    benches/peerbench/run scaling {{options}}

# Builds the program that we ship, target/dist/ringpost.
dist:
    cargo build --profile dist --locked

# Starts three nodes in one process, with web pages.
demo:
    cargo run --release -- demo
