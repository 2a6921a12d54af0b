//! Checks the boundary between the ring and its two modes, and the layering inside each crate.
//!
//! The check reads rustfmt-formatted source as text, skipping comments and `#[cfg(test)]` code. It
//! only sees paths, so it misses calls to methods that another file defines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The top-level modules of each crate, highest layer first. A module may import only from later
/// layers. Modules in the same layer, separated by spaces, may not import each other.
const LAYERS: &[(&str, &[&str])] = &[
    ("server", &["node", "backend", "trust"]),
    (
        "engine",
        &[
            "handler token_keys",
            "service",
            "session",
            "router",
            "clock",
        ],
    ),
    ("net", &["peer", "credentials listen wire", "runtime"]),
    (
        "proxy",
        &[
            "node",
            "driver",
            "ports",
            "advice downstream handoff",
            "forward",
            "health lease membership",
            "cluster command handoff_route",
            "admission app lines peers",
            "events upstream",
            "error_log",
            "allowance tunnel capacity config error holder metrics traffic upload wire",
            "socket",
            "rules",
        ],
    ),
    (
        "messaging",
        &[
            "sending delivery presence conversations feed",
            "subsystem",
            "auth",
            "limits",
        ],
    ),
    (
        "protocol",
        &["wire", "link", "inspect", "api", "client", "websocket"],
    ),
    (
        "chat",
        &[
            "store",
            "features",
            "transaction",
            "context",
            "sender_tombstones",
            "state",
            "model",
        ],
    ),
    (
        "common",
        &["metrics", "config error rpc upgrade", "id util"],
    ),
    ("cluster", &["membership", "ring"]),
    ("base", &["limits", "config error metrics tls", "id util"]),
];

/// Modules whose files must not import each other in a cycle.
const ACYCLIC: &[&str] = &[
    "base::config",
    "base::util",
    "chat::features",
    "chat::model",
    "chat::transaction",
    "centrifugo",
    "cli",
    "cluster::membership",
    "cluster::ring",
    "common::config",
    "consensus",
    "engine::router",
    "engine::session",
    "frontend",
    "messaging::conversations",
    "messaging::delivery",
    "messaging::feed",
    "messaging::limits",
    "messaging::presence",
    "messaging::sending",
    "messaging::subsystem",
    "protocol::api",
    "protocol::client",
    "protocol::inspect",
    "protocol::websocket",
    "replication",
];

/// A module path that starts with its crate's folder.
type Module = Vec<String>;

/// Maps each module to the modules of the same crate that it imports.
type Imports = BTreeMap<Module, BTreeSet<Module>>;

#[test]
fn imports_flow_down() {
    let mut violations = BTreeSet::new();
    for (module, targets) in &imports() {
        let [group, from, ..] = module.as_slice() else {
            continue;
        };
        let Some((_, layers)) = LAYERS.iter().find(|(name, _)| name == group) else {
            continue;
        };
        let layer_of = |name: &str| {
            let contains = |layer: &&str| layer.split(' ').any(|member| member == name);
            let layer = layers.iter().position(contains);
            layer.unwrap_or_else(|| panic!("{group}::{name} is missing from LAYERS"))
        };
        for to in targets.iter().filter_map(|target| target.get(1)) {
            if to != from && layer_of(to) <= layer_of(from) {
                violations.insert(format!("{} imports {to}", module.join("::")));
            }
        }
    }
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn files_do_not_import_each_other_in_cycles() {
    let imports = imports();
    for parent in ACYCLIC {
        let parent: Module = parent.split("::").map(str::to_owned).collect();
        assert!(imports.contains_key(&parent), "{parent:?} does not exist");
        let cycles = cycles(&imports, &parent);
        assert!(cycles.is_empty(), "{cycles:#?}");
    }
}

/// Cargo rejects a regular dependency as a cycle, but it would accept a dev-dependency.
#[test]
fn replication_does_not_depend_on_chat() {
    let manifest = include_str!("../src/serve/replication/Cargo.toml");
    assert!(!manifest.contains("ringpost-chat"));
}

/// Returns the lines of `cargo tree`, each with a package and its features.
fn cargo_tree(arguments: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"])
        .args(arguments.split(' '))
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.replace(" (*)", "")).collect()
}

/// Returns the names of our crates in the output of `cargo tree`, without their prefix.
fn our_crates(arguments: &str) -> Vec<String> {
    let tree = cargo_tree(arguments);
    let ours = tree
        .iter()
        .filter_map(|line| line.strip_prefix("ringpost-"));
    let names = ours.filter_map(|line| line.split(' ').next());
    let names: BTreeSet<_> = names.map(str::to_owned).collect();
    names.into_iter().collect()
}

#[test]
fn the_ring_depends_on_neither_mode_even_in_its_tests() {
    let ring = "--package=ringpost-base --package=ringpost-cluster --package=ringpost-net";
    let crates = our_crates(&format!("{ring} --all-features --edges=normal,build,dev"));
    assert_eq!(crates, ["base", "cluster", "net"]);
}

#[test]
fn each_mode_builds_without_the_other() {
    let build = |features| {
        our_crates(&format!(
            "--package=ringpost --no-default-features --features={features} --edges=normal,build"
        ))
    };
    assert_eq!(
        build("proxy"),
        ["base", "client", "cluster", "net", "proxy"]
    );
    assert!(!build("serve,cli,postgres").contains(&"proxy".to_owned()));
}

/// Cargo cannot see a field, flag or condition that only makes sense for one mode.
#[test]
fn the_rings_code_does_not_mention_what_only_one_mode_has() {
    const WORDS: [&str; 14] = [
        "replicas",
        "room",
        "inbox",
        "archive",
        "disk",
        "webhook",
        "jwt",
        "appstate",
        "is_proxy",
        "upstream",
        "handoff",
        "\"proxy\"",
        "\"serve\"",
        "ringpost.store",
    ];
    let mut code = sources();
    code.retain(|module, _| matches!(&*module[0], "base" | "cluster" | "net"));
    let schema = include_str!("../proto/ringpost/peer/v1/gossip.proto");
    code.insert(
        vec!["gossip.proto".to_owned()],
        without_tests_and_comments(schema),
    );
    let mut found = Vec::new();
    for (module, code) in code {
        let code = code.to_lowercase();
        let words = WORDS.iter().filter(|word| code.contains(**word));
        found.extend(words.map(|word| format!("{}: {word}", module.join("::"))));
    }
    assert!(found.is_empty(), "{found:#?}");
    assert!(!schema.contains("import \"ringpost/"));
}

/// `tests/features` is a default member, so a build for production has to name its package.
#[test]
fn no_documented_release_build_has_test_features() {
    let is_for_tests = |line: &String| line.contains("test-util") || line.contains("testing");
    let release = cargo_tree("--package=ringpost --edges=normal,build");
    assert!(!release.iter().any(is_for_tests), "{release:#?}");

    let pattern = "cargo (build|run|rustc) [^`]*--(release|profile[ =](release|dist))";
    let mut grep = Command::new("git");
    grep.args(["grep", "-E", pattern, "--", ":!tests/structure.rs"]);
    let output = grep.current_dir(env!("CARGO_MANIFEST_DIR")).output();
    // Outside a checkout, there is nothing to search.
    let text = output.map_or_default(|output| output.stdout);
    let text = String::from_utf8_lossy(&text);
    let is_restricted =
        |line: &&str| line.contains("--package") || line.contains("--manifest-path");
    let unrestricted: Vec<_> = text.lines().filter(|line| !is_restricted(line)).collect();
    assert!(unrestricted.is_empty(), "{unrestricted:#?}");
}

/// A crate that has other features in the tests is compiled twice, and so is everything above it.
#[test]
fn the_tests_reuse_a_plain_build() {
    let rebuilt = &cargo_tree("--edges=normal,build") - &cargo_tree("--edges=normal,build,dev");
    assert!(
        rebuilt.is_empty(),
        "enable the tests' features in tests/features for {rebuilt:#?}"
    );
}

/// A second `impl` block would let subsystem logic move to where it can reach all router state.
#[test]
fn the_router_has_one_impl() {
    let has_impl = |code: &String| code.lines().any(|line| line.trim() == "impl Router {");
    let modules = sources().into_iter().filter(|(_, code)| has_impl(code));
    let modules: Vec<_> = modules.map(|(module, _)| module.join("::")).collect();
    assert_eq!(modules, ["engine::router::dispatch"]);
}

/// The maintainer docs name many source files, and nothing else would notice when one moves.
#[test]
fn paths_in_the_maintainer_docs_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let parents = ["", "src", "src/proxy", "src/serve"].map(|parent| root.join(parent));
    let exists = |path: &str| parents.iter().any(|parent| parent.join(path).exists());
    let mut missing = Vec::new();
    for document in ["ARCHITECTURE.md", "CONTRIBUTING.md"] {
        let text = std::fs::read_to_string(root.join(document)).unwrap();
        let code_spans = text.split('`').skip(1).step_by(2);
        for span in code_spans.filter(|span| !span.contains(char::is_whitespace)) {
            let is_path = span.ends_with('/') || span.contains('/') && span.contains('.');
            // Build output and URL paths are not in the repository.
            let is_external = span.starts_with("target/") || span.starts_with('/');
            if is_path && !is_external && !exists(span) {
                missing.push(format!("{document}: {span}"));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

/// A test's path must tell the name of its program, and whether `cargo test` runs it.
#[test]
fn test_programs_are_named_after_their_folders_and_long_ones_are_in_long() {
    let manifest = include_str!("../Cargo.toml");
    for rest in manifest.split("[[test]]\n").skip(1) {
        let entry = rest.split_once("\n\n").map_or(rest, |(entry, _)| entry);
        let value = |key: &str| {
            let line = entry.lines().find(|line| line.starts_with(key));
            let value = line.and_then(|line| line.split('"').nth(1));
            value.unwrap_or_else(|| panic!("a test program has no {key}: {entry}"))
        };
        let (name, path) = (value("name"), value("path"));
        assert!(
            Path::new(path).ends_with(Path::new(name).join("main.rs")),
            "{name} must have the name of its folder: {path}"
        );
        assert_eq!(
            path.contains("/long/"),
            entry.contains("test = false"),
            "{name} must have `test = false` if and only if it is in a `long/` folder"
        );
    }
}

/// Returns the imports under `parent` that are part of a cycle.
fn cycles(imports: &Imports, parent: &Module) -> Vec<String> {
    let is_inside = |module: &&Module| module.starts_with(parent);
    let reaches = |start: &Module, goal: &Module| {
        let mut seen = BTreeSet::new();
        let mut stack = vec![start];
        while let Some(module) = stack.pop() {
            let targets = imports[module].iter().filter(is_inside);
            stack.extend(targets.filter(|target| seen.insert(*target)));
        }
        seen.contains(goal)
    };
    let mut found = Vec::new();
    for from in imports.keys().filter(is_inside) {
        let back_edges = imports[from]
            .iter()
            .filter(|to| is_inside(to) && reaches(to, from));
        found.extend(back_edges.map(|to| format!("{} -> {}", from.join("::"), to.join("::"))));
    }
    found
}

/// Returns the code of every module under `src/`.
fn sources() -> BTreeMap<Module, String> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut sources = BTreeMap::new();
    for folder in folders(&src).chain(folders(&src.join("serve"))) {
        let name = folder
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let roots = ["lib.rs", "mod.rs"].map(|file| folder.join(file));
        if let Some(root) = roots.iter().find(|file| file.exists()) {
            let parent = folder.parent().expect("it is in src/");
            read(parent, root, vec![name], &mut sources);
        }
    }
    sources
}

fn folders(parent: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(parent).expect("the folder exists");
    let paths = entries.map(|entry| entry.expect("the folder is readable").path());
    paths.filter(|path| path.is_dir())
}

fn imports() -> Imports {
    let sources = sources();
    let mut imports = Imports::new();
    for (module, code) in &sources {
        let targets = paths(code)
            .into_iter()
            .filter_map(|path| resolve(module, &path, &sources));
        imports.insert(
            module.clone(),
            targets.filter(|target| target != module).collect(),
        );
    }
    imports
}

/// Reads a module and its submodules into `sources`.
fn read(src: &Path, file: &Path, module: Module, sources: &mut BTreeMap<Module, String>) {
    let text =
        std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let code = without_tests_and_comments(&text);
    let declared = |line: &str| Some(line.strip_suffix(';')?.split_once("mod ")?.1.to_owned());
    for name in code.lines().filter_map(declared) {
        let child = [module.as_slice(), &[name]].concat();
        let folder = src.join(child.join("/"));
        let file = Some(folder.with_extension("rs")).filter(|file| file.exists());
        read(src, &file.unwrap_or(folder.join("mod.rs")), child, sources);
    }
    sources.insert(module, code);
}

fn without_tests_and_comments(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let mut code = Vec::new();
    while let Some(line) = lines.next() {
        if line.trim_start().starts_with("#[cfg(test)]") {
            lines.find(|last| indent(last) == indent(line) && last.ends_with([';', '}', ',']));
        } else {
            // A path in `pub(in ...)` is not an import.
            let restricted = line.split_once("pub(in ");
            let rest = restricted.and_then(|(_, rest)| rest.split_once(')'));
            code.push(rest.map_or(line, |(_, rest)| rest));
        }
    }
    code.join("\n")
}

/// Returns all paths in `code`, expanding `a::{b, c::d}` to `a::b` and `a::c::d`.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    // The current path, and the prefix of each open brace in a `use`.
    let mut path = Vec::new();
    let mut groups = Vec::<Vec<&str>>::new();
    for piece in code.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_') {
        let name = piece.trim_end_matches(|c: char| !c.is_alphanumeric() && c != '_');
        let end = &piece[name.len()..];
        path.extend(Some(name).filter(|name| !name.is_empty()));
        match end {
            ":" => continue,
            "{" if name.is_empty() && !path.is_empty() => groups.push(path.clone()),
            _ if end == "*" && !path.is_empty() || !name.is_empty() && path.len() > 1 => {
                paths.push(path.clone());
            }
            _ => {}
        }
        if end == "}" {
            groups.pop();
        }
        path = groups.last().cloned().unwrap_or_default();
    }
    paths
}

/// Resolves a path written in module `from` to the innermost module that it names. Returns `None`
/// for paths into other crates.
fn resolve(from: &Module, path: &[&str], sources: &BTreeMap<Module, String>) -> Option<Module> {
    let mut module = from.clone();
    for (index, name) in path.iter().enumerate() {
        let child = [module.as_slice(), &[(*name).to_owned()]].concat();
        match *name {
            // The CLI is a module of the binary, so its paths start one level higher.
            "crate" => module.truncate(usize::from(from[0] != "cli")),
            "super" => _ = module.pop(),
            "self" => {}
            _ if sources.contains_key(&child) => module = child,
            _ if index == 0 => return None,
            _ => break,
        }
    }
    Some(module)
}

#[test]
fn finds_paths_in_imports_and_expressions() {
    let text = "\
use crate::a::{
    self, B,
    c::{D, E},
};
// crate::comment
#[cfg(test)]
mod tests {
    use crate::test;
}
pub(in crate::k) fn f(x: u8) { super::g::h(x) }
use super::*;
use crate::i::J;";
    let code = without_tests_and_comments(text);
    let found: Vec<String> = paths(&code).iter().map(|path| path.join("::")).collect();
    let expected = [
        "crate::a::self",
        "crate::a::B",
        "crate::a::c::D",
        "crate::a::c::E",
        "super::g::h",
        "super",
        "crate::i::J",
    ];
    assert_eq!(found, expected);
}
