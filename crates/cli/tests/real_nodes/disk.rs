//! File systems in image files, whose power can be cut.

use std::{
    fs,
    io::Read,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use crate::{
    cluster::{Running, until},
    machine::skip,
};

/// How long to wait until a killed process releases a disk.
const PATIENCE: Duration = Duration::from_secs(30);

/// A file system in an image file, mounted until this is dropped.
pub struct Disk {
    image: tempfile::NamedTempFile,
    place: tempfile::TempDir,
}

impl Disk {
    /// Creates a file system of this size. `Err`: what is missing (root, loop devices, xfsprogs).
    pub fn make(bytes: u64) -> Result<Self, String> {
        let image = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
        image.as_file().set_len(bytes).map_err(|error| error.to_string())?;
        let place = tempfile::tempdir().map_err(|error| error.to_string())?;
        run(Command::new("mkfs.xfs").arg("-q").arg(image.path()))?;
        run(Command::new("xfs_io").arg("-V"))?;
        mount(image.path(), place.path())?;
        Ok(Self { image, place })
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        self.place.path()
    }

    /// Stops all writes from now on, including those in the file system's own log buffers.
    pub fn cut_power(&self) {
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(self.place.path())).unwrap();
    }

    /// Mounts the file system again, which recovers it. A process that was killed a moment ago may
    /// still use it, so this waits.
    pub fn bring_back(&self) {
        until("the disk is unmounted", PATIENCE, || {
            run(Command::new("umount").arg(self.place.path())).is_ok()
        });
        // A mount namespace of another test may have a copy of the mount. The file system would
        // then stay shut down. Removing the mount point unmounts it in all namespaces.
        fs::remove_dir(self.path()).and_then(|()| fs::create_dir(self.path())).unwrap();
        mount(self.image.path(), self.place.path()).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let lazily = run(Command::new("umount").arg("-l").arg(self.place.path()));
        if let Err(why) = lazily
            && !std::thread::panicking()
        {
            panic!("the disk stays mounted: {why}");
        }
    }
}

fn mount(image: &Path, place: &Path) -> Result<(), String> {
    run(Command::new("mount").args(["-o", "loop"]).arg(image).arg(place))
}

fn run(command: &mut Command) -> Result<(), String> {
    match command.stdout(Stdio::null()).stderr(Stdio::piped()).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(format!("{command:?}: {error}")),
    }
}

#[test]
#[ignore = "long"]
fn a_disk_comes_back_although_another_mount_namespace_has_it() {
    let disk = match Disk::make(400 << 20) {
        Ok(disk) => disk,
        Err(why) => {
            return skip("a disk in another namespace", "root, loop devices and xfsprogs", &why);
        }
    };
    let mut other = Command::new("unshare");
    other
        .args(["--mount", "sh", "-c", "echo && exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut other = Running(other.spawn().unwrap());
    other.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    disk.cut_power();
    disk.bring_back();
    fs::write(disk.path().join("file"), "content").unwrap();
}
