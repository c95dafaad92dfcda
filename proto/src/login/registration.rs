//! OPAQUE registration in separate client and server steps, so that the server never sees the new secret.

use super::{CredentialId, LoginError, Registered, Suite, check_password, identifiers};
use crate::credential::bound_identity;
use crate::keys::{ClusterKey, ExportKey};
use crate::random::Source;
use opaque_ke::{
    ClientRegistration, ClientRegistrationFinishParameters, RegistrationRequest, RegistrationResponse,
    ServerRegistration,
};

const MALFORMED: LoginError = LoginError::Malformed("registration");

/// The client's state between its two steps.
pub struct Registration(ClientRegistration<Suite>);

impl Registration {
    /// The client's first step. The bytes are the message for the server.
    pub fn start(password: &[u8]) -> Result<(Registration, Vec<u8>), LoginError> {
        check_password(password)?;
        let started = ClientRegistration::<Suite>::start(&mut Source, password).or(Err(MALFORMED))?;
        Ok((Registration(started.state), started.message.serialize().to_vec()))
    }

    /// The server's step.
    pub fn respond(
        cluster: &ClusterKey,
        user: &str,
        credential: &CredentialId,
        message: &[u8],
    ) -> Result<Vec<u8>, LoginError> {
        let request = RegistrationRequest::deserialize(message).or(Err(MALFORMED))?;
        let started = ServerRegistration::<Suite>::start(cluster.opaque(), request, &bound_identity(user, credential));
        Ok(started.or(Err(MALFORMED))?.message.serialize().to_vec())
    }

    /// The client's second step. It takes as long as a login.
    pub fn finish(
        self,
        password: &[u8],
        response: &[u8],
        user: &str,
        credential: &CredentialId,
    ) -> Result<Registered, LoginError> {
        let response = RegistrationResponse::deserialize(response).or(Err(MALFORMED))?;
        let (identity, stretching) = (bound_identity(user, credential), credential.stretching(password));
        let parameters = ClientRegistrationFinishParameters::new(identifiers(&identity), Some(&stretching));
        let done = self.0.finish(&mut Source, password, response, parameters).or(Err(MALFORMED))?;
        Ok(Registered {
            record: ServerRegistration::finish(done.message).serialize().to_vec(),
            export_key: ExportKey::from_opaque(done.export_key.into()),
        })
    }
}
