//! The console: serves the dashboard on loopback, with pages that read and change messages.
//!
//! It decrypts with the keys of its client, so it runs on the machine of its user and never in a
//! node. Absent here: arguments, finding the cluster, and printing.

mod actions;
mod gate;
mod remote;
mod views;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::header,
    middleware::{from_fn_with_state, map_response},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use swarmmq_client::SwarmMq;
use swarmmq_operate::failure::{Failure, Outcomes};
use swarmmq_server::dashboard::{Dashboard, with_headers};
use tokio::net::TcpListener;

use self::{
    gate::{Gate, admit},
    remote::Remote,
};

/// The deadline that the client of a console should have. A person waits for each request.
pub const DEADLINE: Duration = Duration::from_secs(8);

const FILES: [(&str, &str, &str); 2] = [
    ("/console.js", "text/javascript; charset=utf-8", include_str!("../ui/console.js")),
    ("/console.css", "text/css; charset=utf-8", include_str!("../ui/console.css")),
];

/// A console that listens.
pub struct Console {
    listener: TcpListener,
    address: SocketAddr,
    gate: Arc<Gate>,
}

impl Console {
    /// Listens on this port of 127.0.0.1. Port 0 takes a free one.
    pub async fn bind(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address, gate: Arc::new(Gate::new()) })
    }

    /// The start page. Anyone who knows it can do what the client of [`Console::serve`] can.
    pub fn url(&self) -> String {
        format!("http://{}{}", self.address, self.gate.start_page())
    }

    /// A URL that leads to the start page once. It is for the arguments of a browser, which other
    /// users of the machine can read.
    pub fn one_time_url(&self) -> String {
        format!("http://{}/{}", self.address, self.gate.issue_ticket())
    }

    /// Serves until the future is dropped.
    pub async fn serve(self, client: &SwarmMq) -> io::Result<()> {
        axum::serve(self.listener, router(client, self.gate)).await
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
    let dashboard = Dashboard::new(Remote::new(client.clone()));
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
