//! The read-only HTTP server, on its own thread. It serves one request per connection.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hyper::header::{ACCEPT, ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use synod_transport::net::keepalive;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::{self, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::history::{History, STEP};
use super::{Metrics, exposition, page, process};
use crate::config::hosts;
use crate::platform::threads;

const CONNECTION_TIME_MAX: Duration = Duration::from_secs(30);
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Threads that query the shards and build responses.
const THREADS_MAX: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TEXT: &str = "text/plain; charset=utf-8";

/// Serves until it is dropped.
pub(crate) struct Server(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

struct Site {
    /// Collects the metrics; `true` includes those of each group.
    measure: Box<dyn Fn(bool) -> Metrics + Send + Sync>,
    history: Mutex<History>,
}

impl Server {
    /// Sets `bound` to the address once the port is bound. Beyond `connections_max` the oldest connection is closed, so
    /// that idle connections cannot block health checks.
    pub(crate) fn start(
        address: SocketAddr,
        connections_max: usize,
        bound: Arc<OnceLock<SocketAddr>>,
        measure: impl Fn(bool) -> Metrics + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(THREADS_MAX).thread_name("synod-metrics").enable_all().build()?;
        let site = Arc::new(Site { measure: Box::new(measure), history: Mutex::default() });
        runtime.spawn(async move {
            let listener = bind(address).await;
            let address = bound.get_or_init(|| listener.local_addr().unwrap_or(address));
            tracing::info!("metrics and the status page are at http://{address}/");
            tokio::spawn(Arc::clone(&site).keep_history());
            site.accept(listener, connections_max).await;
        });
        let (stop, stopped) = oneshot::channel();
        let thread = threads::spawn("synod-metrics", move || drop(runtime.block_on(stopped)))?;
        Ok(Self(Some((stop, thread))))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

async fn bind(address: SocketAddr) -> TcpListener {
    let address = hosts::show(address);
    let mut has_warned = false;
    loop {
        match TcpListener::bind(&address).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(address, %error, "cannot bind the metrics server, retrying: free the port, or set another `listen` in [metrics]");
            }
            Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

impl Site {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn keep_history(self: Arc<Self>) {
        loop {
            let site = Arc::clone(&self);
            if let Ok(metrics) = spawn_blocking(move || (site.measure)(false)).await {
                self.history().record(Instant::now(), &metrics);
            }
            sleep(STEP).await;
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, connections_max: usize) {
        let mut open: Vec<task::JoinHandle<_>> = Vec::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Most likely the process is out of file descriptors.
                sleep(RETRY_DELAY).await;
                continue;
            };
            // A broken socket fails again when it is read.
            let _ = keepalive::enable(&stream);
            open.retain(|task| !task.is_finished());
            if open.len() == connections_max {
                let oldest = open.remove(0);
                oldest.abort();
                // The socket closes only when the task has ended.
                let _ = oldest.await;
            }
            let site = Arc::clone(&self);
            let service = service_fn(move |request| Arc::clone(&site).respond(request.map(drop)));
            let mut http = http1::Builder::new();
            let served = http
                .keep_alive(false)
                .half_close(true)
                .max_buf_size(REQUEST_BYTES_MAX)
                .serve_connection(TokioIo::new(stream), service);
            open.push(tokio::spawn(timeout(CONNECTION_TIME_MAX, served)));
        }
    }

    fn respond(self: Arc<Self>, request: Request<()>) -> oneshot::Receiver<Response<String>> {
        let (sender, receiver) = oneshot::channel();
        spawn_blocking(move || {
            // Skip the work if the connection closed while the request was queued.
            if sender.is_closed() {
                return;
            }
            let (status, (kind, body)) = self.route(&request);
            let response = Response::builder()
                .status(status)
                .header(CONTENT_TYPE, kind)
                .header(ALLOW, "GET, HEAD")
                .header(CACHE_CONTROL, "no-store")
                .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
                .header(CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'");
            let _ = sender.send(response.body(body).expect("the headers are constant"));
        });
        receiver
    }

    fn route(&self, request: &Request<()>) -> (StatusCode, (&'static str, String)) {
        let text = |status, text: &str| (status, (TEXT, format!("{text}\n")));
        let check = |wrong: Vec<String>| {
            if wrong.is_empty() {
                text(StatusCode::OK, "ok")
            } else {
                text(StatusCode::SERVICE_UNAVAILABLE, &wrong.join("\n"))
            }
        };
        let accept = request.headers().get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        let expose = |families| (StatusCode::OK, exposition::encode(families, accept));
        match request.uri().path() {
            _ if !matches!(*request.method(), Method::GET | Method::HEAD) => {
                text(StatusCode::METHOD_NOT_ALLOWED, "use GET")
            }
            "/healthz" => check((self.measure)(false).unhealthy()),
            "/readyz" => check(match request.uri().query() {
                Some("read") => (self.measure)(false).unready_for_reads(),
                Some("write") => (self.measure)(false).unready(),
                _ => (self.measure)(false).service_obstacles(),
            }),
            "/metrics" => expose((self.measure)(false).families().into_iter().chain(process::families()).collect()),
            "/metrics/groups" => expose((self.measure)(true).group_families()),
            "/" => {
                let metrics = (self.measure)(false);
                (StatusCode::OK, ("text/html; charset=utf-8", page::render(&metrics, &self.history())))
            }
            _ => text(
                StatusCode::NOT_FOUND,
                "there are /, /metrics, /metrics/groups, /healthz, /readyz, /readyz?read and /readyz?write",
            ),
        }
    }
}
