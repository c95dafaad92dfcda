//! Replaces the paths of certificates and keys by their content.
//!
//! Each is decoded and encoded again, so a private key that shares a file with a CA stays behind.

use kfs_kafka::logins::tls;
use openssl::error::ErrorStack;
use openssl::pkcs12::Pkcs12;
use openssl::pkey::{PKey, Private};
use openssl::x509::X509;
use std::collections::BTreeMap;

type Table = BTreeMap<String, String>;

pub(super) fn inline(kafka: &mut Table) -> Result<(), String> {
    kafka.retain(|key, value| !(key.ends_with(".ca.location") && value == "probe"));
    let (key, chain) = take_identity(kafka)?;
    for name in ["ssl.ca", "https.ca", "ssl.certificate"] {
        let certificates = match take(kafka, name)? {
            Some(pem) => X509::stack_from_pem(&pem).ok().filter(|found| !found.is_empty()),
            None if name == "ssl.certificate" && !chain.is_empty() => Some(chain.clone()),
            None => continue,
        };
        let certificates = certificates.ok_or_else(|| format!("{name}.location has no certificate in PEM format"))?;
        let pem = certificates.iter().map(|certificate| text(certificate.to_pem())).collect::<Result<_, _>>()?;
        kafka.insert(format!("{name}.pem"), pem);
    }
    if let Some(key) = key {
        kafka.insert("ssl.key.pem".to_owned(), text(key.private_key_to_pem_pkcs8())?);
    }
    Ok(())
}

pub(super) fn has_same_key(one: &Table, other: &Table) -> Result<bool, String> {
    let Some(other) = take_identity(&mut other.clone())?.0 else { return Ok(false) };
    Ok(take_identity(&mut one.clone())?.0.is_some_and(|one| one.public_eq(&other)))
}

pub(super) fn trim_lines(pem: &str) -> String {
    pem.lines().map(str::trim).filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect()
}

/// Removes the private key, and returns it with the certificates of its keystore.
fn take_identity(kafka: &mut Table) -> Result<(Option<PKey<Private>>, Vec<X509>), String> {
    let key_password = kafka.remove("ssl.key.password").unwrap_or_default();
    let store_password = kafka.remove("ssl.keystore.password").unwrap_or_default();
    let key = take(kafka, "ssl.key")?.map(|pem| PKey::private_key_from_pem_passphrase(&pem, key_password.as_bytes()));
    let key = key.transpose().map_err(|_| "cannot decode the key; check ssl.key.location and ssl.key.password")?;
    let Some(store) = take(kafka, "ssl.keystore")? else { return Ok((key, Vec::new())) };
    tls::allow_legacy_stores();
    let store = Pkcs12::from_der(&store).and_then(|store| store.parse2(&store_password));
    let store = store.map_err(|_| "cannot open the keystore; check ssl.keystore.location and ssl.keystore.password")?;
    Ok((store.pkey, store.cert.into_iter().chain(store.ca.into_iter().flatten()).collect()))
}

/// Removes `NAME.location` and `NAME.pem`, and returns their content.
fn take(kafka: &mut Table, name: &str) -> Result<Option<Vec<u8>>, String> {
    let inline = kafka.remove(&format!("{name}.pem")).map(String::into_bytes);
    let Some(path) = kafka.remove(&format!("{name}.location")) else { return Ok(inline) };
    let content = std::fs::read(&path).map_err(|error| format!("cannot read {name}.location {path}: {error}"))?;
    Ok(Some([content, b"\n".to_vec(), inline.unwrap_or_default()].concat()))
}

fn text(pem: Result<Vec<u8>, ErrorStack>) -> Result<String, String> {
    Ok(String::from_utf8_lossy(&pem.map_err(|error| error.to_string())?).into_owned())
}
