//! The `ringpost` binary.

#[cfg(not(any(feature = "proxy", feature = "serve")))]
compile_error!("the binary needs the Cargo feature `proxy` or `serve`");

mod cli;

/// Compared with glibc's allocator, this uses about 10% less CPU per message, and less memory per
/// connection.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::main()
}
