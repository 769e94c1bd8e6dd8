//! `ui`: serves the console on this machine, and opens it in a browser.

use std::process::Stdio;

use clap::Args;
use serde_json::json;
use swarmmq_console::{Console, DEADLINE};

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note, print, print_line},
    signals,
};

/// Arguments of `ui`.
#[derive(Args, Clone, Debug)]
pub(crate) struct UiArgs {
    /// Port on 127.0.0.1; 0 takes a free one
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Only print the address, and open no browser
    #[arg(long)]
    no_browser: bool,
}

/// Runs `ui`, until a signal.
pub(crate) async fn run(args: &UiArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let mut options = target.options(CONNECT_TIME_MAX)?;
    options.deadline = DEADLINE;
    let client = target.connect_with(options).await?;
    let broken = |error| {
        let message = format!("cannot listen on 127.0.0.1:{}: {error}", args.port);
        Failure::local(message, "give another --port, or none")
    };
    let console = Console::bind(args.port).await.map_err(broken)?;
    let mut stops = signals::Stops::watch()?;
    if as_json {
        print(&json!({"url": console.url()}))
    } else {
        print_line(console.url())
    }
    note("anyone with this address can do what your keyring can, until Ctrl-C");
    if !args.no_browser {
        tokio::spawn(open_browser(console.one_time_url()));
    }
    tokio::select! {
        () = stops.next() => Ok(0),
        result = console.serve(&client) => result.map(|()| 0).map_err(broken),
    }
}

async fn open_browser(url: String) {
    let usual = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let mut command =
        tokio::process::Command::new(std::env::var_os("BROWSER").unwrap_or(usual.into()));
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    if !command.status().await.is_ok_and(|status| status.success()) {
        note("no browser could be started: open the address yourself");
    }
}
