//! `dev serve`: one process that stands in for SQS and SNS, with a node on a thread of its own.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use swarmmq_operate::{
    failure::{Failure, Outcomes},
    listener::listen,
    notes::note,
    runtime::runtime,
};
use swarmmq_sqs::{Callers, Config, Declaration, Tenant};
use tokio::sync::{oneshot, watch};

use crate::{
    creation::{Make, refuse_leftovers},
    directory::{Cluster, local, lock},
    process::POLL,
    readiness::Probe,
};

/// A file that exists while the cluster is being made.
const UNFINISHED: &str = "unfinished";
const ACCOUNT: &str = "000000000000";
const WARNING: &str = "warning: this is not for production: everyone who can connect can read, send and delete all messages, and there is only one copy of them";

/// What a sandbox serves, and where.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// File with the queues, topics and subscriptions to create, in TOML.
    pub file: Option<PathBuf>,
    /// Address and port to serve.
    pub listen: SocketAddr,
    /// Directory of the data.
    pub directory: PathBuf,
    /// The region in the ARNs of what `file` names.
    pub region: String,
}

impl Sandbox {
    /// Runs until a signal stops the node.
    ///
    /// * `on_ready`: gets the address that it listens on and the URL for SDKs, once it serves.
    pub fn serve(&self, on_ready: impl FnOnce(SocketAddr, &str)) -> Outcomes<()> {
        let declaration = self.file.as_deref().map(read).transpose()?.unwrap_or_default();
        // First: a caller that is early then waits, and is not refused.
        let runtime = runtime()?;
        let (address, listener) = runtime.block_on(async { listen(self.listen) })?;
        let cluster = prepare(&self.directory)?;
        note(WARNING);
        let node_config = cluster.nodes[0].config.clone();
        let (report, ended) = oneshot::channel();
        std::thread::spawn(move || report.send(swarmmq_server::run(&node_config, None, false)));
        let endpoint = match address.ip().is_unspecified() {
            true => format!("http://localhost:{}", address.port()),
            false => format!("http://{address}"),
        };
        let front_end = async {
            let tenant = self.create_tenant(&cluster, &declaration, &endpoint).await?;
            on_ready(address, &endpoint);
            let (_, callers) = watch::channel(Arc::new(Callers::Any(tenant)));
            let account = ACCOUNT.to_owned();
            let config = Config { callers, account, public_url: None, tls: None, is_sandbox: true };
            swarmmq_sqs::serve(listener, config, std::future::pending()).await;
            Outcomes::Ok(())
        };
        runtime.block_on(async {
            tokio::select! {
                ended = ended => ended.expect("the node does not panic").map_err(Failure::from),
                result = front_end => result,
            }
        })
    }

    /// Connects once the node serves, and creates what the file declares.
    async fn create_tenant(
        &self,
        cluster: &Cluster,
        declaration: &Declaration,
        endpoint: &str,
    ) -> Outcomes<Arc<Tenant>> {
        // A client that came too early would pause for longer than the node takes.
        let probe = Probe::new()?;
        while !probe.serves(&cluster.nodes[0], false).await {
            tokio::time::sleep(POLL).await;
        }
        let tenant = Tenant::connect(cluster.client_options()?, "sqs", &[]).await?;
        if let Some(path) = &self.file {
            let created = declaration.create(&tenant, (endpoint, &self.region, ACCOUNT)).await;
            created.map_err(|why| invalid(path, &why))?;
        }
        Ok(tenant)
    }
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
