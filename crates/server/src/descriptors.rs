//! Divides the limit of open files between the log and the kinds of connections.
//!
//! Clients come last. The log, other nodes, operators and probes have reserved shares, so that no
//! number of clients can stop the log. The limit is checked while the node runs: `prlimit` raises
//! it without a restart.

use std::{fs::File, io, path::Path};

use rustix::{
    io::Errno,
    process::{Resource, Rlimit, getrlimit, setrlimit},
};

use crate::StartError;

/// Log segments, own sockets, signals and configuration files: about 40, plus a margin.
const OTHERS: u64 = 64;
/// Smallest limit with which a node starts.
const FILES_MIN: u64 = 128;
/// Largest number of client connections, whatever the file limit: as many as one thread serves
/// well.
pub(crate) const CLIENTS_MAX: u32 = 12_000;

/// Shares of the limit of open files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    /// Accepted client connections.
    pub(crate) clients: usize,
    /// Further connections at the client port: in their handshake, being refused, or of an
    /// operator.
    pub(crate) surplus: usize,
    /// Unauthenticated connections at the peer port. The same number again is reserved for members.
    pub(crate) peers: usize,
    /// Connections at the admin port.
    pub(crate) admin: usize,
}

impl Shares {
    /// Divides a limit of `files` open files.
    fn of(files: u64) -> Self {
        let peers = (files / 16).clamp(8, 128);
        let admin = (files / 32).clamp(4, 64);
        let rest = files.saturating_sub(OTHERS + 2 * peers + admin).max(16);
        let surplus = (rest / 6).clamp(8, 256);
        Self {
            clients: (rest - surplus).min(CLIENTS_MAX.into()) as usize,
            surplus: surplus as usize,
            peers: peers as usize,
            admin: admin as usize,
        }
    }

    /// Shares of the current limit.
    pub(crate) fn now() -> Self {
        Self::of(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }
}

/// Raises the soft limit of open files to the hard limit. `Err`: the limit is too low for a node.
pub(crate) fn raise_limit() -> Result<(), StartError> {
    let limit = getrlimit(Resource::Nofile);
    // macOS names no hard limit, but refuses more than its `OPEN_MAX`.
    let wish = Rlimit { current: limit.maximum.or(Some(10_240)), ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, wish) {
        tracing::warn!(event = "file_limit_not_raised", %error, "cannot raise the limit of open files");
    }
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    if files < FILES_MIN {
        return Err(StartError::local(
            format!("this process may open {files} files; a node needs at least {FILES_MIN}"),
            "raise the limit: `ulimit -n 65536`, or `LimitNOFILE=65536` in the service's unit",
        ));
    }
    tracing::info!(event = "file_limit", files, clients = Shares::now().clients, "open file limit");
    Ok(())
}

/// Whether an error is a temporary shortage that changed nothing: too many open files, no memory,
/// or a signal. The same call may succeed later.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    const PASSING: [Errno; 6] =
        [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS, Errno::AGAIN, Errno::INTR];
    error
        .raw_os_error()
        .is_some_and(|code| PASSING.iter().any(|errno| errno.raw_os_error() == code))
}

/// Whether `path` cannot be opened because of a temporary shortage. A changed file is then read
/// later, because it would otherwise count as unusable.
pub(crate) fn is_short_of(path: &Path) -> bool {
    File::open(path).is_err_and(|error| is_shortage(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_shares_fit_into_the_limit_and_none_is_empty() {
        for files in (FILES_MIN..4096).chain([20_000, 1 << 20, u64::MAX]) {
            let Shares { clients, surplus, peers, admin } = Shares::of(files);
            let all = OTHERS + (clients + surplus + 2 * peers + admin) as u64;
            assert!(all <= files, "{all} of {files}");
            assert!(
                clients >= 20 && surplus >= 8 && peers >= 8 && admin >= 4,
                "{:?}",
                Shares::of(files)
            );
        }
        assert_eq!(Shares::of(u64::MAX).clients as u32, CLIENTS_MAX);
    }

    #[test]
    fn a_shortage_is_temporary_and_a_disk_error_is_not() {
        assert!(is_shortage(&Errno::MFILE.into()) && is_shortage(&Errno::INTR.into()));
        assert!(!is_shortage(&Errno::IO.into()) && !is_shortage(&io::Error::other("no code")));
    }
}
