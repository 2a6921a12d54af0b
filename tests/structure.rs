//! Checks that imports flow down: between the folders of `src/`, and between the files of some folders.
//!
//! It reads the source as text that rustfmt has formatted, and ignores comments and code under `#[cfg(test)]`. It sees paths,
//! so it misses a call of a method that another file defines.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// A folder imports only from the lines below its own. `lib` stands for the names that `lib.rs` re-exports.
const LAYERS: &[&[&str]] = &[
    &["cli"],
    &["lib"],
    &["client"],
    &["node"],
    &["consensus"],
    &["frontend", "peer", "admin", "backend", "storage"],
    &["api"],
    &["handler", "credentials"],
    &["service"],
    &["session"],
    &["router"],
    &["net"],
    &["runtime"],
    // The folders from here on are pure.
    &["sending", "delivery", "presence", "conversations", "feed"],
    &["subject"],
    &["auth"],
    &["limits"],
    &["wire"],
    &["link"],
    &["inspect"],
    &["protocol"],
    &["websocket"],
    &["partition"],
    &["map"],
    &["store"],
    &["membership"],
    &["ring"],
    &["config"],
    &["metrics"],
    &["error"],
    &["id"],
    &["util"],
];

/// Folders in which no file imports itself by way of others.
const WITHOUT_CIRCLES: &[&str] = &[
    "cli",
    "consensus",
    "frontend",
    "protocol",
    "router",
    "session",
    "sending",
    "delivery",
    "presence",
    "conversations",
    "subject",
    "limits",
    "feed",
    "inspect",
    "websocket",
    "partition",
    "store",
    "membership",
    "ring",
    "config",
    "util",
];

/// Violations that are still to be removed. One that no longer occurs must leave this list.
const EXCEPTIONS: &[&str] = &[];

/// The path of a module below the crate's root.
type Module = Vec<String>;

/// The modules of the library and the program, each with the other modules that it names.
type Imports = BTreeMap<Module, BTreeSet<Module>>;

#[test]
fn imports_flow_down() {
    let imports = imports();
    let mut found = upward_imports(&imports);
    for folder in WITHOUT_CIRCLES {
        let circle = circles(&imports, folder);
        if !circle.is_empty() {
            println!("in circles: {circle:#?}");
            found.insert(format!("{folder} has a circle"));
        }
    }
    let excepted: BTreeSet<String> = EXCEPTIONS.iter().map(ToString::to_string).collect();
    let new: Vec<_> = found.difference(&excepted).collect();
    assert!(
        new.is_empty(),
        "move the code to where it belongs: {new:#?}"
    );
    let gone: Vec<_> = excepted.difference(&found).collect();
    assert!(gone.is_empty(), "remove from EXCEPTIONS: {gone:#?}");
}

/// A second `impl` would let the rules of a subject move back to where they can reach all state.
#[test]
fn the_router_has_one_impl() {
    let has_impl = |code: &String| code.lines().any(|line| line.trim() == "impl Router {");
    let modules = sources().into_iter().filter(|(_, code)| has_impl(code));
    let modules: Vec<_> = modules.map(|(module, _)| module.join("::")).collect();
    assert_eq!(modules, ["router::dispatch"]);
}

/// The maps of the source name many files, and nothing else would notice that one has moved.
#[test]
fn the_files_that_the_maps_name_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut missing = Vec::new();
    for document in [
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "docs/concepts/design-decisions.md",
    ] {
        let text = std::fs::read_to_string(root.join(document)).unwrap();
        // Text between two backticks is code. `target/` is made by the build, and `x/` stands for any folder.
        let spans = text.split('`').skip(1).step_by(2);
        let paths = spans.filter(|span| {
            let is_path = span.ends_with('/') || span.contains('/') && span.contains('.');
            let is_elsewhere = ["target/", "x/", "/"]
                .iter()
                .any(|start| span.starts_with(start));
            is_path && !is_elsewhere && !span.contains(' ')
        });
        let exists = |path: &&str| root.join(path).exists() || root.join("src").join(path).exists();
        missing.extend(
            paths
                .filter(|path| !exists(path))
                .map(|path| format!("{document}: {path}")),
        );
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

fn upward_imports(imports: &Imports) -> BTreeSet<String> {
    let layer = |folder: &str| LAYERS.iter().position(|layer| layer.contains(&folder));
    let mut found = BTreeSet::new();
    for (module, targets) in imports {
        let Some(from) = module.first() else { continue };
        if layer(from).is_none() {
            found.insert(format!("{from} is missing from LAYERS"));
        }
        // The Rust client is built without the server.
        let ceiling = layer(if from == "client" { "router" } else { from });
        for to in targets
            .iter()
            .map(|path| path.first().map_or("lib", String::as_str))
        {
            if to != from && layer(to).is_some() && layer(to) <= ceiling {
                found.insert(format!("{} imports {to}", module.join("::")));
            }
        }
    }
    found
}

/// Returns the imports within a folder that are on a circle.
fn circles(imports: &Imports, folder: &str) -> Vec<String> {
    let is_inside = |module: &&Module| module.first().is_some_and(|first| first == folder);
    let reaches = |start: &Module, goal: &Module| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![start]);
        while let Some(module) = next.pop() {
            let targets = imports[module].iter().filter(is_inside);
            next.extend(targets.filter(|target| seen.insert(*target)));
        }
        seen.contains(goal)
    };
    let mut found = Vec::new();
    for from in imports.keys().filter(is_inside) {
        let back = imports[from]
            .iter()
            .filter(|to| is_inside(to) && reaches(to, from));
        found.extend(back.map(|to| format!("{} -> {}", from.join("::"), to.join("::"))));
    }
    found
}

/// Returns the code of each module of the library and the program.
fn sources() -> BTreeMap<Module, String> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut sources = BTreeMap::new();
    read(&src, &src.join("main.rs"), Vec::new(), &mut sources);
    read(&src, &src.join("lib.rs"), Vec::new(), &mut sources);
    sources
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

/// Reads a module, and the modules that it declares.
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
            // The path in a visibility imports nothing.
            let restricted = line.split_once("pub(in ");
            let rest = restricted.and_then(|(_, rest)| rest.split_once(')'));
            code.push(rest.map_or(line, |(_, rest)| rest));
        }
    }
    code.join("\n")
}

/// Returns the paths in some code. `a::{b, c::d}` is `a::b` and `a::c::d`.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let mut paths = Vec::new();
    // The path so far, and the prefixes of the open braces of a `use`.
    let (mut path, mut groups) = (Vec::new(), Vec::<Vec<&str>>::new());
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

/// Returns the innermost module on a path that is written in `from`, or `None` if the path is not one of this crate.
fn resolve(from: &Module, path: &[&str], sources: &BTreeMap<Module, String>) -> Option<Module> {
    let mut module = from.clone();
    for (index, name) in path.iter().enumerate() {
        let child = [module.as_slice(), &[(*name).to_owned()]].concat();
        match *name {
            "crate" => module.clear(),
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
fn paths_are_found_in_imports_and_in_expressions() {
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
