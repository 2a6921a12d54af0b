//! Tests for the Dockerfile, and for the contents of the build context and the published crate.

use std::fs;
use std::path::{Component, Path, PathBuf};

use super::{Variables, check_config, ports, read};

/// Parses the Dockerfile into `(instruction, arguments)` pairs.
pub fn instructions() -> Vec<(String, String)> {
    let text = read("Dockerfile");
    let text: Vec<_> = text.lines().filter(|line| !line.starts_with('#')).collect();
    let text = text.join("\n").replace("\\\n", " ");
    let lines = text.lines().filter(|line| !line.trim().is_empty());
    let instructions = lines.map(|line| {
        let (name, rest) = line.split_once(' ').unwrap();
        (
            name.to_owned(),
            rest.split_whitespace().collect::<Vec<_>>().join(" "),
        )
    });
    instructions.collect()
}

/// Returns the arguments of the last instruction with this name.
pub fn instruction(name: &str) -> String {
    let mut named = instructions()
        .into_iter()
        .filter(|(instruction, _)| instruction == name);
    let (_, rest) = named.next_back().unwrap_or_else(|| panic!("no {name}"));
    rest
}

/// Returns the environment variables that the image sets.
pub fn variables() -> Variables {
    let text = instruction("ENV");
    let pairs = text.split(' ').map(|pair| pair.split_once('=').unwrap());
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn the_image_exposes_the_node_ports_and_has_a_health_check() {
    let mut variables = variables();
    for (name, value) in [
        ("RINGPOST_ID", "n1"),
        ("RINGPOST_DATA_DIR", "/var/lib/ringpost"),
        ("RINGPOST_ADVERTISE_URL", "ws://n1:7001"),
        ("RINGPOST_ADVERTISE_PEER", "n1:7101"),
        ("RINGPOST_INSECURE_PEERS", "true"),
        ("RINGPOST_INSECURE_USERS", "true"),
    ] {
        variables.insert(name.to_owned(), value.to_owned());
    }
    let command: Vec<String> = serde_json::from_str(&instruction("CMD")).unwrap();
    let command: Vec<_> = command.iter().map(String::as_str).collect();
    let ports = ports(&check_config(&command, &variables));
    let exposed: Vec<u16> = instruction("EXPOSE")
        .split(' ')
        .map(|port| port.parse().unwrap())
        .collect();
    assert_eq!(exposed, ports);

    let health = instruction("HEALTHCHECK");
    let (_, command) = health.split_once("CMD ").unwrap();
    let command: Vec<String> = serde_json::from_str(command).unwrap();
    let entrypoint: Vec<String> = serde_json::from_str(&instruction("ENTRYPOINT")).unwrap();
    assert_eq!(command, [&entrypoint[0], "health"]);
    let (help, ok) = ringpost_testkit::node::run(&["health", "--help"]);
    let default = format!("[default: http://127.0.0.1:{}]", ports[2]);
    assert!(ok && help.contains(&default), "{help}");
}

#[test]
fn the_image_has_this_version_stops_on_sigterm_and_is_not_root() {
    let version = env!("CARGO_PKG_VERSION");
    let labels = instruction("LABEL");
    let label = format!("org.opencontainers.image.version=\"{version}\"");
    assert!(labels.contains(&label), "{labels}");
    // Compose never pulls the image. Kubernetes would pull a bare name from a public registry.
    for (path, name) in [
        ("deploy/compose.yaml", "ringpost"),
        ("deploy/kubernetes.yaml", "registry.example/ringpost"),
    ] {
        let image = format!("image: {name}:{version}\n");
        assert!(read(path).contains(&image), "{path}");
    }
    assert_eq!(instruction("STOPSIGNAL"), "SIGTERM");
    let user = instruction("USER");
    let (user, group) = user.split_once(':').unwrap();
    for number in [user, group] {
        assert!(number.parse::<u32>().unwrap() > 0, "{number}");
    }
}

/// `tests/image/check` replaces the build stage, so it cannot notice a file that the stage lacks.
#[test]
fn the_build_stage_provides_every_file_that_the_image_copies() {
    assert_eq!(instruction("FROM"), "scratch");
    let script = instruction("RUN");
    for (name, arguments) in instructions() {
        if name == "COPY" && arguments.starts_with("--from=build ") {
            let source = arguments.rsplit(' ').nth(1).unwrap();
            assert!(script.split(' ').any(|word| word == source), "{source}");
        }
    }
}

/// Macros that embed a file in the binary.
const EMBED_MACROS: [&str; 3] = [
    "include_str!(\"",
    "include_bytes!(\"",
    // The file name is built by a macro, so only the directory is known.
    "include_str!(concat!(\"",
];

/// Embeds a documentation page, whose code is only compiled by `cargo test --doc`.
const DOC_MACRO: &str = "#[doc = include_str!(\"";

/// Returns the files outside `src` that code in `src` embeds with one of these macros.
fn included(macros: &[&str]) -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut directories = vec![root.join("src")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
                continue;
            }
            if path.extension().is_none_or(|extension| extension != "rs") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            for macro_name in macros {
                for rest in text.split(macro_name).skip(1) {
                    let file = directory.join(rest.split('"').next().unwrap());
                    found.push(normalize(&file));
                }
            }
        }
    }
    let outside = |path: PathBuf| Some(path.strip_prefix(root).ok()?.to_owned());
    let outside = found.into_iter().filter_map(outside);
    outside.filter(|path| !path.starts_with("src")).collect()
}

/// Resolves `..` components without touching the file system.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => {
                normalized.pop();
            }
            other => normalized.push(other),
        }
    }
    normalized
}

#[test]
fn the_image_and_package_include_all_build_inputs() {
    let ignored = read(".dockerignore");
    let copied: Vec<_> = ignored
        .lines()
        .filter_map(|l| l.strip_prefix('!'))
        .collect();
    let manifest: toml::Table = toml::from_str(&read("Cargo.toml")).unwrap();
    let packed = manifest["package"]["include"].as_array().unwrap();
    let packed: Vec<_> = packed
        .iter()
        .map(|path| path.as_str().unwrap().trim_start_matches('/'))
        .collect();
    // Cargo requires every target in the manifest to exist, even when building only one of them.
    // `cargo package` strips missing targets, so only the image needs this check.
    for kind in ["test", "bench", "example"] {
        let targets = manifest.get(kind).and_then(|targets| targets.as_array());
        for target in targets.into_iter().flatten() {
            let name = target["name"].as_str().unwrap();
            let folder = if kind == "bench" {
                "benches".to_owned()
            } else {
                format!("{kind}s")
            };
            let path = format!("{folder}/{name}.rs");
            let is_listed = copied
                .iter()
                .any(|prefix| Path::new(&path).starts_with(prefix));
            assert!(is_listed, "{path} is not among {copied:?}");
        }
    }
    // These are published with `ringpost-protocol`, so only the image needs them.
    for path in ["proto", "build.rs"] {
        assert!(copied.contains(&path), "{path} is not among {copied:?}");
    }
    let needed = ["src", "README.md"].map(PathBuf::from);
    let documents = included(&[DOC_MACRO]);
    for path in needed.into_iter().chain(included(&EMBED_MACROS)) {
        // The image build does not run doctests.
        let lists = if documents.contains(&path) {
            vec![&packed]
        } else {
            vec![&copied, &packed]
        };
        for list in lists {
            let is_listed = list.iter().any(|prefix| path.starts_with(prefix));
            assert!(is_listed, "{} is not among {list:?}", path.display());
        }
    }
    for path in copied.iter().chain(&packed) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
        assert!(path.exists(), "{}", path.display());
    }
}
