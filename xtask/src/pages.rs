//! `cargo x pages`: runs the commands of every page in `docs/operate/` against real nodes.
//!
//! Each page becomes a shell script ([`script`]) and gets machines of its own
//! (`pages/machines.sh`). They run the real packages under a real systemd or Kubernetes.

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
use crate::{lab::net::call, package, root, step};

pub(crate) const USAGE: &str = "\
usage: cargo x pages [NAME...] [--long] [--program FILE] [--verbose]
       cargo x pages --short

  NAME            run only docs/operate/NAME.md
  --long          also run the parts of pages that are marked as long
  --short         run only install.md, with the build of the tests, and install no Kubernetes
  --program FILE  use this swarmmq instead of building one
  --verbose       print commands and their output also for pages that pass

Needs root on Debian, namespaces, cgroups, overlays, loop devices, debootstrap, micromamba, umoci,
iproute2 and e2fsprogs. The first run installs a Debian and Kubernetes into target/pages, 1.5 GB.
CONTRIBUTING.md says how a page describes its test.
";

/// Pages that run at the same time. They mostly wait for timers of the nodes.
const PAGES_AT_ONCE: usize = 3;
/// Tries once what `install.sh` and `machines.sh` need of this machine.
const REQUIREMENTS: &str = "hash debootstrap dpkg-deb mkfs.ext4; losetup --find
    unshare --net ip link add type veth";
/// What the image and Kubernetes need in addition.
const CONTAINER_REQUIREMENTS: &str = "hash micromamba umoci";

#[derive(Debug, Default)]
struct Arguments<'a> {
    names: Vec<&'a str>,
    program: Option<&'a Path>,
    is_short: bool,
    is_long: bool,
    verbose: bool,
}

impl<'a> Arguments<'a> {
    fn parse(words: &[&'a str]) -> Result<Self, String> {
        if words == ["--short"] {
            return Ok(Self { names: vec!["install"], is_short: true, ..Self::default() });
        }
        let mut arguments = Self::default();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            match word {
                "--long" => arguments.is_long = true,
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
    let pages = read(&arguments.names, arguments.is_long)?;
    let more = if arguments.is_short { "" } else { CONTAINER_REQUIREMENTS };
    if let Err(error) = call(Command::new("bash").arg("-ec").arg([REQUIREMENTS, more].join("\n"))) {
        step::skip(&format!("all pages: they need root and some tools: {error}"));
        println!("{} skipped\n0 passed, 0 failed", pages.len());
        return Ok(ExitCode::SUCCESS);
    }
    let packages = top().join("packages");
    if arguments.is_short {
        install(&package::debian_package_of(&step::test_program()?, &packages)?, Some("--short"))?;
    } else {
        let package = pack(&step::program(arguments.program)?, &packages)?;
        install(&package, arguments.is_long.then_some("--long"))?;
    }
    let runnable: Vec<&Page> = pages.iter().filter(|page| page.script.blocks > 0).collect();
    // Those measure pauses, which the start of other machines would lengthen.
    let (alone, together): (Vec<&Page>, Vec<&Page>) =
        runnable.iter().partition(|page| page.script.text.contains("check_load"));
    let next = AtomicUsize::new(0);
    let work = || {
        std::iter::from_fn(|| together.get(next.fetch_add(1, Ordering::Relaxed)))
            .filter(|page| !page.passes(arguments.verbose))
            .count()
    };
    let mut failed: usize = thread::scope(|scope| {
        let workers: Vec<_> = (0..PAGES_AT_ONCE).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("workers do not panic")).sum()
    });
    failed += alone.iter().filter(|page| !page.passes(arguments.verbose)).count();
    for page in &pages {
        for (line, reason) in &page.script.skipped {
            println!("not run: {}.md:{line}: {reason}", page.name);
        }
    }
    let blocks: usize = pages.iter().map(|page| page.script.blocks).sum();
    let skipped: usize = pages.iter().map(|page| page.script.skipped.len()).sum();
    println!("{} blocks of commands, {skipped} of them marked as not run", blocks + skipped);
    println!("{} passed, {} failed", runnable.len() - failed, failed);
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

struct Page {
    name: String,
    script: Script,
}

impl Page {
    /// Runs the page on new machines, and prints the verdict.
    fn passes(&self, verbose: bool) -> bool {
        let started = Instant::now();
        // The script removes its machines when this thread ends, however that happens.
        let mut bash = Command::new("setpriv");
        bash.args(["--pdeathsig", "TERM", "bash"]).arg(root().join("xtask/src/pages/machines.sh"));
        bash.arg(top()).arg(self.script.orchestrator()).arg(&self.script.text);
        bash.env_clear().env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        let (passed, output) = match bash.output() {
            Ok(output) => {
                (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
            }
            Err(error) => (false, error.to_string()),
        };
        output.lines().filter_map(|line| line.strip_prefix("SKIPPED ")).for_each(step::skip);
        let shown =
            output.lines().filter(|line| verbose || !passed || line.starts_with("MEASURED"));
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
fn read(names: &[&str], is_long: bool) -> Result<Vec<Page>, String> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(folder()).map_err(|error| format!("docs/operate: {error}"))? {
        let file =
            entry.map_err(|error| error.to_string())?.file_name().to_string_lossy().into_owned();
        if let Some(name) =
            file.strip_suffix(".md").filter(|name| names.is_empty() || names.contains(name))
        {
            let text = fs::read_to_string(folder().join(&file))
                .map_err(|error| format!("{file}: {error}"))?;
            let script = Script::of(&text, is_long)
                .map_err(|error| format!("docs/operate/{file}:{error}"))?;
            pages.push(Page { name: name.to_owned(), script });
        }
    }
    pages.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(pages)
}

/// Where the systems of the machines are kept.
fn top() -> PathBuf {
    step::target().join("pages")
}

/// Packs `program` and an earlier release into `packages`. Returns the Debian package of the first.
fn pack(program: &Path, packages: &Path) -> Result<PathBuf, String> {
    let package = package::for_pages(program, packages)?;
    // The earlier release is the same program with zeros for its version.
    let version = format!("{}+", env!("CARGO_PKG_VERSION"));
    let zeros = version.replace(|character: char| character.is_ascii_digit(), "0");
    let mut bytes = fs::read(packages.join("swarmmq")).map_err(|error| error.to_string())?;
    let windows = bytes.windows(version.len()).enumerate();
    let found: Vec<usize> =
        windows.filter(|(_, it)| *it == version.as_bytes()).map(|(at, _)| at).collect();
    if found.is_empty() {
        return Err(format!("{} has no version {version}COMMIT", program.display()));
    }
    for at in found {
        bytes[at..at + zeros.len()].copy_from_slice(zeros.as_bytes());
    }
    let earlier = top().join("earlier");
    fs::copy(packages.join("swarmmq"), &earlier)
        .and_then(|_| fs::write(&earlier, bytes))
        .map_err(|error| format!("{}: {error}", earlier.display()))?;
    package::for_pages(&earlier, &packages.join("earlier"))?;
    Ok(package)
}

/// Installs `package` on the system that all machines boot. `option` is one of `install.sh`.
fn install(package: &Path, option: Option<&str>) -> Result<(), String> {
    let script = root().join("xtask/src/pages/install.sh");
    match Command::new(&script).arg(top()).arg(package).args(option).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cannot install the machines: {status}\n\n{USAGE}")),
        Err(error) => Err(format!("{}: {error}", script.display())),
    }
}
