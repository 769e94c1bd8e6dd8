//! The directory of a cluster that lasts only as long as one command.

use std::{fs, os::unix::fs::DirBuilderExt, path::PathBuf};

use swarmmq_operate::{
    failure::{Failure, Outcomes},
    notes::note,
    random,
};

use crate::{directory::Cluster, lifecycle::kill};

/// A new directory in `TMPDIR`. Dropping it kills the nodes in it and removes it.
pub struct Temporary {
    /// Its path.
    pub directory: PathBuf,
}

impl Temporary {
    /// Creates `swarmmq-COMMAND-RANDOM`, which only this user can read.
    pub fn create(command: &str) -> Outcomes<Self> {
        let mut random = [0; 8];
        random::random(&mut random);
        let directory = std::env::temp_dir()
            .join(format!("swarmmq-{command}-{:016x}", u64::from_be_bytes(random)));
        fs::DirBuilder::new().mode(0o700).create(&directory).map_err(|error| {
            Failure::local(
                format!("cannot create {}: {error}", directory.display()),
                "set TMPDIR to a writable directory with free space",
            )
        })?;
        Ok(Self { directory })
    }
}

impl Drop for Temporary {
    /// Prints what cannot be removed.
    fn drop(&mut self) {
        let directory = &self.directory;
        if let Ok(cluster) = Cluster::load(directory) {
            for node in cluster.nodes.iter().filter(|node| node.pid.is_some()) {
                if let Err(failure) = kill(directory, node.id) {
                    note(format!(
                        "cannot stop node {}: {}; stop its process yourself",
                        node.id, failure.message
                    ));
                }
            }
        }
        if let Err(error) = fs::remove_dir_all(directory) {
            note(format!("cannot remove {}: {error}; delete it yourself", directory.display()));
        }
    }
}
