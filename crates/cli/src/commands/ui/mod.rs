//! `ui`: serves the dashboard on this machine, with pages that read and change messages.
//!
//! Every caller acts as its principal. So it listens on loopback, every path begins with a
//! secret, and requests of other hosts and origins are refused. Cookies would not do: browsers send
//! them to all ports of a host.

mod actions;
mod views;

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Stdio,
    sync::{Arc, Mutex},
};

use axum::{
    Router,
    body::Bytes,
    extract::{Request, State},
    http::{HeaderMap, StatusCode, header},
    middleware::{Next, from_fn_with_state, map_response},
    response::{IntoResponse, Redirect, Response},
    routing::{get, post},
};
use clap::Args;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use swarmmq_client::{AdminRequest, AdminResponse, SwarmMq};
use swarmmq_protocol::mac::MacKey;
use swarmmq_server::dashboard::{self, Dashboard, Source, with_headers};
use tokio::net::TcpListener;

use crate::support::{
    discover::{CONNECT_TIME_MAX, Target},
    output::{Failure, Outcomes, note, print, print_line},
    random::random,
    signals,
};

/// A person waits for each request.
const DEADLINE: std::time::Duration = std::time::Duration::from_secs(8);

const FILES: [(&str, &str, &str); 2] = [
    ("/console.js", "text/javascript; charset=utf-8", include_str!("../../../ui/console.js")),
    ("/console.css", "text/css; charset=utf-8", include_str!("../../../ui/console.css")),
];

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

/// Decides which requests get in.
struct Gate {
    /// The first part of every path.
    secret: String,
    /// Leads to the secret, once. Other users of this machine can read the arguments of a browser.
    ticket: Mutex<Option<String>>,
    key: MacKey,
}

fn random_word() -> String {
    let mut bytes = [0; 16];
    random(&mut bytes);
    format!("{:032x}", u128::from_be_bytes(bytes))
}

impl Gate {
    fn new(ticket: Option<String>) -> Self {
        let mut key = [0; 32];
        random(&mut key);
        Self { secret: random_word(), ticket: Mutex::new(ticket), key: MacKey::new(key) }
    }

    /// Compares in constant time.
    fn is_same(&self, given: &str, known: &str) -> bool {
        self.key.verify(&[given.as_bytes()], &self.key.sign(&[known.as_bytes()]))
    }

    fn start_page(&self) -> String {
        format!("/{}/#/messages", self.secret)
    }
}

/// Whether a request names this machine, and comes from no page but ours. Any port will do, because
/// a tunnel can change it.
fn is_own(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = text("host").unwrap_or_default();
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost"].contains(&name)
        && text("origin").is_none_or(|origin| origin.strip_prefix("http://") == Some(host))
        && text("sec-fetch-site").is_none_or(|site| ["same-origin", "none"].contains(&site))
}

async fn admit(State(gate): State<Arc<Gate>>, request: Request, next: Next) -> Response {
    if !is_own(request.headers()) {
        return (StatusCode::FORBIDDEN, "other hosts and pages cannot call this\n").into_response();
    }
    let first = request.uri().path().split('/').nth(1).unwrap_or_default();
    let is_ticket = |ticket: &mut String| gate.is_same(first, ticket);
    let is_secret = gate.is_same(first, &gate.secret);
    // The pages name their files relative to a directory.
    if is_secret && request.uri().path().len() > 1 + first.len() {
        next.run(request).await
    } else if is_secret
        || gate.ticket.lock().expect("no holder panics").take_if(is_ticket).is_some()
    {
        Redirect::to(&gate.start_page()).into_response()
    } else {
        (StatusCode::FORBIDDEN, "open the address that `swarmmq ui` has printed\n").into_response()
    }
}

/// Gets the figures of the dashboard through a client.
#[derive(Clone)]
struct Remote {
    client: SwarmMq,
    /// Why the latest overview has failed.
    failure: Arc<Mutex<Option<String>>>,
}

impl Remote {
    async fn forward(self, request: dashboard::Request) {
        use dashboard::Request::{Events, Overview, Placement, Settings};
        let wanted = match &request {
            Overview(search, _) => AdminRequest::Overview(search.clone()),
            Placement(_) => AdminRequest::Placement { without: None },
            Settings(_) => AdminRequest::SettingsReport,
            Events(query, _) => AdminRequest::History(query.clone()),
        };
        let response = self.client.admin(wanted).await;
        if matches!(request, Overview(..)) {
            let why = response.as_ref().err().map(|error| Failure::from(error.clone()).message);
            *self.failure.lock().expect("no holder panics") = why;
        }
        // The dashboard may have stopped waiting. It shows how old its figures are.
        match (request, response.ok().flatten()) {
            (Overview(_, reply), Some(AdminResponse::Overview(it))) => drop(reply.send(Some(*it))),
            (Placement(reply), Some(AdminResponse::Placement(it))) => drop(reply.send(*it)),
            (Settings(reply), Some(AdminResponse::SettingsReport(it))) => drop(reply.send(*it)),
            (Events(_, reply), Some(AdminResponse::History(it))) => drop(reply.send(it)),
            _ => {}
        }
    }
}

impl Source for Remote {
    fn send(&self, request: dashboard::Request) {
        tokio::spawn(self.clone().forward(request));
    }

    fn why_silent(&self) -> String {
        let why = self.failure.lock().expect("no holder panics").clone();
        format!("No current figures: {}", why.as_deref().unwrap_or("the cluster does not respond"))
    }
}

/// Reads a request as JSON, and responds with the result of `serve` or with its failure.
async fn respond<T: DeserializeOwned>(
    body: Bytes,
    serve: impl AsyncFnOnce(T) -> Outcomes<Value>,
) -> Response {
    let result = match serde_json::from_slice(&body) {
        Ok(request) => serve(request).await,
        Err(error) => Err(Failure::usage(error.to_string(), "reload the page")),
    };
    let value = result.unwrap_or_else(|Failure { code, unknown, message, hint, .. }| {
        json!({"error": {"code": code, "is_unknown": unknown, "message": message, "hint": hint}})
    });
    ([(header::CONTENT_TYPE, "application/json")], value.to_string()).into_response()
}

fn router(client: &SwarmMq, gate: Arc<Gate>) -> Router {
    let dashboard = Dashboard::new(Remote { client: client.clone(), failure: Arc::default() });
    tokio::spawn(dashboard.clone().run());
    let view = async |State(client): State<SwarmMq>, body| {
        respond(body, async move |it| views::serve(client, it).await).await
    };
    let action = async |State(client): State<SwarmMq>, body| {
        respond(body, async move |it| actions::serve(client, it).await).await
    };
    let pages = dashboard
        .routes("console.js")
        .route("/api/view", post(view))
        .route("/api/action", post(action));
    let add = |router: Router<SwarmMq>, (path, kind, text)| {
        router.route(path, get(([(header::CONTENT_TYPE, kind)], text)))
    };
    let pages: Router = FILES.into_iter().fold(pages, add).with_state(client.clone());
    Router::new()
        .nest_service(&format!("/{}", gate.secret), pages)
        .layer(from_fn_with_state(gate, admit))
        .layer(map_response(with_headers))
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

/// Runs `ui`, until a signal.
pub(crate) async fn run(args: &UiArgs, target: &Target, as_json: bool) -> Outcomes<u8> {
    let mut options = target.options(CONNECT_TIME_MAX)?;
    options.deadline = DEADLINE;
    let client = target.connect_with(options).await?;
    let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port));
    let broken = |error| {
        Failure::local(
            format!("cannot listen on {wanted}: {error}"),
            "give another --port, or none",
        )
    };
    let listener = TcpListener::bind(wanted).await.map_err(broken)?;
    let origin = format!("http://{}", listener.local_addr().map_err(broken)?);
    let ticket = (!args.no_browser).then(random_word);
    let gate = Arc::new(Gate::new(ticket.clone()));
    let url = format!("{origin}{}", gate.start_page());
    let mut stops = signals::Stops::watch()?;
    if as_json {
        print(&json!({"url": url}))
    } else {
        print_line(url)
    }
    note("anyone with this address can do what your keyring can, until Ctrl-C");
    ticket.into_iter().for_each(|it| drop(tokio::spawn(open_browser(format!("{origin}/{it}")))));
    tokio::select! {
        () = stops.next() => Ok(0),
        result = axum::serve(listener, router(&client, gate)) => result.map(|()| 0).map_err(broken),
    }
}
