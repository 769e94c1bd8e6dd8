//! Starts and stops the SQS front end of a local cluster.

use std::{
    io::{BufRead, BufReader},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    process::Stdio,
};

use rustix::process::Signal;
use swarmmq_operate::failure::{Failure, Outcomes};

use crate::{
    directory::{Cluster, FrontEnd, existing, local, lock, port_of},
    pids::{STOP_TIME_MAX, signal},
    ports,
    process::{Log, own_program},
    system::wait_gone,
};

/// What `dev up` does about the front end.
#[derive(Clone, Copy, Debug)]
pub enum Wanted {
    /// Starts it if the cluster has one.
    AsBefore,
    /// Starts it.
    On {
        /// `None`: it keeps its earlier one, or gets one of the first node's block.
        port: Option<u16>,
    },
    /// Stops it and forgets it.
    Off,
}

/// Brings the front end of a running cluster into the wanted state.
pub fn set(directory: &Path, wanted: Wanted) -> Outcomes<Cluster> {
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
pub(crate) fn stop(cluster: &mut Cluster) -> Outcomes<()> {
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
