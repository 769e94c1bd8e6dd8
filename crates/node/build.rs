//! Gives the linker the options that an addon of Node.js needs.

fn main() {
    napi_build::setup();
}
