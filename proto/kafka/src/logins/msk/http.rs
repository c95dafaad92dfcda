//! Blocking, bounded requests to AWS's credential services. Errors omit the query, which holds secrets.

use reqwest::{Client, Method, Url, redirect};
use std::cell::OnceCell;
use std::error::Error;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_REPLY_BYTES: usize = 64 << 10;

pub(super) struct Http {
    /// Plain HTTP goes to this machine's metadata services, and never through a proxy.
    direct: OnceCell<Client>,
    proxied: OnceCell<Client>,
    runtime: Runtime,
}

impl Http {
    pub fn new() -> Result<Http, String> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(|error| error.to_string())?;
        Ok(Http { direct: OnceCell::new(), proxied: OnceCell::new(), runtime })
    }

    /// Returns the body of a successful reply.
    pub fn send(
        &self,
        method: Method,
        address: &str,
        header: Option<(&str, &str)>,
        body: &str,
    ) -> Result<String, String> {
        let url = url(address)?;
        let origin = url.origin().ascii_serialization();
        let exchange = async {
            let mut request = self.client(&url)?.request(method.clone(), url.clone());
            if let Some((name, value)) = header {
                request = request.header(name, value);
            }
            if method != Method::GET {
                request = request.header("Content-Length", body.len()).body(body.to_owned());
            }
            let (mut response, mut reply) = (request.send().await?, Vec::new());
            while reply.len() <= MAX_REPLY_BYTES
                && let Some(chunk) = response.chunk().await?
            {
                reply.extend_from_slice(&chunk);
            }
            reqwest::Result::Ok((response.status(), String::from_utf8_lossy(&reply).into_owned()))
        };
        match self.runtime.block_on(exchange) {
            Err(error) => Err(format!("cannot reach {origin}: {}", root_cause(&error.without_url()))),
            Ok((_, reply)) if reply.len() > MAX_REPLY_BYTES => {
                Err(format!("{origin} sent over {MAX_REPLY_BYTES} bytes"))
            }
            Ok((status, reply)) if status.is_success() => Ok(reply),
            // Further lines can quote the request.
            Ok((status, reply)) => Err(match xml_element(&reply, "Message").and_then(|text| text.lines().next()) {
                Some(message) => format!("{origin} replied {status}: {message}"),
                None => format!("{origin} replied {status}"),
            }),
        }
    }

    fn client(&self, url: &Url) -> reqwest::Result<&Client> {
        let builder = Client::builder().connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT);
        let (cell, builder) =
            if url.scheme() == "https" { (&self.proxied, builder) } else { (&self.direct, builder.no_proxy()) };
        match cell.get() {
            Some(client) => Ok(client),
            None => builder.redirect(redirect::Policy::none()).build().map(|client| cell.get_or_init(|| client)),
        }
    }
}

pub(super) fn url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| "an endpoint in the AWS_* variables is invalid; write https://HOST[:PORT]".to_owned())
}

/// The credentials that STS sends have no attributes and no escaped characters.
pub(super) fn xml_element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.trim())
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
