//! The simulator's greedy principal against real nodes with little memory, for `cargo x greed`.
//!
//! Each seed has a new cluster and new rights. An honest principal sends beside it.

use std::{
    collections::BTreeMap,
    fs,
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant, SystemTime},
};

use bytes::{Buf, BytesMut};
use swarmmq_admin::{access::Quota, roster::Roster};
use swarmmq_protocol::{limits::SHARDS, time::WallTime};
use swarmmq_seal::{ClientKeyring, Keys, Trust};
use swarmmq_sim::greed::{Attack, Move, PRINCIPAL, Target, Tenant, draw_rights};
use swarmmq_tls::{Connector, Stream};

use crate::{
    cluster::{Dev, figures, ok},
    machine::pause,
};

const NODES: u16 = 3;
const MEMORY_BYTES: u64 = 256 << 20;
/// How long the honest principal is alone, and how long one cluster is attacked.
const CALM: Duration = Duration::from_secs(5);
const ATTACKED: Duration = Duration::from_secs(30);
const ROUND: Duration = Duration::from_millis(20);
/// While this much is unsent, the greedy principal makes no more.
const UNSENT_BYTES_MAX: usize = 8 << 20;

/// A control group of version 1 that limits the memory of one node.
struct MemoryLimit(PathBuf);

impl MemoryLimit {
    /// Starts the node again within a new group.
    fn impose(dev: &Dev, node: u16) -> Self {
        let name = format!("/sys/fs/cgroup/memory/swarmmq-greed-{}", dev.pid_of(node));
        fs::create_dir(&name).expect("this test needs root, and control groups of version 1");
        let group = Self(name.into());
        fs::write(group.0.join("memory.limit_in_bytes"), MEMORY_BYTES.to_string()).unwrap();
        ok(&dev.run(&["dev", "stop", &node.to_string()]));
        let mut start = Command::new("sh");
        start.args(["-c", "echo $$ > \"$0\" && exec \"$@\""]).arg(group.0.join("cgroup.procs"));
        start.arg(&dev.program).args(["dev", "start", &node.to_string()]).current_dir(dev.path(""));
        ok(&start.output().unwrap());
        group
    }

    /// The number after `name` in one of its files.
    fn read(&self, file: &str, name: &str) -> u64 {
        let text = fs::read_to_string(self.0.join(file)).unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap()
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // A killed node leaves its group a moment later.
        let began = Instant::now();
        while fs::remove_dir(&self.0).is_err() && began.elapsed() < CALM {
            pause(ROUND);
        }
    }
}

/// The connections of the greedy principal: each with its unsent bytes, and whether it ends then.
struct Sockets {
    open: BTreeMap<u64, (Stream<TcpStream>, BytesMut, bool)>,
    servers: Vec<String>,
    tls: Option<Connector>,
}

impl Sockets {
    fn connect(&self, node: usize) -> std::io::Result<Stream<TcpStream>> {
        let socket = TcpStream::connect(&self.servers[node])?;
        socket.set_nonblocking(true).and_then(|()| socket.set_nodelay(true))?;
        let Some(tls) = &self.tls else { return Ok(Stream::plain(socket)) };
        let mut stream = tls.connect(socket, "localhost").unwrap();
        while !stream.handshake()? {
            pause(Duration::from_millis(1));
        }
        stream.trust();
        Ok(stream)
    }

    fn carry_out(&mut self, tenant: &mut Tenant, (number, what): (u64, Move)) {
        match (what, self.open.get_mut(&number)) {
            (Move::Open(node), _) => {
                let Ok(stream) = self.connect(node) else { return tenant.disconnected(number) };
                tenant.bind(number, stream.binding().expect("TLS is ready"));
                self.open.insert(number, (stream, BytesMut::new(), false));
            }
            (Move::Send(bytes), Some((_, unsent, _))) => unsent.unsplit(bytes),
            (Move::Close, Some((.., ends))) => *ends = true,
            (_, None) => {}
        }
    }

    /// Writes and reads what is possible at once. Returns the number of unsent bytes.
    fn exchange(&mut self, tenant: &mut Tenant, buffer: &mut [u8]) -> usize {
        let is_fine = |result: std::io::Result<bool>| {
            result.unwrap_or_else(|error| error.kind() == ErrorKind::WouldBlock)
        };
        self.open.retain(|number, (stream, unsent, ends)| {
            let written = stream.write(unsent).map(|count| unsent.advance(count));
            let mut is_open = is_fine(written.and_then(|()| stream.flush()).map(|()| true));
            if tenant.reads(*number) {
                let read =
                    stream.read(buffer).inspect(|it| tenant.receive(*number, &buffer[..*it]));
                is_open &= is_fine(read.map(|count| count > 0));
            }
            if !is_open {
                tenant.disconnected(*number);
            }
            is_open && !(*ends && unsent.is_empty())
        });
        self.open.values().map(|(_, unsent, _)| unsent.len()).sum()
    }
}

fn since_1970() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap()
}

/// The greedy principal of a local cluster.
pub struct Greedy {
    tenant: Tenant,
    sockets: Sockets,
}

impl Greedy {
    /// Adds it with the rights of this seed, and with `quotas` in the place of those.
    pub fn add(dev: &Dev, seed: u64, quotas: &[(Quota, u64)]) -> Self {
        let (rules, mut drawn) = draw_rights(seed);
        drawn.retain(|(quota, _)| quotas.iter().all(|(given, _)| given != quota));
        let rules = rules.iter().map(|rule| format!(" --allow {rule}"));
        let name = |quota: Quota| quota.text().replace('_', "-");
        let quotas =
            drawn.iter().chain(quotas).map(|(it, max)| format!(" --quota {}={max}", name(*it)));
        let rights = String::from_iter(rules.chain(quotas));
        let line = format!("access add {PRINCIPAL} --out eve.keyring{rights}");
        ok(&dev.run(&Vec::from_iter(line.split(' '))));
        let keyring = ClientKeyring::load(&dev.path("eve.keyring")).unwrap();
        fs::remove_file(dev.path("eve.keyring")).unwrap();
        let roster = fs::read_to_string(dev.directory().join("master.roster")).unwrap();
        let keys = Keys::of_roster(&keyring, &Roster::from_hex(&roster).unwrap()).unwrap();
        let (credential, key_id) = (keyring.credential(), keys.sealing_key());
        let target = Target { nodes: NODES.into(), shards: SHARDS, credential, key_id };
        let servers = Vec::from_iter((1..=NODES).map(|node| dev.node_of(node, "client")));
        let tls = match keyring.trust() {
            Trust::Authorities(pem) => Some(Connector::new(pem.as_bytes(), None).unwrap()),
            _ => None,
        };
        let sockets = Sockets { open: BTreeMap::new(), servers, tls };
        Self { tenant: Tenant::new(seed, target), sockets }
    }

    /// Attacks for this time, and returns the number of attacks. `memory`: the bytes that each node
    /// uses now.
    pub fn attack(self, time: Duration, mut memory: impl FnMut(&Attack) -> Vec<u64>) -> u64 {
        let Self { mut tenant, mut sockets } = self;
        let (began, mut buffer) = (Instant::now(), vec![0; 4 << 20]);
        while began.elapsed() < time {
            let memory = memory(tenant.attack());
            if sockets.exchange(&mut tenant, &mut buffer) < UNSENT_BYTES_MAX {
                let moves = tenant.round(WallTime(since_1970().as_millis() as u64), &memory);
                moves.into_iter().for_each(|it| sockets.carry_out(&mut tenant, it));
                sockets.exchange(&mut tenant, &mut buffer);
            }
            pause(ROUND);
        }
        tenant.attacks()
    }
}

/// Returns the times to the confirmations of honest messages, before the attacks and during them.
fn run(seed: u64, program: &str) -> [Vec<Duration>; 2] {
    // It is dropped after the nodes have ended.
    let (mut limits, mut dev) = (Vec::new(), Dev::nothing());
    dev.program = program.into();
    let cli = |line: &str| ok(&dev.run(&Vec::from_iter(line.split(' '))));
    cli(&format!("dev up --nodes {NODES} --insecure-plaintext"));
    limits.extend((1..=NODES).map(|node| MemoryLimit::impose(&dev, node)));
    dev.wait_whole();
    let greedy = Greedy::add(&dev, seed, &[]);
    cli("access add shop --out shop.keyring --allow use:shop --allow admin:shop");
    let load =
        dev.load("--rate 200 --address shop.orders --keyring shop.keyring --samples samples");
    pause(CALM);
    let began = since_1970();
    let mut peak_bytes = 0;
    let attacks = greedy.attack(ATTACKED, |attack| {
        let kills = limits.iter().map(|it| it.read("memory.oom_control", "oom_kill "));
        assert_eq!(kills.sum::<u64>(), 0, "seed {seed} has killed a node: {attack:?}");
        // Without the pages of its files.
        let memory = Vec::from_iter(limits.iter().map(|it| it.read("memory.stat", "rss ")));
        peak_bytes = memory.iter().copied().fold(peak_bytes, u64::max);
        memory
    });
    assert_eq!(dev.processes().len(), usize::from(NODES), "seed {seed} has ended a node");
    load.finish();
    let mut times = [Vec::new(), Vec::new()];
    for line in fs::read_to_string(dev.path("samples")).unwrap().lines() {
        let mut numbers =
            line.split_whitespace().map(|it| Duration::from_micros(it.parse().unwrap()));
        let (due, took) = (numbers.next().unwrap(), numbers.next().unwrap());
        times[usize::from(due >= began)].push(took);
    }
    let [calm, attacked] = times.each_mut().map(|times| p99(times));
    figures(format_args!(
        "seed {seed}: {attacks} attacks; a node had {} MiB; honest p99 {calm:.1?}, then {attacked:.1?}",
        peak_bytes >> 20
    ));
    times
}

fn p99(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() * 99 / 100]
}

mod by_hand {
    use super::*;

    /// It only prints the times: they depend on the processors that the attacker leaves to nodes.
    #[test]
    #[ignore = "long"]
    fn a_greedy_principal_kills_no_node_and_fails_no_honest_message() {
        let setting = |name| std::env::var(name).expect("`cargo x greed --real` runs this test");
        let seconds: u64 = setting("SWARMMQ_TEST_SECONDS").parse().unwrap();
        let mut all = [Vec::new(), Vec::new()];
        for seed in 1..=seconds.div_ceil(ATTACKED.as_secs()) {
            let times = run(seed, &setting("SWARMMQ_TEST_PROGRAM"));
            all.iter_mut().zip(times).for_each(|(all, more)| all.extend(more));
        }
        let [calm, attacked] = all.each_mut().map(|times| p99(times));
        figures(format_args!("honest p99 of all seeds: {calm:.1?} alone, {attacked:.1?} attacked"));
    }
}
