//! The network of the lab: a network namespace for each machine, connected by a bridge in a
//! separate one, and nftables rules that cut single links.

use std::{
    io::Write,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Number of machines with a node, which are numbered from 1.
pub(super) const MACHINES: u16 = 5;
/// One more machine, for clients that are beside no node.
pub(super) const CLIENTS: u16 = MACHINES + 1;
/// Number of the namespace with the bridge, from which all machines are observed. No fault affects
/// it.
pub(super) const HUB: u16 = 100;
/// Prefix of all names that the lab creates. The id of the creating process follows.
const NAME: &str = "swlab";

/// Waits until standard input ends, because the lab closed it or is gone. Then it ends all
/// processes in the namespaces and removes them, the groups of slow processes, and the directory.
const CLEAN_UP: &str = r#"
cat >/dev/null
names=$(ip netns list | cut -d ' ' -f 1 | grep "^$1-")
tries=0
while [ "$tries" -lt 100 ]; do
  pids=$(for name in $names; do ip netns pids "$name"; done)
  [ -z "$pids" ] && break
  for pid in $pids; do kill -s KILL "$pid"; done
  tries=$((tries + 1))
  sleep 0.05
done
for name in $names; do ip netns del "$name"; done
[ -d "$3" ] && find "$3" -depth -type d -exec rmdir {} +
rm -rf -- "$2"
"#;

/// The names of one lab's network.
#[derive(Clone, Debug)]
pub(super) struct Network {
    prefix: String,
}

impl Network {
    /// The network that the process with this id creates.
    pub(super) fn of(process: u32) -> Self {
        Self { prefix: format!("{NAME}-{process}") }
    }

    /// The network with this name.
    pub(super) fn named(prefix: &str) -> Self {
        Self { prefix: prefix.to_owned() }
    }

    pub(super) fn name(&self) -> &str {
        &self.prefix
    }

    fn namespace(&self, machine: u16) -> String {
        format!("{}-{}", self.prefix, if machine == HUB { 0 } else { machine })
    }

    /// The parent of the cgroups of processes with little processor time.
    pub(super) fn slow_group(&self) -> PathBuf {
        Path::new("/sys/fs/cgroup/cpu").join(&self.prefix)
    }

    /// A command that runs on a machine: it sees that machine's network, and otherwise the normal
    /// system.
    pub(super) fn on(&self, machine: u16, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace(machine))).arg(program);
        command.stdin(Stdio::null());
        command
    }

    /// A command that runs at the bridge, from where every machine is reachable whatever links are
    /// cut.
    pub(super) fn beside(&self, program: &Path) -> Command {
        self.on(HUB, program)
    }

    /// Creates the machines and their links. The error says which step the kernel or missing
    /// privileges prevent.
    pub(super) fn make(&self) -> Result<(), String> {
        let hub = self.namespace(HUB);
        ip(&["netns", "add", &hub])?;
        ip(&["-n", &hub, "link", "set", "lo", "up"])?;
        ip(&["-n", &hub, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &hub, "link", "set", "br0", "up"])?;
        self.give_addresses(HUB, "br0")?;
        for machine in 1..=CLIENTS {
            let (name, port) = (self.namespace(machine), format!("p{machine}"));
            ip(&["netns", "add", &name])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&[
                "-n", &hub, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns",
                &name,
            ])?;
            ip(&["-n", &hub, "link", "set", &port, "master", "br0", "up"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
            self.give_addresses(machine, "eth0")?;
        }
        // Tries all required nftables features once, so that missing ones are reported before
        // anything runs.
        self.drop_on(1, &[Drop::From(2), Drop::Random { percent: 1 }])?;
        self.clear(1)
    }

    fn give_addresses(&self, machine: u16, device: &str) -> Result<(), String> {
        let name = self.namespace(machine);
        ip(&["-n", &name, "addr", "add", &format!("{}/24", address(machine)), "dev", device])?;
        ip(&["-n", &name, "addr", "add", &format!("{}/24", vxlan_address(machine)), "dev", device])
    }

    /// Makes a machine silently drop matching packets, TCP and UDP alike. This replaces its
    /// previous rules.
    pub(super) fn drop_on(&self, machine: u16, drops: &[Drop]) -> Result<(), String> {
        let mut nft = self.on(machine, Path::new("nft"));
        let mut child = nft
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("nft: {error}"))?;
        let mut input = child.stdin.take().expect("piped above");
        input.write_all(ruleset(drops).as_bytes()).map_err(|error| format!("nft: {error}"))?;
        drop(input);
        ended_well("nft", child)
    }

    /// Removes the rules of a machine.
    pub(super) fn clear(&self, machine: u16) -> Result<(), String> {
        self.drop_on(machine, &[])
    }

    /// Removes the rules of all machines.
    pub(super) fn clear_all(&self) -> Result<(), String> {
        (1..=MACHINES).try_for_each(|machine| self.clear(machine))
    }

    /// Number of packets that all machines have dropped since their rules were set.
    pub(super) fn dropped(&self) -> Result<u64, String> {
        let mut packets = 0;
        for machine in 1..=MACHINES {
            let mut nft = self.on(machine, Path::new("nft"));
            packets += counted(&call(nft.args(["list", "ruleset"]))?);
        }
        Ok(packets)
    }

    /// Runs `ip` on a machine.
    pub(super) fn ip_on(&self, machine: u16, words: &[&str]) -> Result<(), String> {
        let name = self.namespace(machine);
        ip(&[&["-n", &name], words].concat())
    }
}

/// Packets that a machine drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Drop {
    /// All packets from one other machine.
    From(u16),
    /// Random packets from all other machines.
    Random { percent: u32 },
    /// Random packets from one other machine.
    RandomFrom { machine: u16, percent: u32 },
}

/// The nftables rules for a machine. The table is created before it is deleted, so that deleting it
/// cannot fail.
fn ruleset(drops: &[Drop]) -> String {
    let mut text = String::from("table inet lab\ndelete table inet lab\n");
    if !drops.is_empty() {
        text.push_str(
            "table inet lab {\n chain in {\n  type filter hook input priority 0\n  policy accept\n",
        );
        for drop in drops {
            match drop {
                Drop::From(machine) => {
                    text.push_str(&format!(
                        "  iifname \"eth0\" ip saddr {} counter drop\n",
                        address(*machine)
                    ));
                }
                Drop::RandomFrom { machine, percent } => text.push_str(&format!(
                    "  iifname \"eth0\" ip saddr {} numgen random mod 100 < {percent} counter drop\n",
                    address(*machine)
                )),
                Drop::Random { percent } => text.push_str(&format!(
                    "  iifname \"eth0\" ip saddr {}-{} numgen random mod 100 < {percent} counter drop\n",
                    address(1),
                    address(MACHINES)
                )),
            }
        }
        text.push_str(" }\n}\n");
    }
    text
}

/// The sum of all counters in the output of `nft list ruleset`.
fn counted(ruleset: &str) -> u64 {
    let counts = ruleset.split("counter packets ").skip(1);
    counts.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum()
}

/// IP address of a machine.
pub(super) fn address(machine: u16) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, machine as u8)
}

/// IP address of a machine for VXLAN packets.
pub(super) fn vxlan_address(machine: u16) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, machine as u8)
}

/// The machine with this address of either kind.
pub(super) fn machine_of(address: Ipv4Addr) -> u16 {
    address.octets()[3].into()
}

/// Removes everything that a lab created, however the lab ends.
pub(super) struct Cleaner(Child);

impl Cleaner {
    /// * `directory`: directory to remove as well.
    pub(super) fn start(network: &Network, directory: &Path) -> Result<Self, String> {
        use std::os::unix::process::CommandExt;

        let mut command = clean_up(network, directory);
        command
            .stdin(Stdio::piped())
            // Ctrl-c ends all processes of our process group. This one must survive it.
            .process_group(0)
            .spawn()
            .map(Self)
            .map_err(|error| format!("cannot start sh: {error}"))
    }
}

impl std::ops::Drop for Cleaner {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        if let Err(error) = self.0.wait() {
            eprintln!("namespaces may be left behind, see `ip netns list`: {error}");
        }
    }
}

fn clean_up(network: &Network, directory: &Path) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", CLEAN_UP, "clean-up", network.name()])
        .arg(directory)
        .arg(network.slow_group());
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Removes what is left of labs whose process is gone, and reports it. This is only needed if the
/// cleaner was killed.
///
/// * `place_of`: the directory of the lab of a process.
pub(super) fn remove_leftovers(place_of: impl Fn(u32) -> PathBuf) -> Result<(), String> {
    let runs = |process: u32| Path::new(&format!("/proc/{process}")).exists();
    for process in
        makers(&call(Command::new("ip").args(["netns", "list"]))?).filter(|process| !runs(*process))
    {
        let network = Network::of(process);
        eprintln!("removing what an earlier lab left behind: {}", network.name());
        call(clean_up(&network, &place_of(process)).stdin(Stdio::null()))?;
    }
    Ok(())
}

/// Ids of the processes that created the namespaces in a list, each once.
fn makers(list: &str) -> impl Iterator<Item = u32> {
    let maker =
        |line: &str| line.strip_prefix(NAME)?.strip_prefix('-')?.split('-').next()?.parse().ok();
    list.lines().filter_map(maker).collect::<std::collections::BTreeSet<u32>>().into_iter()
}

fn ip(words: &[&str]) -> Result<(), String> {
    call(Command::new("ip").args(words)).map(drop)
}

/// Runs a command and returns its output. An error if it fails.
pub(crate) fn call(command: &mut Command) -> Result<String, String> {
    let what = format!("{command:?}").replace('"', "");
    let output = command.output().map_err(|error| format!("{what}: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(format!("{what}: {}: {} {}", output.status, text(&output.stderr), text(&output.stdout)))
}

fn ended_well(what: &str, child: Child) -> Result<(), String> {
    let output = child.wait_with_output().map_err(|error| format!("{what}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{what}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_drop_rules_replace_the_previous_ones() {
        assert_eq!(ruleset(&[]), "table inet lab\ndelete table inet lab\n");
        let rules = ruleset(&[Drop::From(3), Drop::Random { percent: 30 }]);
        assert!(rules.starts_with(&ruleset(&[])), "{rules}");
        let one = ruleset(&[Drop::RandomFrom { machine: 2, percent: 30 }]);
        assert!(
            one.contains("ip saddr 10.78.0.2 numgen random mod 100 < 30 counter drop\n"),
            "{one}"
        );
        assert!(rules.contains("iifname \"eth0\" ip saddr 10.78.0.3 counter drop\n"), "{rules}");
        assert!(
            rules.contains("ip saddr 10.78.0.1-10.78.0.5 numgen random mod 100 < 30 counter drop"),
            "random loss must not affect the bridge: {rules}"
        );
    }

    #[test]
    fn dropped_packets_are_counted() {
        let listed = "  ip saddr 10.78.0.3 counter packets 12 bytes 720 drop\n  numgen random mod 100 < 30 counter packets 30 bytes 9 drop\n";
        assert_eq!(counted(listed), 42);
        assert_eq!(counted("table inet lab {\n}\n"), 0);
    }

    #[test]
    fn leftover_namespaces_are_matched_to_their_process() {
        let list = "swlab-71-0 (id: 4)\nswlab-71-1\nother-5-1\nswlab-9-5\nswlab-x-1\n";
        assert_eq!(makers(list).collect::<Vec<_>>(), [9, 71]);
        assert_eq!(Network::of(71).namespace(5), "swlab-71-5");
        assert_eq!(Network::named("swlab-71").namespace(HUB), "swlab-71-0");
    }
}
