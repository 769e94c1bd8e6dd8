//! `dev serve` and `sandbox`: one process that stands in for SQS and SNS.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;
use serde_json::json;
use swarmmq_local_cluster::{LOCAL, Sandbox};

use super::output::{Outcomes, print, print_line};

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
    let ServeArgs { file, listen, dir, region } = args.clone();
    let sandbox = Sandbox { file, listen, directory: dir, region };
    sandbox.serve(|address, endpoint| match as_json {
        true => print(&json!({"endpoint": endpoint})),
        false => print_line(format!(
            "serving SQS and SNS on {address}; for clients: AWS_ENDPOINT_URL={endpoint}"
        )),
    })?;
    Ok(0)
}
