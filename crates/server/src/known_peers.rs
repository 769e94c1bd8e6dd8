//! The addresses of the other members, stored beside the identity. With them a node whose log is
//! lost can find its cluster again.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    net::IpAddr,
    path::Path,
};

use serde::{Deserialize, Serialize};
use swarmmq_protocol::id::NodeId;

use crate::{StartError, endpoint::Endpoint, identity};

const FILE: &str = "peers.toml";
/// One line for each member with a name: its number and its latest IP address.
const IPS_FILE: &str = "peer-ips.txt";

#[derive(Serialize, Deserialize)]
struct Written {
    /// Peer addresses of the other members.
    peers: Vec<String>,
}

/// Reads the last known peer addresses of the other members. Empty if there are none or the file is
/// unreadable. The file is optional, so this is never an error.
pub(crate) fn load(data: &Path) -> Vec<Endpoint> {
    let path = data.join(FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(
                    event = "known_peers_failed",
                    path = %path.display(), %error,
                    "cannot read peers.toml: no known peers to join through"
                );
            }
            return Vec::new();
        }
    };
    match toml::from_str::<Written>(&text) {
        Ok(written) => written.peers.iter().filter_map(|peer| peer.parse().ok()).collect(),
        Err(error) => {
            tracing::warn!(
                event = "known_peers_failed",
                path = %path.display(), error = error.message(),
                "cannot read peers.toml: no known peers to join through"
            );
            Vec::new()
        }
    }
}

/// Replaces the file if its content changes. After a power cut it has either the old or the new
/// content.
pub(crate) fn save(data: &Path, peers: &[Endpoint]) -> Result<(), StartError> {
    if load(data) == peers {
        return Ok(());
    }
    let written = Written { peers: peers.iter().map(Endpoint::to_string).collect() };
    let text = toml::to_string(&written).expect("a list of strings can be serialized");
    let temporary = data.join("peers.tmp");
    File::create(&temporary)
        .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temporary, data.join(FILE)))
        .map_err(|error| identity::unwritable(data, &error))
}

/// Reads the IP addresses of [`save_ips`]. They are only hints, so a missing file and damaged lines
/// are no error.
pub(crate) fn load_ips(data: &Path) -> BTreeMap<NodeId, IpAddr> {
    let entry = |line: &str| {
        let (node, ip) = line.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), ip.parse().ok()?))
    };
    fs::read_to_string(data.join(IPS_FILE)).unwrap_or_default().lines().filter_map(entry).collect()
}

/// Stores the latest IP addresses of the members. Not synced: the event loop must not wait for it.
pub(crate) fn save_ips(data: &Path, ips: &BTreeMap<NodeId, IpAddr>) -> io::Result<()> {
    let lines: Vec<String> = ips.iter().map(|(node, ip)| format!("{} {ip}\n", node.0)).collect();
    fs::write(data.join(IPS_FILE), lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_peers_are_read_back_and_a_damaged_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).is_empty());
        let peers: Vec<Endpoint> =
            vec!["127.0.0.1:7".parse().unwrap(), "127.0.0.1:9".parse().unwrap()];
        save(dir.path(), &peers).unwrap();
        assert_eq!(load(dir.path()), peers);
        save(dir.path(), &peers[..1]).unwrap();
        assert_eq!(load(dir.path()), peers[..1]);
        fs::write(dir.path().join(FILE), "peers = [").unwrap();
        assert!(load(dir.path()).is_empty());
    }
}
