//! `dev serve`: one process that stands in for SQS and SNS, with a node on a thread of its own.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::Args;
use serde_json::json;
use swarmmq_sqs::{Callers, Config, Declaration, Tenant};
use tokio::{
    net::TcpListener,
    sync::{oneshot, watch},
};

use super::{
    Make,
    directory::{Cluster, local, lock, refuse_leftovers},
    process::{POLL, serves},
};
use crate::support::{
    discover::LOCAL,
    listener::listen,
    output::{Failure, Outcomes, note, print, print_line},
    runtime::runtime,
};

/// A file that exists while the cluster is being made.
const UNFINISHED: &str = "unfinished";
const ACCOUNT: &str = "000000000000";
const WARNING: &str = "warning: this is not for production: everyone who can connect can read, send and delete all messages, and there is only one copy of them";

/// Arguments of `dev serve`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServeArgs {
    /// File with the queues, topics and subscriptions to create (TOML)
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Address and port to serve
    #[arg(long, value_name = "IP:PORT", env = "SWARMMQ_SANDBOX_LISTEN")]
    #[arg(default_value = "127.0.0.1:9324")]
    listen: SocketAddr,
    /// Directory of the data
    #[arg(long, default_value = LOCAL)]
    dir: PathBuf,
    /// The region in the ARNs of what --file names
    #[arg(long, default_value = "us-east-1")]
    region: String,
}

/// Runs until a signal stops the node.
pub(crate) fn serve(args: &ServeArgs, as_json: bool) -> Outcomes<u8> {
    let declaration = args.file.as_deref().map(read).transpose()?.unwrap_or_default();
    // First: a caller that is early then waits, and is not refused.
    let runtime = runtime()?;
    let socket = runtime.block_on(async { listen(args.listen) })?;
    let cluster = prepare(&args.dir)?;
    note(WARNING);
    let (config, (report, ended)) = (cluster.nodes[0].config.clone(), oneshot::channel());
    std::thread::spawn(move || report.send(swarmmq_server::run(&config, None, false)));
    runtime.block_on(async {
        tokio::select! {
            ended = ended => Ok(ended.expect("the node does not panic").map(|()| 0)?),
            failure = front_end(args, &cluster, (&declaration, socket), as_json) => failure,
        }
    })
}

fn read(path: &Path) -> Outcomes<Declaration> {
    let text = swarmmq_text::read_file(path, swarmmq_text::CONFIGURATION_BYTES_MAX);
    let text = text.map_err(|error| error.to_string());
    let declared = text.and_then(|text| toml::from_str(&text).map_err(|error| error.to_string()));
    declared.map_err(|why| invalid(path, &why))
}

fn invalid(path: &Path, why: &str) -> Failure {
    let hint = "it has tables [queues.NAME], [topics.NAME] and [[subscriptions]], with the attributes of AWS";
    Failure::usage(format!("{}: {why}", path.display()), hint)
}

/// Makes the cluster if there is none, and records this process as its node.
fn prepare(directory: &Path) -> Outcomes<Cluster> {
    fs::create_dir_all(directory).map_err(|error| local(directory, &error))?;
    let directory = &directory.canonicalize().map_err(|error| local(directory, &error))?;
    let (_lock, own) = (lock(directory)?, i32::try_from(std::process::id()).ok());
    let (mark, failed) = (directory.join(UNFINISHED), |error| local(directory, &error));
    if !Cluster::path(directory).exists() {
        begin_anew(directory, &mark).map_err(failed)?;
        refuse_leftovers(directory)?;
        Cluster::make(directory, 1, None, &[], Make { shards: Some(1), ..Make::default() })?;
    }
    if mark.exists() {
        fs::remove_file(mark).map_err(failed)?;
    }
    let mut cluster = Cluster::load(directory)?;
    match &mut cluster.nodes[..] {
        // In a container, each start has the same number.
        [node] if node.pid.is_none() || node.pid == own => node.pid = own,
        _ => {
            let what = format!("the cluster in {} runs, or has several nodes", directory.display());
            return Err(Failure::usage(
                what,
                "stop it with `swarmmq dev down`, or use another --dir",
            ));
        }
    }
    cluster.save(directory)?;
    Ok(cluster)
}

/// Marks an empty directory as ours, or empties a marked one: a first start was killed there.
fn begin_anew(directory: &Path, mark: &Path) -> std::io::Result<()> {
    let mut all =
        directory.read_dir()?.map(|it| Ok(it?.path())).collect::<std::io::Result<Vec<_>>>()?;
    all.retain(|path| path != mark && !path.ends_with("dev.lock"));
    if all.is_empty() {
        return fs::write(mark, "");
    }
    let remove =
        |it: &PathBuf| if it.is_dir() { fs::remove_dir_all(it) } else { fs::remove_file(it) };
    all.iter().filter(|_| mark.exists()).try_for_each(remove)
}

/// Returns only if it cannot start.
async fn front_end(
    args: &ServeArgs,
    cluster: &Cluster,
    (declaration, (address, listener)): (&Declaration, (SocketAddr, TcpListener)),
    as_json: bool,
) -> Outcomes<u8> {
    // A client that came too early would pause for longer than the node takes.
    while !serves(&cluster.nodes[0].admin, false) {
        tokio::time::sleep(POLL).await;
    }
    let tenant = Tenant::connect(cluster.client_options()?, "sqs").await?;
    let endpoint = match address.ip().is_unspecified() {
        true => format!("http://localhost:{}", address.port()),
        false => format!("http://{address}"),
    };
    if let Some(path) = &args.file {
        let created = declaration.create(&tenant, (&endpoint, &args.region, ACCOUNT)).await;
        created.map_err(|why| invalid(path, &why))?;
    }
    match as_json {
        true => print(&json!({"endpoint": endpoint})),
        false => print_line(format!(
            "serving SQS and SNS on {address}; for clients: AWS_ENDPOINT_URL={endpoint}"
        )),
    }
    let (_, callers) = watch::channel(Arc::new(Callers::Any(tenant)));
    let account = ACCOUNT.to_owned();
    let config = Config { callers, account, public_url: None, tls: None, is_sandbox: true };
    swarmmq_sqs::serve(listener, config, std::future::pending()).await;
    Ok(0)
}
