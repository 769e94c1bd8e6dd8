//! `cargo x`: runs everything in this project that is not a plain `cargo` command.
//!
//! * `check`: the checks that a change needs, in their short form. It never writes.
//! * `plan`: which checks those are.
//! * `build`: the one optimized build of the checks.
//! * `fix`: formats, and applies the suggestions of lints.
//! * `tidy`: checks the source tree for problems that the compiler does not report.
//! * `sim`: runs the simulator.
//! * `chaos`: injects faults into real nodes, like the simulator does into simulated ones.
//! * `lab`: injects faults into the network between real nodes.
//! * `attack` and `fuzz`: hostile clients and hostile input.
//! * `pages` and `book`: run the commands of the operator's pages, and build the site.
//! * `observe`: checks the dashboard, metrics, alerts and spans.
//! * `python` and `typescript`: build and test the packages of those languages.
//! * `upgrade`: takes a cluster from the latest release to this source tree, and back.
//! * `package`: makes what people install.

#![expect(clippy::print_stdout, reason = "a command line tool prints its results")]

mod attack;
mod baseline;
mod chaos;
mod greed;
mod instructions;
mod lab;
mod observe;
mod package;
mod pages;
mod plan;
mod python;
mod soak;
mod sqs;
mod step;
mod tidy;
mod typescript;
mod upgrade;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Exit code for usage or configuration errors. Nothing was run.
const EXIT_USAGE: u8 = 2;

const USAGE: &str = "\
usage: cargo x COMMAND

commands:
  check ARGS    check what a change affects, with the options of .ci/run; changes no file
  plan ARGS     print which groups of checks a change needs, and why
  fix           format the code and apply the suggestions of lints
  tidy          check the source tree: imports, forbidden calls, links, wire numbers, terms
  build         build the simulator, the fuzzer and a swarmmq for the lab, in target/checks/release
  sim ARGS      run the simulator, e.g. `cargo x sim --seeds 200`; `--short` needs no optimized build
  masks ARGS    simulate five nodes with every set of cut links
  greed ARGS    let a principal take all it can of simulated nodes, or with `--real SECONDS` of real ones
  chaos ARGS    kill, stop and damage real nodes under load
  soak ARGS     use real nodes for hours, with a fault a minute, e.g. `cargo x soak --hours 2`
  lab ARGS      cut, slow down and isolate real nodes in network namespaces; needs root
  attack ARGS   attack real nodes and measure the effect on honest clients; needs root
  fuzz ARGS     send hostile input to every decoder and to a node, e.g. `cargo x fuzz --seconds 60`
  instructions  count the instructions of hot paths with valgrind; `--record` stores the counts
  pages ARGS    run the commands of docs/operate under systemd and Kubernetes; needs root
  book          build the site from docs with mdbook, in target/book
  observe       check dashboard, metrics, alerts and spans with a browser and other tools; needs root
  sqs ARGS      check the SQS front end with boto3, Celery and the tests of moto; needs root
  python ARGS   build the Python package, check its types, and test it with real nodes
  typescript    the same for the npm package
  upgrade ARGS  take five nodes under load from the latest release to this source tree, and back
  package       make archive, Debian package, image, wheels, npm packages and chart, and try each
";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments.as_slice() {
        ["check", rest @ ..] => step::check(rest),
        ["plan", rest @ ..] => plan::run(rest),
        ["fix"] => step::fix(),
        ["tidy"] => step::tidy(),
        ["build"] => step::build_tools(&["--bins"]),
        ["sim", rest @ ..] => step::simulate(rest),
        ["masks", rest @ ..] => step::masks(rest),
        ["greed", rest @ ..] => greed::run(rest),
        ["instructions", rest @ ..] => instructions::run(rest),
        ["chaos", "--help" | "-h"] => {
            print!("{}", chaos::USAGE);
            ExitCode::SUCCESS
        }
        ["chaos", rest @ ..] => chaos::run(rest),
        ["lab", "--help" | "-h"] => {
            print!("{}", lab::USAGE);
            ExitCode::SUCCESS
        }
        ["lab", rest @ ..] => lab::run(rest),
        ["attack", "--help" | "-h"] => {
            print!("{}", attack::USAGE);
            ExitCode::SUCCESS
        }
        ["attack", rest @ ..] => attack::run(rest),
        ["fuzz", rest @ ..] => step::fuzz(rest),
        ["pages", "--help" | "-h"] => {
            print!("{}", pages::USAGE);
            ExitCode::SUCCESS
        }
        ["pages", rest @ ..] => pages::run(rest),
        ["soak", rest @ ..] => soak::run(rest),
        ["sqs", rest @ ..] => sqs::run(rest),
        ["python", rest @ ..] => python::run(rest),
        ["typescript", rest @ ..] => typescript::run(rest),
        ["observe", rest @ ..] => observe::run(rest),
        ["upgrade", "--help" | "-h"] => {
            print!("{}", upgrade::USAGE);
            ExitCode::SUCCESS
        }
        ["upgrade", rest @ ..] => upgrade::run(rest),
        ["book"] => step::book(),
        ["package", "--help" | "-h"] => {
            print!("{}", package::USAGE);
            ExitCode::SUCCESS
        }
        ["package", rest @ ..] => package::run(rest),
        ["help" | "--help" | "-h"] => {
            print!("{USAGE}");
            ExitCode::SUCCESS
        }
        [] => usage_error("no command given"),
        [command @ ("fix" | "tidy" | "build" | "book"), ..] => {
            usage_error(&format!("`{command}` takes no arguments"))
        }
        [command, ..] => usage_error(&format!("no command `{command}`")),
    }
}

fn usage_error(what: &str) -> ExitCode {
    eprint!("{what}\n\n{USAGE}");
    ExitCode::from(EXIT_USAGE)
}

/// The directory with the workspace's `Cargo.toml`.
fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().expect("xtask is one directory below the root").to_owned()
}
