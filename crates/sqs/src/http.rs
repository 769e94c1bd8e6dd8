//! Connections, authentication and limits.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{
    Request, Version,
    body::{Body, Incoming},
    header::{CONNECTION, HeaderValue},
    http::request::Parts,
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::Value;
use swarmmq_client::ConnectionState;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    AccessKey, Callers, Config, Tenant,
    call::Call,
    error::{self, Fault, Result},
    forwarding::{Background, Counts},
    health,
    metrics::Metrics,
    names::{self, Service},
    now_ms, queues, random_uuid,
    signature::Claim,
    tenant::{Buffered, lock},
    topics,
    wire::{self, Parameters, Protocol},
};

/// A message of 1 MiB can take six times that as JSON.
const REQUEST_BYTES_MAX: usize = 7 << 20;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Limit for the bodies of all requests, and for all unsent responses. Parsing and sealing copy
/// each a few times. Tenants have equal shares (promise P4), of which each holds any request.
const BUFFERED_BYTES_MAX: usize = 128 << 20;
/// A body is read before its signature can be checked. So that forged requests cannot stop others,
/// this much of each is always taken.
const SMALL_BODY_BYTES: usize = 16 << 10;
const CONNECTIONS_MAX: usize = 20_000;
/// Longest time for a handshake, for the body of a request, and for reading a response.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(30);
/// Longer than the 60 s of load balancers and SDKs, so that they close an idle connection first.
const IDLE_TIME_MAX: Duration = Duration::from_secs(75);
/// A receive that takes longer has found no message.
const PARKING_DELAY: Duration = Duration::from_millis(50);
/// Time for requests under way when the front end stops.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);
const RECEIVE: &str = "ReceiveMessage";
/// Stands for a parked request when hyper gets its connection back: it responds only to requests.
const RESUMING_REQUEST: &[u8] = b"POST / HTTP/1.1\r\n\r\n";

type Response = hyper::Response<Full<Bytes>>;

struct Server {
    config: Config,
    stopping: watch::Receiver<bool>,
    /// What each tenant has of [`BUFFERED_BYTES_MAX`].
    share_bytes: AtomicUsize,
    connections: AtomicUsize,
    /// Count and total time of requests, by action and code.
    requests: Mutex<BTreeMap<[&'static str; 2], (u64, Duration)>>,
    forwarded: Arc<Counts>,
}

/// What is known of a request so far.
#[derive(Default)]
struct Known {
    service: Service,
    action: &'static str,
    /// Only once the caller has proven it.
    tenant: Option<Arc<Tenant>>,
}

/// Who a request claims to come from.
struct Caller {
    tenant: Arc<Tenant>,
    /// What proves it. `None`: no signature is checked.
    key: Option<Arc<AccessKey>>,
}

/// What an operation needs of the head of a request. A head keeps the buffer of its connection, and
/// a long poll should not.
struct Origin {
    path: Box<str>,
    endpoint: Box<str>,
    region: Box<str>,
    trace: Option<Box<str>>,
}

/// A body, which counts against the share of its tenant until it is dropped.
struct Buffer {
    total: Arc<AtomicUsize>,
    bytes: Vec<u8>,
    /// Lets the connection see whether it still exists.
    _alive: Arc<()>,
}

impl Buffer {
    fn new(total: &Arc<AtomicUsize>, bytes: Vec<u8>, alive: Arc<()>) -> Self {
        total.fetch_add(bytes.len(), Relaxed);
        Self { total: Arc::clone(total), bytes, _alive: alive }
    }

    fn append(&mut self, more: &[u8]) {
        self.total.fetch_add(more.len(), Relaxed);
        self.bytes.extend_from_slice(more);
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes.len(), Relaxed);
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Serves until `stop` ends. Long polls then return empty, and other requests get 15 s.
pub async fn serve(listener: TcpListener, config: Config, stop: impl Future<Output = ()>) {
    let (stop_all, stopping) = watch::channel(false);
    let mut changes = config.callers.clone();
    let (share_bytes, connections, requests, forwarded) = Default::default();
    let server =
        Arc::new(Server { config, stopping, share_bytes, connections, requests, forwarded });
    let mut stop = pin!(stop);
    let mut open = JoinSet::new();
    let mut background = Background::default();
    let mut callers = Arc::clone(&changes.borrow_and_update());
    server.take_on(&callers, &mut background);
    loop {
        server.connections.store(open.len(), Relaxed);
        tokio::select! {
            () = &mut stop => break,
            Some(_) = open.join_next() => {}
            Ok(()) = changes.changed() => {
                let latest = Arc::clone(&changes.borrow_and_update());
                server.take_on(&latest, &mut background);
                close_removed(&callers, &latest);
                callers = latest;
            }
            accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                Ok((socket, _)) => _ = open.spawn(connection(Arc::clone(&server), socket)),
                // No file descriptor is free. The connection stays in the queue of the system.
                Err(_) => sleep(Duration::from_millis(50)).await,
            },
        }
    }
    drop((listener, background));
    stop_all.send_replace(true);
    let _in_time =
        timeout(STOP_TIME_MAX, async { while open.join_next().await.is_some() {} }).await;
    for tenant in callers.tenants() {
        tenant.close().await;
    }
}

/// Disconnects the tenants that have no key any more. That also ends their move tasks here.
fn close_removed(before: &Callers, after: &Callers) {
    let kept = BTreeSet::from_iter(after.tenants().into_iter().map(Arc::as_ptr));
    for tenant in before.tenants() {
        if !kept.contains(&Arc::as_ptr(tenant)) {
            let tenant = Arc::clone(tenant);
            tokio::spawn(async move { tenant.close().await });
        }
    }
}

/// A failure of a connection concerns only its caller, who notices it.
async fn connection(server: Arc<Server>, socket: TcpStream) {
    if socket.set_nodelay(true).is_err() {
        return;
    }
    let Some(tls) = server.config.tls.as_ref().map(|tls| Arc::clone(&tls.borrow())) else {
        return Box::pin(exchange(server, socket)).await;
    };
    let handshake = Box::pin(tokio_rustls::TlsAcceptor::from(tls).accept(socket));
    if let Ok(Ok(stream)) = timeout(TRANSFER_TIME_MAX, handshake).await {
        Box::pin(exchange(server, stream)).await;
    }
}

/// A response that is not ready.
type Later<'a> = Pin<Box<dyn Future<Output = Response> + Send + 'a>>;

/// A long poll whose connection has no buffers while it waits. Those of hyper would take 16 KiB.
struct Parked<'a> {
    response: Later<'a>,
    /// Lasts as long as the body of the response.
    unsent: Weak<()>,
    keeps_alive: bool,
}

/// The response to a request that was parked.
struct Resumed {
    response: Response,
    unsent: Weak<()>,
}

async fn exchange(server: Arc<Server>, mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let mut resumed = None;
    while let Some(parked) = Box::pin(serve_until_parked(&server, &mut stream, resumed)).await {
        let Parked { mut response, unsent, mut keeps_alive } = parked;
        let mut ignored = [0; 64];
        let mut response = loop {
            tokio::select! {
                response = &mut response => break response,
                read = stream.read(&mut ignored) => match read {
                    // It sends its next request ahead, and has to repeat that on a new connection.
                    Ok(1..) => keeps_alive = false,
                    _ => return,
                },
            }
        };
        if !keeps_alive || *server.stopping.borrow() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        resumed = Some(Resumed { response, unsent });
    }
}

/// Sends `resumed`, then serves requests until one is a long poll that has to wait. `None`: the
/// connection has ended.
async fn serve_until_parked<'a>(
    server: &'a Server,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    resumed: Option<Resumed>,
) -> Option<Parked<'a>> {
    let (reader, writer) = tokio::io::split(stream);
    let first_input = if resumed.is_some() { RESUMING_REQUEST } else { &[] };
    let stream = tokio::io::join(AsyncReadExt::chain(first_input, reader), writer);
    let resumed = &Mutex::new(resumed);
    let (unsent, (park, mut parked)) = (Mutex::new(Weak::new()), mpsc::channel(1));
    let has_unread_body = &AtomicBool::new(false);
    let service = service_fn(|request: Request<Incoming>| {
        let (unsent, park) = (&unsent, &park);
        let wish = request.headers().get("connection");
        let keeps_alive = request.version() == Version::HTTP_11
            && wish.is_none_or(|it| it.as_bytes().eq_ignore_ascii_case(b"keep-alive"));
        Box::pin(async move {
            if let Some(resumed) = lock(resumed).take() {
                *lock(unsent) = resumed.unsent;
                return Ok(resumed.response);
            }
            let alive = Arc::new(());
            let watched = Arc::downgrade(&alive);
            let (can_wait, mut response) = server.begin(request, alive).await;
            let response = match can_wait {
                false => response.await,
                true => match timeout(PARKING_DELAY, &mut response).await {
                    Ok(response) => response,
                    Err(_) => {
                        let waiting = Parked { response, unsent: watched, keeps_alive };
                        let _has_ended = park.try_send(waiting).is_err();
                        return std::future::pending().await;
                    }
                },
            };
            *lock(unsent) = watched;
            has_unread_body.store(response.headers().contains_key(CONNECTION), Relaxed);
            Ok::<Response, Infallible>(response)
        })
    });
    let mut serving = http_settings().serve_connection(TokioIo::new(stream), service);
    let (mut stopping, mut is_stopping, mut earlier) =
        (server.stopping.clone(), false, Weak::new());
    loop {
        tokio::select! {
            // A graceful shutdown before hyper has read its first input would drop `resumed`.
            biased;
            _ = &mut serving => {
                if has_unread_body.load(Relaxed) {
                    discard_input(&mut serving.into_parts().io.into_inner()).await;
                }
                return None;
            }
            Some(mut parked) = parked.recv() => {
                parked.keeps_alive &= serving.into_parts().read_buf.is_empty();
                return Some(parked);
            }
            _ = stopping.changed(), if !is_stopping => {
                is_stopping = true;
                Pin::new(&mut serving).graceful_shutdown();
            }
            () = sleep(TRANSFER_TIME_MAX) => {
                // The caller has not read a response since the previous tick.
                if std::mem::replace(&mut earlier, lock(&unsent).clone()).strong_count() > 0 {
                    return None;
                }
            }
        }
    }
}

fn http_settings() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new());
    builder.header_read_timeout(IDLE_TIME_MAX);
    builder.max_buf_size(HEAD_BYTES_MAX);
    builder
}

/// Most clients send a whole request before they read. Closing with unread input would reset the
/// connection, and they would never see the response (RFC 9112, 9.6).
async fn discard_input(stream: &mut (impl AsyncRead + Unpin)) {
    let mut sink = tokio::io::sink();
    let _has_ended = timeout(TRANSFER_TIME_MAX, tokio::io::copy(stream, &mut sink)).await;
}

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

/// Some old clients name their action in a header too, but send a form.
fn protocol_of(head: &Parts) -> Protocol {
    let is_json = |name| header(head, name).is_some_and(|it| it.contains("json"));
    match header(head, "x-amz-target") {
        Some(target) if target.starts_with("AmazonSQS.") || is_json("content-type") => {
            Protocol::Json
        }
        _ if header(head, "accept") == Some("application/json") => Protocol::QueryForJson,
        _ => Protocol::Query,
    }
}

/// Returns the parameters of a request, and notes its service and its action.
fn parse(head: &Parts, body: &[u8], known: &mut Known) -> Result<Value> {
    let target = header(head, "x-amz-target").filter(|_| protocol_of(head) == Protocol::Json);
    let query = head.uri.query().unwrap_or_default().as_bytes();
    let (service, request) = match target {
        Some(_) => (Service::Sqs, wire::read_json(body)?),
        None => wire::read_form([query, body], topics::service_of)?,
    };
    known.service = service;
    let named = target.map_or(request["Action"].as_str(), |it| it.strip_prefix("AmazonSQS."));
    let named = named.unwrap_or_default();
    if named.is_empty() && target.is_none() {
        return Err(error::NO_ACTION.because("The request names no action."));
    }
    // As in SQS, the URL of a queue takes only actions on that queue.
    let is_misplaced = target.is_none()
        && names::is_path_of_queue(head.uri.path())
        && ["CreateQueue", "ListQueues"].contains(&named);
    let (all, limits): (&[&str], _) = match service {
        Service::Sqs => (&queues::ACTIONS, ""),
        Service::Sns => (&topics::ACTIONS, " It has no SMS, mobile push or data protection."),
    };
    known.action = all.iter().find(|it| **it == named && !is_misplaced).ok_or_else(|| {
        let why = format!("The action {named:.100} is not valid for this endpoint.{limits}");
        error::ACTION.because(why)
    })?;
    Ok(request)
}

fn is_local_host(host: &str) -> bool {
    let name = host.split(':').next().unwrap_or_default();
    name == "localhost"
        || name.ends_with(".localhost")
        || name.starts_with('[')
        || name.parse::<std::net::Ipv4Addr>().is_ok()
}

fn unknown_key() -> Fault {
    error::UNKNOWN_KEY.because("The security token included in the request is invalid.")
}

/// Responses to others than a tenant are short, and a connection has one at a time.
fn counted(response: hyper::Response<String>, tenant: Option<&Tenant>, alive: Arc<()>) -> Response {
    let total = tenant.map(|it| Arc::clone(&it.buffered.responses)).unwrap_or_default();
    response.map(|text| Full::new(Bytes::from_owner(Buffer::new(&total, text.into_bytes(), alive))))
}

impl Server {
    /// Divides the memory among the tenants of `callers`, and forwards as them.
    fn take_on(&self, callers: &Callers, background: &mut Background) {
        let tenants = callers.tenants();
        let share_bytes = BUFFERED_BYTES_MAX / tenants.len().max(1);
        self.share_bytes.store(share_bytes.max(REQUEST_BYTES_MAX), Relaxed);
        background.set_tenants(&tenants, &self.forwarded);
    }

    /// Reads a request. Returns whether its response can take long, and what makes that. The
    /// response has the header `Connection` only if the body of the request is left unread.
    ///
    /// * `alive`: lasts as long as the body of the response.
    async fn begin(&self, request: Request<Incoming>, alive: Arc<()>) -> (bool, Later<'_>) {
        let (head, mut body) = request.into_parts();
        let probed = match health::probed_path(&head) {
            Some("/metrics") => Some(health::plain(200, self.metrics())),
            path => path.and_then(|path| health::respond(path, || self.is_ready())),
        };
        if let Some(response) = probed {
            return (false, Box::pin(std::future::ready(counted(response, None, alive))));
        }
        let mut known = Known::default();
        let (protocol, began) = (protocol_of(&head), Instant::now());
        let accepted = Box::pin(self.accept(head, &mut body, &mut known)).await;
        let is_unread = known.tenant.is_none() && !body.is_end_stream();
        let can_wait = known.action == RECEIVE;
        let response = async move {
            let result = match &accepted {
                Ok((caller, request, origin, _)) => {
                    self.call(caller, &known, request, origin).await
                }
                Err(fault) => Err(fault.clone()),
            };
            let mut response = self.respond((protocol, began), &known, result);
            if is_unread {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            counted(response, known.tenant.as_deref(), alive)
        };
        (can_wait, Box::pin(response))
    }

    fn respond(
        &self,
        (protocol, began): (Protocol, Instant),
        known: &Known,
        result: Result<Value>,
    ) -> hyper::Response<String> {
        let (protocol, result) = match known.service {
            Service::Sqs => (protocol, result),
            Service::Sns => (Protocol::Sns, result.map_err(Fault::for_sns)),
        };
        let (id, action) = (random_uuid(), known.action);
        let response = hyper::Response::builder()
            .header("content-type", protocol.content_type())
            .header("x-amzn-requestid", &id);
        let code = result.as_ref().map_or_else(|fault| fault.kind.name, |_| "ok");
        let mut requests = lock(&self.requests);
        let (count, time) = requests.entry([action, code]).or_default();
        (*count, *time) = (*count + 1, *time + began.elapsed());
        drop(requests);
        match result {
            Ok(result) => response.body(protocol.response(action, &result, &id)),
            Err(fault @ Fault { kind, .. }) => {
                let side = if kind.is_of_sender() { "Sender" } else { "Receiver" };
                let response =
                    response.header("x-amzn-query-error", format!("{};{side}", kind.code));
                response.status(kind.status).body(protocol.error(&fault, &id))
            }
        }
        .expect("status and headers are valid")
    }

    /// Authenticates and parses a request. Its body stands for the memory that it needs.
    async fn accept(
        &self,
        head: Parts,
        body: &mut Incoming,
        known: &mut Known,
    ) -> Result<(Caller, Value, Origin, Buffer)> {
        let (head, claim) = (&head, Claim::read(&head));
        let caller = self.admit(head, &claim)?;
        let tenant = &caller.tenant;
        let reading = timeout(TRANSFER_TIME_MAX, self.read(tenant, body)).await;
        let body =
            reading.map_err(|_| error::TIMEOUT.because("The body did not arrive in time."))??;
        if let Some(key) = &caller.key {
            claim.as_ref().map_err(Fault::clone)?.verify(head, &body.bytes, &key.secret)?;
        }
        known.tenant = Some(Arc::clone(tenant));
        if let ConnectionState::Rejected { error, .. } = tenant.client.connection_state() {
            return Err(error::DENIED.because(error.to_string()));
        }
        let request = parse(head, &body.bytes, known)?;
        let Config { public_url, tls, .. } = &self.config;
        let endpoint = public_url.clone().unwrap_or_else(|| {
            let scheme = if tls.is_some() { "https" } else { "http" };
            format!("{scheme}://{}", header(head, "host").unwrap_or("localhost"))
        });
        let region = claim.as_ref().map_or("us-east-1", |it| it.region);
        let trace = header(head, "x-amzn-trace-id").filter(|it| it.len() <= 1024);
        let [path, endpoint, region] = [head.uri.path(), &endpoint, region].map(Box::from);
        Ok((caller, request, Origin { path, endpoint, region, trace: trace.map(Box::from) }, body))
    }

    async fn call(
        &self,
        caller: &Caller,
        known: &Known,
        request: &Value,
        origin: &Origin,
    ) -> Result<Value> {
        let Origin { path, endpoint, region, trace } = origin;
        let (account, stopping) = (&self.config.account, &self.stopping);
        let (parameters, trace) = (Parameters(request), trace.as_deref());
        let is_sandbox = self.config.is_sandbox;
        let call = Call {
            tenant: &caller.tenant,
            parameters,
            path,
            endpoint,
            account,
            region,
            trace,
            is_sandbox,
            callers: Some(&self.config.callers),
            stopping,
        };
        match known.service {
            Service::Sqs if known.action == RECEIVE => tokio::select! {
                biased;
                () = self.removal_of(caller.key.as_deref()) => Err(unknown_key()),
                result = call.run_sqs(RECEIVE) => result,
            },
            Service::Sqs => call.run_sqs(known.action).await,
            Service::Sns => Box::pin(call.run_sns(known.action)).await,
        }
    }

    fn callers(&self) -> Arc<Callers> {
        Arc::clone(&self.config.callers.borrow())
    }

    /// Returns when `key` is no longer accepted.
    async fn removal_of(&self, key: Option<&AccessKey>) {
        let mut callers = self.config.callers.clone();
        if let Some(key) = key
            && callers.wait_for(|callers| !callers.accept(key)).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Checks what needs no body.
    fn admit(&self, head: &Parts, claim: &Result<Claim<'_>>) -> Result<Caller> {
        match &*self.callers() {
            // Any web page could reach the loopback address of its reader.
            _ if ["origin", "sec-fetch-site"]
                .iter()
                .any(|name| head.headers.contains_key(*name)) =>
            {
                Err(error::DENIED.because("Requests from web pages are refused."))
            }
            // A page whose name resolves to loopback sends neither of those.
            Callers::Any(_)
                if !self.config.is_sandbox && !header(head, "host").is_none_or(is_local_host) =>
            {
                Err(error::DENIED
                    .because("Without signatures, the host must be localhost or an IP address."))
            }
            Callers::Any(tenant) => Ok(Caller { tenant: Arc::clone(tenant), key: None }),
            Callers::Keys(keys) => {
                let claim = claim.as_ref().map_err(Fault::clone)?;
                let key = keys.get(claim.key_id).ok_or_else(unknown_key)?;
                claim.check_head(head, now_ms())?;
                Ok(Caller { tenant: Arc::clone(&key.tenant), key: Some(Arc::clone(key)) })
            }
        }
    }

    async fn read(&self, tenant: &Tenant, body: &mut Incoming) -> Result<Buffer> {
        let Buffered { requests, responses } = &tenant.buffered;
        let announced = body.size_hint().lower().min(SMALL_BODY_BYTES as u64) as usize;
        let mut buffer = Buffer::new(requests, Vec::with_capacity(announced), Arc::new(()));
        loop {
            if buffer.bytes.len() as u64 + body.size_hint().lower().min(1 << 40)
                > REQUEST_BYTES_MAX as u64
            {
                return Err(error::TOO_LARGE.because("A request has at most 7 MiB."));
            }
            let is_full =
                |total: &AtomicUsize| total.load(Relaxed) > self.share_bytes.load(Relaxed);
            if is_full(responses) || buffer.bytes.len() > SMALL_BODY_BYTES && is_full(requests) {
                return Err(error::UNAVAILABLE.because("Too many large requests are under way."));
            }
            let Some(frame) = body.frame().await else { return Ok(buffer) };
            let frame = frame.map_err(|error| error::MALFORMED.because(error.to_string()))?;
            buffer.append(frame.data_ref().map_or(&[], |data| data));
        }
    }

    /// One tenant is enough: a principal that is locked out must not stop the others.
    fn is_ready(&self) -> bool {
        let is_served = |it: &Arc<Tenant>| {
            matches!(it.client.connection_state(), ConnectionState::Connected { .. })
        };
        self.callers().tenants().into_iter().any(is_served)
    }

    /// In the text format of Prometheus.
    fn metrics(&self) -> String {
        let callers = self.callers();
        let tenants = callers.tenants();
        let sum = |of: fn(&Buffered) -> &AtomicUsize| {
            tenants.iter().map(|it| of(&it.buffered).load(Relaxed)).sum()
        };
        let metrics = Metrics {
            requests: lock(&self.requests).clone(),
            forwardings: lock(&self.forwarded).clone(),
            connections: self.connections.load(Relaxed),
            request_bytes: sum(|it| &it.requests),
            response_bytes: sum(|it| &it.responses),
        };
        metrics.into_text().expect("the names and texts are valid")
    }
}
