//! What differs between systems. Linux has exact means for each; elsewhere there are those of
//! POSIX, and the program `ps`.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(not(target_os = "linux"))]
mod posix;

#[cfg(target_os = "linux")]
pub(crate) use self::linux::*;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::posix::*;

/// A process id with the start time of the process, because ids are reused.
pub(crate) type Identity = (i32, u64);

/// A running process.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) identity: Identity,
    pub(crate) parent: i32,
    pub(crate) group: i32,
}

fn watched<T: std::os::fd::AsRawFd>(file: T) -> std::io::Result<tokio::io::unix::AsyncFd<T>> {
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an `OwnedFd` meets all of its conditions"
    )]
    tokio::io::unix::AsyncFd::new(file)
}
