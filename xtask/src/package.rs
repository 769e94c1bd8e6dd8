//! `cargo x package`: makes everything that people install, from one program, and tries each part.
//!
//! An archive, a Debian package, a container image without a container engine, Python wheels and
//! npm packages; checksums of all. `cargo x pages` runs package, image and chart under
//! systemd and Kubernetes. `packaging/` has what goes into them.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use crate::{python, root, step, typescript};

pub(crate) const USAGE: &str = "\
usage: cargo x package [--quick | --short]

  --quick  packs the release build, which is larger and slower than what is shipped; for tests
  --short  packs the build of the tests, and only as archive and Debian package

The parts are in target/package. A part whose tool is missing (dpkg-deb, umoci, python3,
micromamba, node) is skipped.
";

/// User of the process in a container.
const CONTAINER_USER: u32 = 10_001;
/// The certificate authorities of the system, where Debian has them.
const AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";
/// Largest compressed image, in bytes.
const IMAGE_BYTES_MAX: u64 = 20_000_000;

/// Cargo's profile for tests, whose program is too large for an image.
const TEST_PROFILE: &str = "test";

/// The wheel of the last one also serves all later versions. `packaging/build-for` has them too.
const FREE_THREADED: [&str; 2] = ["python3.14t", "python3.15t"];

const CLIENT_WHEEL: &str = "wheel of the client";

/// What all parts are made from.
struct Build {
    /// The stripped program.
    program: PathBuf,
    /// Version without the commit, as packages want it.
    version: String,
    out: PathBuf,
}

/// Makes one part and tries it. Returns its file.
type Make<'a> = &'a dyn Fn(&Build) -> Result<PathBuf, String>;

/// Makes and tries all parts.
pub(crate) fn run(arguments: &[&str]) -> ExitCode {
    let profile = match arguments {
        [] => "shipped",
        ["--quick"] => "release",
        ["--short"] => TEST_PROFILE,
        _ => {
            eprint!("{USAGE}");
            return ExitCode::from(crate::EXIT_USAGE);
        }
    };
    let build = match build(profile) {
        Ok(build) => build,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::FAILURE;
        }
    };
    let parts: [(&str, &str, Make<'_>); 8] = [
        ("archive", "tar", &archive),
        ("Debian package", "dpkg-deb", &debian_package),
        ("image", "umoci", &image),
        ("wheel of the server", "python3", &server_wheel),
        (CLIENT_WHEEL, "python3", &|build| client_wheel(build, profile)),
        ("free-threaded wheels", "micromamba", &|build| free_threaded_wheels(build, profile)),
        ("npm packages", "node", &|build| npm_packages(build, profile)),
        ("chart", "tar", &chart),
    ];
    let (mut passed, mut failed) = (0, 0);
    let count = if profile == TEST_PROFILE { 2 } else { parts.len() };
    for (name, tool, make) in parts.into_iter().take(count) {
        if Command::new(tool).arg("--version").output().is_err() {
            step::skip(&format!("{name}: {tool} is not installed"));
            continue;
        }
        if name == CLIENT_WHEEL && !python::is_available() {
            step::skip(&format!("{name}: it needs Python 3.11 or newer with venv"));
            continue;
        }
        match make(&build) {
            Ok(path) => {
                passed += 1;
                let bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
                println!("{name}: {} ({:.1} MB)", path.display(), bytes as f64 / 1e6);
            }
            Err(why) => {
                failed += 1;
                println!("FAILED {name}: {why}");
            }
        }
    }
    if let Err(why) = checksums(&build) {
        failed += 1;
        println!("FAILED checksums: {why}");
    }
    println!("{passed} passed, {failed} failed");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn build(profile: &str) -> Result<Build, String> {
    let out = step::target().join("package");
    if profile == TEST_PROFILE {
        return strip(&step::test_program()?, out);
    }
    let words =
        ["build", "--locked", "-p", "swarmmq-cli", "--bin", "swarmmq", "--profile", profile];
    if step::cargo(&words) != ExitCode::SUCCESS {
        return Err("the build failed".to_owned());
    }
    strip(&step::target().join(profile).join("swarmmq"), out)
}

/// Packs Debian package, image and chart of `program` into `out`. Returns the Debian package.
pub(crate) fn for_pages(program: &Path, out: &Path) -> Result<PathBuf, String> {
    let build = strip(program, out.to_owned())?;
    image(&build)?;
    chart(&build)?;
    debian_package(&build)
}

/// Empties `out`, and packs the Debian package of `program` into it.
pub(crate) fn debian_package_of(program: &Path, out: &Path) -> Result<PathBuf, String> {
    debian_package(&strip(program, out.to_owned())?)
}

/// Empties `out`, and puts the stripped program there.
fn strip(built: &Path, out: PathBuf) -> Result<Build, String> {
    if out.exists() {
        fs::remove_dir_all(&out).map_err(|error| error.to_string())?;
    }
    fs::create_dir_all(&out).map_err(|error| error.to_string())?;
    let program = out.join("swarmmq");
    tool("strip", &["-o", &text(&program), &text(built)])?;
    let printed = tool(&text(&program), &["--version"])?;
    let version = printed.trim().trim_start_matches("swarmmq ");
    let version = version.split('+').next().unwrap_or(version).to_owned();
    Ok(Build { program, version, out })
}

/// Runs a program and returns its output. `Err`: what it said.
fn tool(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).current_dir(root()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!(
        "{program} {}: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    ))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Copies a file to its place below `tree`, with its directories.
fn place(from: &Path, tree: &Path, at: &str, mode: u32) -> Result<(), String> {
    let to = tree.join(at);
    let copied = fs::create_dir_all(to.parent().unwrap_or(tree))
        .and_then(|()| fs::copy(from, &to))
        .and_then(|_| fs::set_permissions(&to, fs::Permissions::from_mode(mode)));
    copied.map_err(|error| format!("{} to {}: {error}", from.display(), to.display()))
}

/// Whether the program at `path` runs.
fn runs(program: &str, arguments: &[&str], build: &Build) -> Result<(), String> {
    let printed = tool(program, arguments)?;
    let is_it = printed.starts_with(&format!("swarmmq {}", build.version));
    if is_it { Ok(()) } else { Err(format!("{program} printed {printed:?}")) }
}

fn archive(build: &Build) -> Result<PathBuf, String> {
    let name = format!("swarmmq-{}-{}-linux", build.version, std::env::consts::ARCH);
    let tree = build.out.join(&name);
    place(&build.program, &tree, "swarmmq", 0o755)?;
    place(&root().join("LICENSE"), &tree, "LICENSE", 0o644)?;
    place(&root().join("crates/cli/src/swarmmq.service"), &tree, "swarmmq.service", 0o644)?;
    let path = build.out.join(format!("{name}.tar.gz"));
    tool("tar", &["-C", &text(&build.out), "-czf", &text(&path), &name])?;
    runs(&text(&tree.join("swarmmq")), &["--version"], build)?;
    remove(&tree)?;
    Ok(path)
}

/// Writes manual pages and completion scripts to their places below `tree`.
fn manuals(build: &Build, tree: &Path) -> Result<(), String> {
    let (program, share) = (text(&build.program), tree.join("usr/share"));
    tool(&program, &["man", &text(&share.join("man/man1"))])?;
    for (shell, directory, name) in [
        ("bash", "bash-completion/completions", "swarmmq"),
        ("zsh", "zsh/vendor-completions", "_swarmmq"),
        ("fish", "fish/vendor_completions.d", "swarmmq.fish"),
    ] {
        let (script, directory) = (tool(&program, &["completion", shell])?, share.join(directory));
        let written =
            fs::create_dir_all(&directory).and_then(|()| fs::write(directory.join(name), script));
        written.map_err(|error| format!("{}: {error}", directory.display()))?;
    }
    Ok(())
}

fn debian_package(build: &Build) -> Result<PathBuf, String> {
    let tree = build.out.join("debian");
    let architecture = tool("dpkg", &["--print-architecture"])?.trim().to_owned();
    let kilobytes = fs::metadata(&build.program).map_err(|error| error.to_string())?.len() / 1024;
    let control =
        fs::read_to_string(root().join("packaging/control")).map_err(|error| error.to_string())?;
    let control = control
        .replace("VERSION", &build.version)
        .replace("ARCHITECTURE", &architecture)
        .replace("SIZE", &kilobytes.to_string());
    place(&build.program, &tree, "usr/bin/swarmmq", 0o755)?;
    place(
        &root().join("crates/cli/src/swarmmq.service"),
        &tree,
        "usr/lib/systemd/system/swarmmq.service",
        0o644,
    )?;
    place(&root().join("LICENSE"), &tree, "usr/share/doc/swarmmq/copyright", 0o644)?;
    manuals(build, &tree)?;
    for script in ["postinst", "prerm", "postrm"] {
        place(&root().join("packaging").join(script), &tree, &format!("DEBIAN/{script}"), 0o755)?;
    }
    fs::write(tree.join("DEBIAN/control"), control).map_err(|error| error.to_string())?;
    let path = build.out.join(format!("swarmmq_{}_{architecture}.deb", build.version));
    tool("dpkg-deb", &["--root-owner-group", "-Zgzip", "--build", &text(&tree), &text(&path)])?;
    remove(&tree)?;
    let unpacked = build.out.join("unpacked");
    tool("dpkg-deb", &["--extract", &text(&path), &text(&unpacked)])?;
    runs(&text(&unpacked.join("usr/bin/swarmmq")), &["--version"], build)?;
    remove(&unpacked)?;
    Ok(path)
}

/// An image in the format of the Open Container Initiative: the program, the libraries that it
/// needs, and the public certificate authorities.
fn image(build: &Build) -> Result<PathBuf, String> {
    let tree = build.out.join("rootfs");
    place(&build.program, &tree, "usr/local/bin/swarmmq", 0o755)?;
    let libraries = tool("ldd", &[&text(&build.program)])?;
    for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
        place(Path::new(library), &tree, library.trim_start_matches('/'), 0o755)?;
    }
    // For backups to object storage.
    place(Path::new(AUTHORITIES), &tree, AUTHORITIES.trim_start_matches('/'), 0o644)?;
    let data = tree.join("var/lib/swarmmq");
    fs::create_dir_all(&data).map_err(|error| error.to_string())?;
    // A new volume takes over these permissions. Without root the owner stays as it is.
    if std::os::unix::fs::chown(&data, Some(CONTAINER_USER), Some(CONTAINER_USER)).is_err() {
        println!("note: the data directory in the image belongs to the user who made it");
    }
    let layout = build.out.join("oci");
    let (layout_text, image) = (text(&layout), format!("{}:latest", text(&layout)));
    tool("umoci", &["init", "--layout", &layout_text])?;
    tool("umoci", &["new", "--image", &image])?;
    let rootless: &[&str] = if is_root()? { &[] } else { &["--rootless"] };
    tool("umoci", &[&["insert"], rootless, &["--image", &image, &text(&tree), "/"]].concat())?;
    let mut config = vec!["config".to_owned(), "--image".to_owned(), image.clone()];
    let user = CONTAINER_USER.to_string();
    for (option, value) in [
        ("entrypoint", "/usr/local/bin/swarmmq"),
        ("cmd", "node"),
        ("cmd", "--config"),
        ("cmd", "/etc/swarmmq/node.toml"),
        ("user", &user),
        ("volume", "/var/lib/swarmmq"),
        ("exposedports", "7420/tcp"),
        ("exposedports", "7421/tcp"),
        ("exposedports", "7422/udp"),
        ("exposedports", "7423/tcp"),
        ("exposedports", "9324/tcp"),
        // So the directory of `sandbox` lies in the volume.
        ("workingdir", "/var/lib/swarmmq"),
        ("env", "PATH=/usr/local/bin"),
        // A published port does not reach the loopback address of its container.
        ("env", "SWARMMQ_SANDBOX_LISTEN=0.0.0.0:9324"),
        ("stopsignal", "SIGTERM"),
    ] {
        config.extend([format!("--config.{option}"), value.to_owned()]);
    }
    tool("umoci", &config.iter().map(String::as_str).collect::<Vec<_>>())?;
    tool("umoci", &["gc", "--layout", &layout_text])?;
    let path = build.out.join(format!("swarmmq-{}-image.tar", build.version));
    tool("tar", &["-C", &layout_text, "-cf", &text(&path), "."])?;
    if is_root()? {
        let bundle = build.out.join("bundle");
        tool("umoci", &["unpack", "--image", &image, &text(&bundle)])?;
        runs(
            "chroot",
            &[&text(&bundle.join("rootfs")), "/usr/local/bin/swarmmq", "--version"],
            build,
        )?;
        remove(&bundle)?;
    }
    remove(&tree)?;
    remove(&layout)?;
    let bytes = fs::metadata(&path).map_err(|error| error.to_string())?.len();
    if bytes > IMAGE_BYTES_MAX {
        return Err(format!("the image has {bytes} bytes, more than {IMAGE_BYTES_MAX}"));
    }
    Ok(path)
}

fn is_root() -> Result<bool, String> {
    Ok(tool("id", &["-u"])?.trim() == "0")
}

/// Empties `out`, and packs the wheel `swarmmq-server` of `program` into it.
pub(crate) fn server_wheel_of(program: &Path, out: &Path) -> Result<PathBuf, String> {
    server_wheel(&strip(program, out.to_owned())?)
}

/// A Python package that brings the program, for tests of applications. [`client_wheel`] tries it.
fn server_wheel(build: &Build) -> Result<PathBuf, String> {
    let script = text(&root().join("packaging/wheel.py"));
    let made =
        tool("python3", &[&script, &text(&build.program), &build.version, &text(&build.out)])?;
    Ok(PathBuf::from(made.trim()))
}

fn client_wheel(build: &Build, profile: &str) -> Result<PathBuf, String> {
    let path = python::build_wheel(profile, &build.out, None)?;
    try_install("wheel", &build.out)?;
    Ok(path)
}

/// The stable interface that the other wheel uses does not exist without the interpreter lock.
fn free_threaded_wheels(build: &Build, profile: &str) -> Result<PathBuf, String> {
    for interpreter in FREE_THREADED {
        python::build_wheel(profile, &build.out, Some(interpreter))?;
    }
    try_install("free-threaded", &build.out)?;
    Ok(build.out.clone())
}

/// Installs packages of the folder `packages` into an empty directory, and runs a job there.
pub(crate) fn try_install(kind: &str, packages: &Path) -> Result<(), String> {
    step::execute(step::from_shell(root().join("packaging/try-install")).arg(kind).arg(packages))
}

/// The client, and a package that brings the program. Returns the first.
fn npm_packages(build: &Build, profile: &str) -> Result<PathBuf, String> {
    let packed = typescript::pack(&build.program, profile, &build.out)?;
    try_install("npm", &build.out)?;
    packed.into_iter().next().ok_or_else(|| "no package was packed".to_owned())
}

/// The chart for Kubernetes. `cargo x pages` installs it.
fn chart(build: &Build) -> Result<PathBuf, String> {
    let path = build.out.join(format!("swarmmq-chart-{}.tgz", build.version));
    let folder = text(&root().join("packaging"));
    tool(
        "tar",
        &["-C", &folder, "-czf", &text(&path), "--transform", "s/^chart/swarmmq/", "chart"],
    )?;
    Ok(path)
}

fn checksums(build: &Build) -> Result<(), String> {
    let files = fs::read_dir(&build.out).map_err(|error| error.to_string())?;
    let mut names: Vec<String> =
        files.flatten().map(|file| file.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    let output = Command::new("sha256sum").args(&names).current_dir(&build.out).output();
    let output = output.map_err(|error| error.to_string())?;
    fs::write(build.out.join("SHA256SUMS"), output.stdout).map_err(|error| error.to_string())
}

fn remove(tree: &Path) -> Result<(), String> {
    fs::remove_dir_all(tree).map_err(|error| format!("{}: {error}", tree.display()))
}
