//! XChaCha20-Poly1305, in place.

use chacha20poly1305::aead::AeadInOut;
use chacha20poly1305::{Error, KeyInit, XChaCha20Poly1305};

type Key = [u8; 32];
type Nonce = [u8; 24];
type Tag = [u8; 16];

pub fn encrypt(key: &Key, nonce: &Nonce, associated: &[u8], text: &mut [u8]) -> Tag {
    let tag = XChaCha20Poly1305::new(key.into()).encrypt_inout_detached(nonce.into(), associated, text.into());
    tag.expect("the text is below the cipher's limit of 256 GiB").into()
}

pub fn decrypt(key: &Key, nonce: &Nonce, associated: &[u8], text: &mut [u8], tag: &Tag) -> Result<(), Error> {
    XChaCha20Poly1305::new(key.into()).decrypt_inout_detached(nonce.into(), associated, text.into(), tag.into())
}
