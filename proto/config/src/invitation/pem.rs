//! Replaces the paths of certificates and keys by their content.
//!
//! Each is decoded and encoded again, so a private key that shares a file with a CA stays behind.

use kfs_kafka::logins::tls;
use openssl::error::ErrorStack;
use openssl::pkcs12::Pkcs12;
use openssl::pkey::{PKey, Private};
use openssl::x509::X509;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

type Table = BTreeMap<String, String>;

pub(super) fn inline(kafka: &mut Table) -> Result<(), String> {
    kafka.retain(|key, value| !(key.ends_with(".ca.location") && value == "probe"));
    let (key, chain) = take_identity(kafka)?;
    let lists = [
        ("ssl.ca", take_certificates(kafka, "ssl.ca")?),
        ("https.ca", take_certificates(kafka, "https.ca")?),
        ("ssl.certificate", chain),
    ];
    for (name, certificates) in lists.into_iter().filter(|(_, certificates)| !certificates.is_empty()) {
        let pem = certificates.iter().map(|certificate| text(certificate.to_pem())).collect::<Result<_, _>>()?;
        kafka.insert(format!("{name}.pem"), pem);
    }
    if let Some(key) = key {
        kafka.insert("ssl.key.pem".to_owned(), text(key.private_key_to_pem_pkcs8())?);
    }
    Ok(())
}

/// Whether both have the same key or subject. Kafka takes the principal from the certificate's subject.
pub(super) fn has_same_identity(server: &Table, clients: &Table) -> Result<bool, String> {
    let (Some(key), chain) = take_identity(&mut clients.clone())? else { return Ok(false) };
    let (Some(server_key), server_chain) = take_identity(&mut server.clone())? else { return Ok(false) };
    let has_same_subject = chain.first().zip(server_chain.first()).is_some_and(|(one, other)| {
        let subject = one.subject_name();
        // Without a subject, the broker must be using another field.
        subject.entries().next().is_some() && subject.try_cmp(other.subject_name()).is_ok_and(|order| order.is_eq())
    });
    Ok(has_same_subject || server_key.public_eq(&key))
}

pub(super) fn trim_lines(pem: &str) -> String {
    pem.lines().map(str::trim).filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect()
}

/// Removes the private key and its certificates, and returns them.
fn take_identity(kafka: &mut Table) -> Result<(Option<PKey<Private>>, Vec<X509>), String> {
    let key_password = kafka.remove("ssl.key.password").unwrap_or_default();
    let store_password = kafka.remove("ssl.keystore.password").unwrap_or_default();
    let key = take(kafka, "ssl.key")?.map(|pem| PKey::private_key_from_pem_passphrase(&pem, key_password.as_bytes()));
    let key = key.transpose().map_err(|_| "cannot decode the key; check ssl.key.location and ssl.key.password")?;
    let mut chain = take_certificates(kafka, "ssl.certificate")?;
    let Some(store) = take(kafka, "ssl.keystore")? else { return Ok((key, chain)) };
    tls::allow_legacy_stores();
    let store = Pkcs12::from_der(&store).and_then(|store| store.parse2(&store_password));
    let store = store.map_err(|_| "cannot open the keystore; check ssl.keystore.location and ssl.keystore.password")?;
    if chain.is_empty() {
        chain.extend(store.cert.into_iter().chain(store.ca.into_iter().flatten()));
    }
    Ok((store.pkey, chain))
}

fn take_certificates(kafka: &mut Table, name: &str) -> Result<Vec<X509>, String> {
    let Some(pem) = take(kafka, name)? else { return Ok(Vec::new()) };
    let certificates = X509::stack_from_pem(&pem).ok().filter(|found| !found.is_empty());
    certificates.ok_or_else(|| format!("{name}.location has no certificate in PEM format; name a file that has one"))
}

/// Removes `NAME.location` and `NAME.pem`, and returns their content.
fn take(kafka: &mut Table, name: &str) -> Result<Option<Vec<u8>>, String> {
    let inline = kafka.remove(&format!("{name}.pem")).map(String::into_bytes);
    let Some(path) = kafka.remove(&format!("{name}.location")) else { return Ok(inline) };
    let is_ca_dir = name.ends_with(".ca") && Path::new(&path).is_dir();
    let content = if is_ca_dir { read_ca_dir(Path::new(&path)) } else { fs::read(&path) };
    let content = content.map_err(|error| format!("cannot read {name}.location {path}: {error}"))?;
    Ok(Some([content, b"\n".to_vec(), inline.unwrap_or_default()].concat()))
}

/// Joins the files that OpenSSL trusts in a directory: those with a name like `5ad8a5d6.0`.
fn read_ca_dir(dir: &Path) -> io::Result<Vec<u8>> {
    let mut contents = BTreeSet::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.split_once('.'));
        let is_hashed = name.is_some_and(|(hash, number)| {
            hash.len() == 8 && u32::from_str_radix(hash, 16).is_ok() && number.parse::<u32>().is_ok()
        });
        if is_hashed && path.is_file() {
            contents.insert(fs::read(&path)?);
        }
    }
    Ok(Vec::from_iter(contents).join(&b'\n'))
}

fn text(pem: Result<Vec<u8>, ErrorStack>) -> Result<String, String> {
    Ok(String::from_utf8_lossy(&pem.map_err(|error| error.to_string())?).into_owned())
}
