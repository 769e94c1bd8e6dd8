//! Starts and stops the SQS front end of a local cluster.

use std::{
    io::{BufRead, BufReader},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    process::Stdio,
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::{
    directory::{Cluster, STOP_TIME_MAX, existing, local, lock, port_of},
    ports,
    process::{Log, has_arguments, own_program, signal, wait_gone},
};
use crate::support::output::{Failure, Outcomes};

/// The entry `sqs` of `cluster.json`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct FrontEnd {
    pub(crate) pid: Option<i32>,
    pub(crate) listen: SocketAddr,
}

impl FrontEnd {
    /// The URL for SDKs.
    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.listen)
    }
}

/// What `dev up` does about the front end.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Wanted {
    /// Starts it if the cluster has one.
    AsBefore,
    /// Starts it. Without a port it keeps its earlier one, or gets one of the first node's block.
    On { port: Option<u16> },
    /// Stops it and forgets it.
    Off,
}

/// Whether `pid` is the front end of the cluster with this keyring.
pub(super) fn is_front_end(pid: i32, keyring: &Path) -> bool {
    has_arguments(pid, &["sqs".as_ref(), "--own-session".as_ref(), keyring.as_os_str()])
}

/// Brings the front end of a running cluster into the wanted state.
pub(crate) fn set(directory: &Path, wanted: Wanted) -> Outcomes<Cluster> {
    let directory = &existing(directory)?;
    let _lock = lock(directory)?;
    let mut cluster = Cluster::load(directory)?;
    let earlier = cluster.sqs.map(|it| it.listen.port());
    let port = match wanted {
        Wanted::AsBefore => earlier,
        Wanted::On { port } => Some(port.or(earlier).map_or_else(|| default_port(&cluster), Ok)?),
        Wanted::Off => None,
    };
    if port == earlier && cluster.sqs.is_none_or(|it| it.pid.is_some()) {
        return Ok(cluster);
    }
    let listen = port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    // Before the stop, so that a move to a port in use changes nothing.
    listen.map(check_free).transpose()?;
    stop(&mut cluster)?;
    cluster.sqs = None;
    match listen {
        Some(listen) => start(directory, &mut cluster, listen)?,
        None => cluster.save(directory)?,
    }
    Ok(cluster)
}

/// Not 9324: clusters side by side would compete for it, and a program could reach the wrong one.
fn default_port(cluster: &Cluster) -> Outcomes<u16> {
    let first = cluster.nodes.first().and_then(|node| port_of(&node.client));
    first.and_then(|first| first.checked_add(ports::SQS)).ok_or_else(|| {
        Failure::usage("cluster.json has no port of a first node", "choose one with --sqs=PORT")
    })
}

fn check_free(listen: SocketAddr) -> Outcomes<()> {
    TcpListener::bind(listen).map(drop).map_err(|error| {
        Failure::local(
            format!("the nodes run, but the SQS front end cannot listen on {listen}: {error}"),
            "choose another port with `swarmmq dev up --sqs=PORT`",
        )
    })
}

/// Records the process at once, and waits until it serves.
fn start(directory: &Path, cluster: &mut Cluster, listen: SocketAddr) -> Outcomes<()> {
    let servers: Vec<&str> = cluster.nodes.iter().map(|node| node.client.as_str()).collect();
    let failed = |error| local(directory, &error);
    let (log, errors) = Log::open(directory.join("sqs.log")).map_err(failed)?;
    let mut command = own_program().map_err(failed)?;
    command.args(["sqs", "--own-session", "--any-credentials", "--listen", &listen.to_string()]);
    command.args(["--servers", &servers.join(","), "--keyring"]).arg(&cluster.keyring);
    let lost = |error| {
        Failure::local(
            format!("the nodes run, but the SQS front end cannot start: {error}"),
            "check that the swarmmq program is executable",
        )
    };
    let mut child = command.stdout(Stdio::piped()).stderr(errors).spawn().map_err(lost)?;
    cluster.sqs = Some(FrontEnd { pid: i32::try_from(child.id()).ok(), listen });
    cluster.save(directory)?;
    // It prints one line when it listens, or exits after its own limit for connecting. A probe
    // could be answered by another process on that port.
    let mut output = BufReader::new(child.stdout.take().expect("piped above"));
    if output.read_line(&mut String::new()).map_err(lost)? > 0 {
        return Ok(());
    }
    Err(log.why_it_ended("the SQS front end", child.wait().map_err(lost)?.code()))
}

/// Stops the front end if it runs. The caller saves the cluster.
pub(super) fn stop(cluster: &mut Cluster) -> Outcomes<()> {
    let Some(pid) = cluster.sqs.as_mut().and_then(|it| it.pid.take()) else { return Ok(()) };
    // It keeps no state, so SIGKILL loses nothing.
    for with in [Signal::TERM, Signal::KILL] {
        signal(pid, with);
        if wait_gone(pid, STOP_TIME_MAX) {
            return Ok(());
        }
    }
    let what = format!("the SQS front end (pid {pid}) did not stop in time");
    Err(Failure::new(1, "still_running", what, "check the kernel log (`dmesg`)"))
}
