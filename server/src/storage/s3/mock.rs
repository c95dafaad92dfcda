//! A small S3 server on a loopback port, so that tests see the real client's errors.

use super::Bucket;
use super::crypto::OpenSsl;
use object_store::aws::AmazonS3Builder;
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientOptions, RetryConfig};
use reqwest::Url;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

const PAGE_KEYS: usize = 2;

pub(crate) struct MockS3 {
    state: Arc<Mutex<State>>,
    endpoint: String,
}

#[derive(Default)]
pub(crate) struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    pub quota_bytes: Option<usize>,
    pub is_versioned: bool,
    pub honours_if_none_match: bool,
    /// The size of each range that was served.
    pub range_bytes: Vec<usize>,
    /// Requests whose first line contains the text get this status and error code.
    pub failing: Option<(&'static str, u16, &'static str)>,
}

impl MockS3 {
    pub fn start() -> MockS3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock = MockS3 { state: Arc::default(), endpoint: format!("http://{}", listener.local_addr().unwrap()) };
        let state = mock.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                state.lock().unwrap().serve(&stream);
            }
        });
        mock
    }

    pub fn bucket(&self) -> Arc<Bucket> {
        let client = AmazonS3Builder::new()
            .with_endpoint(&self.endpoint)
            .with_bucket_name("b")
            .with_access_key_id("id")
            .with_secret_access_key("secret")
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_crypto_provider(Arc::new(OpenSsl))
            .with_http_connector(NoProxy);
        Arc::new(Bucket::new(Arc::new(client.build().unwrap()), "s3://b".into()))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl State {
    fn serve(&mut self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let header = |name: &str| head.iter().find_map(|line| line.strip_prefix(name));
        let mut body = vec![0; header("content-length: ").unwrap_or("0").parse().ok()?];
        reader.read_exact(&mut body).ok()?;
        let must_be_new = self.honours_if_none_match && header("if-none-match: ").is_some();
        let (mut status, mut body) = match self.execute(head.first()?, body, must_be_new) {
            Ok(body) => (200, body),
            Err((status, code)) => (status, format!("<Error><Code>{code}</Code></Error>").into_bytes()),
        };
        let version = if self.is_versioned { "1" } else { "null" };
        let mut headers = format!("connection: close\r\netag: 1\r\nx-amz-version-id: {version}\r\n");
        if let Some(range) = header("range: bytes=").filter(|_| status == 200) {
            headers += &format!("content-range: bytes {range}/{}\r\n", body.len());
            let (first, last) = range.split_once('-')?;
            (status, body) = (206, body[first.parse::<usize>().ok()?..=last.parse().ok()?].to_vec());
            self.range_bytes.push(body.len());
        }
        let head = format!("HTTP/1.1 {status} Mock\r\n{headers}content-length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.into_bytes(), body].concat()).ok()
    }

    fn execute(&mut self, line: &str, body: Vec<u8>, must_be_new: bool) -> Result<Vec<u8>, (u16, &'static str)> {
        if let Some((_, status, code)) = self.failing.filter(|(text, ..)| line.contains(text)) {
            return Err((status, code));
        }
        let words: Vec<&str> = line.split(' ').collect();
        let url = Url::parse(&format!("http://127.0.0.1{}", words[1])).unwrap();
        let Some(key) = url.path().strip_prefix("/b/") else { return Ok(self.page(&url).into_bytes()) };
        let used: usize = self.objects.values().map(Vec::len).sum();
        match words[0] {
            "PUT" if must_be_new && self.objects.contains_key(key) => return Err((412, "PreconditionFailed")),
            "PUT" if self.quota_bytes.is_some_and(|quota| used + body.len() > quota) => {
                return Err((403, "QuotaExceeded"));
            }
            "PUT" => self.objects.insert(key.to_owned(), body),
            "DELETE" => self.objects.remove(key),
            _ => return self.objects.get(key).cloned().ok_or((404, "NoSuchKey")),
        };
        Ok(Vec::new())
    }

    fn page(&self, url: &Url) -> String {
        let starts = url.query_pairs().filter(|(name, _)| name == "start-after" || name == "continuation-token");
        let after = starts.map(|(_, key)| key.into_owned()).max().unwrap_or_default();
        let keys: Vec<&String> = self.objects.keys().filter(|key| **key > after).take(PAGE_KEYS).collect();
        let mut page = String::new();
        for key in &keys {
            page += &format!("<Contents><Key>{key}</Key><Size>1</Size>");
            page += "<LastModified>2020-01-01T00:00:00Z</LastModified></Contents>";
        }
        page.extend(keys.get(PAGE_KEYS - 1).map(|key| format!("<NextContinuationToken>{key}</NextContinuationToken>")));
        format!("<ListBucketResult>{page}</ListBucketResult>")
    }
}

#[derive(Debug)]
struct NoProxy;

impl HttpConnector for NoProxy {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(reqwest::Client::builder().no_proxy().build().unwrap()))
    }
}
