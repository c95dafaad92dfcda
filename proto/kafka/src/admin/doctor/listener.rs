//! Finds out why a connection fails, by asking the brokers' listeners which protocol they speak.
//!
//! librdkafka reports only that a broker closed the connection. The one request here is a SASL handshake, which every
//! kind of listener answers before a login. It carries no secret.

use super::KafkaSettings;
use kfs_base::print::escape_controls;
use openssl::ssl::{SslConnector, SslMethod, SslVerifyMode};
use openssl::x509::X509;
use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream, ToSocketAddrs};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const MAX_ADDRESSES: usize = 8;
/// OpenSSL's `X509_V_ERR_HOSTNAME_MISMATCH` and `X509_V_ERR_IP_ADDRESS_MISMATCH`.
const NAME_MISMATCHES: [i32; 2] = [62, 64];

pub(super) enum Finding {
    /// No address accepts a connection.
    Closed(String),
    /// The listener's `security.protocol` differs from the configured one.
    Protocol { address: String, configured: String, actual: &'static str },
    /// The certificate lacks the configured host, and has these names.
    Name { address: String, names: String },
}

/// `None` if some listener matches the settings, or does not answer like Kafka. `timeout` bounds each step.
pub(super) fn examine(settings: &KafkaSettings, timeout: Duration) -> Option<Finding> {
    let findings: Option<Vec<Finding>> = std::thread::scope(|scope| {
        let addresses = settings.brokers.split(',').take(MAX_ADDRESSES);
        let probes =
            Vec::from_iter(addresses.map(|address| scope.spawn(|| examine_one(settings, address.trim(), timeout))));
        probes.into_iter().map(|probe| probe.join().ok().flatten()).collect()
    });
    findings?.into_iter().min_by_key(|finding| matches!(finding, Finding::Closed(_)))
}

fn examine_one(settings: &KafkaSettings, address: &str, timeout: Duration) -> Option<Finding> {
    let configured = settings.property("security.protocol").unwrap_or("PLAINTEXT").to_ascii_uppercase();
    let mechanism = settings.property("sasl.mechanism").unwrap_or("PLAIN");
    for has_tls in [configured.ends_with("SSL"), !configured.ends_with("SSL")] {
        let stream = match connect(address, timeout) {
            Ok(stream) => stream,
            Err(error) => return Some(Finding::Closed(format!("cannot connect to {address}: {error}"))),
        };
        let other_names = Arc::new(OnceLock::new());
        let has_sasl = match has_tls {
            true => start_tls(stream, address, other_names.clone()).and_then(|stream| offers_sasl(stream, mechanism)),
            false => offers_sasl(stream, mechanism),
        };
        let name_finding = || {
            other_names.get().map(|names| Finding::Name { address: address.to_owned(), names: escape_controls(names) })
        };
        let actual = match (has_sasl, has_tls) {
            (Some(true), true) => "SASL_SSL",
            (Some(true), false) => "SASL_PLAINTEXT",
            (Some(false), true) => "SSL",
            (Some(false), false) => "PLAINTEXT",
            // A listener that wants a client certificate ends the handshake after it has shown its own.
            (None, true) if other_names.get().is_some() && configured.ends_with("SSL") => return name_finding(),
            (None, _) => continue,
        };
        if actual == configured {
            return name_finding();
        }
        return Some(Finding::Protocol { address: address.to_owned(), configured, actual });
    }
    None
}

fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::other("the name has no address"));
    for target in address.to_socket_addrs()?.take(MAX_ADDRESSES) {
        result = result.or_else(|_| TcpStream::connect_timeout(&target, timeout));
    }
    result.and_then(|stream| stream.set_read_timeout(Some(timeout)).map(|()| stream))
}

/// Accepts any certificate. Sets `other_names` to its names if they do not include the host.
fn start_tls(stream: TcpStream, address: &str, other_names: Arc<OnceLock<String>>) -> Option<impl Read + Write> {
    let mut connector = SslConnector::builder(SslMethod::tls_client()).ok()?;
    connector.set_verify_callback(SslVerifyMode::PEER, move |_, context| {
        if let Some(certificate) =
            context.current_cert().filter(|_| NAME_MISMATCHES.contains(&context.error().as_raw()))
        {
            other_names.get_or_init(|| names(&certificate.to_owned()));
        }
        true
    });
    connector.build().connect(address.rsplit_once(':')?.0.trim_matches(['[', ']']), stream).ok()
}

fn names(certificate: &X509) -> String {
    let ip =
        |bytes: &[u8]| <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(<[u8; 16]>::try_from(bytes).map(IpAddr::from));
    let entries = certificate.subject_alt_names().into_iter().flatten();
    let names = Vec::from_iter(entries.filter_map(|entry| {
        entry.dnsname().map(str::to_owned).or_else(|| Some(ip(entry.ipaddress()?).ok()?.to_string()))
    }));
    if names.is_empty() { format!("{:?}", certificate.subject_name()) } else { names.join(", ") }
}

/// `None` unless the reply is Kafka's.
fn offers_sasl(mut stream: impl Read + Write, mechanism: &str) -> Option<bool> {
    /// SaslHandshake, version 1, a correlation id and the client id.
    const HEADER: &[u8] = b"\0\x11\0\x01kfs?\0\x03kfs";
    let length = u16::try_from(mechanism.len()).ok()?;
    let request = [HEADER, &length.to_be_bytes(), mechanism.as_bytes()].concat();
    stream.write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat()).ok()?;
    let mut reply = [0; 10];
    stream.read_exact(&mut reply).ok()?;
    match &reply[4..] {
        // No error, or UNSUPPORTED_SASL_MECHANISM.
        b"kfs?\0\0" | b"kfs?\0\x21" => Some(true),
        // ILLEGAL_SASL_STATE.
        b"kfs?\0\x22" => Some(false),
        _ => None,
    }
}
