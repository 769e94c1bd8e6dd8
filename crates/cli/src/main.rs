//! The `swarmmq` executable. All of it is in `lib.rs`.

/// It gives freed memory back, which that of glibc keeps: docs/decisions/0046-bounds.md.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    swarmmq_cli::main()
}
