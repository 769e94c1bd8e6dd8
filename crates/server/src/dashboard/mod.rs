//! The dashboard: its files (`crates/server/dashboard/`), and the data that they show. All of it
//! only reads. A node serves it from its admin thread, and `swarmmq ui` through a client.
//!
//! One task makes a snapshot each second while there are viewers. All viewers get the same bytes.

mod past;
mod trend;

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::State,
    http::{HeaderValue, StatusCode, Uri, header},
    response::{Html, IntoResponse, Response},
    routing::get,
};
use bytes::Bytes;
use swarmmq_admin::{
    history::{Page, Query},
    json::Json,
    overview::{Overview, SEARCH_BYTES_MAX},
    placement::PlacementReport,
    trial::SettingsReport,
};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use self::past::Past;
use crate::descriptors::Shares;

const SNAPSHOT_PAUSE: Duration = Duration::from_secs(1);
/// Waits for the reports of other nodes, when the ones at hand are old.
const REPORT_WAITS_MS: [u64; 3] = [10, 40, 200];
const SEARCH_PAUSE: Duration = Duration::from_millis(20);
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(2);

/// Pages load only their server's files, and no text becomes markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

const INDEX: &str = include_str!("../../dashboard/index.html");
const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 6] = [
    ("/style.css", "text/css; charset=utf-8", include_str!("../../dashboard/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../../dashboard/icon.svg")),
    ("/app.js", SCRIPT, include_str!("../../dashboard/app.js")),
    ("/elements.js", SCRIPT, include_str!("../../dashboard/elements.js")),
    ("/charts.js", SCRIPT, include_str!("../../dashboard/charts.js")),
    ("/pages.js", SCRIPT, include_str!("../../dashboard/pages.js")),
];

/// What the dashboard wants from its [`Source`].
#[derive(Debug)]
pub enum Request {
    /// The overview of addresses that match. `None`: there are too many searches.
    Overview(String, oneshot::Sender<Option<Overview>>),
    /// Where the shards are.
    Placement(oneshot::Sender<PlacementReport>),
    /// The settings of the cluster.
    Settings(oneshot::Sender<SettingsReport>),
    /// A page of the history.
    Events(Box<Query>, oneshot::Sender<Page>),
}

/// Where the figures come from.
pub trait Source: Send + Sync + 'static {
    /// Passes a request on, without waiting. One that fails is dropped.
    fn send(&self, request: Request);
    /// Why there was no overview: a sentence without its full stop.
    fn why_silent(&self) -> String;
}

/// Adds the headers that every response needs: against injected scripts, caches and referrers.
pub async fn with_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONNECTION, "close"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// The latest server-sent event of each name: `overview`, `series`, `events`, `placement` and
/// `settings`.
type Snapshot = [Bytes; 3 + Past::PARTS];

/// The pages and their data. Clones share the snapshots.
#[derive(Clone)]
pub struct Dashboard {
    source: Arc<dyn Source>,
    snapshots: watch::Sender<Snapshot>,
    viewer_came: Arc<Notify>,
    searching: Arc<tokio::sync::Mutex<()>>,
    reading_trend: Arc<tokio::sync::Mutex<()>>,
}

fn server_sent(name: &str, json: &str) -> Bytes {
    format!("retry: 1000\nevent: {name}\ndata: {json}\n\n").into()
}

impl std::fmt::Debug for Dashboard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dashboard").finish_non_exhaustive()
    }
}

impl Dashboard {
    /// It shows nothing until [`Dashboard::run`] runs.
    pub fn new(source: impl Source) -> Self {
        Self {
            source: Arc::new(source),
            snapshots: watch::Sender::default(),
            viewer_came: Arc::default(),
            searching: Arc::default(),
            reading_trend: Arc::default(),
        }
    }

    /// Serves the pages, which load the module `script`. That is `app.js`, or imports it.
    pub fn routes<S>(&self, script: &str) -> Router<S> {
        let data = Router::new()
            .route("/", get(Html(Bytes::from(INDEX.replace("app.js", script)))))
            .route("/api/stream", get(stream))
            .route("/api/overview", get(search))
            .route("/api/trend", get(trend::serve));
        let add = |router: Router<Self>, (path, kind, text)| {
            router.route(path, get(([(header::CONTENT_TYPE, kind)], text)))
        };
        FILES.into_iter().fold(data, add).with_state(self.clone())
    }

    /// `None`: the source has failed, or does not respond.
    async fn request<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> Request) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.source.send(request(reply));
        timeout(RESPONSE_TIME_MAX, response).await.ok()?.ok()
    }

    async fn overview(&self, search: &str) -> Option<Overview> {
        let mut waits = REPORT_WAITS_MS.into_iter();
        loop {
            let overview =
                self.request(|reply| Request::Overview(search.to_owned(), reply)).await??;
            match waits.next().filter(|_| !overview.is_complete) {
                Some(ms) => sleep(Duration::from_millis(ms)).await,
                None => return Some(overview),
            }
        }
    }

    /// Makes snapshots while there are viewers. Never ends.
    pub async fn run(self) {
        let mut past = Past::default();
        loop {
            while self.snapshots.receiver_count() == 0 {
                // The next viewer must not take an old snapshot for a current one.
                self.snapshots.send_replace(Snapshot::default());
                past = Past::default();
                self.viewer_came.notified().await;
            }
            let next = Instant::now() + SNAPSHOT_PAUSE;
            self.update(&mut past, next).await;
            sleep_until(next).await;
        }
    }

    async fn update(&self, past: &mut Past, until: Instant) {
        let publish = |at: usize, bytes: Bytes| {
            self.snapshots.send_if_modified(|all| std::mem::replace(&mut all[at], bytes) != all[at])
        };
        let Some(overview) = self.overview("").await else {
            publish(0, server_sent("waiting", &self.source.why_silent().json()));
            return;
        };
        publish(0, server_sent("overview", &overview.json()));
        if let Some(placement) = self.request(Request::Placement).await {
            publish(1 + Past::PARTS, server_sent("placement", &placement.json()));
        }
        if let Some(settings) = self.request(Request::Settings).await {
            publish(2 + Past::PARTS, server_sent("settings", &settings.json()));
        }
        for which in 0..Past::PARTS {
            while let Ok(Some(page)) = tokio::time::timeout_at(
                until,
                self.request(|reply| Request::Events(past.query(which, overview.time_ms), reply)),
            )
            .await
            {
                if past.take(which, page) {
                    break;
                }
            }
            if let Some((name, json)) = past.changed(which, overview.time_ms) {
                publish(1 + which, server_sent(name, &json));
            }
        }
    }
}

async fn stream(State(dashboard): State<Dashboard>) -> Response {
    // The other connections stay free for probes and metrics.
    if dashboard.snapshots.receiver_count() >= Shares::now().admin / 2 {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many open dashboards on this node\n")
            .into_response();
    }
    let viewer = (dashboard.snapshots.subscribe(), Snapshot::default(), 0);
    dashboard.viewer_came.notify_one();
    // A slow viewer skips snapshots. Nothing queues up for it.
    let events =
        futures_util::stream::unfold(viewer, |(mut snapshots, mut sent, last)| async move {
            loop {
                let latest = snapshots.borrow_and_update().clone();
                if let Some(at) = (last..last + sent.len())
                    .rev()
                    .map(|at| at % sent.len())
                    .find(|at| latest[*at] != sent[*at])
                {
                    sent[at] = latest[at].clone();
                    return Some((Ok::<_, Infallible>(latest[at].clone()), (snapshots, sent, at)));
                }
                snapshots.changed().await.ok()?;
            }
        });
    (
        [("content-type", "text/event-stream"), ("x-accel-buffering", "no")],
        Body::from_stream(events),
    )
        .into_response()
}

/// `?search=TEXT` or `?address=NAME`. No character of an address needs escaping.
async fn search(State(dashboard): State<Dashboard>, uri: Uri) -> Response {
    let search = match uri.query().map_or(Some(("search", "")), |query| query.split_once('=')) {
        Some(("search", text)) if text.len() < SEARCH_BYTES_MAX => text.to_owned(),
        Some(("address", name)) if name.len() < SEARCH_BYTES_MAX => format!("={name}"),
        _ => {
            return (StatusCode::BAD_REQUEST, "use ?search=TEXT or ?address=NAME\n")
                .into_response();
        }
    };
    // One at a time, with a pause: each costs the event loop some work.
    drop((dashboard.searching.lock().await, sleep(SEARCH_PAUSE).await));
    match dashboard.overview(&search).await {
        Some(overview) => {
            ([(header::CONTENT_TYPE, "application/json")], overview.json()).into_response()
        }
        None => {
            (StatusCode::SERVICE_UNAVAILABLE, "the node is starting or has too many searches\n")
                .into_response()
        }
    }
}
