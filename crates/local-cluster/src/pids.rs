//! Recognises the processes of a local cluster by their arguments, and signals them.

use std::{ffi::OsStr, path::Path, time::Duration};

use rustix::process::{Pid, Signal, kill_process};

use crate::system::{command_line, wait_gone};

/// Longest wait for a process to end.
pub(crate) const STOP_TIME_MAX: Duration = Duration::from_secs(15);

/// Whether `pid` is the node with this `config`, alone or within `dev serve`.
pub(crate) fn is_node(pid: i32, config: &Path) -> bool {
    let serving = [&["dev".as_ref(), "serve".as_ref()][..], &["sandbox".as_ref()]];
    has_arguments(pid, &["node".as_ref(), config.as_os_str()])
        || serving.iter().any(|words| has_arguments(pid, words))
}

/// Whether `pid` is the front end of the cluster with this keyring.
pub(crate) fn is_front_end(pid: i32, keyring: &Path) -> bool {
    has_arguments(pid, &["sqs".as_ref(), "--own-session".as_ref(), keyring.as_os_str()])
}

/// Whether `pid` runs with all these arguments. The system may have reused the number.
///
/// If the process is ending, waits for it, because it still holds its data directory and ports.
fn has_arguments(pid: i32, arguments: &[&OsStr]) -> bool {
    let Some(line) = command_line(pid) else { return false };
    if line.is_empty() {
        // The process has released its memory, but perhaps not its files. A zombie counts as ended
        // at once.
        wait_gone(pid, STOP_TIME_MAX);
    }
    let has = |word: &[u8]| line.windows(word.len()).any(|it| it == word);
    arguments.iter().all(|it| has(&[b" ", it.as_encoded_bytes(), b" "].concat()))
}

pub(crate) fn signal(pid: i32, signal: Signal) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| kill_process(pid, signal).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_processes_are_not_mistaken_for_nodes() {
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(!is_node(own, Path::new("d/node-1/node.toml")));
        assert!(!is_node(i32::MAX, Path::new("d/node-1/node.toml")));
    }
}
