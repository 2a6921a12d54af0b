//! The `ringpost` command.

mod cli;

/// Takes about a tenth less processor time for a message than the allocator of glibc, and less memory for a connection.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::main()
}
