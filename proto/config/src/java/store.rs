//! Reads Java's key and trust stores. The content decides the format, because keytool writes PKCS#12 under any name.

use super::jks;
use kfs_kafka::logins::tls;
use openssl::pkcs12::Pkcs12;
use openssl::pkey::PKey;
use openssl::x509::X509;
use std::io::Read;
use std::path::Path;
use zeroize::Zeroizing;

const MAX_BYTES: usize = 16 << 20;
const JKS_DAMAGED: &str = "the JKS store is damaged; check it with `keytool -list`";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Format {
    Pem,
    Pkcs12,
    Jks,
    /// The layout of JKS, with another cipher for keys.
    Jceks,
}

pub(super) struct Store(Zeroizing<Vec<u8>>);

impl Store {
    pub fn read(path: &Path) -> Result<Store, String> {
        let mut content = Zeroizing::new(Vec::new());
        match std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES as u64 + 1).read_to_end(&mut content)) {
            Ok(..=MAX_BYTES) => Ok(Store(content)),
            Ok(_) => Err(format!("{} is larger than {} MiB; check the path", path.display(), MAX_BYTES >> 20)),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        }
    }

    pub fn format(&self) -> Format {
        match self.0.as_slice() {
            [0xfe, 0xed, 0xfe, 0xed, ..] => Format::Jks,
            [0xce, 0xce, 0xce, 0xce, ..] => Format::Jceks,
            // A long ASN.1 sequence.
            [0x30, 0x80..=0x84, ..] => Format::Pkcs12,
            _ => Format::Pem,
        }
    }

    /// The certificates of a JKS or PKCS#12 truststore, as PEM.
    pub fn certificates(&self, password: &str) -> Result<String, String> {
        let certificates = match self.format() {
            // As in Java, a JKS truststore needs no password.
            Format::Jks | Format::Jceks => {
                let entries = jks::entries(&self.0).ok_or(JKS_DAMAGED)?;
                // Java trusts only the first certificate of a chain.
                Vec::from_iter(entries.into_iter().filter_map(|entry| entry.chain.into_iter().next()))
            }
            _ => pkcs12_certificates(&self.0, password)?,
        };
        if certificates.is_empty() {
            return Err("the store has no certificate; add the CA with `keytool -importcert`".to_owned());
        }
        to_pem(&certificates)
    }

    /// The certificate chain and the first private key of a JKS keystore, as PEM.
    pub fn jks_identity(&self, password: &str) -> Result<(String, String), String> {
        let entries = jks::entries(&self.0).ok_or(JKS_DAMAGED)?;
        let first = entries.iter().find_map(|entry| Some((entry.key?, &entry.chain)));
        let (key, chain) =
            first.ok_or("the store has no private key; a truststore belongs in ssl.truststore.location")?;
        let key = jks::decrypt(key, password)
            .ok_or("cannot decrypt the key; check ssl.key.password, which defaults to ssl.keystore.password")?;
        let key = PKey::private_key_from_pkcs8(&key).and_then(|key| key.private_key_to_pem_pkcs8());
        let key = Zeroizing::new(key.map_err(|error| format!("cannot use the store's key: {error}"))?);
        Ok((to_pem(chain)?, String::from_utf8_lossy(&key).into_owned()))
    }
}

fn to_pem(certificates: &[X509]) -> Result<String, String> {
    let pem: Result<Vec<Vec<u8>>, _> = certificates.iter().map(|certificate| certificate.to_pem()).collect();
    Ok(String::from_utf8_lossy(&pem.map_err(|error| error.to_string())?.concat()).into_owned())
}

fn pkcs12_certificates(der: &[u8], password: &str) -> Result<Vec<X509>, String> {
    if password.contains('\0') {
        return Err("ssl.truststore.password contains a NUL character".to_owned());
    }
    tls::allow_legacy_stores();
    let store = Pkcs12::from_der(der).map_err(|_| "the PKCS#12 store is damaged; check it with `keytool -list`")?;
    // Java ignores the password for a store that has none, such as its own `cacerts`.
    let parsed = store.parse2(password).or_else(|error| store.parse2("").map_err(|_| error)).map_err(|error| {
        match error.to_string().contains("RC2") {
            true => "the store is encrypted with RC2; install OpenSSL's legacy provider",
            false => "cannot decrypt the store; check ssl.truststore.password",
        }
    })?;
    Ok(parsed.cert.into_iter().chain(parsed.ca.into_iter().flatten()).collect())
}
