//! Applies changes of `node.toml` while the node runs: log level, limits, zone, weight and
//! advertised addresses.
//!
//! A file with a mistake changes nothing. `status` shows the mistake, and changes that wait for a
//! restart.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use swarmmq_admin::status::{Problem, ProblemKind};
use swarmmq_protocol::{id::NodeId, time::Instant};

use crate::{
    StartError,
    config::NodeConfig,
    descriptors,
    keyring::{Stamp, stamp},
    logging,
};

/// Sections whose changes need no restart.
pub(crate) const LIVE_SECTIONS: [&str; 3] = ["advertise", "limits", "log"];
/// Keys of other sections whose changes need no restart.
pub(crate) const LIVE_KEYS: [&str; 2] = ["node.zone", "node.weight"];
/// Shortest pause between two checks of the file. The node does not wake up for them.
const CHECK_PAUSE: Duration = Duration::from_millis(900);

/// Watches `node.toml`.
pub(crate) struct ConfigFile {
    path: PathBuf,
    /// `None` at first: the file may have changed while the log was read.
    stamp: Option<Stamp>,
    next_check: Instant,
    /// Why the node runs with something else than the file says.
    problem: Option<Problem>,
}

impl ConfigFile {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), stamp: None, next_check: Instant(0), problem: None }
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        self.problem.clone()
    }

    /// Copies the changes that need no restart into `config`, and sets the log level. Returns
    /// whether there were any.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        is_requested: bool,
        config: &mut NodeConfig,
    ) -> bool {
        if now < self.next_check && !is_requested {
            return false;
        }
        self.next_check = now + CHECK_PAUSE;
        let stamp = stamp(&self.path);
        // Opening a pipe would block the node.
        let is_file = self.path.is_file();
        if stamp == self.stamp && !is_requested || is_file && descriptors::is_short_of(&self.path) {
            return false;
        }
        self.stamp = stamp;
        let no_file = || {
            StartError::config(format!("{} is no file", self.path.display()), "put the file back")
        };
        match if is_file { NodeConfig::load(&self.path) } else { Err(no_file()) } {
            Ok(new) => self.apply(new, config),
            Err(error) => {
                tracing::error!(
                    event = "config_reload_failed",
                    %error,
                    "cannot reload the configuration; the previous one stays in use"
                );
                let meaning =
                    "it runs with its previous configuration, but would not start with this one";
                let what = format!("cannot use its changed configuration: {error}");
                self.problem = Some(warning(config.node, what, meaning, error.hint()));
                false
            }
        }
    }

    fn apply(&mut self, new: NodeConfig, config: &mut NodeConfig) -> bool {
        let added = new.fixed.keys().filter(|key| !config.fixed.contains_key(*key));
        let changed =
            config.fixed.keys().filter(|key| new.fixed.get(*key) != config.fixed.get(*key));
        let waiting: Vec<&str> = changed.chain(added).map(String::as_str).collect();
        self.problem = (!waiting.is_empty()).then(|| {
            let what =
                format!("needs a restart for its changed configuration: {}", waiting.join(", "));
            warning(
                config.node,
                what,
                "it runs with the previous values",
                "restart the node, or undo the change",
            )
        });
        // Advertised addresses default to those in `[listen]`, where the node does not listen yet.
        let listens_there = !waiting.iter().any(|key| key.starts_with("listen."));
        let advertised =
            if listens_there { new.ports.advertised } else { config.ports.advertised.clone() };
        if (&advertised, new.limits, &new.log_level)
            == (&config.ports.advertised, config.limits, &config.log_level)
            && (&new.zone, new.weight) == (&config.zone, config.weight)
        {
            return false;
        }
        (config.ports.advertised, config.limits, config.log_level) =
            (advertised, new.limits, new.log_level);
        (config.zone, config.weight) = (new.zone, new.weight);
        logging::set_level(config.log_level.clone());
        let (client, peer) = (&config.ports.advertised.client, &config.ports.advertised.peer);
        let log_level = config.log_level.as_ref().map(ToString::to_string);
        tracing::info!(
            event = "config_reloaded",
            %client, %peer, log_level, limits = ?config.limits,
            "configuration reloaded"
        );
        true
    }
}

fn warning(node: NodeId, what: String, meaning: &str, action: &str) -> Problem {
    Problem {
        kind: ProblemKind::Configuration,
        node: Some(node),
        what,
        meaning: meaning.into(),
        action: action.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Limits;

    /// The configuration after `more` was appended to its file, and the reported problem.
    fn reloaded(more: &str) -> (NodeConfig, String) {
        let text =
            "[node]\nid = 1\ndata = \"d\"\nkeyring = \"k\"\n[listen]\ninsecure_plaintext = true\n";
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, text).unwrap();
        let (mut config, mut file) = (NodeConfig::load(&path).unwrap(), ConfigFile::new(&path));
        assert!(!file.poll(Instant(0), false, &mut config));
        std::fs::write(&path, format!("{text}{more}")).unwrap();
        file.poll(Instant(0) + CHECK_PAUSE, false, &mut config);
        (config, file.problem().map(|problem| problem.what).unwrap_or_default())
    }

    #[test]
    fn limits_and_advertised_addresses_follow_the_file() {
        let (config, problem) =
            reloaded("[limits]\ndisk_reserve_mib = 100\n[advertise]\nclient = \"localhost\"");
        assert_eq!((config.limits.reserve_bytes(1 << 40), &*problem), (100 << 20, ""));
        assert_eq!(config.addresses().client, "localhost:7420");
    }

    #[test]
    fn a_file_with_a_mistake_changes_nothing() {
        for (mistake, named) in
            [("cache_mib = 0", "cache_mib is 0"), ("[log]\nlevel = \"loud\"", "loud")]
        {
            let (config, problem) =
                reloaded(&format!("[limits]\nclient_connections = 5\n{mistake}"));
            assert!(config.limits == Limits::default() && problem.contains(named), "{problem}");
        }
    }

    #[test]
    fn a_new_port_is_not_advertised_before_the_restart() {
        let (config, problem) = reloaded("client = \"127.0.0.1:9\"");
        assert!(
            problem.ends_with("restart for its changed configuration: listen.client"),
            "{problem}"
        );
        assert_eq!(config.addresses().client, "127.0.0.1:7420");
    }
}
