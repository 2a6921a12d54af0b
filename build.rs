//! Compiles `proto/` with protox, which needs no installed `protoc`, and orders the functions of the program.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// The API for backends. Its descriptors are also served by gRPC reflection.
const API: &str = "ringpost/v1/api.proto";

/// A linker script, written by `link/update`.
const HOT_FUNCTIONS: &str = "link/hot.ld";

/// The protocol of Centrifugo's clients, which is also spoken in JSON. Fields with their default value are left out.
const CENTRIFUGE: &str = ".ringpost.centrifuge";
const JSON_TYPE: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
const JSON_FIELD: &str =
    r#"#[serde(skip_serializing_if = "crate::ws::centrifuge::json::is_default")]"#;
const JSON_BYTES: &str = r#"#[serde(with = "crate::ws::centrifuge::json")]"#;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["peer.proto", "centrifuge.proto", API], ["proto"])?;
    tonic_prost_build::configure()
        .type_attribute(CENTRIFUGE, JSON_TYPE)
        .field_attribute(CENTRIFUGE, JSON_FIELD)
        .field_attribute("data", JSON_BYTES)
        .bytes(".ringpost")
        .compile_fds(descriptors)?;
    let api = protox::Compiler::new(["proto"])?
        .open_file(API)?
        .encode_file_descriptor_set();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("api.bin"), api)?;
    if env::var("PROFILE")? == "release" && env::var("CARGO_CFG_TARGET_OS")? == "linux" {
        order_functions(&out)?;
    }
    Ok(())
}

/// Lets the linker put the functions on the way of a message side by side. Some linkers do not understand the script, so
/// an empty program is linked first.
fn order_functions(out: &Path) -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={HOT_FUNCTIONS}");
    // Cargo remembers the flag, and corrects only paths in `out` if the project is moved.
    let script = out.join("hot.ld");
    fs::write(&script, fs::read(HOT_FUNCTIONS)?)?;
    let flag = format!("-T{}", script.display());
    fs::write(out.join("empty.rs"), "fn main() {}")?;
    let linked = Command::new(env::var("RUSTC")?)
        .args(env::var("CARGO_ENCODED_RUSTFLAGS")?.split_terminator('\x1f'))
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args([
            "--target",
            &env::var("TARGET")?,
            &format!("-Clink-arg={flag}"),
        ])
        .arg("--out-dir")
        .args([out, &out.join("empty.rs")])
        .output()?;
    if linked.status.success() {
        println!("cargo:rustc-link-arg-bins={flag}");
    } else {
        println!(
            "cargo:warning=the linker cannot use {HOT_FUNCTIONS}; messages take a little more processor time"
        );
    }
    Ok(())
}
