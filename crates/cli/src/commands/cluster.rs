//! `cluster prepare`: writes everything that the machines of a new cluster need, one directory for
//! each, and one for the operator. `cluster add` does the same for more machines.
//!
//! The nodes create a new cluster by themselves when all of them run
//! (docs/decisions/0024-first-start.md). Later ones bring a join token.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use serde_json::json;
use swarmmq_client::{AdminRequest, AdminResponse};
use swarmmq_protocol::id::{NodeId, Zone};
use swarmmq_seal::Trust;
use swarmmq_text::CONFIGURATION_BYTES_MAX;
use swarmmq_tls::{Authority, DAYS_AUTHORITY, DAYS_CERTIFICATE, Host, Name};

use crate::support::{
    certificates,
    discover::{CONNECT_TIME_MAX, Target},
    join_token::join_token,
    keyrings,
    output::{Failure, Outcomes, note, print, print_line},
    parse, random,
    reasons::unexpected,
    runtime::wait,
};

/// The systemd unit of a node, for a configuration in `/etc/swarmmq`.
const UNIT: &str = include_str!("../swarmmq.service");
/// Environment of the node process, for the unit and for containers.
const ENVIRONMENT: &str = "# What a node logs, unless node.toml has a `log.level`, which changes without a restart.\nSWARMMQ_LOG=info\n# json prints one object per line.\n#SWARMMQ_LOG_FORMAT=json\n";
/// Default data directory, which the unit creates.
const DATA: &str = "/var/lib/swarmmq";
/// Directory of a node's files on its machine.
const CONFIGURATION: &str = "/etc/swarmmq";
/// Adds another data directory to the unit.
const DROP_IN: &str = "data.conf";
/// The operator's list of machines: node number and host in each line.
const MACHINES: &str = "machines";
/// How long the join token of an additional machine is valid.
const TOKEN_TIME: Duration = Duration::from_hours(24);
/// Bytes of randomness in the token for `/metrics`.
const TOKEN_BYTES: usize = 32;

/// Subcommands of `cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Write a ready directory for each machine of a new cluster, and one for the operator; never
    /// overwrites files
    Prepare {
        #[command(flatten)]
        args: PrepareArgs,
        /// For a restore: take keys and certificate authority from the operator's directory of the
        /// old cluster, so that the keyrings of applications stay valid
        #[arg(long, value_name = "DIR")]
        keys_from: Option<PathBuf>,
    },
    /// Write a ready directory for each additional machine of a prepared cluster that runs, with a
    /// join token that is valid for a day
    Add(PrepareArgs),
}

/// Options of `cluster prepare` and `cluster add`.
#[derive(Args, Debug)]
pub(crate) struct PrepareArgs {
    /// Names or IP addresses of the machines, as clients and the other machines reach them; three
    /// or more for replicated messages. Replicas go to different zones
    #[arg(long, value_name = "HOST[=ZONE],...", value_delimiter = ',', required = true)]
    hosts: Vec<String>,
    /// Output directory; for `add` the one of `prepare`
    #[arg(long)]
    out: PathBuf,
    /// Data directory on the machines
    #[arg(long, default_value = DATA)]
    data: PathBuf,
}

/// One machine and its directory.
struct Machine {
    node: u16,
    host: Host,
    zone: Option<Zone>,
    directory: PathBuf,
}

/// Runs `cluster`.
pub(crate) fn run(command: &ClusterCommand, target: &Target, as_json: bool) -> Outcomes<u8> {
    match command {
        ClusterCommand::Prepare { args, keys_from } => prepare(args, keys_from.as_deref(), as_json),
        ClusterCommand::Add(args) => wait(add(args, target, as_json)),
    }
}

/// The hosts with their zones.
fn distinct_hosts(args: &PrepareArgs) -> Outcomes<Vec<(Host, Option<Zone>)>> {
    let split = |text: &String| match text.split_once('=') {
        None => Ok((text.clone(), None)),
        Some((host, zone)) => match parse::zone(zone) {
            Ok(zone) => Ok((host.to_owned(), Some(zone))),
            Err(why) => Err(Failure::usage(format!("{text}: {why}"), "write HOST or HOST=ZONE")),
        },
    };
    let (names, zones): (Vec<_>, Vec<_>) = args.hosts.iter().map(split).collect::<Outcomes<_>>()?;
    let hosts = certificates::parse_hosts(&names)?;
    if let Some(twice) = hosts.iter().enumerate().find(|(at, host)| hosts[..*at].contains(host)) {
        return Err(Failure::usage(
            format!("{} is listed twice", twice.1),
            "name each machine once",
        ));
    }
    Ok(hosts.into_iter().zip(zones).collect())
}

fn prepare(args: &PrepareArgs, keys_from: Option<&Path>, as_json: bool) -> Outcomes<u8> {
    let hosts = distinct_hosts(args)?;
    if args.out.exists() {
        return Err(Failure::local(
            format!("{} exists; nothing was changed", args.out.display()),
            "choose another --out; keys and certificates are never overwritten",
        ));
    }
    let machines: Vec<Machine> = (1..=u16::MAX)
        .zip(hosts)
        .map(|(node, (host, zone))| Machine {
            node,
            host,
            zone,
            directory: args.out.join(format!("node-{node}")),
        })
        .collect();
    let zones: BTreeSet<Option<&Zone>> = machines.iter().map(|it| it.zone.as_ref()).collect();
    if zones.len() > 1 && zones.contains(&None) {
        return Err(Failure::usage("only some hosts have a zone", "write HOST=ZONE for each host"));
    }
    if zones.len() == 2 {
        note(
            "of two zones, one has a majority of each shard, and `status` will warn: only three zones can survive the loss of any one",
        );
    }
    let operator = args.out.join("operator");
    // A partly written directory would block the next attempt, and its keys must not be used.
    write_all(&machines, &operator, &args.data, keys_from).inspect_err(|_| {
        if let Err(error) = fs::remove_dir_all(&args.out) {
            note(format!("cannot remove {}: {error}; delete it yourself", args.out.display()));
        }
    })?;
    if as_json {
        print_machines(&machines, &operator);
    } else {
        print_steps(&machines, &operator, &args.data, keys_from.is_some());
    }
    Ok(0)
}

fn print_machines(machines: &[Machine], operator: &Path) {
    let nodes = machines.iter().map(|machine| {
        json!({"id": machine.node, "host": machine.host.to_string(), "directory": machine.directory})
    });
    print(&json!({"nodes": nodes.collect::<Vec<_>>(), "operator": operator}));
}

/// The machines that `prepare` and `add` have written: node number and host.
fn known_machines(list: &Path) -> Outcomes<Vec<(u16, Host)>> {
    let unreadable = |why: String| {
        let hint = "give the directory of `swarmmq cluster prepare` with --out";
        Failure::usage(format!("{}: {why}", list.display()), hint)
    };
    let text = swarmmq_text::read_file(list, CONFIGURATION_BYTES_MAX);
    let text = text.map_err(|error| unreadable(error.to_string()))?;
    let machine = |line: &str| {
        let (node, host) = line.split_once(' ')?;
        Some((node.parse().ok()?, Host::parse(host)?))
    };
    let known: Option<Vec<(u16, Host)>> = text.lines().map(machine).collect();
    known.filter(|known| !known.is_empty()).ok_or_else(|| unreadable("it is damaged".to_owned()))
}

/// `cluster add`. A host that was listed before gets its number again. Other numbers continue
/// after the highest one that was ever given.
async fn add(args: &PrepareArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let operator = args.out.join("operator");
    let known = known_machines(&operator.join(MACHINES))?;
    let hosts = distinct_hosts(args)?;
    let listed: Vec<String> = known.iter().map(|(_, host)| at_port(host, 7420)).collect();
    let servers = target.given_servers().unwrap_or_else(|| listed.join(","));
    let keyring = operator.join("client.keyring").display().to_string();
    let target = Target { servers: Some(servers), keyring: Some(keyring), context: None };
    let client = target.connect_to_administrate(CONNECT_TIME_MAX).await?;
    let Some(AdminResponse::Status(status)) = client.admin(AdminRequest::Status).await? else {
        return Err(unexpected());
    };
    let numbers: Vec<u16> = status.nodes.iter().map(|node| node.id.0).collect();
    let members = || known.iter().filter(|(node, _)| numbers.contains(node)).map(|(_, host)| host);
    if let Some(host) = members().find(|member| hosts.iter().any(|(host, _)| host == *member)) {
        return Err(Failure::usage(
            format!("{host} belongs to the cluster already"),
            "after a lost disk, start the node again with its old directory: it needs no new one",
        ));
    }
    let authority = certificates::load_authority(&operator)?;
    let seeds: Vec<String> = members().map(|host| at_port(host, 7421)).collect();
    let cluster = format!("\n[cluster]\nseeds = {seeds:?}\njoin_token_file = \"join.token\"\n");
    let mut last = known.iter().map(|(node, _)| node).chain(&numbers).copied().max().unwrap_or(0);
    let mut machines = Vec::new();
    for (host, zone) in hosts {
        let earlier = known.iter().find(|(_, known)| *known == host).map(|(node, _)| *node);
        let node = earlier.or(last.checked_add(1)).ok_or_else(|| {
            Failure::usage(
                "no node number is left",
                "prepare this node by hand, with an unused one",
            )
        })?;
        last = last.max(node);
        let machine =
            Machine { node, host, zone, directory: args.out.join(format!("node-{node}")) };
        let token = join_token(&client, TOKEN_TIME, Some(node)).await?;
        if earlier.is_some() {
            set_aside(&machine, &args.out)?;
        }
        write_machine(&machine, &authority, &operator, &args.data, &cluster)?;
        keyrings::write(&machine.directory.join("join.token"), token.to_text().as_bytes())?;
        if earlier.is_none() {
            append_machines(&operator.join(MACHINES), std::slice::from_ref(&machine))?;
        }
        machines.push(machine);
    }
    if as_json {
        print_machines(&machines, &operator);
    } else {
        print_line("Copy each directory to its machine and start the node there within a day:");
        print_copies(&machines, &args.data);
    }
    Ok(0)
}

/// Moves the earlier directory of a machine away. It may hold settings of the operator.
fn set_aside(machine: &Machine, out: &Path) -> Outcomes<()> {
    if !machine.directory.exists() {
        return Ok(());
    }
    let mut names = (1..=u32::MAX).map(|n| out.join(format!("earlier-{n}-node-{}", machine.node)));
    let aside = names.find(|path| !path.exists()).expect("a directory has fewer entries");
    fs::rename(&machine.directory, &aside).map_err(|error| unwritable(out, &error))?;
    note(format!(
        "{} is no member and becomes node {} again, with an empty disk; its earlier files are in {}",
        machine.host,
        machine.node,
        aside.display()
    ));
    Ok(())
}

/// Appends machines to the operator's list.
fn append_machines(list: &Path, machines: &[Machine]) -> Outcomes<()> {
    let lines: String =
        machines.iter().map(|machine| format!("{} {}\n", machine.node, machine.host)).collect();
    let file = fs::OpenOptions::new().append(true).create(true).open(list);
    let written =
        file.and_then(|mut file| file.write_all(lines.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|error| unwritable(list, &error))
}

/// Gives the operator's directory keys and an authority: new ones, or those in `old`.
fn write_keys(operator: &Path, old: Option<&Path>) -> Outcomes<Authority> {
    let Some(old) = old else {
        let authority = certificates::make_authority(operator, DAYS_AUTHORITY)?;
        keyrings::generate(operator, Trust::Authorities(authority.certificate_pem().to_owned()))?;
        return Ok(authority);
    };
    let authority = certificates::load_authority(old)?;
    for file in [certificates::CA, "ca.key"] {
        fs::copy(old.join(file), operator.join(file))
            .map_err(|error| unwritable(operator, &error))?;
    }
    let trust = Trust::Authorities(authority.certificate_pem().to_owned());
    keyrings::OperatorKeys::inherit(old)?.write(operator, trust)?;
    Ok(authority)
}

fn write_all(
    machines: &[Machine],
    operator: &Path,
    data: &Path,
    keys_from: Option<&Path>,
) -> Outcomes<()> {
    make_private(operator)?;
    let authority = write_keys(operator, keys_from)?;
    let mut token = [0; TOKEN_BYTES];
    random::random(&mut token);
    let token = base16ct::lower::encode_string(&token);
    keyrings::write(&operator.join("metrics.token"), token.as_bytes())?;
    let servers: Vec<String> =
        machines.iter().map(|machine| at_port(&machine.host, 7420)).collect();
    let keyring = operator.canonicalize().map_err(|error| unwritable(operator, &error))?;
    let environment = format!(
        "# For a shell of the operator: `. FILE`. After moving this directory, correct the path.\nexport SWARMMQ_SERVERS='{}'\nexport SWARMMQ_KEYRING='{}/client.keyring'\n",
        servers.join(","),
        keyring.display()
    );
    keyrings::write(&operator.join("env.sh"), environment.as_bytes())?;
    for machine in machines {
        write_machine(machine, &authority, operator, data, &initial_cluster(machine, machines))?;
    }
    append_machines(&operator.join(MACHINES), machines)
}

/// The section `[cluster]` of one of the machines that create a cluster together.
fn initial_cluster(machine: &Machine, all: &[Machine]) -> String {
    let others = all.iter().filter(|other| other.node != machine.node);
    let seeds: Vec<String> = others.map(|other| at_port(&other.host, 7421)).collect();
    if seeds.is_empty() {
        return String::new();
    }
    let numbers: Vec<u16> = all.iter().map(|machine| machine.node).collect();
    format!("\n[cluster]\nseeds = {seeds:?}\ninitial_nodes = {numbers:?}\n")
}

/// Writes the directory of one machine. `cluster`: that section of its `node.toml`.
fn write_machine(
    machine: &Machine,
    authority: &Authority,
    operator: &Path,
    data: &Path,
    cluster: &str,
) -> Outcomes<()> {
    let directory = &machine.directory;
    make_private(directory)?;
    let (certificate, key) = (directory.join("node.pem"), directory.join("node.key"));
    // With `localhost`, operators reach the node through a forwarded port.
    let mut hosts = vec![machine.host.clone()];
    hosts.extend(Host::parse("localhost").filter(|local| *local != machine.host));
    let name = Name::Node(NodeId(machine.node));
    certificates::issue(authority, &name, &hosts, DAYS_CERTIFICATE, &certificate, &key)?;
    for file in [certificates::CA, "node.keyring", "metrics.token"] {
        let copied = fs::copy(operator.join(file), directory.join(file));
        copied.map_err(|error| unwritable(directory, &error))?;
    }
    if data != Path::new(DATA) {
        keyrings::write(&directory.join(DROP_IN), drop_in(data).as_bytes())?;
    }
    keyrings::write(
        &directory.join("node.toml"),
        configuration(machine, data, cluster).as_bytes(),
    )?;
    keyrings::write(&directory.join("swarmmq.service"), UNIT.as_bytes())?;
    keyrings::write(&directory.join("swarmmq.env"), ENVIRONMENT.as_bytes())
}

/// The unit makes all other directories read-only. Without the mount, a node would take the empty
/// mount point for a new disk (decision 0024).
fn drop_in(data: &Path) -> String {
    let path = format!("{:?}", Path::new(CONFIGURATION).join(data)).replace('%', "%%");
    format!("[Unit]\nRequiresMountsFor={path}\n\n[Service]\nReadWritePaths={path}\n")
}

/// The `node.toml` of one machine.
fn configuration(machine: &Machine, data: &Path, cluster: &str) -> String {
    let (node, host) = (machine.node, machine.host.to_string());
    let zone = machine.zone.as_ref().map(|zone| format!("zone = \"{zone}\"\n")).unwrap_or_default();
    format!(
        r#"[node]
id = {node}
data = {data:?}
keyring = "node.keyring"
{zone}
[listen]
client = "0.0.0.0:7420"
peer = "0.0.0.0:7421"
gossip = "0.0.0.0:7422"
admin = "0.0.0.0:7423"
metrics_token_file = "metrics.token"

[advertise]
client = {host:?}
peer = {host:?}

[tls]
certificate = "node.pem"
key = "node.key"
ca = "ca.pem"
{cluster}"#
    )
}

fn print_steps(machines: &[Machine], operator: &Path, data: &Path, restores: bool) {
    print_line("Copy each directory to its machine and start the node there:");
    print_copies(machines, data);
    if restores || machines.len() == 1 {
        if data == Path::new(DATA) {
            print_line(format!("  install -d -o swarmmq -m 700 {DATA}"));
        }
        print_line("  chgrp -R swarmmq /etc/swarmmq; chmod -R g=rX /etc/swarmmq");
    }
    if restores {
        print_line(
            "  sudo -u swarmmq swarmmq restore --from LOCATION --config /etc/swarmmq/node.toml    # on node 1, before its first start",
        );
    } else if machines.len() == 1 {
        print_line(
            "  sudo -u swarmmq swarmmq init --config /etc/swarmmq/node.toml    # once, before the first start",
        );
    }
    print_line(
        "  systemctl enable --now swarmmq    # or: swarmmq node --config /etc/swarmmq/node.toml",
    );
    print_line(format!(
        "Keep {} where no node is: its master.key makes all keys, and nothing replaces it.",
        operator.display()
    ));
    print_line("When the nodes run, from here:");
    print_line(format!("  . {}/env.sh", operator.display()));
    if restores {
        print_line("  swarmmq access rotate");
    }
    print_line("  swarmmq status --wait healthy");
    print_line(
        "  swarmmq access add NAME --allow ...    # a keyring for each application; never give them this one",
    );
}

fn print_copies(machines: &[Machine], data: &Path) {
    for machine in machines {
        let (directory, host) = (machine.directory.display(), &machine.host);
        print_line(format!("  {directory} -> {host}:{CONFIGURATION}"));
    }
    if data != Path::new(DATA) {
        let data = Path::new(CONFIGURATION).join(data);
        print_line(format!("  install -d -o swarmmq -m 700 {data:?}"));
        print_line(format!(
            "  install -D -m 644 -t /etc/systemd/system/swarmmq.service.d {CONFIGURATION}/{DROP_IN}; systemctl daemon-reload"
        ));
    }
}

fn at_port(host: &Host, port: u16) -> String {
    match host {
        Host::Ip(ip) => std::net::SocketAddr::new(*ip, port).to_string(),
        Host::Dns(name) => format!("{name}:{port}"),
    }
}

/// Creates a directory that only its owner can enter.
fn make_private(directory: &Path) -> Outcomes<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| unwritable(directory, &error))
}

fn unwritable(directory: &Path, error: &std::io::Error) -> Failure {
    Failure::local(
        format!("cannot write to {}: {error}", directory.display()),
        "check the path, its permissions and the free space",
    )
}
