//! `dev`: starts, stops and shows a local cluster.

use std::{collections::BTreeMap, path::PathBuf};

use clap::Subcommand;
use swarmmq_local_cluster::{
    Backup, Cluster, Make, RolesOf, down,
    front_end::{self, Wanted},
    kill, parse_roles_of, start, stop, up,
};
use swarmmq_protocol::{id::Zone, limits::SHARDS_MAX, time::WallTime};

use crate::support::{
    backup_key::Trust,
    discover::LOCAL,
    output::{Outcomes, print, print_line},
    parse,
    principals::Principals,
    sandbox::{ServeArgs, serve},
};

/// Most nodes of a local cluster.
const NODES_MAX: i64 = 64;

/// What SDKs demand beside the endpoint. It replaces real credentials on purpose: an SDK that is
/// too old to read the endpoint would change the real queues with them.
const AWS_VARIABLES: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "any"),
    ("AWS_SECRET_ACCESS_KEY", "any"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_DEFAULT_REGION", "us-east-1"),
];

/// Subcommands of `dev`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Create a local cluster, or start the existing one
    Up {
        /// Number of nodes [default: as many as exist, as --zones lists, or 1]
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..=NODES_MAX))]
        nodes: Option<u16>,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
        /// First port: node i uses the ports P+10(i-1) to P+10(i-1)+3 [default: a free block]
        #[arg(long, value_name = "P")]
        base_port: Option<u16>,
        /// Roles of a node, e.g. 4=ingress,router; all other nodes are ingress, router and store
        #[arg(long, value_name = "NODE=ROLE,...", value_parser = parse_roles_of)]
        roles: Vec<RolesOf>,
        /// Zone of each node of a new cluster, e.g. a,a,b,b,c
        #[arg(long, value_name = "ZONE,...", value_delimiter = ',', value_parser = parse::zone)]
        zones: Vec<Zone>,
        /// Create the cluster without TLS, for comparisons
        #[arg(long)]
        insecure_plaintext: bool,
        /// Number of shards of a new cluster [default: 16]
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
        shards: Option<u32>,
        /// Create the cluster from the backups in this directory, or s3://BUCKET/PREFIX
        #[arg(long, value_name = "LOCATION", requires = "keys_from", conflicts_with = "shards")]
        restore: Option<String>,
        /// The moment to restore [default: the time of the latest backup]
        #[arg(long, value_name = "TIME", requires = "restore", value_parser = parse::time, allow_hyphen_values = true)]
        at: Option<WallTime>,
        /// Directory with the keyrings and the master key of the cluster that was backed up
        #[arg(long, value_name = "DIR", requires = "restore")]
        keys_from: Option<PathBuf>,
        #[command(flatten)]
        trust: Trust,
        #[command(flatten)]
        principals: Principals,
        /// Also run an SQS front end that accepts any credentials, now and at later starts [default
        /// port: P+7]
        #[arg(long, value_name = "PORT", require_equals = true, value_parser = clap::value_parser!(u16).range(1..))]
        sqs: Option<Option<u16>>,
        /// Stop the SQS front end, and do not start it again
        #[arg(long, conflicts_with = "sqs")]
        no_sqs: bool,
    },
    /// Run one node and a front end for SQS and SNS in the foreground, open to all; not for
    /// production
    Serve(ServeArgs),
    /// Stop all nodes and the SQS front end, and keep the data
    Down {
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Show which nodes run
    Status {
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Kill a node (SIGKILL)
    Kill {
        /// Number of the node
        node: u16,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Stop a node (SIGTERM); it transfers its leadership first
    Stop {
        /// Number of the node
        node: u16,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Start a stopped node
    Start {
        /// Number of the node
        node: u16,
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
    /// Print `export` lines that point clients, and after `up --sqs` the SDKs of AWS, to the
    /// cluster
    Env {
        /// Directory of the cluster
        #[arg(long, default_value = LOCAL)]
        dir: PathBuf,
    },
}

/// Runs `dev`.
pub(crate) fn run(command: &DevCommand, as_json: bool) -> Outcomes<u8> {
    let cluster = match command {
        DevCommand::Up {
            nodes,
            dir,
            base_port,
            roles,
            zones,
            insecure_plaintext,
            shards,
            restore,
            at,
            keys_from,
            trust,
            principals,
            sqs,
            no_sqs,
        } => {
            let trusted_keys = |keys| trust.with(keys);
            let backup = restore.as_ref().zip(keys_from.as_ref());
            let backup = backup.map(|(location, keys_from)| Backup {
                location,
                at: *at,
                keys_from,
                trusted_keys: &trusted_keys,
                keep_principals: principals.keep_principals,
            });
            up(
                dir,
                *nodes,
                *base_port,
                roles,
                Make { insecure_plaintext: *insecure_plaintext, shards: *shards, backup, zones },
            )?;
            let otherwise = if *no_sqs { Wanted::Off } else { Wanted::AsBefore };
            front_end::set(dir, sqs.map_or(otherwise, |port| Wanted::On { port }))?
        }
        DevCommand::Serve(args) => return serve(args, as_json),
        DevCommand::Down { dir } => down(dir)?,
        DevCommand::Status { dir } => Cluster::load(dir)?,
        DevCommand::Kill { node, dir } => kill(dir, *node)?,
        DevCommand::Stop { node, dir } => stop(dir, *node)?,
        DevCommand::Start { node, dir } => start(dir, *node)?,
        DevCommand::Env { dir } => {
            env(&Cluster::load(dir)?, as_json);
            return Ok(0);
        }
    };
    show(&cluster, as_json);
    Ok(0)
}

pub(crate) fn show(cluster: &Cluster, as_json: bool) {
    if as_json {
        print(cluster);
        return;
    }
    print_line(format!("cluster {}", cluster.cluster));
    let state =
        |pid: Option<i32>| pid.map_or("stopped".into(), |pid| format!("running, pid {pid}"));
    for node in &cluster.nodes {
        print_line(format!(
            "node {}: {}; client {}, dashboard http://{}",
            node.id,
            state(node.pid),
            node.client,
            node.admin
        ));
    }
    if let Some(sqs) = &cluster.sqs {
        print_line(format!("sqs: {}; {}, any credentials", state(sqs.pid), sqs.endpoint()));
    }
}

fn env(cluster: &Cluster, as_json: bool) {
    let servers: Vec<&str> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    let mut variables = vec![
        ("SWARMMQ_SERVERS", servers.join(",")),
        ("SWARMMQ_KEYRING", cluster.keyring.to_string_lossy().into_owned()),
    ];
    if let Some(sqs) = &cluster.sqs {
        variables.extend(
            ["AWS_ENDPOINT_URL_SQS", "AWS_ENDPOINT_URL_SNS"].map(|it| (it, sqs.endpoint())),
        );
        variables.extend(AWS_VARIABLES.map(|(name, value)| (name, value.to_owned())));
    }
    if as_json {
        print(&BTreeMap::from_iter(variables));
        return;
    }
    for (name, value) in variables {
        // Single quotes, because the path may contain any character.
        let value = match name {
            "SWARMMQ_KEYRING" => format!("'{}'", value.replace('\'', "'\\''")),
            _ => value,
        };
        print_line(format!("export {name}={value}"));
    }
}
