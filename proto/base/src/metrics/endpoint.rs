//! Serves `/metrics` and `/health` over HTTP.

use super::{EVENTS, Source, render};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

const MAX_CONNECTIONS: usize = 32;
const MAX_REQUEST_BYTES: usize = 16 << 10;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// After an unmount, the previous process holds the port for a moment.
const BIND_RETRIES: u32 = 20;

/// Parses `IP:PORT`, or `PORT` for the loopback interface.
pub fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let port = text.strip_prefix("localhost:").unwrap_or(text).parse::<u16>();
    let address = port.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port))).or_else(|_| text.parse());
    let usable = address.ok().filter(|address| address.port() != 0);
    usable.ok_or_else(|| format!("{text:?} is not an address; use PORT or IP:PORT, such as 0.0.0.0:9480"))
}

/// An open port.
pub struct Endpoint(TcpListener);

impl Endpoint {
    pub fn bind(address: SocketAddr) -> io::Result<Endpoint> {
        let mut retries = 0..BIND_RETRIES;
        loop {
            match TcpListener::bind(address) {
                Ok(listener) => return Ok(Endpoint(listener)),
                Err(error) if error.kind() == ErrorKind::AddrInUse && retries.next().is_some() => {
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(error) => {
                    let message = format!("cannot serve metrics on {address}: {error}; choose another address");
                    return Err(io::Error::new(error.kind(), message));
                }
            }
        }
    }

    /// Serves until the process ends, on its own thread so that a stuck program still responds.
    pub fn serve(self, source: Arc<dyn Source>) -> io::Result<()> {
        EVENTS.get_or_init(Default::default);
        self.0.set_nonblocking(true)?;
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            if let Err(error) = runtime.and_then(|runtime| runtime.block_on(self.accept(source))) {
                tracing::error!("cannot serve metrics: {error}; restart the program");
            }
        };
        std::thread::Builder::new().name("kfs-metrics".to_owned()).spawn(run).map(drop)
    }

    async fn accept(self, source: Arc<dyn Source>) -> io::Result<()> {
        let listener = tokio::net::TcpListener::from_std(self.0)?;
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let slot = Arc::new(slots.clone().acquire_owned().await.map_err(io::Error::other)?);
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            let source = source.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let (source, slot) = (source.clone(), slot.clone());
                tokio::task::spawn_blocking(move || {
                    // A source that hangs keeps its slot, which bounds the threads.
                    let _slot = slot;
                    respond(request.uri().path(), source.as_ref())
                })
            });
            let mut http = http1::Builder::new();
            http.keep_alive(false).half_close(true).max_buf_size(MAX_REQUEST_BYTES);
            tokio::spawn(tokio::time::timeout(
                CONNECTION_TIMEOUT,
                http.serve_connection(TokioIo::new(stream), service),
            ));
        }
    }
}

fn respond(path: &str, source: &dyn Source) -> Response<String> {
    let page = |text: &str| {
        source.health_warnings().iter().fold(format!("{text}\n"), |page, line| format!("{page}warning: {line}\n"))
    };
    let (status, body) = match (path == "/health").then(|| source.health()).flatten() {
        Some(Ok(text)) => (StatusCode::OK, page(text)),
        Some(Err(text)) => (StatusCode::SERVICE_UNAVAILABLE, page(text)),
        None if path == "/metrics" => (StatusCode::OK, render(source)),
        None => (StatusCode::NOT_FOUND, "not found; see /metrics\n".to_owned()),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(prometheus::TEXT_FORMAT));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_port_means_loopback() {
        for (text, address) in [("9480", "127.0.0.1:9480"), ("localhost:1", "127.0.0.1:1"), ("[::]:80", "[::]:80")] {
            assert_eq!(parse_address(text).unwrap().to_string(), address);
        }
        for bad in ["", "0", "65536", ":9480", "host:9480", "127.0.0.1", "1\n"] {
            assert!(!parse_address(bad).unwrap_err().contains('\n'), "{bad:?}");
        }
    }
}
