//! `cargo x pages`: runs the commands of every page in `docs/operate/` against real nodes.
//!
//! Each page becomes a shell script ([`script`]) and gets machines of its own
//! (`pages/machines.sh`). Unlike those of the lab, they have host names and their own files. They
//! exist only in the namespaces of one process, so the kernel removes them however the run ends.

mod script;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Instant,
};

use self::script::Script;
use crate::{lab::net::call, root, step};

pub(crate) const USAGE: &str = "\
usage: cargo x pages [NAME...] [--program FILE] [--verbose]

  NAME            run only docs/operate/NAME.md
  --program FILE  use this swarmmq instead of building one
  --verbose       print commands and their output also for pages that pass

Needs root, namespaces, loop devices, iproute2, procps, e2fsprogs, util-linux, curl and jq. Without
them it prints SKIPPED. CONTRIBUTING.md says how a page describes its test.
";

/// Pages that run at the same time. They mostly wait for timers of the nodes.
const PAGES_AT_ONCE: usize = 3;
/// Tries once what `machines.sh` and the pages need of this machine.
const REQUIREMENTS: &str = "hash ip sysctl curl jq nsenter script mkfs.ext4; losetup --find
    ip link add type bridge; ip link add type veth";

#[derive(Debug, Default)]
struct Arguments<'a> {
    names: Vec<&'a str>,
    program: Option<&'a Path>,
    verbose: bool,
}

impl<'a> Arguments<'a> {
    fn parse(words: &[&'a str]) -> Result<Self, String> {
        let mut arguments = Self::default();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            match word {
                "--verbose" => arguments.verbose = true,
                "--program" => {
                    arguments.program =
                        Some(Path::new(words.next().ok_or("--program needs a value")?));
                }
                name if folder().join(format!("{name}.md")).exists() => arguments.names.push(name),
                other => return Err(format!("unknown option or page `{other}`")),
            }
        }
        Ok(arguments)
    }
}

/// Runs the command. Fails if a page fails.
pub(crate) fn run(words: &[&str]) -> ExitCode {
    match Arguments::parse(words) {
        Ok(arguments) => run_all(&arguments).unwrap_or_else(|error| {
            eprintln!("{error}");
            ExitCode::FAILURE
        }),
        Err(what) => {
            eprint!("{what}\n\n{USAGE}");
            ExitCode::from(crate::EXIT_USAGE)
        }
    }
}

fn run_all(arguments: &Arguments<'_>) -> Result<ExitCode, String> {
    let pages = read(&arguments.names)?;
    if let Err(error) = call(isolated_bash().args(["-ec", REQUIREMENTS])) {
        eprintln!("SKIPPED all pages: they need root, namespaces and some tools: {error}");
        println!("{} skipped\n0 passed, 0 failed", pages.len());
        return Ok(ExitCode::SUCCESS);
    }
    let program = step::program(arguments.program)?;
    let runnable: Vec<&Page> = pages.iter().filter(|page| page.script.blocks > 0).collect();
    let next = AtomicUsize::new(0);
    let work = || -> Vec<&Page> {
        std::iter::from_fn(|| runnable.get(next.fetch_add(1, Ordering::Relaxed)).copied())
            .filter(|page| !page.passes(&program, arguments.verbose))
            .collect()
    };
    let mut failed: Vec<&Page> = thread::scope(|scope| {
        let workers: Vec<_> = (0..PAGES_AT_ONCE).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .flat_map(|worker| worker.join().expect("workers do not panic"))
            .collect()
    });
    // On a busy machine nodes rightly report each other as slow, and then a page's `swarmmq status`
    // fails. A wrong command fails again.
    if arguments.names.is_empty() {
        failed.retain(|page| {
            println!("REPEATING {} alone", page.name);
            !page.passes(&program, arguments.verbose)
        });
    }
    for page in &pages {
        for (line, reason) in &page.script.skipped {
            println!("not run: {}.md:{line}: {reason}", page.name);
        }
    }
    let blocks: usize = pages.iter().map(|page| page.script.blocks).sum();
    let skipped: usize = pages.iter().map(|page| page.script.skipped.len()).sum();
    println!("{} blocks of commands, {skipped} of them marked as not run", blocks + skipped);
    println!("{} passed, {} failed", runnable.len() - failed.len(), failed.len());
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

struct Page {
    name: String,
    script: Script,
}

impl Page {
    /// Runs the page on new machines, and prints the verdict.
    fn passes(&self, program: &Path, verbose: bool) -> bool {
        let started = Instant::now();
        let mut bash = isolated_bash();
        bash.arg(root().join("xtask/src/pages/machines.sh"));
        bash.arg(step::target().join("pages")).arg(program).arg(&self.script.text);
        let (passed, output) = match bash.output() {
            Ok(output) => {
                (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
            }
            Err(error) => (false, error.to_string()),
        };
        let shown = output.lines().filter(|line| verbose || !passed || line.starts_with("SKIPPED"));
        let shown: String = shown.map(|line| format!("\n    {line}")).collect();
        let verdict = if passed { "passed" } else { "FAILED" };
        println!("{verdict} {} ({} s){shown}", self.name, started.elapsed().as_secs());
        passed
    }
}

fn folder() -> PathBuf {
    root().join("docs/operate")
}

/// Reads the pages with these names, or all of them.
fn read(names: &[&str]) -> Result<Vec<Page>, String> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder()).map_err(|error| format!("docs/operate: {error}"))? {
        let file =
            entry.map_err(|error| error.to_string())?.file_name().to_string_lossy().into_owned();
        if let Some(name) =
            file.strip_suffix(".md").filter(|name| names.is_empty() || names.contains(name))
        {
            let text = fs::read_to_string(folder().join(&file))
                .map_err(|error| format!("{file}: {error}"))?;
            let script =
                Script::of(&text).map_err(|error| format!("docs/operate/{file}:{error}"))?;
            pages.push(Page { name: name.to_owned(), script });
        }
    }
    pages.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(pages)
}

/// A shell with its own mounts, network and processes. All of them end with the shell, and the
/// shell ends with the calling thread.
fn isolated_bash() -> Command {
    let mut command = Command::new("setpriv");
    command.args([
        "--pdeathsig",
        "KILL",
        "unshare",
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "bash",
    ]);
    command.env_clear().env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command
}
