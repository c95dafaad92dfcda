//! The JKS format, version 2: a header, an entry count and the entries. Each starts with a tag, an alias and a time.

use bytes::Buf;
use openssl::sha::Sha1;
use openssl::x509::X509;
use zeroize::Zeroizing;

const DIGEST_BYTES: usize = 20;

pub(super) struct Entry<'a> {
    /// A salt, the encrypted key and a checksum.
    pub key: Option<&'a [u8]>,
    /// One trusted certificate, or the key's certificate and its issuers.
    pub chain: Vec<X509>,
}

/// `None` if the store is damaged.
pub(super) fn entries(store: &[u8]) -> Option<Vec<Entry<'_>>> {
    const KEY_WITH_CHAIN: u32 = 1;
    const CERTIFICATE: u32 = 2;
    let (mut rest, mut entries) = (store.get(8..)?, Vec::new());
    for _ in 0..rest.try_get_u32().ok()? {
        let (tag, _alias, _time) = (rest.try_get_u32().ok()?, field(&mut rest, 2)?, rest.try_get_u64().ok()?);
        let (key, count) = match tag {
            KEY_WITH_CHAIN => (Some(encrypted_data(field(&mut rest, 4)?)?), rest.try_get_u32().ok()?),
            CERTIFICATE => (None, 1),
            _ => return None,
        };
        let mut chain = Vec::new();
        for _ in 0..count {
            let (_kind, der) = (field(&mut rest, 2)?, field(&mut rest, 4)?);
            chain.push(X509::from_der(der).ok()?);
        }
        entries.push(Entry { key, chain });
    }
    Some(entries)
}

/// The key as PKCS#8, or `None` for a wrong password. JKS has its own cipher, whose key stream is a chain of SHA-1 digests.
pub(super) fn decrypt(key: &[u8], password: &str) -> Option<Zeroizing<Vec<u8>>> {
    let password = Zeroizing::new(Vec::from_iter(password.encode_utf16().flat_map(u16::to_be_bytes)));
    let digest = |data: &[u8]| {
        let mut hasher = Sha1::new();
        hasher.update(&password);
        hasher.update(data);
        hasher.finish()
    };
    let (salt, rest) = key.split_first_chunk::<DIGEST_BYTES>()?;
    let (encrypted, checksum) = rest.split_last_chunk::<DIGEST_BYTES>()?;
    let stream = std::iter::successors(Some(digest(salt)), |block| Some(digest(block))).flatten();
    let plain = Zeroizing::new(Vec::from_iter(encrypted.iter().zip(stream).map(|(byte, mask)| byte ^ mask)));
    (digest(&plain) == *checksum).then_some(plain)
}

/// The second member of an ASN.1 `EncryptedPrivateKeyInfo`.
fn encrypted_data(mut info: &[u8]) -> Option<&[u8]> {
    let mut members = der_value(&mut info)?;
    let _algorithm = der_value(&mut members)?;
    der_value(&mut members)
}

fn der_value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let _tag = rest.try_get_u8().ok()?;
    match usize::from(rest.try_get_u8().ok()?) {
        length @ ..=0x7f => rest.split_off(..length),
        long_form @ 0x81..=0x84 => field(rest, long_form - 0x80),
        _ => None,
    }
}

/// Takes a field that starts with its length.
fn field<'a>(rest: &mut &'a [u8], length_bytes: usize) -> Option<&'a [u8]> {
    let length = rest.try_get_uint(length_bytes).ok()? as usize;
    rest.split_off(..length)
}
