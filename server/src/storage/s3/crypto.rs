//! Lets `object_store` sign requests with OpenSSL, which Kafka's client already links.

use object_store::client::{CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, Signer, SigningAlgorithm};
use object_store::{Error, Result};
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkey::{PKey, Private};
use openssl::sha::Sha256;

#[derive(Debug)]
pub(super) struct OpenSsl;

impl CryptoProvider for OpenSsl {
    fn digest(&self, algorithm: DigestAlgorithm) -> Result<Box<dyn DigestContext>> {
        match algorithm {
            DigestAlgorithm::Sha256 => Ok(Box::new(Digest { hasher: Sha256::new(), output: [0; 32] })),
            other => Err(unsupported(other)),
        }
    }

    fn hmac(&self, algorithm: DigestAlgorithm, secret: &[u8]) -> Result<Box<dyn HmacContext>> {
        let key = PKey::hmac(secret).map_err(failed)?;
        match algorithm {
            DigestAlgorithm::Sha256 => Ok(Box::new(Hmac { key, input: Vec::new(), output: Vec::new() })),
            other => Err(unsupported(other)),
        }
    }

    /// S3 uses no public-key signatures.
    fn sign(&self, algorithm: SigningAlgorithm, _pem: &[u8]) -> Result<Box<dyn Signer>> {
        Err(unsupported(algorithm))
    }
}

struct Digest {
    hasher: Sha256,
    output: [u8; 32],
}

impl DigestContext for Digest {
    fn update(&mut self, data: &[u8]) {
        self.hasher.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        self.output = self.hasher.clone().finish();
        Ok(&self.output)
    }
}

struct Hmac {
    key: PKey<Private>,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl HmacContext for Hmac {
    fn update(&mut self, data: &[u8]) {
        self.input.extend_from_slice(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        let mut signer = openssl::sign::Signer::new(MessageDigest::sha256(), &self.key).map_err(failed)?;
        self.output = signer.sign_oneshot_to_vec(&self.input).map_err(failed)?;
        Ok(&self.output)
    }
}

fn unsupported(algorithm: impl std::fmt::Debug) -> Error {
    Error::NotSupported { source: format!("the algorithm {algorithm:?}").into() }
}

fn failed(error: ErrorStack) -> Error {
    Error::Generic { store: "S3", source: error.into() }
}
